//! Runs one thread's share of the transactions of a block that has an access list.

use super::state::BalState;
use crate::{
    evm::{
        balance_reads::BalanceReadTracker,
        database::{DatabaseError, ParentBlock, to_account_info},
        execution_timeout::TxExecutionTimer,
        handler::{self, BlockEvm, CalldataGasPrices, EvmTxResult, TipPaymentMode},
        instructions::{InstrumentedDatabase, new_instrumented_evm},
        keccak_precomputation::TxPrefetcher,
        value_transfer::{VALUE_TRANSFER_GAS, ValueTransferResult, ValueTransferRules},
    },
    rules::gas::GasUsed,
};
use alloy_consensus::Header;
use alloy_evm::EvmEnv;
use alloy_primitives::{
    Address, B256, Log, U256,
    map::{B256Map, Entry},
};
use blockraft_primitives::Transaction;
use revm::{
    database_interface::Database,
    state::{AccountInfo, Bytecode},
};
use std::{
    fmt,
    panic::{AssertUnwindSafe, catch_unwind},
};

/// The result of a transaction whose changes match the block access list.
pub(super) struct BalTxResult {
    pub(super) success: bool,
    pub(super) gas_used: GasUsed,
    pub(super) logs: Vec<Log>,
    /// Number of changes in the block access list that the transaction made.
    pub(super) change_count: usize,
}

/// Runs transactions in any order on the state that a block access list gives for each. It uses the
/// same fast paths as optimistic parallel execution.
pub(super) struct BalTxRunner<'a> {
    evm: BlockEvm<BalStepDatabase<'a>>,
    transfer_rules: ValueTransferRules,
    calldata_prices: CalldataGasPrices,
}

/// A revm database over the state before one step of a block, derived from its access list.
struct BalStepDatabase<'a> {
    state: &'a BalState<'a>,
    parent: ParentBlock,
    step: u64,
    timer: TxExecutionTimer,
    /// Bytecode that this thread has loaded, by code hash.
    codes: B256Map<Bytecode>,
}

impl<'a> BalTxRunner<'a> {
    pub(super) fn new(state: &'a BalState<'a>, env: &EvmEnv, header: &Header) -> Self {
        let state = BalStepDatabase {
            state,
            parent: ParentBlock::from_child_header(header),
            step: 0,
            timer: TxExecutionTimer::default(),
            codes: B256Map::default(),
        };
        Self {
            transfer_rules: ValueTransferRules::new(&env.cfg_env, &env.block_env),
            calldata_prices: CalldataGasPrices::new(&env.cfg_env.gas_params),
            evm: new_instrumented_evm(state, env.clone()).into_inner(),
        }
    }

    /// Runs consecutive transactions, the first of which is at `first_index`. Returns `None` if one
    /// is invalid, or if its changes are not those of the block access list.
    pub(super) fn run(
        &mut self,
        first_index: usize,
        transactions: &[Transaction],
    ) -> Option<Vec<BalTxResult>> {
        let prefetch = TxPrefetcher::new(transactions.iter());
        let run = |(offset, tx)| {
            prefetch.prepare(offset);
            self.evm.ctx.journaled_state.database.step = (first_index + offset) as u64 + 1;
            // After a panic, all results of this run are discarded.
            catch_unwind(AssertUnwindSafe(|| self.transact(tx))).ok()?
        };
        transactions.iter().enumerate().map(run).collect()
    }

    fn transact(&mut self, tx: &Transaction) -> Option<BalTxResult> {
        let BalStepDatabase { state, step, .. } = self.evm.ctx.journaled_state.database;
        let transfer =
            self.transfer_rules.try_execute(tx, |address| state.account(address, step)).ok()?;
        if let Some(ValueTransferResult { accounts, logs }) = transfer {
            let gas_used = GasUsed::before_amsterdam(VALUE_TRANSFER_GAS);
            let changes = accounts
                .iter()
                .map(|(address, present)| state.verify_transfer_account(step, address, *present));
            let change_count = changes.sum::<Option<usize>>()?;
            return Some(BalTxResult { success: true, gas_used, logs, change_count });
        }
        let result =
            handler::transact(&mut self.evm, tx, &self.calldata_prices, TipPaymentMode::ByEvm)
                .ok()?;
        let EvmTxResult { success, gas_used, logs, state: evm_state } = result;
        let changes = evm_state
            .iter()
            .map(|(address, account)| state.verify_evm_account(step, address, account));
        let change_count = changes.sum::<Option<usize>>()?;
        handler::recycle_state(&mut self.evm, evm_state);
        Some(BalTxResult { success, gas_used, logs, change_count })
    }
}

impl fmt::Debug for BalStepDatabase<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BalStepDatabase").field("step", &self.step).finish_non_exhaustive()
    }
}

impl Database for BalStepDatabase<'_> {
    type Error = DatabaseError;

    fn basic(&mut self, address: Address) -> Result<Option<AccountInfo>, Self::Error> {
        let account = self.state.account(address, self.step)?;
        Ok(account.map(|account| to_account_info(account, false)))
    }

    fn code_by_hash(&mut self, code_hash: B256) -> Result<Bytecode, Self::Error> {
        Ok(match self.codes.entry(code_hash) {
            Entry::Occupied(entry) => entry.get().clone(),
            Entry::Vacant(entry) => entry.insert(self.state.bytecode(code_hash)?).clone(),
        })
    }

    fn storage(&mut self, address: Address, slot: U256) -> Result<U256, Self::Error> {
        self.state.slot(address, slot, self.step)
    }

    fn block_hash(&mut self, number: u64) -> Result<B256, Self::Error> {
        self.parent.block_hash(self.state.reader(), number)
    }
}

impl InstrumentedDatabase for BalStepDatabase<'_> {
    fn timer(&self) -> &TxExecutionTimer {
        &self.timer
    }

    fn balance_reads(&mut self) -> Option<&mut BalanceReadTracker> {
        None
    }
}
