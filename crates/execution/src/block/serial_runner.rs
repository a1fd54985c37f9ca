//! Serial execution of one block: system calls, transactions, rewards and withdrawals, in protocol
//! order. Used both to build blocks and to execute existing ones.

mod database;

use crate::{
    evm::{
        bal_builder::BlockAccessListBuilder,
        block_inputs::{ExecutionOptions, PARALLEL_EXECUTION_HARDFORKS},
        code_cache::CodeCache,
        database::{DatabaseError, ParentBlock},
        error::ExecutionError,
        execution_timeout::{TxExecutionTimer, TxTimeoutWatchdog},
        handler::{self, BlockEvm, CalldataGasPrices, EvmTxResult, TipPaymentMode},
        instructions::new_instrumented_evm,
        oversized_fee::{OversizedFeeTransfer, is_fee_overflow},
        pre_post_execution::{
            PostExecutionRules, apply_post_execution_changes, apply_pre_execution_changes,
        },
        tx_rejection::TxRejection,
        value_transfer::{VALUE_TRANSFER_GAS, ValueTransferRules},
    },
    rules::gas::{BlockGasTracker, GasUsed},
    state::cached_state::CachedBlockState,
};
use alloy_consensus::{Eip658Value, Header, Transaction as _, TxEnvelope};
use alloy_eips::{eip4895::Withdrawal, eip7685::Requests, eip7928::BlockAccessList};
use alloy_evm::{EthEvm, Evm, EvmEnv, ToTxEnv, block::BlockExecutionError};
use alloy_primitives::B256;
use blockraft_primitives::{ChainSpec, Receipt, StateDiff, StateReader, Transaction};
use blockraft_validation::ReceiptsRootPrefix;
use database::SerialRunnerDatabase;
use revm::{
    DatabaseCommit, ExecuteEvm, context::ContextTr, context_interface::result::EVMError,
    state::EvmState,
};
use std::{
    mem::take,
    panic::{AssertUnwindSafe, catch_unwind},
};

/// Executes one block's transactions serially. It holds the EVM and the block's state from the
/// pre-execution system calls to the end of the block.
pub(crate) struct SerialBlockRunner<'a> {
    evm: BlockEvm<SerialRunnerDatabase<'a>>,
    spec: &'a ChainSpec,
    post_block_rules: PostExecutionRules,
    fast_paths: Option<EvmFastPathParams>,
    progress: SerialBlockProgress,
}

/// Selects whether transactions run on unmodified revm or with fast paths.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum EvmHandlerKind {
    /// Uses revm's unmodified handler, with the instruction table that all paths share. Tests and
    /// the execution audit compare the fast paths with its results.
    #[default]
    Reference,
    /// Uses fast paths: value transfers bypass the EVM, and contract calls skip their cached
    /// function dispatch code.
    Fast,
}

/// Per-block parameters of the fast paths that [`EvmHandlerKind::Fast`] uses.
struct EvmFastPathParams {
    transfer_rules: ValueTransferRules,
    calldata_prices: CalldataGasPrices,
}

/// Options for serial execution of a block.
#[derive(Clone, Debug, Default)]
pub(crate) struct SerialRunnerOptions {
    pub(crate) handler: EvmHandlerKind,
    /// An estimate of how many transactions the block will have.
    pub(crate) expected_tx_count: usize,
    pub(crate) watchdog: Option<TxTimeoutWatchdog>,
    pub(crate) code_cache: Option<CodeCache>,
}

impl SerialRunnerOptions {
    /// Returns the options of the reference executor, which uses no fast paths.
    pub(crate) fn reference(expected_tx_count: usize) -> Self {
        Self { expected_tx_count, ..Self::default() }
    }

    pub(crate) fn with_fast_paths(expected_tx_count: usize, options: &ExecutionOptions) -> Self {
        let watchdog = options.watchdog.clone();
        let code_cache = options.code_cache.clone();
        Self { handler: EvmHandlerKind::Fast, expected_tx_count, watchdog, code_cache }
    }
}

/// Receipts and gas of the transactions that a block has executed so far.
#[derive(Debug)]
struct SerialBlockProgress {
    receipts: Vec<Receipt>,
    gas: BlockGasTracker,
    blob_gas_used: u64,
}

/// The result of a block, before its header is checked or written.
#[derive(Debug)]
pub(crate) struct BlockExecutionOutput {
    pub(crate) receipts: Vec<Receipt>,
    /// Hashes of the block's first receipts, computed while later transactions ran.
    pub(crate) hashed_receipts: ReceiptsRootPrefix,
    pub(crate) requests: Requests,
    /// Total gas used by the block, as in the header's `gasUsed`.
    pub(crate) gas_used: u64,
    pub(crate) blob_gas_used: u64,
    pub(crate) diff: StateDiff,
    /// The block access list; `None` before Amsterdam. It is encoded and hashed later, in parallel
    /// with the roots.
    pub(crate) access_list: Option<BlockAccessListBuilder>,
}

