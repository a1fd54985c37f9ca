//! Builds and executes blocks: those that a leader makes from the pool, and payloads of a consensus
//! client.

use super::{
    Chain,
    capacity::BlockCapacity,
    prefetch::Prefetched,
    staged_block::{DeferredFeedback, StagedBlock},
};
use crate::{
    clock::{Stopwatch, measure_run},
    error::NodeError,
    observe::{dispatch::Dispatch, timeline::BuildStages},
    sharing::distributor::{CostSamples, Distributor},
};
use alloy_consensus::{Header, Sealed, Transaction as _};
use alloy_primitives::U256;
use blockraft_api::{Disagreement, LocalReason};
use blockraft_execution::{
    BlockAttributes, BlockInput, BlockResult, BuildInput, BuiltBlock, CodeCache, Deadline,
    ExecutedBlock, ExecutionError, ExecutionOptions, Outcome, RingBuffers, Watchdog, build,
    execute, execute_share, next_header,
};
use blockraft_primitives::{
    ChainSpec, DropReason, StateReader, Transaction,
    limits::{ENGINE_BUILD_RUN_MS_MAX, TX_RUN_SECONDS_MAX},
};
use blockraft_replica::{
    BlockLimits, BlockPlan, BuildOrder, Cut, LocalOptions, Proposal, state_after,
};
use blockraft_scheduler::{BlockFeedback, BlockSource, BlockWork, LocalPlan, PoolBlock, RunTime};
use parking_lot::Mutex;
use rayon::ThreadPool;
use std::{
    fmt,
    sync::{Arc, OnceLock},
    time::Duration,
};

/// Options of this node for building blocks.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BlockOptions {
    /// The block time and the fee recipient, unless they are set for all members.
    pub(crate) local: LocalOptions,
    /// Number of block-building threads. Defaults to the number of cores.
    pub(crate) threads: Option<usize>,
}

/// Builds and executes blocks on the chain's state.
pub(crate) struct BlockBuilder {
    pub(crate) chain: Arc<Chain>,
    /// Caches the chain spec for payloads, paired with the chain spec that it was derived from.
    payload_spec: Mutex<Option<(Arc<ChainSpec>, Arc<ChainSpec>)>>,
    pub(super) capacity: Mutex<BlockCapacity>,
    /// The block-building threads. Sender recovery uses a different pool, so that neither queues
    /// behind the other.
    pub(super) workers: Arc<ThreadPool>,
    /// Cache of the contract bytecode that recent blocks have executed.
    pub(crate) codes: CodeCache,
    /// A block that exceeds these limits is built again with fewer transactions.
    pub(super) limits: BlockLimits,
    /// Aborts transactions that run for too long while a block is built; the node ticks it every
    /// second.
    pub(crate) watchdog: Watchdog,
    /// The block of another chain that is being replayed.
    pub(super) staged: Mutex<Option<Arc<StagedBlock>>>,
    pub(super) replay_feedback: Mutex<Option<DeferredFeedback>>,
    /// Set once the node can reach other members.
    distributor: OnceLock<Distributor>,
}

impl fmt::Debug for BlockBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BlockBuilder").field("chain", &self.chain).finish_non_exhaustive()
    }
}

/// Which members have the state of a payload's parent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ParentAccess {
    /// The parent is a canonical block, so every member has its state.
    Everywhere,
    /// The parent is a non-canonical payload, so only this node has its state.
    OnlyHere,
}

/// A callback that describes a block to the members that help to execute it. Its argument is the
/// number of leading candidates that are distributed.
type SourceOf<'a> = &'a dyn Fn(usize) -> BlockSource;

