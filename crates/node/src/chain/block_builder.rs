//! Builds and executes blocks: those that a leader makes from the pool, and payloads of a consensus
//! client.

use super::{
    ReplicatedChain,
    account_prefetch::PrefetchedStateReader,
    block_capacity_estimate::BlockCapacityEstimator,
    block_threads::BlockThreadPool,
    distributed_execution::{DistributedExecution, source_if_state_is_shared},
    state_prefetch::{TrialRunner, prefetch_accounts},
    uploaded_replay_block::{DeferredReplayMeasurements, StagedReplayBlock},
};
use crate::{
    clock::{Stopwatch, measure_run_time},
    error::NodeError,
    observe::{block_timeline::BlockBuildTimes, execution_attribution::BlockExecutionRecord},
    sharing::execution_distributor::ExecutionDistributor,
};
use alloy_consensus::{Header, Sealed, Transaction as _};
use alloy_primitives::U256;
use blockraft_api::{ExecutionDisagreement, TxLocalExecutionReason};
use blockraft_execution::{
    BlockAttributes, BlockBuildInput, BlockExecutionInput, BuiltBlock, CodeCache, ExecutedBlock,
    ExecutionDeadline, ExecutionError, ExecutionOptions, ParallelExecutionResult,
    SpeculativeTxOutcome, SystemSlotSkippingReader, TxTimeoutWatchdog, build_block_parallel,
    execute_block_parallel, next_block_header,
};
use blockraft_primitives::{
    ChainSpec, ReplicatedSettings, StateReader, Transaction, TransactionDropReason,
    limits::{CODE_CACHE_BYTES_MAX, ENGINE_PAYLOAD_BUILD_MS_MAX, TX_EXECUTION_SECONDS_MAX},
};
use blockraft_replica::{
    BlockBuildPlan, BlockBuildRequest, BlockProposal, BlockSizeLimits, LocalBlockOptions,
    TxSelectionLimit, state_after_unapplied_blocks,
};
use blockraft_scheduler::{ExecutionJobBlockSource, ExecutionTime, PoolBlockBuildParams};
use blockraft_storage::budgeted_cache_bytes;
use parking_lot::Mutex;
use std::{
    fmt,
    sync::{Arc, OnceLock},
    time::Duration,
};

/// Options of this node for building blocks.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BlockBuilderOptions {
    /// The block time and the fee recipient, unless they are set for all members.
    pub(crate) local: LocalBlockOptions,
    /// Number of block-building threads. Defaults to the number of cores.
    pub(crate) threads: Option<usize>,
}

/// Builds and executes blocks on the chain's state.
pub(crate) struct BlockBuilder {
    pub(crate) chain: Arc<ReplicatedChain>,
    /// Caches the chain spec for payloads, paired with the chain spec that it was derived from.
    payload_spec: Mutex<Option<(Arc<ChainSpec>, Arc<ChainSpec>)>>,
    pub(super) capacity: Mutex<BlockCapacityEstimator>,
    /// The block-building threads. Sender recovery uses a different pool, so that neither queues
    /// behind the other.
    pub(super) workers: Arc<BlockThreadPool>,
    /// Cache of the contract bytecode that recent blocks have executed.
    pub(crate) code_cache: CodeCache,
    pub(super) trials: TrialRunner,
    /// A block that exceeds these limits is built again with fewer transactions.
    pub(super) limits: BlockSizeLimits,
    /// Aborts transactions that run for too long while a block is built; the node ticks it every
    /// second.
    pub(crate) watchdog: TxTimeoutWatchdog,
    /// The block of another chain that is being replayed, decoded and held in memory.
    pub(super) staged_replay_block: Mutex<Option<Arc<StagedReplayBlock>>>,
    pub(super) replay_feedback: Mutex<Option<DeferredReplayMeasurements>>,
    /// Distributes block execution across members. Set once the node can reach other members.
    pub(super) distributor: OnceLock<ExecutionDistributor>,
}

