//! A revm database that records the reads of one transaction.

use super::{
    bal_builder::BlockAccessListBuilder,
    balance_reads::BalanceReadTracker,
    create_collision::{has_no_nonce_or_code, storage_prevents_creation},
    database::{DatabaseError, to_account_info},
    execution_timeout::TxExecutionTimer,
    in_block_state::PendingBlockState,
    instructions::InstrumentedDatabase,
    sender_state_precondition::RequiredNonceAndFunds,
};
use crate::rwset::{StateRead, TxWriteSet, requires_serial_execution};
use alloy_primitives::{
    Address, B256, KECCAK256_EMPTY, U256,
    map::{AddressMap, B256Map},
};
use blockraft_primitives::Account;
use revm::{
    DatabaseCommit,
    database_interface::Database,
    primitives::hardfork::SpecId,
    state::{Account as EvmAccount, AccountInfo, Bytecode},
};
use std::fmt;

/// A revm database over a block's state that records the reads of the current transaction. Only
/// system calls commit to it.
pub(crate) struct ReadRecordingDatabase<'a, S> {
    state: &'a S,
    /// The transaction's sender. It needs no storage collision check, because its nonce is at least
    /// one before anything is created.
    pub(crate) sender: Option<Address>,
    /// The nonce and funds that the sender is assumed to have during speculative execution; `None`
    /// if nothing is assumed.
    pub(crate) sender_requirement: Option<RequiredNonceAndFunds>,
    pub(crate) reads: Vec<StateRead>,
    /// Indices of the `reads` that returned a value written earlier in the block, ascending.
    pub(crate) intra_block_reads: Vec<u32>,
    pub(crate) balance_reads: BalanceReadTracker,
    pub(crate) timer: TxExecutionTimer,
    /// Builds the block access list from the accesses of system calls; `None` before Amsterdam.
    pub(crate) access_list: Option<BlockAccessListBuilder>,
    /// The error of the first failed state read.
    pub(crate) first_error: Option<DatabaseError>,
    codes: B256Map<Bytecode>,
    /// Whether existing storage prevents contract creation (EIP-7610).
    storage_prevents_creation: bool,
}

impl<'a, S: PendingBlockState> ReadRecordingDatabase<'a, S> {
    /// Creates the database for an EVM that runs `hardfork`.
    pub(crate) fn new(state: &'a S, hardfork: SpecId, timer: TxExecutionTimer) -> Self {
        Self {
            state,
            sender: None,
            sender_requirement: None,
            reads: Vec::new(),
            intra_block_reads: Vec::new(),
            balance_reads: BalanceReadTracker::default(),
            timer,
            access_list: None,
            first_error: None,
            codes: B256Map::default(),
            storage_prevents_creation: storage_prevents_creation(hardfork),
        }
    }

    /// Discards the recorded reads.
    pub(crate) fn clear_reads(&mut self) {
        self.reads.clear();
        self.intra_block_reads.clear();
    }

    /// Reads an account and records the read. For the sender it may return an account whose nonce
    /// and balance are raised to what the transaction requires.
    pub(crate) fn account(&mut self, address: Address) -> Result<Option<Account>, DatabaseError> {
        let result = self.state.account(address);
        let (account, is_from_parent) = self.record_error(result)?;
        let requirement = self.sender_requirement.as_ref().filter(|_| self.sender == Some(address));
        let assumed = requirement.and_then(|requirement| requirement.assumed_account(account));
        let account = assumed.or(account);
        // An assumed account is not the parent state's, so the committer always compares it.
        self.record_read(StateRead::Account(address, account), is_from_parent && assumed.is_none());
        Ok(account)
    }

