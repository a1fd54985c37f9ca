//! The state of a block that runs serially, as revm reads and writes it.

use crate::{
    evm::{
        access_list::AccessListBuilder,
        balances::BalanceReads,
        collision::{self, guards_storage},
        database::{DatabaseError, account_info},
        instructions::BlockDatabase,
        transfer::{TransferResult, TransferRules},
        watchdog::Watch,
    },
    state::block_state::BlockState,
};
use alloy_consensus::{TxEnvelope, transaction::Recovered};
use alloy_primitives::{Address, B256, Log, U256, map::AddressMap};
use blockraft_primitives::Account;
use revm::{
    DatabaseCommit,
    database_interface::Database,
    primitives::hardfork::SpecId,
    state::{Account as EvmAccount, AccountInfo, Bytecode},
};
use std::fmt;

/// revm's database for a block that runs serially.
pub(super) struct RunnerDatabase<'a> {
    pub(super) state: BlockState<'a>,
    pub(super) watch: Watch,
    /// The block access list being built; `None` before Amsterdam.
    pub(super) access_list: Option<AccessListBuilder>,
    /// The error of the first failed state read. It is kept here because alloy-evm converts errors
    /// of system calls to strings.
    pub(super) failure: Option<DatabaseError>,
    /// Whether existing storage prevents contract creation (EIP-7610).
    guards_storage: bool,
}

/// Required by alloy-evm. It cannot be derived, because the reader is not `Debug`.
impl fmt::Debug for RunnerDatabase<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RunnerDatabase").field("failure", &self.failure).finish_non_exhaustive()
    }
}

impl<'a> RunnerDatabase<'a> {
    /// Creates the database for an EVM that runs `hardfork`.
    pub(super) fn new(
        state: BlockState<'a>,
        hardfork: SpecId,
        timer: Watch,
        tx_count: usize,
    ) -> Self {
        let access_list =
            (hardfork >= SpecId::AMSTERDAM).then(|| AccessListBuilder::with_capacity(tx_count));
        let guards_storage = guards_storage(hardfork);
        Self { state, watch: timer, access_list, failure: None, guards_storage }
    }

    /// Starts the next transaction or the post-execution steps: restarts the timer and sets the
    /// step of the block access list.
    pub(super) fn begin_step(&mut self, step: u64) {
        self.watch.restart();
        if let Some(bal) = &mut self.access_list {
            bal.begin_step(step);
        }
    }

    /// Runs a value transfer without the EVM and returns its logs. Returns `None` and changes
    /// nothing if the fast path does not apply.
    pub(super) fn transfer(
        &mut self,
        rules: &TransferRules,
        tx: &Recovered<TxEnvelope>,
    ) -> Result<Option<Vec<Log>>, DatabaseError> {
        let transfer = rules.run(tx, |address| self.account(address))?;
        let Some(TransferResult { accounts, logs }) = transfer else { return Ok(None) };
        for (address, present) in accounts {
            let account = self.state.load(address)?;
            if let Some(bal) = &mut self.access_list {
                let parent_account = account.before.unwrap_or_default();
                bal.add_transfer(address, parent_account, &present.unwrap_or_default());
            }
            account.now = present;
        }
        Ok(Some(logs))
    }

    fn account(&mut self, address: Address) -> Result<Option<Account>, DatabaseError> {
        let account = self.state.load(address).map(|account| account.now);
        self.note_failure(account)
    }

    /// Records the error of `result` if it is the first, and passes `result` through.
    fn note_failure<T>(&mut self, result: Result<T, DatabaseError>) -> Result<T, DatabaseError> {
        if let Err(error) = &result {
            self.failure.get_or_insert_with(|| error.clone());
        }
        result
    }

    /// Applies one account of revm's state after a transaction or system call.
    fn commit_account(&mut self, address: Address, account: EvmAccount) {
        if let Some(bal) = &mut self.access_list {
            bal.add(address, &account);
        }
        self.state.write_evm(address, account);
    }
}

impl Database for RunnerDatabase<'_> {
    type Error = DatabaseError;

    fn basic(&mut self, address: Address) -> Result<Option<AccountInfo>, Self::Error> {
        let Some(account) = self.account(address)? else { return Ok(None) };
        let has_storage_only = self.guards_storage && collision::is_open(&account) && {
            let has_storage = self.state.has_storage(address);
            self.note_failure(has_storage)?
        };
        Ok(Some(account_info(account, has_storage_only)))
    }

    fn code_by_hash(&mut self, code_hash: B256) -> Result<Bytecode, Self::Error> {
        let code = self.state.code(code_hash);
        self.note_failure(code)
    }

    fn storage(&mut self, address: Address, slot: U256) -> Result<U256, Self::Error> {
        let value = self.state.slot(address, slot).map(|(value, _)| value);
        self.note_failure(value)
    }

    fn block_hash(&mut self, number: u64) -> Result<B256, Self::Error> {
        let hash = self.state.block_hash(number);
        self.note_failure(hash)
    }
}

impl BlockDatabase for RunnerDatabase<'_> {
    fn watch(&self) -> &Watch {
        &self.watch
    }

    fn balances(&mut self) -> Option<&mut BalanceReads> {
        None
    }
}

impl DatabaseCommit for RunnerDatabase<'_> {
    fn commit(&mut self, changes: AddressMap<EvmAccount>) {
        self.commit_iter(&mut changes.into_iter());
    }

    fn commit_iter(&mut self, changes: &mut dyn Iterator<Item = (Address, EvmAccount)>) {
        for (address, account) in changes {
            self.commit_account(address, account);
        }
    }
}
