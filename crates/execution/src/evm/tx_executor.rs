//! Runs transactions of a block, one at a time, and records what they read and write.

use super::{
    database::DatabaseError,
    execution_timeout::{TxExecutionTimer, TxTimeoutWatchdog},
    handler::{self, BlockEvm, CalldataGasPrices, EvmTxResult, TipPaymentMode},
    in_block_state::PendingBlockState,
    recording_database::ReadRecordingDatabase,
    sender_state_precondition::RequiredNonceAndFunds,
    tx_rejection::TxRejection,
    value_transfer::{VALUE_TRANSFER_GAS, ValueTransferAmounts, ValueTransferRules},
};
use crate::{
    rules::gas::GasUsed,
    rwset::{
        BalanceDelta, StateRead, TxReceiptData, TxWriteSet, packed::TxGasReservation,
        tx_outcome::UnpackedTxOutcome,
    },
};
use alloy_consensus::{Transaction as _, TxEnvelope};
use alloy_evm::EvmEnv;
use alloy_primitives::{Address, Log, U256};
use blockraft_primitives::{Account, AccountChange, AccountDiff, Transaction};
use revm::{
    context::ContextTr,
    context_interface::{JournalTr, result::EVMError, transaction::AuthorizationTr},
    primitives::hardfork::SpecId,
    state::EvmState,
};
use std::{
    mem::swap,
    panic::{AssertUnwindSafe, catch_unwind},
};

/// The kind of state that a transaction executor runs on, which decides how it checks the sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TxExecutorMode {
    /// Transactions run on the block's committed state, so an invalid transaction is rejected.
    Committed,
    /// Transactions run speculatively on a worker's private state, and the
    /// [sender's nonce and funds](super::sender_state_precondition) are assumed.
    Speculative,
}

/// An EVM that records the reads and writes of each transaction.
pub(crate) struct TxExecutor<'a, S: PendingBlockState> {
    state: &'a S,
    mode: TxExecutorMode,
    env: EvmEnv,
    watchdog: Option<TxTimeoutWatchdog>,
    transfer_rules: ValueTransferRules,
    calldata_prices: CalldataGasPrices,
    evm: BlockEvm<ReadRecordingDatabase<'a, S>>,
}

impl<'a, S: PendingBlockState> TxExecutor<'a, S> {
    pub(crate) fn new(
        state: &'a S,
        mode: TxExecutorMode,
        env: EvmEnv,
        watchdog: Option<TxTimeoutWatchdog>,
    ) -> Self {
        let transfer_rules = ValueTransferRules::new(&env.cfg_env, &env.block_env);
        let calldata_prices = CalldataGasPrices::new(&env.cfg_env.gas_params);
        let evm = new_evm_on_state(state, &env, watchdog.clone());
        Self { state, mode, env, watchdog, transfer_rules, calldata_prices, evm }
    }

    pub(crate) fn fee_recipient(&self) -> Address {
        self.transfer_rules.fee_recipient()
    }