    /// Returns whether the account has no code and, if `must_exist`, is not empty. The read is
    /// recorded only if the result is `true`.
    pub(crate) fn is_codeless(
        &mut self,
        address: Address,
        must_exist: bool,
    ) -> Result<bool, DatabaseError> {
        let result = self.state.account(address);
        let (account, is_from_parent) = self.record_error(result)?;
        let exists = account.is_some_and(|account| !account.is_empty());
        if account.is_some_and(|account| account.has_code()) || must_exist && !exists {
            return Ok(false);
        }
        // The committer has to see an account that needs serial execution.
        let includes_parent_account =
            is_from_parent && !account.is_some_and(requires_serial_execution);
        let read = match account {
            account if includes_parent_account => {
                StateRead::Codeless(address, Some(account.unwrap_or_default()))
            }
            Some(_) if must_exist => {
                StateRead::CodeAndMinBalance(address, KECCAK256_EMPTY, U256::ZERO)
            }
            _ => StateRead::Codeless(address, None),
        };
        self.record_read(read, is_from_parent);
        Ok(true)
    }

    fn has_storage(&mut self, address: Address) -> Result<bool, DatabaseError> {
        let has_storage = self.state.has_storage(address);
        let has_storage = self.record_error(has_storage)?;
        self.record_read(StateRead::HasStorage(address, has_storage), false);
        Ok(has_storage)
    }

    /// Records a read; one that is not from the parent state is validated by its value.
    pub(crate) fn record_read(&mut self, read: StateRead, is_from_parent: bool) {
        if !is_from_parent {
            self.intra_block_reads.push(self.reads.len() as u32);
        }
        self.reads.push(read);
    }

    fn record_error<T>(&mut self, result: Result<T, DatabaseError>) -> Result<T, DatabaseError> {
        if let Err(error) = &result {
            self.first_error.get_or_insert_with(|| error.clone());
        }
        result
    }
}

/// revm requires its database to implement `Debug`.
impl<S> fmt::Debug for ReadRecordingDatabase<'_, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReadRecordingDatabase").field("reads", &self.reads).finish_non_exhaustive()
    }
}

impl<S: PendingBlockState> Database for ReadRecordingDatabase<'_, S> {
    type Error = DatabaseError;

    fn basic(&mut self, address: Address) -> Result<Option<AccountInfo>, Self::Error> {
        let Some(account) = self.account(address)? else { return Ok(None) };
        let is_open = self.storage_prevents_creation
            && has_no_nonce_or_code(&account)
            && self.sender != Some(address);
        let has_storage_only = is_open && self.has_storage(address)?;
        Ok(Some(to_account_info(account, has_storage_only)))
    }

    fn code_by_hash(&mut self, code_hash: B256) -> Result<Bytecode, Self::Error> {
        if let Some(code) = self.codes.get(&code_hash) {
            return Ok(code.clone());
        }
        let code = self.state.code(code_hash);
        let code = self.record_error(code)?;
        self.codes.insert(code_hash, code.clone());
        Ok(code)
    }

    fn storage(&mut self, address: Address, slot: U256) -> Result<U256, Self::Error> {
        let result = self.state.slot(address, slot);
        let (value, is_from_parent) = self.record_error(result)?;
        self.record_read(StateRead::Slot(address, slot, value), is_from_parent);
        Ok(value)
    }

    fn block_hash(&mut self, number: u64) -> Result<B256, Self::Error> {
        let hash = self.state.block_hash(number);
        self.record_error(hash)
    }
}

impl<S: PendingBlockState> InstrumentedDatabase for ReadRecordingDatabase<'_, S> {
    fn timer(&self) -> &TxExecutionTimer {
        &self.timer
    }

    fn balance_reads(&mut self) -> Option<&mut BalanceReadTracker> {
        Some(&mut self.balance_reads)
    }
}

impl<S: PendingBlockState> DatabaseCommit for ReadRecordingDatabase<'_, S> {
    fn commit(&mut self, mut changes: AddressMap<EvmAccount>) {
        if let Some(bal) = &mut self.access_list {
            changes.iter().for_each(|(address, account)| bal.add_evm_account(*address, account));
        }
        let mut writes = TxWriteSet::default();
        writes.add_evm_state(&mut changes);
        self.state.write(&writes);
    }
}
