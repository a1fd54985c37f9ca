//! Serial execution of one block: system calls, transactions, rewards and withdrawals, in protocol
//! order. Used both to build blocks and to execute existing ones.

mod database;

use crate::{
    evm::{
        access_list::AccessListBuilder,
        codes::CodeCache,
        database::{DatabaseError, ParentBlock},
        error::ExecutionError,
        handler::{self, BlockEvm, CallPrices, EvmResult, TipPayment},
        input::{ExecutionOptions, PARALLEL_FORKS},
        instructions::new_evm,
        refusal::Refusal,
        system::{PostBlockRules, after_transactions, before_transactions},
        transfer::{TRANSFER_GAS, TransferRules},
        watchdog::{Watch, Watchdog},
    },
    rules::gas::{BlockGas, GasUsed},
    state::block_state::BlockState,
};
use alloy_consensus::{Eip658Value, Header, Transaction as _, TxEnvelope};
use alloy_eips::{eip4895::Withdrawal, eip7685::Requests, eip7928::BlockAccessList};
use alloy_evm::{EthEvm, Evm, EvmEnv, ToTxEnv, block::BlockExecutionError};
use alloy_primitives::{B256, Log};
use blockraft_primitives::{ChainSpec, Receipt, StateDiff, StateReader, Transaction};
use blockraft_validation::HashedReceipts;
use database::RunnerDatabase;
use revm::{
    DatabaseCommit, ExecuteEvm,
    context::ContextTr,
    context_interface::result::{EVMError, ResultAndState},
    state::EvmState,
};
use std::{
    mem::take,
    panic::{AssertUnwindSafe, catch_unwind},
};

/// Executes one block's transactions serially. It holds the EVM and the block's state from the
/// pre-execution system calls to the end of the block.
pub(crate) struct Runner<'a> {
    evm: BlockEvm<RunnerDatabase<'a>>,
    spec: &'a ChainSpec,
    post_block: PostBlockRules,
    shortcuts: Option<Shortcuts>,
    progress: Progress,
}

/// Selects whether transactions run on unmodified revm or with fast paths.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum HandlerKind {
    /// revm's own handler and instructions. This is the test oracle.
    #[default]
    Reference,
    /// Uses fast paths: value transfers bypass the EVM, and calls skip their prologue.
    Fast,
}

/// Per-block parameters of the fast paths that [`HandlerKind::Fast`] uses.
struct Shortcuts {
    transfers: TransferRules,
    prices: CallPrices,
}

/// Options for serial execution of a block.
#[derive(Clone, Debug, Default)]
pub(crate) struct RunnerOptions {
    pub(crate) handler: HandlerKind,
    /// An estimate of how many transactions the block will have.
    pub(crate) tx_count: usize,
    pub(crate) watchdog: Option<Watchdog>,
    pub(crate) code_cache: Option<CodeCache>,
}

impl RunnerOptions {
    /// Returns the options of the reference executor, which uses no fast paths.
    pub(crate) fn reference(tx_count: usize) -> Self {
        Self { tx_count, ..Self::default() }
    }

    pub(crate) fn fast(tx_count: usize, options: &ExecutionOptions) -> Self {
        let watchdog = options.watchdog.clone();
        let code_cache = options.code_cache.clone();
        Self { handler: HandlerKind::Fast, tx_count, watchdog, code_cache }
    }
}

/// Receipts and gas of the transactions that a block has executed so far.
#[derive(Debug)]
struct Progress {
    receipts: Vec<Receipt>,
    gas: BlockGas,
    blob_gas_used: u64,
}

/// The receipt data of an executed transaction, and its uncommitted state changes.
struct TxEffects {
    success: bool,
    gas_used: GasUsed,
    logs: Vec<Log>,
    /// revm's post-transaction state of the accounts that it loaded.
    state: EvmState,
}

/// The result of a block, before its header is checked or written.
#[derive(Debug)]
pub(crate) struct BlockOutput {
    pub(crate) receipts: Vec<Receipt>,
    /// Hashes of the leading receipts that were hashed during execution.
    pub(crate) hashed: HashedReceipts,
    pub(crate) requests: Requests,
    /// Total gas used by the block, as in the header's `gasUsed`.
    pub(crate) gas_used: u64,
    pub(crate) blob_gas_used: u64,
    pub(crate) diff: StateDiff,
    /// The block access list; `None` before Amsterdam. It is encoded and hashed later, in parallel
    /// with the roots.
    pub(crate) access_list: Option<AccessListBuilder>,
}

