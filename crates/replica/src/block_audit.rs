//! Executes a committed block again with the reference executor, and finds the first difference
//! from the receipts and the state diff that the chain has stored.

use alloy_consensus::Eip658Value;
use alloy_primitives::{Address, U256};
use blockraft_execution::{
    BlockExecutionInput, DatabaseError, ExecutionError, SystemSlotSkippingReader,
    TxTimeoutWatchdog, execute_block_with_inspector,
};
use blockraft_primitives::{
    Account, AccountChange, AccountDiff, ChainSpec, FORK_TOMBSTONE_ADDRESS, Receipt, SealedBlock,
    StateDiff, StateReadError, StateReader, undo_empty_account_clearing,
};
use std::{collections::BTreeSet, ops::ControlFlow};

/// A committed block, with the inputs that its builder had.
#[derive(Clone, Copy, Debug)]
pub struct BlockAudit<'a> {
    /// The rules of the block.
    pub spec: &'a ChainSpec,
    /// The block with its stored receipts.
    pub block: &'a SealedBlock,
    /// The block's stored state diff.
    pub diff: &'a StateDiff,
    /// The account edits of test methods that precede the block's transactions.
    pub edits: Option<&'a StateDiff>,
    /// Whether the builder kept the empty accounts that EIP-161 clears.
    pub keeps_empty_accounts: bool,
    /// Whether the chain is a fork, whose diffs have tombstones.
    pub is_fork: bool,
}

/// The result of a [`BlockAudit`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BlockAuditVerdict {
    /// Receipts and state equal those of serial execution.
    Equal,
    /// The block differs from serial execution.
    Differs(Box<ExecutionDifference>),
    /// The caller has ended the audit.
    Cancelled,
}

/// The first place at which a block differs from serial execution.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExecutionDifference {
    /// The index of the transaction whose receipt differs, or that is invalid.
    pub tx_index: Option<usize>,
    /// The account that differs after the block, if all receipts are equal.
    pub address: Option<Address>,
    /// The storage slot of that account, if only its storage differs.
    pub slot: Option<U256>,
    /// The stored and the expected value, in words.
    pub description: String,
}

impl BlockAudit<'_> {
    /// Executes the block on `parent`, which includes the edits, and compares the results.
    /// `after_tx` receives the gas used so far, and may pause or end the audit. The verdict is
    /// meaningless if `watchdog` has aborted a transaction.
    ///
    /// # Errors
    /// Fails if the parent state cannot be read. That says nothing about the block.
    pub fn run(
        &self,
        parent: &impl StateReader,
        watchdog: Option<TxTimeoutWatchdog>,
        after_tx: &mut dyn FnMut(u64) -> ControlFlow<()>,
    ) -> Result<BlockAuditVerdict, DatabaseError> {
        let SealedBlock { header, transactions, receipts, ommers, withdrawals } = self.block;
        let withdrawals = withdrawals.as_ref().map_or(&[][..], |list| list.as_slice());
        let input =
            BlockExecutionInput { spec: self.spec, header, transactions, ommers, withdrawals };
        let state = if self.is_fork {
            SystemSlotSkippingReader::for_header(parent, self.spec, header)
        } else {
            SystemSlotSkippingReader::new(parent, None)
        };

        let executed =
            execute_block_with_inspector(&input, &state, watchdog, &mut |index, expected| {
                if let Some(description) = receipt_difference(&receipts[index], expected) {
                    let difference = ExecutionDifference {
                        tx_index: Some(index),
                        description,
                        ..Default::default()
                    };
                    return ControlFlow::Break(difference.into());
                }
                after_tx(expected.cumulative_gas_used).map_break(|()| BlockAuditVerdict::Cancelled)
            });
        let mut expected = match executed {
            Ok(ControlFlow::Continue(diff)) => diff,
            Ok(ControlFlow::Break(verdict)) => return Ok(verdict),
            Err(ExecutionError::State(error)) => return Err(error),
            Err(error) => return Ok(ExecutionDifference::from_invalid_block(&error).into()),
        };

        if self.keeps_empty_accounts {
            undo_empty_account_clearing(&mut expected, parent)?;
        }
        if let Some(edits) = self.edits {
            expected = edits.merged_with_later(&expected);
        }
        Ok(self.state_difference(&expected, parent)?.map_or(BlockAuditVerdict::Equal, Into::into))
    }

    /// Compares the states that the stored diff and `expected` lead to. The diffs themselves may
    /// differ, because a diff may repeat values of the parent state.
    fn state_difference(
        &self,
        expected: &StateDiff,
        parent: &impl StateReader,
    ) -> Result<Option<ExecutionDifference>, StateReadError> {
        if self.diff.accounts == expected.accounts {
            return Ok(None);
        }

        let changes = self.diff.accounts.iter().chain(&expected.accounts);
        let mut addresses: BTreeSet<Address> = changes.map(|change| change.address).collect();
        if self.is_fork {
            // Tombstones are derived from the other changes after execution.
            addresses.remove(&FORK_TOMBSTONE_ADDRESS);
        }
        for address in addresses {
            let stored = AccountAfterBlock::new(self.diff, address, parent);
            let expected = AccountAfterBlock::new(expected, address, parent);
            if let Some(difference) = stored.difference_from(&expected)? {
                return Ok(Some(difference));
            }
        }
        Ok(None)
    }
}