impl EvmFastPathParams {
    fn new(env: &EvmEnv) -> Self {
        Self {
            transfer_rules: ValueTransferRules::new(&env.cfg_env, &env.block_env),
            calldata_prices: CalldataGasPrices::new(&env.cfg_env.gas_params),
        }
    }
}

impl<'a> SerialBlockRunner<'a> {
    /// Starts a block: irregular changes (DAO) and the system calls before the transactions
    /// (EIP-2935, EIP-4788). `header` needs only the fields that are known before execution.
    pub(crate) fn start_block(
        spec: &'a ChainSpec,
        env: EvmEnv,
        state: &'a dyn StateReader,
        header: &Header,
        options: SerialRunnerOptions,
    ) -> Result<Self, ExecutionError> {
        let mut runner = Self::without_system_calls(spec, env, state, header, options);
        let mut evm = EthEvm::new(runner.evm, false);
        let result = apply_pre_execution_changes(spec, &mut evm, header);
        runner.evm = evm.into_inner();
        runner.map_system_call_result(result)?;
        Ok(runner)
    }

    /// Starts a block like [`Self::start_block`], but skips the irregular changes and the
    /// pre-execution system calls.
    pub(crate) fn without_system_calls(
        spec: &'a ChainSpec,
        env: EvmEnv,
        state: &'a dyn StateReader,
        header: &Header,
        SerialRunnerOptions { handler, expected_tx_count: tx_count, watchdog, code_cache }: SerialRunnerOptions,
    ) -> Self {
        let parent = ParentBlock::from_child_header(header);
        // A transaction touches one or two new accounts on average.
        let account_count = tx_count + tx_count / 2;
        let hardfork = env.cfg_env.spec;
        let timer = TxExecutionTimer::new(watchdog);
        let state = CachedBlockState::new(state, parent, code_cache, account_count);
        let database = SerialRunnerDatabase::new(state, hardfork, timer, tx_count);
        let is_fast =
            handler == EvmHandlerKind::Fast && PARALLEL_EXECUTION_HARDFORKS.contains(&hardfork);
        let fast_paths = is_fast.then(|| EvmFastPathParams::new(&env));
        let receipts = Vec::with_capacity(tx_count);
        let progress =
            SerialBlockProgress { receipts, gas: BlockGasTracker::new(&env), blob_gas_used: 0 };
        let post_block_rules = PostExecutionRules::for_header(spec, header);
        Self {
            evm: new_instrumented_evm(database, env).into_inner(),
            spec,
            post_block_rules,
            fast_paths,
            progress,
        }
    }