impl Shortcuts {
    fn new(env: &EvmEnv) -> Self {
        Self {
            transfers: TransferRules::new(&env.cfg_env, &env.block_env),
            prices: CallPrices::new(&env.cfg_env.gas_params),
        }
    }
}

impl<'a> Runner<'a> {
    /// Starts a block: irregular changes (DAO) and the system calls before the transactions
    /// (EIP-2935, EIP-4788). `header` needs only the fields that are known before execution.
    pub(crate) fn begin(
        spec: &'a ChainSpec,
        env: EvmEnv,
        state: &'a dyn StateReader,
        header: &Header,
        options: RunnerOptions,
    ) -> Result<Self, ExecutionError> {
        let mut runner = Self::without_system_calls(spec, env, state, header, options);
        let mut evm = EthEvm::new(runner.evm, false);
        let result = before_transactions(spec, &mut evm, header);
        runner.evm = evm.into_inner();
        runner.check(result)?;
        Ok(runner)
    }

    /// Starts a block like [`Self::begin`], but skips the irregular changes and the pre-execution
    /// system calls.
    pub(crate) fn without_system_calls(
        spec: &'a ChainSpec,
        env: EvmEnv,
        state: &'a dyn StateReader,
        header: &Header,
        RunnerOptions { handler, tx_count, watchdog, code_cache }: RunnerOptions,
    ) -> Self {
        let parent = ParentBlock::of(header);
        // A transaction touches one or two new accounts on average.
        let account_count = tx_count + tx_count / 2;
        let hardfork = env.cfg_env.spec;
        let timer = Watch::new(watchdog);
        let state = BlockState::new(state, parent, code_cache, account_count);
        let database = RunnerDatabase::new(state, hardfork, timer, tx_count);
        let is_fast = handler == HandlerKind::Fast && PARALLEL_FORKS.contains(&hardfork);
        let fast_paths = is_fast.then(|| Shortcuts::new(&env));
        let receipts = Vec::with_capacity(tx_count);
        let progress = Progress { receipts, gas: BlockGas::new(&env), blob_gas_used: 0 };
        let post_block_rules = PostBlockRules::of(spec, header);
        Self {
            evm: new_evm(database, env).into_inner(),
            spec,
            post_block: post_block_rules,
            shortcuts: fast_paths,
            progress,
        }
    }