impl fmt::Debug for BlockBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BlockBuilder").field("chain", &self.chain).finish_non_exhaustive()
    }
}

/// Which members have the state of a payload's parent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ParentStateAvailability {
    /// The parent is a canonical block, so every member has its state.
    AllMembers,
    /// The parent is a non-canonical payload, so only this node has its state.
    LocalOnly,
}

/// Fails unless a header decodes to itself. The leader applies its own entries without decoding
/// them, so it would otherwise acknowledge a block that no member can read.
fn verify_header_round_trip(header: &Header) -> Result<(), NodeError> {
    match alloy_rlp::decode_exact::<Header>(alloy_rlp::encode(header)) {
        Ok(decoded) if decoded == *header => Ok(()),
        _ => Err(NodeError::UndecodableHeader { number: header.number }),
    }
}

/// Returns `spec` adjusted for payloads, which are all post-merge regardless of the merge's height.
fn post_merge_spec(spec: &ChainSpec) -> ChainSpec {
    let mut config = spec.config().clone();
    config.terminal_total_difficulty.get_or_insert(U256::ZERO);
    config.merge_netsplit_block.get_or_insert(1);
    config.terminal_total_difficulty_passed = false;
    // A chain without London has no payloads.
    ChainSpec::new(&config).unwrap_or_else(|_| spec.clone())
}

/// Returns the rules of a block from outside the cluster. A followed chain has the rules of its
/// settings, and may have blocks from before the merge.
pub(super) fn spec_for_external_block(
    settings: &ReplicatedSettings,
    header: &Header,
) -> Arc<ChainSpec> {
    let spec = settings.spec();
    if !settings.logged_kind().is_following() {
        return Arc::new(post_merge_spec(spec));
    }
    // The upstream is trusted for the height of the merge.
    let merge = if header.difficulty.is_zero() { Some(header.number) } else { None };
    let merged = spec.terminal_total_difficulty().and_then(|_| spec.with_merge_block(merge).ok());
    merged.map_or_else(|| spec.clone(), Arc::new)
}

impl BlockBuilder {
    pub(super) fn new(chain: Arc<ReplicatedChain>, workers: Arc<BlockThreadPool>) -> Self {
        let code_cache = CodeCache::new(budgeted_cache_bytes(CODE_CACHE_BYTES_MAX));
        let trials = TrialRunner::new(chain.store.clone(), code_cache.clone());
        Self {
            chain,
            payload_spec: Mutex::default(),
            capacity: Mutex::default(),
            workers,
            code_cache,
            trials,
            limits: BlockSizeLimits::default(),
            watchdog: TxTimeoutWatchdog::new(TX_EXECUTION_SECONDS_MAX),
            staged_replay_block: Mutex::default(),
            replay_feedback: Mutex::default(),
            distributor: OnceLock::new(),
        }
    }

    /// Returns the chain spec for a consensus client's payloads.
    pub(crate) fn payload_spec(&self) -> Arc<ChainSpec> {
        let settings = self.chain.store.settings();
        let mut cached = self.payload_spec.lock();
        match &*cached {
            Some((spec, payloads)) if Arc::ptr_eq(spec, settings.spec()) => payloads.clone(),
            _ => {
                let payloads = Arc::new(post_merge_spec(settings.spec()));
                *cached = Some((settings.spec().clone(), payloads.clone()));
                payloads
            }
        }
    }

    /// Returns the rules of a block from outside the cluster, as [`spec_for_external_block`] does,
    /// but cached for payloads.
    pub(crate) fn spec_for_external_block(&self, header: &Header) -> Arc<ChainSpec> {
        let settings = self.chain.store.settings();
        if settings.logged_kind().is_following() {
            spec_for_external_block(&settings, header)
        } else {
            self.payload_spec()
        }
    }

    /// Lets other members execute parts of the blocks that this node builds from now on.
    pub(crate) fn set_distributor(&self, distributor: ExecutionDistributor) {
        // The node calls this once.
        let _ = self.distributor.set(distributor);
    }