    fn database(&mut self) -> &mut SerialRunnerDatabase<'a> {
        self.evm.ctx.db_mut()
    }

    /// Returns the current values of all accounts and slots read or written so far.
    pub(crate) fn touched_values(&mut self) -> StateDiff {
        self.database().state.touched_values()
    }

    /// Returns the receipts of the transactions that have run.
    pub(crate) fn receipts(&self) -> &[Receipt] {
        &self.progress.receipts
    }

    /// Gives the last receipt a state root in place of a status (before EIP-658).
    pub(crate) fn set_receipt_state_root(&mut self, root: B256) {
        let receipt = self.progress.receipts.last_mut().expect("a transaction ran before");
        receipt.status = Eip658Value::PostState(root);
    }

    /// Returns the receipts and the state diff, without running the post-execution steps.
    pub(crate) fn into_receipts_and_diff(self) -> (Vec<Receipt>, StateDiff) {
        let database = self.evm.ctx.journaled_state.database;
        (self.progress.receipts, database.state.into_diff())
    }

    /// Returns the gas left for transactions: the smaller of the remaining execution gas and state
    /// gas.
    pub(crate) fn gas_left(&self) -> u64 {
        self.progress.gas.remaining()
    }

    /// Returns the blob gas that the block has used so far.
    pub(crate) fn blob_gas_used(&self) -> u64 {
        self.progress.blob_gas_used
    }

    /// Runs a transaction on the state after the previous ones. A rejected transaction leaves the
    /// state unchanged.
    pub(crate) fn execute_transaction(&mut self, tx: &Transaction) -> Result<(), TxRejection> {
        let gas_check = self.progress.gas.check_transaction_fits(tx.gas_limit());
        gas_check.map_err(|available| TxRejection::BlockGasExceeded { available })?;
        let step = self.progress.receipts.len() as u64 + 1;
        self.database().start_step(step);
        // A panic can corrupt only the EVM, because the block's state is written only after
        // success.
        match catch_unwind(AssertUnwindSafe(|| self.transact(tx))) {
            Ok(Ok(effects)) => {
                self.commit_transaction(tx, effects);
                Ok(())
            }
            Ok(Err(error)) => Err(TxRejection::from(error)),
            Err(_) => Err(TxRejection::Panicked),
        }
    }

    /// Recreates the EVM after a transaction has made it panic. The block continues without the
    /// transaction that panicked.
    pub(crate) fn reset_evm_after_panic(self) -> Self {
        let (state, env) = EthEvm::new(self.evm, false).finish();
        Self { evm: new_instrumented_evm(state, env).into_inner(), ..self }
    }

    /// Returns the block access list (EIP-7928) of the steps executed so far; `None`
    /// before Amsterdam.
    pub(crate) fn into_access_list(mut self) -> Option<BlockAccessList> {
        self.database().access_list.take().map(|bal| bal.build())
    }

    /// Runs the post-execution steps of a block with these receipts: requests (EIP-6110, 7002,
    /// 7251, 8282), rewards and withdrawals.
    pub(crate) fn run_post_execution(
        mut self,
        receipts: &[Receipt],
        ommers: &[Header],
        withdrawals: &[Withdrawal],
    ) -> Result<(Self, Requests), ExecutionError> {
        self.database().start_step(receipts.len() as u64 + 1);
        let mut evm = EthEvm::new(self.evm, false);
        let result = apply_post_execution_changes(
            self.spec,
            &mut evm,
            self.post_block_rules,
            receipts,
            ommers,
            withdrawals,
        );
        self.evm = evm.into_inner();
        let requests = self.map_system_call_result(result)?;
        Ok((self, requests))
    }

    /// Runs the post-execution steps and returns the block's output.
    pub(crate) fn finish(
        mut self,
        ommers: &[Header],
        withdrawals: &[Withdrawal],
    ) -> Result<BlockExecutionOutput, ExecutionError> {
        let receipts = take(&mut self.progress.receipts);
        let (Self { evm, progress, .. }, requests) =
            self.run_post_execution(&receipts, ommers, withdrawals)?;
        let SerialBlockProgress { gas, blob_gas_used, .. } = progress;
        let gas_limit = evm.ctx.block.gas_limit;
        let SerialRunnerDatabase { state, access_list, .. } = evm.ctx.journaled_state.database;
        access_list.iter().try_for_each(|bal| bal.validate_size(gas_limit))?;
        Ok(BlockExecutionOutput {
            receipts,
            hashed_receipts: ReceiptsRootPrefix::default(),
            requests,
            gas_used: gas.used.header_gas_used(),
            blob_gas_used,
            diff: state.into_diff(),
            access_list,
        })
    }

    /// Runs a transaction without committing it. A value transfer on the fast path is the
    /// exception: it is committed at once and returns no accounts.
    fn transact(&mut self, tx: &Transaction) -> Result<EvmTxResult, EVMError<DatabaseError>> {
        let result = self.transact_by_revm_rules(tx);
        if result.as_ref().is_err_and(is_fee_overflow)
            && let Some(transfer) = OversizedFeeTransfer::from_rejected(&mut self.evm.ctx)?
        {
            let executed = transfer.execute(|tx| self.evm.transact(tx))?;
            return Ok(EvmTxResult::new(executed, self.evm.ctx.cfg.spec));
        }
        result
    }

    fn transact_by_revm_rules(
        &mut self,
        tx: &Transaction,
    ) -> Result<EvmTxResult, EVMError<DatabaseError>> {
        let Some(EvmFastPathParams { transfer_rules, calldata_prices }) = &self.fast_paths else {
            let executed = self.evm.transact(tx.as_ref().to_tx_env())?;
            return Ok(EvmTxResult::new(executed, self.evm.ctx.cfg.spec));
        };
        if let Some(logs) = self.evm.ctx.db_mut().try_value_transfer(transfer_rules, tx)? {
            let gas_used = GasUsed::before_amsterdam(VALUE_TRANSFER_GAS);
            return Ok(EvmTxResult { success: true, gas_used, logs, state: EvmState::default() });
        }
        handler::transact(&mut self.evm, tx, calldata_prices, TipPaymentMode::ByEvm)
    }

    fn commit_transaction(&mut self, tx: &TxEnvelope, effects: EvmTxResult) {
        let EvmTxResult { success, gas_used, logs, mut state } = effects;
        self.progress.gas.used += gas_used;
        self.progress.blob_gas_used += tx.blob_gas_used().unwrap_or_default();
        self.progress.receipts.push(Receipt {
            status: Eip658Value::Eip658(success),
            cumulative_gas_used: self.progress.gas.used.paid_gas,
            logs,
        });
        // Draining keeps the map's allocation.
        self.database().commit_iter(&mut state.drain());
        if self.fast_paths.is_some() && state.capacity() > 0 {
            handler::recycle_state(&mut self.evm, state);
        }
    }

    /// Converts the result of system calls, distinguishing a failed state read from an invalid
    /// block.
    fn map_system_call_result<T>(
        &mut self,
        result: Result<T, BlockExecutionError>,
    ) -> Result<T, ExecutionError> {
        match (self.database().first_error.take(), result) {
            (Some(failure), _) => Err(ExecutionError::State(failure)),
            (None, Ok(value)) => Ok(value),
            (None, Err(error)) => Err(ExecutionError::SystemCall(error)),
        }
    }
}
