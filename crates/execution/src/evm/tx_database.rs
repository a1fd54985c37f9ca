//! A revm database that records the reads of one transaction.

use super::{
    access_list::AccessListBuilder,
    balances::BalanceReads,
    collision::{guards_storage, is_open},
    database::{DatabaseError, account_info},
    instructions::BlockDatabase,
    sender::SenderRequirement,
    source::StateSource,
    watchdog::Watch,
};
use crate::rwset::{Read, Writes, needs_serial};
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

/// A revm database over the state of a block. Only system calls commit to it.
pub(crate) struct TxDatabase<'a, S> {
    state: &'a S,
    /// The transaction's sender. It needs no storage collision check, because its nonce is at least
    /// one before anything is created.
    pub(crate) sender: Option<Address>,
    /// The requirement that the sender is assumed to meet; `None` if nothing is assumed.
    pub(crate) requirement: Option<SenderRequirement>,
    pub(crate) reads: Vec<Read>,
    /// Indices of the `reads` that returned a value written earlier in the block, ascending.
    pub(crate) block_reads: Vec<u32>,
    pub(crate) balances: BalanceReads,
    pub(crate) watch: Watch,
    /// Records the accesses of system calls; `None` before Amsterdam.
    pub(crate) access_list: Option<AccessListBuilder>,
    /// The first read that failed.
    pub(crate) failure: Option<DatabaseError>,
    codes: B256Map<Bytecode>,
    /// See [`guards_storage`].
    guards_storage: bool,
}

impl<'a, S: StateSource> TxDatabase<'a, S> {
    /// Creates the database for an EVM that runs `fork`.
    pub(crate) fn new(state: &'a S, fork: SpecId, watch: Watch) -> Self {
        Self {
            state,
            sender: None,
            requirement: None,
            reads: Vec::new(),
            block_reads: Vec::new(),
            balances: BalanceReads::default(),
            watch,
            access_list: None,
            failure: None,
            codes: B256Map::default(),
            guards_storage: guards_storage(fork),
        }
    }

    /// Forgets the reads so far.
    pub(crate) fn clear_reads(&mut self) {
        self.reads.clear();
        self.block_reads.clear();
    }

    /// Reads an account.
    pub(crate) fn account(&mut self, address: Address) -> Result<Option<Account>, DatabaseError> {
        let found = self.state.account(address);
        let (account, is_from_parent) = self.note_failure(found)?;
        let requirement = self.requirement.as_ref().filter(|_| self.sender == Some(address));
        let assumed = requirement.and_then(|requirement| requirement.assume(account));
        let account = assumed.or(account);
        // An assumed account is not the parent state's, so the committer always compares it.
        self.record(Read::Account(address, account), is_from_parent && assumed.is_none());
        Ok(account)
    }

    /// Whether the account has no code and, if `must_exist`, is not empty. The read is recorded
    /// only if the result is `true`.
    pub(crate) fn is_codeless(
        &mut self,
        address: Address,
        must_exist: bool,
    ) -> Result<bool, DatabaseError> {
        let found = self.state.account(address);
        let (account, is_from_parent) = self.note_failure(found)?;
        let exists = account.is_some_and(|account| !account.is_empty());
        if account.is_some_and(|account| account.has_code()) || must_exist && !exists {
            return Ok(false);
        }
        // The committer has to see an account that needs serial execution.
        let is_given = is_from_parent && !account.is_some_and(needs_serial);
        let read = match account {
            account if is_given => Read::Codeless(address, Some(account.unwrap_or_default())),
            Some(_) if must_exist => Read::Shape(address, KECCAK256_EMPTY, U256::ZERO),
            _ => Read::Codeless(address, None),
        };
        self.record(read, is_from_parent);
        Ok(true)
    }

    fn has_storage(&mut self, address: Address) -> Result<bool, DatabaseError> {
        let has_storage = self.state.has_storage(address);
        let has_storage = self.note_failure(has_storage)?;
        self.record(Read::HasStorage(address, has_storage), false);
        Ok(has_storage)
    }

    /// Records a read; one that is not from the parent state is validated by its value.
    pub(crate) fn record(&mut self, read: Read, is_from_parent: bool) {
        if !is_from_parent {
            self.block_reads.push(self.reads.len() as u32);
        }
        self.reads.push(read);
    }

    fn note_failure<T>(&mut self, result: Result<T, DatabaseError>) -> Result<T, DatabaseError> {
        if let Err(error) = &result {
            self.failure.get_or_insert_with(|| error.clone());
        }
        result
    }
}

/// Required by revm.
impl<S> fmt::Debug for TxDatabase<'_, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TxDatabase").field("reads", &self.reads).finish_non_exhaustive()
    }
}

impl<S: StateSource> Database for TxDatabase<'_, S> {
    type Error = DatabaseError;

    fn basic(&mut self, address: Address) -> Result<Option<AccountInfo>, Self::Error> {
        let Some(account) = self.account(address)? else { return Ok(None) };
        let is_open = self.guards_storage && is_open(&account) && self.sender != Some(address);
        let is_taken = is_open && self.has_storage(address)?;
        Ok(Some(account_info(account, is_taken)))
    }

    fn code_by_hash(&mut self, code_hash: B256) -> Result<Bytecode, Self::Error> {
        if let Some(code) = self.codes.get(&code_hash) {
            return Ok(code.clone());
        }
        let code = self.state.code(code_hash);
        let code = self.note_failure(code)?;
        self.codes.insert(code_hash, code.clone());
        Ok(code)
    }

    fn storage(&mut self, address: Address, slot: U256) -> Result<U256, Self::Error> {
        let found = self.state.slot(address, slot);
        let (value, is_from_parent) = self.note_failure(found)?;
        self.record(Read::Slot(address, slot, value), is_from_parent);
        Ok(value)
    }

    fn block_hash(&mut self, number: u64) -> Result<B256, Self::Error> {
        let hash = self.state.block_hash(number);
        self.note_failure(hash)
    }
}

impl<S: StateSource> BlockDatabase for TxDatabase<'_, S> {
    fn watch(&self) -> &Watch {
        &self.watch
    }

    fn balances(&mut self) -> Option<&mut BalanceReads> {
        Some(&mut self.balances)
    }
}

impl<S: StateSource> DatabaseCommit for TxDatabase<'_, S> {
    fn commit(&mut self, mut changes: AddressMap<EvmAccount>) {
        if let Some(list) = &mut self.access_list {
            changes.iter().for_each(|(address, account)| list.add(*address, account));
        }
        let mut writes = Writes::default();
        writes.add_evm(&mut changes);
        self.state.write(&writes);
    }
}