    /// Returns the recorded cases in which two members returned different results for the same
    /// transactions.
    pub(crate) fn execution_disagreements(&self) -> Vec<ExecutionDisagreement> {
        self.distributor.get().map(ExecutionDistributor::disagreements).unwrap_or_default()
    }

    /// Returns the number of block-building threads.
    pub(crate) fn thread_count(&self) -> usize {
        self.workers.thread_count_max()
    }

    /// Builds a block from the pool, and returns it with the times of its stages.
    pub(crate) fn build(
        &self,
        request: &BlockBuildRequest,
    ) -> Result<(BlockProposal, BlockBuildTimes), NodeError> {
        self.build_within_limits(request)
            .inspect_err(|error| self.chain.divergence.report_if_wrong_state(error, None))
    }

    fn build_within_limits(
        &self,
        request: &BlockBuildRequest,
    ) -> Result<(BlockProposal, BlockBuildTimes), NodeError> {
        let mut limit = TxSelectionLimit::FULL_BLOCK;
        loop {
            let (proposal, stages) = self.build_once(request, limit)?;
            if let Some(smaller) = self.limits.reduced_selection_limit(&proposal) {
                limit = smaller;
                tracing::warn!(
                    bytes = proposal.encoded_entry.len(),
                    cut = ?limit,
                    "the block's log entry or receipts exceed the size limit; rebuilding the block with fewer transactions"
                );
            } else if let Some(smaller) =
                proposal.selection_that_keeps_base_fee(&*self.chain, request)
            {
                limit = smaller;
            } else {
                report_dropped_transactions(&proposal);
                return Ok((proposal, stages));
            }
            self.chain.trie.abandon_block(proposal.block.header.hash())?;
        }
    }

    fn build_once(
        &self,
        request: &BlockBuildRequest,
        limit: TxSelectionLimit,
    ) -> Result<(BlockProposal, BlockBuildTimes), NodeError> {
        let ReplicatedChain { store, timelines, trie, .. } = &*self.chain;
        let mut stages =
            BlockBuildTimes { started_at: timelines.now(), ..BlockBuildTimes::default() };
        let mut plan = BlockBuildPlan::new(&*self.chain, request, limit)?;
        plan.select_instant_batch(&*self.chain, request, limit)?;
        stages.cut_at = timelines.now();

        let built = self.execute_plan(request, &mut plan)?;
        request.verify_batch_included(&built)?;
        verify_header_round_trip(&built.header)?;
        stages.executed_at = timelines.now();

        let mut lease = trie.lease(&request.unapplied_blocks, request.parent_hash)?;
        let stopwatch = Stopwatch::start();
        let root = lease.update(&built.diff)?;
        // Edits by test methods say nothing about the cost of transactions.
        if let Some(time_max) = request.execution_time_max
            && !plan.execution_input().candidate_transactions.is_empty()
            && !plan.overrides.has_account_edits()
        {
            self.capacity.lock().record_root(&built.transactions, stopwatch.elapsed(), time_max);
        }

        let root =
            super::fault_injection::maybe_corrupt_state_root(store, built.header.number, root);
        stages.root_computed_at = timelines.now();

        let proposal = plan.seal(built, root);
        stages.encoded_at = timelines.now();
        lease.finish_with_block(proposal.block.header.hash(), proposal.block.diff.clone());
        Ok((proposal, stages))
    }