    /// Returns the state that transactions read.
    pub(crate) fn state(&self) -> &'a S {
        self.state
    }

    /// Runs a transaction without modifying the state. Its reads and writes go to `output`, whose
    /// allocations are reused.
    pub(crate) fn run(
        &mut self,
        tx: &Transaction,
        output: &mut UnpackedTxOutcome,
    ) -> Result<(), TxRejection> {
        output.writes.clear();
        output.gas_reservation = TxGasReservation::from_tx(tx);
        let is_speculative = self.mode == TxExecutorMode::Speculative;
        let database = self.database();
        database.sender_requirement = is_speculative.then(|| RequiredNonceAndFunds::from_tx(tx));
        database.timer.restart();
        database.balance_reads.clear();
        if tx.is_create() {
            database.balance_reads.record_creation(tx.signer());
        }
        database.sender = Some(tx.signer());
        database.clear_reads();
        let writes = &mut output.writes;
        // A panic can corrupt only the EVM, because the state is written only after success.
        let result = match catch_unwind(AssertUnwindSafe(|| self.transact(tx, writes))) {
            Ok(result) => result.map_err(TxRejection::from),
            Err(_) => {
                self.evm = new_evm_on_state(self.state, &self.env, self.watchdog.clone());
                Err(TxRejection::Panicked)
            }
        };
        let ReadRecordingDatabase {
            reads,
            intra_block_reads,
            balance_reads,
            sender_requirement,
            ..
        } = self.database();
        if let Some(sender_requirement) = sender_requirement
            && !balance_reads.is_observed(tx.signer())
        {
            sender_requirement.relax_sender_read(tx.signer(), reads);
        }
        swap(reads, &mut output.reads);
        swap(intra_block_reads, &mut output.intra_block_reads);
        output.result = None;
        match result {
            Ok(result) => output.result = Some(result),
            Err(rejection) => {
                output.writes.clear();
                return Err(rejection);
            }
        }
        Ok(())
    }

    fn database(&mut self) -> &mut ReadRecordingDatabase<'a, S> {
        self.evm.ctx.journal_mut().db_mut()
    }

    fn transact(
        &mut self,
        tx: &Transaction,
        writes: &mut TxWriteSet,
    ) -> Result<TxReceiptData, EVMError<DatabaseError>> {
        if let Some(logs) = self.try_value_transfer(tx, writes)? {
            let gas_used = GasUsed::before_amsterdam(VALUE_TRANSFER_GAS);
            return Ok(TxReceiptData { success: true, gas_used, logs });
        }
        // Discard the reads that ruled out the value transfer fast path, because the EVM repeats
        // them.
        self.database().clear_reads();
        let EvmTxResult { success, gas_used, logs, mut state } = handler::transact(
            &mut self.evm,
            tx,
            &self.calldata_prices,
            TipPaymentMode::AsBalanceDelta,
        )?;
        self.collect_writes(tx, gas_used.paid_gas, &mut state, writes);
        handler::recycle_state(&mut self.evm, state);
        Ok(TxReceiptData { success, gas_used, logs })
    }

    /// Adds a transaction's writes to `writes`, from revm's post-transaction `state`.
    fn collect_writes(
        &mut self,
        tx: &Transaction,
        gas_used: u64,
        state: &mut EvmState,
        writes: &mut TxWriteSet,
    ) {
        self.record_authority_reads();
        let ReadRecordingDatabase { balance_reads, reads, .. } = self.database();
        balance_reads.relax_unread_balances(tx.signer(), reads, state, &mut writes.balance_deltas);

        let fee_recipient = self.fee_recipient();
        // If the fee recipient self-destructs in this transaction, the tip is destroyed too; not
        // from Amsterdam on (EIP-8246).
        let is_destroyed = self.env.cfg_env.spec < SpecId::AMSTERDAM
            && state.get(&fee_recipient).is_some_and(|a| a.is_selfdestructed());
        self.record_created_slot_reads(state);
        writes.add_evm_state(state);
        remove_deletions_of_absent_accounts(&self.database().reads, writes);

        let tip = self.tip(tx, gas_used);
        if !tip.is_zero() && !is_destroyed {
            writes.balance_deltas.reserve_exact(1);
            writes.balance_deltas.push(BalanceDelta { address: fee_recipient, wei: tip });
        }
    }

    /// Keeps the reads of the transaction's authorities exact (EIP-7702): an authorization reads a
    /// nonce, possibly without any visible change.
    fn record_authority_reads(&mut self) {
        let context = &mut self.evm.ctx;
        for authority in context.tx.authorization_list.iter().filter_map(AuthorizationTr::authority)
        {
            context.journaled_state.database.balance_reads.record_read(authority);
        }
    }

    /// Records reads for the slots of a contract whose creation was attempted. revm does not read
    /// them, because no contract can be created at an address that has storage.
    fn record_created_slot_reads(&mut self, state: &EvmState) {
        let database = self.database();
        let read = database.reads.iter().filter(|read| matches!(read, StateRead::Slot(..))).count();
        if read == state.values().map(|account| account.storage.len()).sum::<usize>() {
            return;
        }
        let is_read = |address, slot| {
            let mut reads = database.reads.iter();
            reads
                .any(|read| matches!(read, StateRead::Slot(a, s, _) if *a == address && *s == slot))
        };
        let mut unread: Vec<(Address, U256)> = Vec::new();
        for (address, account) in state {
            let slots = account.storage.keys().filter(|slot| !is_read(*address, **slot));
            unread.extend(slots.map(|slot| (*address, *slot)));
        }
        // Sort, so that members with the same outcome send the same bytes.
        unread.sort_unstable();
        for (address, slot) in unread {
            database.record_read(StateRead::Slot(address, slot, U256::ZERO), false);
        }
    }

    /// Runs a value transfer without the EVM and returns its logs. Returns `None` and writes
    /// nothing if the fast path does not apply.
    fn try_value_transfer(
        &mut self,
        tx: &Transaction,
        writes: &mut TxWriteSet,
    ) -> Result<Option<Vec<Log>>, EVMError<DatabaseError>> {
        let rules = self.transfer_rules;
        let Some(receiver) = rules.eligible_receiver(tx).filter(|_| !tx.value().is_zero()) else {
            return Ok(None);
        };
        let database = self.database();
        let Some(sender) = database.account(tx.signer())? else { return Ok(None) };
        if !database.is_codeless(receiver, rules.requires_existing_receiver())? {
            return Ok(None);
        }
        let Some(ValueTransferAmounts { value, fee, tip }) = rules.compute_amounts(tx, &sender)
        else {
            return Ok(None);
        };
        let balance = sender.balance - value - fee;
        let sender = Account { nonce: sender.nonce + 1, balance, ..sender };
        writes.accounts.push(AccountDiff {
            address: tx.signer(),
            change: AccountChange::Set(sender),
            storage_wiped: false,
            storage: Vec::new(),
        });
        writes.balance_deltas.push(BalanceDelta { address: receiver, wei: value });
        if !tip.is_zero() {
            writes.balance_deltas.push(BalanceDelta { address: rules.fee_recipient(), wei: tip });
        }
        Ok(Some(rules.logs(tx.signer(), receiver, value)))
    }

    /// Returns the fee recipient's share of the fee. From London on, that is the part above the
    /// base fee.
    fn tip(&self, tx: &TxEnvelope, gas_used: u64) -> U256 {
        let base_fee = self.env.block_env.basefee;
        let price = tx.effective_gas_price(Some(base_fee));
        let burnt = if self.env.cfg_env.spec >= SpecId::LONDON { u128::from(base_fee) } else { 0 };
        U256::from(price.saturating_sub(burnt)) * U256::from(gas_used)
    }
}

/// Removes the deletions of accounts that did not exist, such as a precompile that was called. They
/// change nothing, and the read of the absent account is still validated.
fn remove_deletions_of_absent_accounts(reads: &[StateRead], writes: &mut TxWriteSet) {
    let is_deletion = |write: &AccountDiff| write.change == AccountChange::Deleted;
    if !writes.accounts.iter().any(is_deletion) {
        return;
    }
    let absent = reads.iter().filter(|read| matches!(read, StateRead::Account(_, None)));
    let mut absent: Vec<Address> = absent.map(StateRead::address).collect();
    absent.sort_unstable();
    writes
        .accounts
        .retain(|write| !is_deletion(write) || absent.binary_search(&write.address).is_err());
}

fn new_evm_on_state<'a, S: PendingBlockState>(
    state: &'a S,
    env: &EvmEnv,
    watchdog: Option<TxTimeoutWatchdog>,
) -> BlockEvm<ReadRecordingDatabase<'a, S>> {
    let database =
        ReadRecordingDatabase::new(state, env.cfg_env.spec, TxExecutionTimer::new(watchdog));
    handler::new_recording_evm(database, env.clone())
}