/// Returns `source` if other members have the block's state, and otherwise the reason to run the
/// block here.
fn shared_if(has_state: bool, source: SourceOf<'_>) -> Result<SourceOf<'_>, LocalReason> {
    has_state.then_some(source).ok_or(LocalReason::LocalState)
}

/// Fails unless a header decodes to itself. The leader applies its own entries without decoding
/// them, so it would otherwise acknowledge a block that no member can read.
fn check_decodable(header: &Header) -> Result<(), NodeError> {
    match alloy_rlp::decode_exact::<Header>(alloy_rlp::encode(header)) {
        Ok(decoded) if decoded == *header => Ok(()),
        _ => Err(NodeError::UndecodableHeader { number: header.number }),
    }
}

/// Starts the pool of block-building threads.
pub(super) fn workers(threads: Option<usize>) -> Result<ThreadPool, NodeError> {
    rayon::ThreadPoolBuilder::new()
        .num_threads(threads.unwrap_or_else(rayon::current_num_threads))
        .thread_name(|index| format!("block-{index}"))
        .build()
        .map_err(|error| NodeError::Thread(std::io::Error::other(error)))
}

/// Returns `spec` adjusted for payloads, which are all post-merge regardless of the merge's height.
fn payload_spec(spec: &ChainSpec) -> ChainSpec {
    let mut config = spec.config().clone();
    config.terminal_total_difficulty.get_or_insert(U256::ZERO);
    config.merge_netsplit_block.get_or_insert(1);
    config.terminal_total_difficulty_passed = false;
    // A chain without London has no payloads.
    ChainSpec::new(&config).unwrap_or_else(|_| spec.clone())
}

impl BlockBuilder {
    pub(super) fn new(chain: Arc<Chain>, workers: Arc<ThreadPool>) -> Self {
        Self {
            chain,
            payload_spec: Mutex::default(),
            capacity: Mutex::default(),
            workers,
            codes: CodeCache::default(),
            limits: BlockLimits::default(),
            watchdog: Watchdog::new(TX_RUN_SECONDS_MAX),
            staged: Mutex::default(),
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
                let payloads = Arc::new(payload_spec(settings.spec()));
                *cached = Some((settings.spec().clone(), payloads.clone()));
                payloads
            }
        }
    }

    /// Returns the rules of a block from outside the cluster. A followed chain has the rules of its
    /// settings, and may have blocks from before the merge.
    pub(crate) fn spec_of_payload(&self, header: &Header) -> Arc<ChainSpec> {
        let settings = self.chain.store.settings();
        let spec = settings.spec();
        if !settings.is_following() {
            return self.payload_spec();
        }
        // The upstream is trusted for the height of the merge.
        let merge = header.difficulty.is_zero().then_some(header.number);
        let merged = spec.terminal_total_difficulty().and_then(|_| spec.merged_at(merge).ok());
        merged.map_or_else(|| spec.clone(), Arc::new)
    }

    /// Lets other members execute parts of the blocks that this node builds from now on.
    pub(crate) fn share_out(&self, distributor: Distributor) {
        // The node calls this once.
        let _ = self.distributor.set(distributor);
    }

    /// Returns the recorded disagreements between other members' results.
    pub(crate) fn evidence(&self) -> Vec<Disagreement> {
        self.distributor.get().map(Distributor::evidence).unwrap_or_default()
    }

    /// Returns the number of block-building threads.
    pub(crate) fn threads(&self) -> usize {
        self.workers.current_num_threads()
    }

    /// Builds a block from the pool, and returns it with the times of its stages.
    pub(crate) fn build(&self, order: &BuildOrder) -> Result<(Proposal, BuildStages), NodeError> {
        let built = self.build_within_limits(order);
        built.inspect_err(|error| self.chain.divergence.check(error, None))
    }

    fn build_within_limits(
        &self,
        order: &BuildOrder,
    ) -> Result<(Proposal, BuildStages), NodeError> {
        let mut cut = Cut::WHOLE;
        loop {
            let (proposal, stages) = self.build_once(order, cut)?;
            let Some(smaller) = self.limits.next_cut(&*self.chain, &proposal) else {
                report_dropped(&proposal);
                return Ok((proposal, stages));
            };
            cut = smaller;
            tracing::warn!(
                bytes = proposal.entry.len(),
                ?cut,
                "the block's log entry or receipts exceed the size limit; rebuilding the block with fewer transactions"
            );
            self.chain.trie.abandon(proposal.block.header.hash())?;
        }
    }

    fn build_once(
        &self,
        order: &BuildOrder,
        cut: Cut,
    ) -> Result<(Proposal, BuildStages), NodeError> {
        let Chain { timelines, trie, .. } = &*self.chain;
        let mut stages = BuildStages { begun: timelines.now(), ..BuildStages::default() };
        let mut plan = BlockPlan::new(&*self.chain, order, cut)?;
        plan.select_batch(&*self.chain, order, cut)?;
        stages.cut = timelines.now();
        let built = self.execute_plan(order, &mut plan)?;
        order.check_batch(&built)?;
        check_decodable(&built.header)?;
        stages.executed = timelines.now();
        let mut lease = trie.lease(&order.unapplied, order.parent)?;
        let root = lease.update(&built.diff)?;
        let root = super::wrong_root::inject(&self.chain.store, built.header.number, root);
        stages.rooted = timelines.now();
        let proposal = plan.seal(built, root);
        stages.encoded = timelines.now();
        lease.keep(proposal.block.header.hash(), proposal.block.diff.clone());
        Ok((proposal, stages))
    }

    /// Executes the candidates of a plan, and completes the block's diff.
    fn execute_plan(
        &self,
        order: &BuildOrder,
        plan: &mut BlockPlan<'_>,
    ) -> Result<BuiltBlock, NodeError> {
        let view = self.chain.store.view(plan.head_number)?;
        let base = self.chain.fork();
        if let Some(base) = &base {
            self.fetch_base_values(base, &view, plan)?;
        }
        let input = plan.input();
        let source = |count: usize| {
            BlockSource::Pool(PoolBlock {
                term: order.origin.term,
                timestamp: input.attributes.timestamp,
                fee_recipient: input.attributes.fee_recipient,
                gas_limit: input.attributes.gas_limit,
                pool_index: plan.pool_index,
                ids: plan.ids()[..count].to_vec(),
            })
        };
        // Other members may not have a fork's base values yet.
        let mut source = shared_if(!plan.has_overrides() && base.is_none(), &source);
        if source.is_ok() && order.batch.is_some() {
            source =
                Err(self.distributor.get().map_or(LocalReason::Off, |it| it.small_block_reason()));
        }
        let state = state_after(view, plan.unapplied);
        // A read of a fork's state may be a request to its upstream.
        let prefetched = if base.is_none() { input.candidates } else { &[] };
        let estimate =
            self.capacity.lock().fitting(prefetched, input.attributes.gas_limit, order.time_max);
        let state = Prefetched::new(state, &prefetched[..estimate.count], &self.workers);
        let state = RingBuffers::new(state, base.as_ref().map(|_| &input));
        let distribute = |block: &BlockInput<'_>| self.run_remotely(block, source, &state);
        let mut built = self.run_candidates(&input, distribute, order.time_max, &state)?;
        built.diff = plan.complete_diff(&*self.chain, built.diff, &state)?;
        base.as_ref().map_or(Ok(()), |base| base.block_until_logged())?;
        Ok(built)
    }

    /// Builds a payload for a consensus client.
    pub(crate) fn build_payload(
        &self,
        parent: &Sealed<Header>,
        attributes: &BlockAttributes,
        candidates: &[Transaction],
        availability: ParentAccess,
        state: &impl StateReader,
    ) -> Result<BuiltBlock, ExecutionError> {
        let spec = &*self.payload_spec();
        let input = BuildInput { spec, parent, attributes, candidates };
        let source =
            |_: usize| BlockSource::Payload(Arc::new(next_header(spec, parent, attributes)));
        let source = shared_if(availability == ParentAccess::Everywhere, &source);
        self.run_candidates(
            &input,
            |block| self.run_remotely(block, source, state),
            Some(Duration::from_millis(ENGINE_BUILD_RUN_MS_MAX)),
            state,
        )
    }

    /// Executes a block from outside the cluster on its parent's state, and checks its header.
    /// `early_outcomes` are those of the first transactions, if they have run already.
    pub(crate) fn execute_payload(
        &self,
        input: BlockInput<'_>,
        early_outcomes: Vec<(usize, Outcome)>,
        availability: ParentAccess,
        state: &impl StateReader,
    ) -> Result<ExecutedBlock, ExecutionError> {
        let BlockInput { header, transactions, .. } = input;
        let source = |_: usize| BlockSource::Payload(Arc::new(header.clone()));
        let source = shared_if(availability == ParentAccess::Everywhere, &source);
        let (remote_outcomes, samples, dispatch) = self.run_remotely(&input, source, state);
        let early_count = early_outcomes.len();
        let planned = self.planned_options(&input, &dispatch);
        let options = ExecutionOptions { remote_outcomes, early_outcomes, ..planned };
        let (result, mut time) =
            self.on_workers(transactions, || execute(&input, state, options))?;
        let kept = result.kept_indices;
        let included = (0..transactions.len()).collect();
        let dispatch = Dispatch { kept, included, ..dispatch };
        // The cost model needs the time of the whole block, so that of the early transactions is
        // extrapolated.
        let per_tx_ns = time.wall_ns / (transactions.len() - early_count).max(1) as u64;
        time.wall_ns = per_tx_ns * transactions.len() as u64;
        self.learn(
            transactions,
            &samples.into_feedback(&dispatch, &result.block.receipts, result.writes, time),
        );
        self.record_run(header, dispatch, result.executed_again);
        Ok(result.block)
    }

    /// Runs candidates on the parent's state until the block is full or `time_max` has passed.
    /// `distribute` receives the candidates that will probably fit, and may have other members
    /// execute them.
    pub(super) fn run_candidates(
        &self,
        input: &BuildInput<'_>,
        distribute: impl FnOnce(&BlockInput<'_>) -> (Vec<(usize, Outcome)>, CostSamples, Dispatch),
        time_max: Option<Duration>,
        state: &impl StateReader,
    ) -> Result<BuiltBlock, ExecutionError> {
        let BuildInput { spec, parent, attributes, candidates: transactions } = *input;
        let header = &next_header(spec, parent, attributes);
        let stopwatch = Stopwatch::start();
        let estimate = self.capacity.lock().fitting(transactions, header.gas_limit, time_max);
        let shared = &transactions[..estimate.count];
        let block =
            BlockInput { spec, header, transactions: shared, ommers: &[], withdrawals: &[] };
        let (remote_outcomes, samples, dispatch) = distribute(&block);
        let is_distributed = dispatch.local_reason.is_none();
        // The remaining candidates wait for the next block: here they would run while the other
        // members are idle.
        let is_cut = is_distributed && estimate.is_limited_by_time;
        let candidates = if is_cut { shared } else { transactions };
        let input = &BuildInput { candidates, ..*input };
        let watchdog = Some(self.watchdog.clone());
        let planned = self.planned_options(&block, &dispatch);
        // The time limit starts here, so that outcomes which other members have computed are not
        // discarded.
        let running = Stopwatch::start();
        let deadline = time_max.map(|time| Deadline::new(move || running.elapsed() >= time));
        let options = ExecutionOptions { remote_outcomes, watchdog, deadline, ..planned };
        let (result, time) = self.on_workers(candidates, || build(input, state, options))?;
        if is_distributed {
            running.record_stage("commit");
        }
        let BlockResult { block, kept_indices: kept, executed_again, writes, .. } = result;
        let dispatch = Dispatch { kept, included: block.included.clone(), ..dispatch };
        let feedback = samples.into_feedback(&dispatch, &block.receipts, writes, time);
        match self.distributor.get() {
            Some(distributor) if is_distributed => distributor.defer_learning(candidates, feedback),
            _ => self.learn(candidates, &feedback),
        }
        self.record_run(header, dispatch, executed_again);
        let gas_limits =
            block.transactions.iter().map(|tx| tx.gas_limit()).fold(0, u64::saturating_add);
        let mut capacity = self.capacity.lock();
        capacity.record_gas(gas_limits, block.gas_used);
        let elapsed = stopwatch.elapsed();
        let is_overdue = time_max.is_some_and(|time_max| elapsed > time_max);
        capacity.record_time(gas_limits, (is_cut || is_overdue).then_some(elapsed));
        Ok(block)
    }

    /// Runs and times a block on the workers. A single transaction runs on this thread, because
    /// waking a worker takes longer than most transactions do.
    pub(super) fn on_workers<T: Send>(
        &self,
        transactions: &[Transaction],
        run: impl FnOnce() -> Result<T, ExecutionError> + Send,
    ) -> Result<(T, RunTime), ExecutionError> {
        let run = || measure_run(run);
        let (result, time) = if transactions.len() < 2 { run() } else { self.workers.install(run) };
        Ok((result?, time))
    }

    /// Executes transactions speculatively on this node and other members before the block is
    /// built, if that is predicted to be faster. Returns their outcomes by index.
    fn run_remotely(
        &self,
        input: &BlockInput<'_>,
        source: Result<SourceOf<'_>, LocalReason>,
        state: &impl StateReader,
    ) -> (Vec<(usize, Outcome)>, CostSamples, Dispatch) {
        let (Some(distributor), Ok(source)) = (self.distributor.get(), source) else {
            let reason = source.err().unwrap_or(LocalReason::Off);
            let dispatch = Dispatch::local(self.chain.store.identity().node_id, reason);
            return (Vec::new(), CostSamples::default(), dispatch);
        };
        let work = || BlockWork {
            height: input.header.number,
            parent: input.header.parent_hash,
            version: self.chain.store.settings().version(),
            source: source(input.transactions.len()),
            transactions: input.transactions.to_vec(),
        };
        let run_local =
            |indices: &[usize]| execute_share(input, state, indices, self.code_options());
        let (outcomes, dispatch) = distributor.run(work, &self.workers, run_local);
        let (outcomes, samples) = self.workers.install(|| outcomes.decode());
        (outcomes, samples, dispatch)
    }

    /// Records which members executed a block, and counts the transactions that ran again.
    fn record_run(&self, header: &Header, dispatch: Dispatch, executed_again: usize) {
        self.chain.timelines.record_dispatch(header.parent_hash, dispatch);
        if let Some(distributor) = self.distributor.get() {
            distributor.publish_metrics();
        }
        metrics::counter!("blockraft_execution_executed_again_txs_total")
            .increment(executed_again as u64);
        // A released metric must exist before the first block is applied.
        metrics::counter!("blockraft_execution_seeds_kept_total").increment(0);
    }

    fn learn(&self, transactions: &[Transaction], feedback: &BlockFeedback) {
        if let Some(distributor) = self.distributor.get() {
            distributor.learn(transactions, feedback);
        }
    }

    /// Updates the planner with the last distributed block. Call it once that block is on its way
    /// to the other members, which are idle until it arrives.
    pub(crate) fn learn_deferred(&self) {
        if let Some(distributor) = self.distributor.get() {
            distributor.learn_deferred();
        }
    }

    /// Returns the options for running or committing a block on this node's threads, with the
    /// planner's instructions.
    fn planned_options(&self, input: &BlockInput<'_>, dispatch: &Dispatch) -> ExecutionOptions {
        let plan = match (self.distributor.get(), dispatch.local_reason) {
            (_, None) => LocalPlan { record_writes: true, ..LocalPlan::default() },
            (Some(distributor), _) => distributor.plan_local(input.transactions),
            (None, _) => LocalPlan::default(),
        };
        ExecutionOptions {
            threads: if plan.is_serial { 1 } else { self.threads() },
            planned_threads: plan.threads,
            record_writes: plan.record_writes,
            ..self.code_options()
        }
    }

    /// Returns the default execution options with this builder's code cache, as used for a share of
    /// a block.
    pub(crate) fn code_options(&self) -> ExecutionOptions {
        ExecutionOptions { code_cache: Some(self.codes.clone()), ..ExecutionOptions::default() }
    }
}

/// Counts the transactions that leave the pool unexecuted, and logs those that the executor cannot
/// run.
fn report_dropped(Proposal { block, content, .. }: &Proposal) {
    for (tx, dropped) in block.dropped.iter().zip(&content.dropped) {
        let label = match dropped.reason {
            DropReason::Invalid => "invalid",
            DropReason::Poison => {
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
            assert_eq!(check_decodable(&header).is_ok(), is_valid, "{header:?}");
        }
    }
}