    /// Executes the candidate transactions of a block plan, and completes the block's state diff.
    fn execute_plan(
        &self,
        request: &BlockBuildRequest,
        plan: &mut BlockBuildPlan<'_>,
    ) -> Result<BuiltBlock, NodeError> {
        let view = self.chain.store.state_view(plan.head_number)?;
        let base = self.chain.fork_backend();
        if let Some(base) = &base {
            self.fetch_base_values(base, &view, plan)?;
        }

        let mut input = plan.execution_input();
        input.candidate_transactions = self
            .capacity
            .lock()
            .limit_by_root(input.candidate_transactions, request.execution_time_max);

        let source = |count: usize| {
            ExecutionJobBlockSource::Pool(PoolBlockBuildParams {
                term: request.proposer.term,
                timestamp: input.attributes.timestamp,
                fee_recipient: input.attributes.fee_recipient,
                gas_limit: input.attributes.gas_limit,
                pool_log_index: plan.applied_log_index,
                admission_ids: plan.admission_ids()[..count].to_vec(),
                predicted_slots: Vec::new(),
            })
        };
        // Other members may not have a fork's base values yet.
        let mut source = source_if_state_is_shared(
            !plan.overrides.changes_execution() && base.is_none(),
            &source,
        );
        if source.is_ok() && request.instant_mining_batch.is_some() {
            source = Err(self
                .distributor
                .get()
                .map_or(TxLocalExecutionReason::Off, |it| it.small_block_reason()));
        }

        let state = state_after_unapplied_blocks(view, plan.unapplied_blocks);
        // A read of a fork's state may be a request to its upstream.
        let prefetched = if base.is_none() { input.candidate_transactions } else { &[] };
        let estimate = self.capacity.lock().estimate(
            prefetched,
            input.attributes.gas_limit,
            request.execution_time_max,
        );
        let prefetched = &prefetched[..estimate.count];
        prefetch_accounts(&self.chain.store, prefetched);
        let state = PrefetchedStateReader::new(state, prefetched, &self.workers);
        let state = SystemSlotSkippingReader::new(state, base.as_ref().map(|_| &input));

        let distribute =
            |block: &BlockExecutionInput<'_>| self.distribute_execution(block, source, &state);
        let mut built =
            self.execute_candidates(&input, distribute, request.execution_time_max, &state)?;
        built.diff = plan.complete_diff(&*self.chain, built.diff, &state)?;

        let number = built.header.number;
        crate::observe::transaction_log::log_step(
            &built.transactions,
            format_args!("executed for block {number}"),
        );

        if let Some(base) = &base {
            base.block_until_replicated()?;
        }
        Ok(built)
    }

    /// Builds a payload for a consensus client.
    pub(crate) fn build_payload(
        &self,
        parent: &Sealed<Header>,
        attributes: &BlockAttributes,
        candidate_transactions: &[Transaction],
        availability: ParentStateAvailability,
        state: &impl StateReader,
    ) -> Result<BuiltBlock, ExecutionError> {
        let spec = &*self.payload_spec();
        let input = BlockBuildInput { spec, parent, attributes, candidate_transactions };
        let source = |_: usize| {
            ExecutionJobBlockSource::Payload(Arc::new(next_block_header(spec, parent, attributes)))
        };
        let source =
            source_if_state_is_shared(availability == ParentStateAvailability::AllMembers, &source);
        self.execute_candidates(
            &input,
            |block| {
                prefetch_accounts(&self.chain.store, block.transactions);
                self.distribute_execution(block, source, state)
            },
            Some(Duration::from_millis(ENGINE_PAYLOAD_BUILD_MS_MAX)),
            state,
        )
    }