    fn database(&mut self) -> &mut RunnerDatabase<'a> {
        self.evm.ctx.db_mut()
    }

    /// Returns the current values of all accounts and slots read or written so far.
    pub(crate) fn touched_values(&mut self) -> StateDiff {
        self.database().state.touched_values()
    }

    /// Gives the last receipt a state root in place of a status (before EIP-658).
    pub(crate) fn set_post_state(&mut self, root: B256) {
        let receipt = self.progress.receipts.last_mut().expect("a transaction ran before");
        receipt.status = Eip658Value::PostState(root);
    }

    /// Returns the receipts and the state diff, without running the post-execution steps.
    pub(crate) fn into_parts(self) -> (Vec<Receipt>, StateDiff) {
        let database = self.evm.ctx.journaled_state.database;
        (self.progress.receipts, database.state.into_diff())
    }

    /// Returns the gas left for transactions: the smaller of the remaining execution gas and state
    /// gas.
    pub(crate) fn gas_left(&self) -> u64 {
        self.progress.gas.left()
    }

    /// Returns the blob gas that the block has used so far.
    pub(crate) fn blob_gas_used(&self) -> u64 {
        self.progress.blob_gas_used
    }

    /// Runs a transaction on the state after the previous ones. A rejected transaction leaves the
    /// state unchanged.
    pub(crate) fn run(&mut self, tx: &Transaction) -> Result<(), Refusal> {
        let gas_check = self.progress.gas.check_room(tx.gas_limit());
        gas_check.map_err(|available| Refusal::Gas { available })?;
        let step = self.progress.receipts.len() as u64 + 1;
        self.database().begin_step(step);
        // A panic can corrupt only the EVM, because the block's state is written only after
        // success.
        match catch_unwind(AssertUnwindSafe(|| self.transact(tx))) {
            Ok(Ok(effects)) => {
                self.include(tx, effects);
                Ok(())
            }
            Ok(Err(error)) => Err(Refusal::from(error)),
            Err(_) => Err(Refusal::Panicked),
        }
    }

    /// Replaces the EVM after a panic. The block continues without the transaction that panicked.
    pub(crate) fn recover(self) -> Self {
        let (state, env) = EthEvm::new(self.evm, false).finish();
        Self { evm: new_evm(state, env).into_inner(), ..self }
    }

    /// Returns the block access list (EIP-7928) of the steps executed so far; `None`
    /// before Amsterdam.
    pub(crate) fn into_access_list(mut self) -> Option<BlockAccessList> {
        self.database().access_list.take().map(|bal| bal.into_list())
    }

    /// Runs the post-execution steps of a block with these receipts: requests (EIP-6110, 7002,
    /// 7251, 8282), rewards and withdrawals.
    pub(crate) fn end(
        mut self,
        receipts: &[Receipt],
        ommers: &[Header],
        withdrawals: &[Withdrawal],
    ) -> Result<(Self, Requests), ExecutionError> {
        self.database().begin_step(receipts.len() as u64 + 1);
        let mut evm = EthEvm::new(self.evm, false);
        let result =
            after_transactions(self.spec, &mut evm, self.post_block, receipts, ommers, withdrawals);
        self.evm = evm.into_inner();
        let requests = self.check(result)?;
        Ok((self, requests))
    }

    /// Runs the post-execution steps and returns the block's output.
    pub(crate) fn finish(
        mut self,
        ommers: &[Header],
        withdrawals: &[Withdrawal],
    ) -> Result<BlockOutput, ExecutionError> {
        let receipts = take(&mut self.progress.receipts);
        let (Self { evm, progress, .. }, requests) = self.end(&receipts, ommers, withdrawals)?;
        let Progress { gas, blob_gas_used, .. } = progress;
        let gas_limit = evm.ctx.block.gas_limit;
        let RunnerDatabase { state, access_list, .. } = evm.ctx.journaled_state.database;
        access_list.iter().try_for_each(|bal| bal.check_len(gas_limit))?;
        Ok(BlockOutput {
            receipts,
            hashed: HashedReceipts::default(),
            requests,
            gas_used: gas.used.in_header(),
            blob_gas_used,
            diff: state.into_diff(),
            access_list,
        })
    }

    /// Runs a transaction without committing it. A value transfer on the fast path is the
    /// exception: it is committed at once and returns no accounts.
    fn transact(&mut self, tx: &Transaction) -> Result<TxEffects, EVMError<DatabaseError>> {
        let Some(Shortcuts { transfers: transfer_rules, prices: calldata_prices }) =
            &self.shortcuts
        else {
            let ResultAndState { result, state } = self.evm.transact(tx.as_ref().to_tx_env())?;
            let gas_used = GasUsed::of(result.gas(), self.evm.ctx.cfg.spec);
            let success = result.is_success();
            return Ok(TxEffects { success, gas_used, logs: result.into_logs(), state });
        };
        if let Some(logs) = self.evm.ctx.db_mut().transfer(transfer_rules, tx)? {
            let gas_used = GasUsed::before_amsterdam(TRANSFER_GAS);
            return Ok(TxEffects { success: true, gas_used, logs, state: EvmState::default() });
        }
        let result = handler::transact(&mut self.evm, tx, calldata_prices, TipPayment::ByEvm)?;
        let EvmResult { success, gas_used, logs, state } = result;
        Ok(TxEffects { success, gas_used, logs, state })
    }

    fn include(&mut self, tx: &TxEnvelope, effects: TxEffects) {
        let TxEffects { success, gas_used, logs, mut state } = effects;
        self.progress.gas.used += gas_used;
        self.progress.blob_gas_used += tx.blob_gas_used().unwrap_or_default();
        self.progress.receipts.push(Receipt {
            status: Eip658Value::Eip658(success),
            cumulative_gas_used: self.progress.gas.used.paid,
            logs,
        });
        // Draining keeps the map's allocation.
        self.database().commit_iter(&mut state.drain());
        if self.shortcuts.is_some() && state.capacity() > 0 {
            handler::recycle_state(&mut self.evm, state);
        }
    }

    /// Converts the result of system calls, distinguishing a failed state read from an invalid
    /// block.
    fn check<T>(&mut self, result: Result<T, BlockExecutionError>) -> Result<T, ExecutionError> {
        match (self.database().failure.take(), result) {
            (Some(failure), _) => Err(ExecutionError::State(failure)),
            (None, Ok(value)) => Ok(value),
            (None, Err(error)) => Err(ExecutionError::System(error)),
        }
    }
}
