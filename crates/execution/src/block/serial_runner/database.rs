//! The state of a block that runs serially, as revm reads and writes it.

use crate::{
    evm::{
        bal_builder::BlockAccessListBuilder,
        balance_reads::BalanceReadTracker,
        create_collision::{self, storage_prevents_creation},
        database::{DatabaseError, to_account_info},
        execution_timeout::TxExecutionTimer,
        instructions::InstrumentedDatabase,
        value_transfer::{ValueTransferResult, ValueTransferRules},
    },
    state::cached_state::CachedBlockState,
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
pub(super) struct SerialRunnerDatabase<'a> {
    pub(super) state: CachedBlockState<'a>,
    pub(super) timer: TxExecutionTimer,
    /// The block access list being built; `None` before Amsterdam.
    pub(super) access_list: Option<BlockAccessListBuilder>,
    /// The error of the first failed state read. It is kept here because alloy-evm converts errors
    /// of system calls to strings.
    pub(super) first_error: Option<DatabaseError>,
    /// Whether existing storage prevents contract creation (EIP-7610).
    storage_prevents_creation: bool,
}

/// alloy-evm requires its database to implement `Debug`. It cannot be derived, because the reader
/// is not `Debug`.
impl fmt::Debug for SerialRunnerDatabase<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SerialRunnerDatabase")
            .field("failure", &self.first_error)
            .finish_non_exhaustive()
    }
}

impl<'a> SerialRunnerDatabase<'a> {
    /// Creates the database for an EVM that runs `hardfork`.
    pub(super) fn new(
        state: CachedBlockState<'a>,
        hardfork: SpecId,
        timer: TxExecutionTimer,
        tx_count: usize,
    ) -> Self {
        let access_list = (hardfork >= SpecId::AMSTERDAM)
            .then(|| BlockAccessListBuilder::with_capacity(tx_count));
        let storage_prevents_creation = storage_prevents_creation(hardfork);
        Self { state, timer, access_list, first_error: None, storage_prevents_creation }
    }

    /// Starts the next transaction or the post-execution steps: restarts the timer and sets the
    /// step of the block access list.
    pub(super) fn start_step(&mut self, step: u64) {
        self.timer.restart();
        if let Some(bal) = &mut self.access_list {
            bal.set_block_access_index(step);
        }
    }

    /// Runs a value transfer without the EVM and returns its logs. Returns `None` and changes
    /// nothing if the fast path does not apply.
    pub(super) fn try_value_transfer(
        &mut self,
        rules: &ValueTransferRules,
        tx: &Recovered<TxEnvelope>,
    ) -> Result<Option<Vec<Log>>, DatabaseError> {
        let transfer = rules.try_execute(tx, |address| self.account(address))?;
        let Some(ValueTransferResult { accounts, logs }) = transfer else { return Ok(None) };
        for (address, present) in accounts {
            let account = self.state.load_account(address)?;
            if let Some(bal) = &mut self.access_list {
                let parent_account = account.original.unwrap_or_default();
                bal.add_transfer_account(address, parent_account, &present.unwrap_or_default());
            }
            account.present = present;
        }
        Ok(Some(logs))
    }

    fn account(&mut self, address: Address) -> Result<Option<Account>, DatabaseError> {
        let account = self.state.load_account(address).map(|account| account.present);
        self.record_error(account)
    }

    /// Records the error of `result` if it is the block's first failed state read, and passes
    /// `result` through.
    fn record_error<T>(&mut self, result: Result<T, DatabaseError>) -> Result<T, DatabaseError> {
        if let Err(error) = &result {
            self.first_error.get_or_insert_with(|| error.clone());
        }
        result
    }

    /// Commits the changes that a transaction or system call made to one account to the block's
    /// state.
    fn commit_account(&mut self, address: Address, account: EvmAccount) {
        if let Some(bal) = &mut self.access_list {
            bal.add_evm_account(address, &account);
        }
        self.state.write_evm_account(address, account);
    }
}

impl Database for SerialRunnerDatabase<'_> {
    type Error = DatabaseError;

    fn basic(&mut self, address: Address) -> Result<Option<AccountInfo>, Self::Error> {
        let Some(account) = self.account(address)? else { return Ok(None) };
        let has_storage_only =
            self.storage_prevents_creation && create_collision::has_no_nonce_or_code(&account) && {
                let has_storage = self.state.has_storage(address);
                self.record_error(has_storage)?
            };
        Ok(Some(to_account_info(account, has_storage_only)))
    }

    fn code_by_hash(&mut self, code_hash: B256) -> Result<Bytecode, Self::Error> {
        let code = self.state.code(code_hash);
        self.record_error(code)
    }

    fn storage(&mut self, address: Address, slot: U256) -> Result<U256, Self::Error> {
        let value = self.state.slot(address, slot).map(|(value, _)| value);
        self.record_error(value)
    }

    fn block_hash(&mut self, number: u64) -> Result<B256, Self::Error> {
        let hash = self.state.block_hash(number);
        self.record_error(hash)
    }
}

impl InstrumentedDatabase for SerialRunnerDatabase<'_> {
    fn timer(&self) -> &TxExecutionTimer {
        &self.timer
    }

    fn balance_reads(&mut self) -> Option<&mut BalanceReadTracker> {
        None
    }
}

impl DatabaseCommit for SerialRunnerDatabase<'_> {
    fn commit(&mut self, changes: AddressMap<EvmAccount>) {
        self.commit_iter(&mut changes.into_iter());
    }

    fn commit_iter(&mut self, changes: &mut dyn Iterator<Item = (Address, EvmAccount)>) {
        for (address, account) in changes {
            self.commit_account(address, account);
        }
    }
}