    /// Executes a block from outside the cluster on its parent's state, and checks its header.
    /// `pre_executed_tx_outcomes` are those of the first transactions, if they have run already.
    pub(crate) fn execute_payload(
        &self,
        input: BlockExecutionInput<'_>,
        pre_executed_tx_outcomes: Vec<(usize, SpeculativeTxOutcome)>,
        availability: ParentStateAvailability,
        state: &impl StateReader,
    ) -> Result<ExecutedBlock, ExecutionError> {
        let BlockExecutionInput { header, transactions, .. } = input;
        let source = |_: usize| ExecutionJobBlockSource::Payload(Arc::new(header.clone()));
        let source =
            source_if_state_is_shared(availability == ParentStateAvailability::AllMembers, &source);
        let DistributedExecution { outcomes: remote_tx_outcomes, samples, record } =
            self.distribute_execution(&input, source, state);

        let early_count = pre_executed_tx_outcomes.len();
        prefetch_accounts(&self.chain.store, &transactions[early_count..]);
        let trial_ns = self.run_trials_if_local(&input, early_count, &record).unwrap_or(0);

        let planned = self.planned_execution_options(&input, &record);
        let options = ExecutionOptions { remote_tx_outcomes, pre_executed_tx_outcomes, ..planned };
        let (result, mut time) = self.run_timed_on_workers(transactions, || {
            execute_block_parallel(&input, state, options)
        })?;

        // The cost model needs the time of the whole block, so that of the early transactions is
        // extrapolated.
        let per_tx_ns =
            (trial_ns + time.wall_ns) / (transactions.len() - early_count).max(1) as u64;
        time.wall_ns = per_tx_ns * transactions.len() as u64;
        let record = BlockExecutionRecord {
            used_outcomes: result.valid_remote_indices,
            included_candidates: (0..transactions.len()).collect(),
            ..record
        };
        let feedback =
            samples.into_feedback(&record, &result.block.receipts, result.written_locations, time);

        self.update_planner(transactions, &feedback);
        self.record_execution(header, record, result.reexecuted_tx_count);
        Ok(result.block)
    }