impl ExecutionDifference {
    fn from_invalid_block(error: &ExecutionError) -> Self {
        let tx_index = match error {
            ExecutionError::Transaction { index, .. }
            | ExecutionError::BlockGasExceeded { index, .. }
            | ExecutionError::EvmFailure { index, .. } => Some(*index),
            _ => None,
        };
        Self {
            tx_index,
            description: format!("serial execution fails: {error}"),
            ..Self::default()
        }
    }
}

impl From<ExecutionDifference> for BlockAuditVerdict {
    fn from(difference: ExecutionDifference) -> Self {
        Self::Differs(Box::new(difference))
    }
}

/// Describes the first field in which a stored receipt differs from the expected one.
fn receipt_difference(stored: &Receipt, expected: &Receipt) -> Option<String> {
    // Before Byzantium, a stored receipt has a state root in place of a status.
    if let (Eip658Value::Eip658(stored), Eip658Value::Eip658(expected)) =
        (stored.status, expected.status)
        && stored != expected
    {
        return Some(format!("status {}, expected {}", u8::from(stored), u8::from(expected)));
    }
    if stored.cumulative_gas_used != expected.cumulative_gas_used {
        return Some(format!(
            "cumulative gas used {}, expected {}",
            stored.cumulative_gas_used, expected.cumulative_gas_used
        ));
    }
    if stored.logs.len() != expected.logs.len() {
        return Some(format!("{} logs, expected {}", stored.logs.len(), expected.logs.len()));
    }
    let index = stored.logs.iter().zip(&expected.logs).position(|(left, right)| left != right)?;
    Some(format!("log {index} differs"))
}

/// One account as a diff leaves it.
struct AccountAfterBlock<'a, S> {
    address: Address,
    change: Option<&'a AccountDiff>,
    parent: &'a S,
}

impl<'a, S: StateReader> AccountAfterBlock<'a, S> {
    fn new(diff: &'a StateDiff, address: Address, parent: &'a S) -> Self {
        let position = diff.accounts.binary_search_by_key(&address, |change| change.address);
        Self { address, change: position.ok().map(|index| &diff.accounts[index]), parent }
    }

    fn account(&self) -> Result<Option<Account>, StateReadError> {
        match self.change.map(|diff| diff.change) {
            Some(AccountChange::Set(account)) => Ok(Some(account)),
            Some(AccountChange::Deleted) => Ok(None),
            Some(AccountChange::Unchanged) | None => self.parent.account(self.address),
        }
    }

    fn is_storage_wiped(&self) -> bool {
        self.change.is_some_and(|diff| diff.storage_wiped || diff.change == AccountChange::Deleted)
    }

    fn changed_slots(&self) -> impl Iterator<Item = U256> {
        self.change.into_iter().flat_map(|diff| &diff.storage).map(|change| change.slot)
    }

    fn storage(&self, slot: U256) -> Result<U256, StateReadError> {
        let changes = self.change.map_or(&[][..], |diff| &diff.storage);
        match changes.binary_search_by_key(&slot, |change| change.slot) {
            Ok(index) => Ok(changes[index].value),
            Err(_) if self.is_storage_wiped() => Ok(U256::ZERO),
            Err(_) => self.parent.storage(self.address, slot),
        }
    }

    fn difference_from(
        &self,
        expected: &Self,
    ) -> Result<Option<ExecutionDifference>, StateReadError> {
        if self.change == expected.change {
            return Ok(None);
        }
        let address = Some(self.address);
        let differs = |slot, description| {
            Ok(Some(ExecutionDifference { tx_index: None, address, slot, description }))
        };

        let (account, expected_account) = (self.account()?, expected.account()?);
        if account != expected_account {
            let (stored, expected) =
                (describe_account(account), describe_account(expected_account));
            return differs(None, format!("{stored}, expected {expected}"));
        }

        let slots: BTreeSet<U256> = self.changed_slots().chain(expected.changed_slots()).collect();
        for slot in slots {
            let (value, expected_value) = (self.storage(slot)?, expected.storage(slot)?);
            if value != expected_value {
                return differs(
                    Some(slot),
                    format!("value {value:#x}, expected {expected_value:#x}"),
                );
            }
        }

        if self.is_storage_wiped() != expected.is_storage_wiped()
            && self.parent.has_storage(self.address)?
        {
            let description = if self.is_storage_wiped() {
                "storage cleared, expected it to be kept"
            } else {
                "storage kept, expected it to be cleared"
            };
            return differs(None, description.to_owned());
        }
        Ok(None)
    }
}

fn describe_account(account: Option<Account>) -> String {
    match account {
        Some(Account { nonce, balance, code_hash }) => {
            format!("(nonce {nonce}, balance {balance}, code hash {code_hash})")
        }
        None => "no account".to_owned(),
    }
}