    /// Runs candidate transactions on the parent's state until the block is full or
    /// `time_max` has passed. `distribute` receives the candidates that will probably
    /// fit, and may have other members execute them.
    pub(super) fn execute_candidates(
        &self,
        input: &BlockBuildInput<'_>,
        distribute: impl FnOnce(&BlockExecutionInput<'_>) -> DistributedExecution,
        time_max: Option<Duration>,
        state: &impl StateReader,
    ) -> Result<BuiltBlock, ExecutionError> {
        let BlockBuildInput { spec, parent, attributes, candidate_transactions: transactions } =
            *input;
        let header = &next_block_header(spec, parent, attributes);
        let stopwatch = Stopwatch::start();

        let estimate = self.capacity.lock().estimate(transactions, header.gas_limit, time_max);
        let shared = &transactions[..estimate.count];
        let block = BlockExecutionInput {
            spec,
            header,
            transactions: shared,
            ommers: &[],
            withdrawals: &[],
        };
        let DistributedExecution { outcomes: remote_tx_outcomes, samples, record } =
            distribute(&block);
        let is_distributed = record.local_reason.is_none();
        let trial_ns = self.run_trials_if_local(&block, 0, &record);

        // The remaining candidates wait for the next block: here they would run while the other
        // members are idle, or read their slots one by one.
        let is_cut = (is_distributed || trial_ns.is_some()) && estimate.is_limited_by_time;
        let candidate_transactions = if is_cut { shared } else { transactions };
        let input = &BlockBuildInput { candidate_transactions, ..*input };
        let watchdog = Some(self.watchdog.clone());
        let planned = self.planned_execution_options(&block, &record);

        // The time limit starts here, so that outcomes which other members have computed are not
        // discarded.
        let running = Stopwatch::start();
        let deadline =
            time_max.map(|time| ExecutionDeadline::new(move || running.elapsed() >= time));
        let options = ExecutionOptions { remote_tx_outcomes, watchdog, deadline, ..planned };
        let (result, mut time) = self.run_timed_on_workers(candidate_transactions, || {
            build_block_parallel(input, state, options)
        })?;
        time.wall_ns += trial_ns.unwrap_or(0);
        if is_distributed {
            running.record_stage("commit");
        }

        let ParallelExecutionResult {
            block,
            valid_remote_indices: used_outcomes,
            reexecuted_tx_count,
            written_locations,
            ..
        } = result;
        let record = BlockExecutionRecord {
            used_outcomes,
            included_candidates: block.included_indices.clone(),
            ..record
        };
        let elapsed = stopwatch.elapsed();
        let feedback = samples.into_feedback(&record, &block.receipts, written_locations, time);

        match self.distributor.get() {
            Some(distributor) if is_distributed => {
                distributor.defer_feedback(candidate_transactions, feedback)
            }
            _ => self.update_planner(candidate_transactions, &feedback),
        }
        self.record_execution(header, record, reexecuted_tx_count);

        let gas_limits =
            block.transactions.iter().map(|tx| tx.gas_limit()).fold(0, u64::saturating_add);
        let is_overdue = time_max.is_some_and(|time_max| elapsed > time_max);
        let mut capacity = self.capacity.lock();
        capacity.record_gas(gas_limits, block.gas_used);
        capacity.record_time(gas_limits, elapsed, estimate.is_limited_by_time || is_overdue);
        Ok(block)
    }

    /// Prefetches the slots of a block's calls from index `first` on, unless the block was
    /// distributed. Returns the nanoseconds that the trial runs took, if the state is cold.
    fn run_trials_if_local(
        &self,
        block: &BlockExecutionInput<'_>,
        first: usize,
        record: &BlockExecutionRecord,
    ) -> Option<u64> {
        let stopwatch = Stopwatch::start();
        let indices = first..block.transactions.len();
        if record.local_reason.is_some() && self.trials.prefetch_slots(block, indices) {
            Some(stopwatch.elapsed_ns())
        } else {
            None
        }
    }

    /// Runs and times a block on the workers. A single transaction runs on this thread, because
    /// waking a worker takes longer than most transactions do.
    pub(super) fn run_timed_on_workers<T: Send>(
        &self,
        transactions: &[Transaction],
        run: impl FnOnce() -> Result<T, ExecutionError> + Send,
    ) -> Result<(T, ExecutionTime), ExecutionError> {
        if transactions.len() < 2 {
            // Reading the CPU clocks would take four system calls.
            let stopwatch = Stopwatch::start();
            let result = run()?;
            let time = ExecutionTime { wall_ns: stopwatch.elapsed_ns(), cpu_permille: 1000 };
            return Ok((result, time));
        }

        let workers = self.workers.for_block(transactions.len());
        let threads = workers.current_num_threads();
        let (result, time) = workers.install(|| measure_run_time(threads, run));
        self.workers.record_block(transactions.len(), time.wall_ns);
        Ok((result?, time))
    }

    /// Returns the default execution options with this builder's code cache, as used for a share of
    /// a block.
    pub(crate) fn base_execution_options(&self) -> ExecutionOptions {
        ExecutionOptions {
            code_cache: Some(self.code_cache.clone()),
            ..ExecutionOptions::default()
        }
    }
}

/// Counts the transactions that leave the pool unexecuted, and logs those that the executor cannot
/// run.
fn report_dropped_transactions(BlockProposal { block, block_entry, .. }: &BlockProposal) {
    for (tx, dropped) in block.dropped_transactions.iter().zip(&block_entry.dropped_transactions) {
        let label = match dropped.reason {
            TransactionDropReason::Invalid => "invalid",
            TransactionDropReason::Poison => {
                tracing::error!(
                    hash = %tx.tx_hash(),
                    sender = %tx.signer(),
                    number = block.header.number,
                    "removing a transaction from the pool because it made the executor fail; please report this as a bug"
                );
                "poison"
            }
        };
        metrics::counter!("blockraft_block_dropped_txs_total", "reason" => label).increment(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_with_withdrawals_needs_a_base_fee() {
        let root = Some(alloy_consensus::EMPTY_ROOT_HASH);
        for (base_fee_per_gas, withdrawals_root, is_valid) in
            [(None, None, true), (Some(7), root, true), (None, root, false)]
        {
            let header = Header { base_fee_per_gas, withdrawals_root, ..Header::default() };
            assert_eq!(verify_header_round_trip(&header).is_ok(), is_valid, "{header:?}");
        }
    }
}
