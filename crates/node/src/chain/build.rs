//! Builds and executes blocks: those that a leader makes from the pool, and payloads of a consensus client.

use super::{
    Chain,
    attributes::base_fee,
    development::DevelopedBlock,
    gas_ratio::GasRatio,
    replay::StagedBlock,
    unapplied::{UnappliedBlock, above_head, state_after},
};
use crate::{
    clock::Stopwatch,
    error::NodeError,
    observe::{dispatch::Dispatch, timeline::BuildStages},
    sharing::distributor::{CostSamples, Distributor},
};
use alloy_consensus::{Header, Sealed, Transaction as _};
use alloy_eips::{eip1559::MIN_PROTOCOL_BASE_FEE, eip4895::Withdrawal};
use alloy_primitives::{Address, B256, Bytes, U256};
use blockraft_api::{Disagreement, LocalReason};
use blockraft_execution::{
    BlockAttributes, BlockInput, BlockResult, BuildInput, BuiltBlock, CodeCache, Deadline,
    ExecutedBlock, ExecutionError, ExecutionOptions, Outcome, RingBuffers, Watchdog, build,
    execute, execute_share, next_header,
};
use blockraft_primitives::{
    AdmissionId, BlockEntry, ChainSpec, DropReason, DroppedTransaction, NodeId, Receipt, Settings,
    StateReader, Transaction,
    limits::{
        BLOCK_ENTRY_BYTES_MAX, BLOCK_LOG_BYTES_MAX, BLOCK_TX_COUNT_MAX, ENGINE_BUILD_RUN_MS_MAX,
        RPC_BLOCK_RESPONSE_BYTES_MAX, TX_RUN_SECONDS_MAX,
    },
    without_sidecar,
};
use blockraft_protocol::{
    AdmissionRules, BlockSource, BlockWork, PendingNonces, PoolBlock, Priority,
};
use parking_lot::Mutex;
use rayon::ThreadPool;
use std::{
    collections::BTreeSet,
    fmt,
    sync::{Arc, OnceLock},
    time::Duration,
};

/// Options of this node for building blocks.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BlockOptions {
    /// Milliseconds between blocks, unless they are set for all members.
    pub(crate) block_time_ms: Option<u64>,
    /// Receives priority fees, unless a recipient is set for all members.
    pub(crate) fee_recipient: Option<Address>,
    /// Threads that make a block; as many as there are cores if absent.
    pub(crate) threads: Option<usize>,
}

/// Builds and executes blocks on the chain's state.
pub(crate) struct BlockBuilder {
    pub(crate) chain: Arc<Chain>,
    /// The chain's rules, and the rules of payloads that follow from them.
    payload_spec: Mutex<Option<(Arc<ChainSpec>, Arc<ChainSpec>)>>,
    gas_ratio: GasRatio,
    /// The threads that make blocks. Senders are recovered on others, so that neither waits for the other's queue.
    pub(super) workers: Arc<ThreadPool>,
    /// Codes that blocks ran.
    pub(super) codes: CodeCache,
    /// A block whose entry would be longer is built again with fewer transactions.
    pub(super) entry_bytes_max: usize,
    /// A block whose receipts would be longer in JSON is built again with fewer transactions, so that clients can read them.
    pub(super) receipts_bytes_max: usize,
    /// Ends transactions that run for too long while a block is built; the node ticks it every second.
    pub(crate) watchdog: Watchdog,
    /// The block of another chain that is being replayed.
    pub(super) staged: Mutex<Option<Arc<StagedBlock>>>,
    /// Set once the node can reach other members.
    distributor: OnceLock<Distributor>,
}

impl fmt::Debug for BlockBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BlockBuilder").field("chain", &self.chain).finish_non_exhaustive()
    }
}

/// The parameters of a leader's request to build a block.
#[derive(Clone, Debug)]
pub(crate) struct BuildOrder {
    /// The head, or the last of `unapplied`.
    pub(crate) parent: B256,
    pub(crate) timestamp: u64,
    /// The leader's clock, milliseconds since 1970.
    pub(crate) now_ms: u64,
    pub(crate) term: u64,
    pub(crate) proposer: NodeId,
    /// Proposed blocks that were not applied when this was ordered, oldest first.
    pub(crate) unapplied: Vec<Arc<UnappliedBlock>>,
    /// Their transactions.
    pub(crate) in_flight: Arc<PendingNonces>,
    /// Execution time limit, after which no further candidate starts; `None` fills the block regardless of time.
    pub(crate) time_max: Option<Duration>,
}

/// A block that this node built as leader, ready to be proposed.
#[derive(Debug)]
pub(crate) struct Proposal {
    pub(crate) block: Arc<UnappliedBlock>,
    /// The encoded log entry.
    pub(crate) entry: Bytes,
    /// The entry decoded.
    pub(crate) content: Box<BlockEntry>,
    /// When it was made.
    pub(crate) stages: BuildStages,
    /// The block neither takes a transaction nor helps one that waits.
    pub(crate) is_empty: bool,
}

/// Which members have the state of a payload's parent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ParentAccess {
    /// All: the parent is in the chain.
    Everywhere,
    /// Only this node: the parent is a payload that is not in the chain.
    OnlyHere,
}

/// Returns what other members must know to run parts of a block's first candidates, given their number.
type SourceOf<'a> = &'a dyn Fn(usize) -> BlockSource;

/// The transactions that a block takes from the pool.
#[derive(Clone, Copy, Debug)]
enum Cut {
    /// At most this number.
    First(usize),
    /// No transactions. The given one is dropped, because even a block with it alone exceeds the entry size limit.
    Without(AdmissionId),
}

/// The content of a new block before execution.
struct Plan {
    settings: Arc<Settings>,
    developed: DevelopedBlock,
    parent: Sealed<Header>,
    attributes: BlockAttributes,
    ids: Vec<AdmissionId>,
    /// One for each id, in the order of execution.
    candidates: Vec<Transaction>,
    /// Pooled transactions that a fork makes invalid from this block on.
    outdated: Vec<(AdmissionId, Transaction)>,
    /// A transaction of the pool waits for a lower base fee.
    waits_for_base_fee: bool,
    /// Index of the last log entry that the pool had applied when they were taken from it.
    pool_index: u64,
    stages: BuildStages,
}

impl Plan {
    /// Adds the outdated transactions to those that the block drops.
    fn drop_outdated(&mut self, built: &mut BuiltBlock) {
        let dropped: BTreeSet<_> = built.dropped.iter().map(|(at, _)| self.ids[*at]).collect();
        for (id, tx) in self.outdated.drain(..).filter(|(id, _)| !dropped.contains(id)) {
            built.dropped.push((self.ids.len(), DropReason::Invalid));
            self.ids.push(id);
            self.candidates.push(tx);
        }
    }
}

/// Starts the threads that make blocks.
pub(super) fn workers(threads: Option<usize>) -> Result<ThreadPool, NodeError> {
    rayon::ThreadPoolBuilder::new()
        .num_threads(threads.unwrap_or_else(rayon::current_num_threads))
        .thread_name(|index| format!("block-{index}"))
        .build()
        .map_err(|error| NodeError::Thread(std::io::Error::other(error)))
}

/// The rules of payloads: all of them are after the merge, wherever in the chain that was.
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
            gas_ratio: GasRatio::default(),
            workers,
            codes: CodeCache::default(),
            entry_bytes_max: BLOCK_ENTRY_BYTES_MAX,
            receipts_bytes_max: RPC_BLOCK_RESPONSE_BYTES_MAX,
            watchdog: Watchdog::new(TX_RUN_SECONDS_MAX),
            staged: Mutex::default(),
            distributor: OnceLock::new(),
        }
    }

    /// The rules of a consensus client's payloads.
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

    /// Lets other members execute parts of the blocks that this node makes from now on.
    pub(crate) fn share_out(&self, distributor: Distributor) {
        // The node calls this once.
        let _ = self.distributor.set(distributor);
    }

    /// Returns the recorded disagreements between other members' results.
    pub(crate) fn evidence(&self) -> Vec<Disagreement> {
        self.distributor.get().map(Distributor::evidence).unwrap_or_default()
    }

    /// Number of threads that make blocks.
    pub(crate) fn threads(&self) -> usize {
        self.workers.current_num_threads()
    }

    /// Whether the pool may hold a transaction for a block after `unapplied`, or one that empty blocks would let in.
    pub(crate) fn has_executable(&self, unapplied: &[Arc<UnappliedBlock>]) -> bool {
        let head = self.chain.store.head();
        let base_fee = self.next_base_fee(unapplied.last().map_or(&head, |block| &block.header));
        let taken: usize = unapplied.iter().map(|block| block.transactions.len()).sum();
        let pool = self.chain.pool.read();
        pool.status().0 > taken && pool.has_executable(base_fee.min(MIN_PROTOCOL_BASE_FEE.into()))
    }

    /// Builds a block from the pool, with its state root and its log entry.
    pub(crate) fn build(&self, order: &BuildOrder) -> Result<Proposal, NodeError> {
        let proposal = self.build_within_limits(order);
        proposal.inspect_err(|error| self.chain.divergence.check(error, None))
    }

    /// Builds again with fewer transactions while the entry is too long for the other members, or the receipts for clients.
    fn build_within_limits(&self, order: &BuildOrder) -> Result<Proposal, NodeError> {
        let mut cut = Cut::First(BLOCK_TX_COUNT_MAX);
        loop {
            let proposal = self.try_to_build(order, cut)?;
            let logs = proposal.content.receipts.iter().flat_map(|receipt| &receipt.logs);
            let log_bytes = logs.map(|log| log.data.data.len() + 32 * log.data.topics().len());
            let (bytes, log_bytes) = (proposal.entry.len(), log_bytes.sum::<usize>());
            // A transaction is never dropped for the sake of readers.
            let receipts = &proposal.content.receipts;
            let is_readable =
                receipts.len() <= 1 || json_bytes_max(receipts) <= self.receipts_bytes_max;
            if self.is_within_entry_limit(bytes) && log_bytes <= BLOCK_LOG_BYTES_MAX && is_readable
            {
                return Ok(proposal);
            }
            cut = match proposal.content.transactions[..] {
                [] => return Ok(proposal),
                [only] => Cut::Without(only),
                [..] => Cut::First(proposal.content.transactions.len() / 2),
            };
            tracing::warn!(
                bytes,
                ?cut,
                "the log entry of a block, or its receipts, are too long: it is built again"
            );
            self.chain.trie.abandon(proposal.block.header.hash())?;
        }
    }

    /// Returns whether the log entry of the next block is short enough. Edits by test methods cannot be cut from a block, so
    /// large ones still leave room for transactions, which would otherwise be dropped as too large for any block.
    fn is_within_entry_limit(&self, bytes: usize) -> bool {
        let store = &self.chain.store;
        bytes <= self.entry_bytes_max
            || store.development().edits_on(store.head_number()).is_some_and(|edits| {
                bytes
                    <= blockraft_primitives::encode_diff(&edits.diff()).len()
                        + self.entry_bytes_max / 8
            })
    }

    fn try_to_build(&self, order: &BuildOrder, cut: Cut) -> Result<Proposal, NodeError> {
        let (mut plan, head, unapplied) = self.plan(order, cut)?;
        let view = self.chain.store.view(head)?;
        let base = self.chain.fork();
        if let Some(base) = &base {
            let Plan { settings, parent, attributes, ids, candidates, .. } = &mut plan;
            let input = BuildInput { spec: settings.spec(), parent, attributes, candidates: &[] };
            let mut offered = ids.drain(..).zip(candidates.drain(..)).collect();
            self.fetch_base_values(base, input, (&view, unapplied), &mut offered)?;
            (*ids, *candidates) = offered.into_iter().unzip();
        }
        let Plan { settings, parent, attributes, ids, candidates, pool_index, developed, .. } =
            &plan;
        let source = |count: usize| {
            BlockSource::Pool(PoolBlock {
                term: order.term,
                timestamp: attributes.timestamp,
                fee_recipient: attributes.fee_recipient,
                gas_limit: attributes.gas_limit,
                pool_index: *pool_index,
                ids: ids[..count].to_vec(),
            })
        };
        let input = BuildInput { spec: settings.spec(), parent, attributes, candidates };
        // Other members may not have a fork's base values yet.
        let source = (developed.is_plain() && base.is_none()).then_some(&source as _);
        let state = RingBuffers::new(state_after(view, unapplied), base.as_ref().map(|_| &input));
        let mut built = self.run_candidates(&input, source, order.time_max, &state)?;
        if settings.spec().rules().keeps_empty_accounts {
            blockraft_primitives::keep_empty_accounts(&mut built.diff, &state)?;
        }
        built.diff = self.chain.stored_changes(developed.changes(built.diff), &state)?;
        base.as_ref().map_or(Ok(()), |base| base.block_until_logged())?;
        if let Cut::Without(id) = cut
            && let Some(tx) = self.chain.pool.read().by_id(id)
        {
            (plan.ids, plan.candidates) = (vec![id], vec![without_sidecar(tx)]);
            built.dropped = vec![(0, DropReason::Poison)];
        }
        plan.drop_outdated(&mut built);
        report_dropped(&built, &plan.candidates);
        self.seal(order, plan, built)
    }

    /// Selects the candidates and settings of the next block. Also returns the head's number and the blocks between the head and
    /// the parent.
    fn plan<'a>(
        &self,
        order: &'a BuildOrder,
        cut: Cut,
    ) -> Result<(Plan, u64, &'a [Arc<UnappliedBlock>]), NodeError> {
        let BuildOrder { term, proposer, ref in_flight, .. } = *order;
        let timelines = &self.chain.timelines;
        let mut stages = BuildStages { begun: timelines.now(), ..BuildStages::default() };
        // All under the pool's lock: pool, head and settings have applied at least the entry at this index.
        let pool = self.chain.pool.read();
        let head = self.chain.store.head();
        let unapplied = above_head(&order.unapplied, &head, order.parent)?;
        let parent = unapplied.last().map_or(&head, |block| &block.header).clone();
        let pool_index = self.chain.store.applied().position.map_or(0, |p| p.index);
        let settings = self.chain.store.settings();
        let development = self.chain.store.development();
        let developed = DevelopedBlock::new(&development, head.number, unapplied.len());
        let timestamp = self.timestamp(&settings, &parent, order, &developed);
        let mut attributes = self.attributes(&settings, &parent, (timestamp, term, proposer));
        developed.shape(&mut attributes);
        let base_fee = base_fee(&settings, &parent, &attributes);
        let gas_max = attributes.gas_limit.max(parent.gas_limit);
        let count_max = match cut {
            Cut::First(count) => count,
            Cut::Without(_) => 0,
        };
        let priority = Priority::of(settings.spec(), developed.controls());
        let candidates = pool.candidates_after(in_flight, priority, base_fee, count_max, gas_max);
        let waits_for_base_fee = pool.waits_for_base_fee(in_flight, base_fee);
        let new_fork = AdmissionRules::of_new_fork(settings.spec(), &parent, timestamp);
        let outdated = new_fork.map_or_else(Vec::new, |rules| pool.outdated(in_flight, &rules));
        drop(pool);
        let in_block = candidates.into_iter().map(|(id, tx)| (id, without_sidecar(&tx)));
        let (ids, candidates) = in_block.unzip();
        stages.cut = timelines.now();
        let plan = Plan {
            settings,
            developed,
            parent,
            attributes,
            ids,
            candidates,
            outdated,
            waits_for_base_fee,
            pool_index,
            stages,
        };
        Ok((plan, head.number, unapplied))
    }

    /// Returns a block's timestamp: the leader's time, unless a test method has overridden it.
    fn timestamp(
        &self,
        settings: &Settings,
        parent: &Header,
        order: &BuildOrder,
        developed: &DevelopedBlock,
    ) -> u64 {
        if !settings.is_for_development() && self.chain.fork().is_none() {
            return order.timestamp;
        }
        let earliest = parent.timestamp + u64::from(self.chain.pace().block_time_ms >= 1000);
        developed.controls().timestamp(order.now_ms, parent, earliest)
    }

    /// Builds a payload for a consensus client.
    pub(crate) fn build_payload(
        &self,
        parent: &Sealed<Header>,
        attributes: &BlockAttributes,
        candidates: &[Transaction],
        (access, state): (ParentAccess, &impl StateReader),
    ) -> Result<BuiltBlock, ExecutionError> {
        let spec = &*self.payload_spec();
        let input = BuildInput { spec, parent, attributes, candidates };
        let source =
            |_: usize| BlockSource::Payload(Arc::new(next_header(spec, parent, attributes)));
        let source = (access == ParentAccess::Everywhere).then_some(&source as _);
        self.run_candidates(
            &input,
            source,
            Some(Duration::from_millis(ENGINE_BUILD_RUN_MS_MAX)),
            state,
        )
    }

    /// Executes a payload that a consensus client named on its parent's state, and checks its header.
    pub(crate) fn execute_payload(
        &self,
        header: &Header,
        transactions: &[Transaction],
        withdrawals: &[Withdrawal],
        (access, state): (ParentAccess, &impl StateReader),
    ) -> Result<ExecutedBlock, ExecutionError> {
        let spec = &*self.payload_spec();
        let input = BlockInput { spec, header, transactions, ommers: &[], withdrawals };
        let source = |_: usize| BlockSource::Payload(Arc::new(header.clone()));
        let source = (access == ParentAccess::Everywhere).then_some(&source as _);
        let (remote_outcomes, samples, dispatch) = self.run_remotely(&input, source, state);
        let threads = self.threads();
        let options = ExecutionOptions { threads, remote_outcomes, ..self.code_options() };
        let running = Stopwatch::start();
        let result = self.workers.install(|| execute(&input, state, options))?;
        let (kept, included) = (result.kept_indices, (0..transactions.len()).collect());
        self.record_run(header, Dispatch { kept, included, ..dispatch }, result.executed_again);
        let gas_used: Vec<_> = gas_used_of(&result.block.receipts).enumerate().collect();
        self.learn(transactions, &gas_used, samples, running.elapsed_ns());
        Ok(result.block)
    }

    /// Runs candidates on the parent's state until the block is full or `time_max` has passed. Without a `source`, this node
    /// runs all.
    fn run_candidates(
        &self,
        input: &BuildInput<'_>,
        source: Option<SourceOf<'_>>,
        time_max: Option<Duration>,
        state: &impl StateReader,
    ) -> Result<BuiltBlock, ExecutionError> {
        let BuildInput { spec, parent, attributes, candidates: transactions } = *input;
        let header = &next_header(spec, parent, attributes);
        let stopwatch = Stopwatch::start();
        let shared = &transactions[..self.gas_ratio.fitting_count(transactions, header.gas_limit)];
        let block =
            BlockInput { spec, header, transactions: shared, ommers: &[], withdrawals: &[] };
        let (remote_outcomes, samples, dispatch) = self.run_remotely(&block, source, state);
        let watchdog = Some(self.watchdog.clone());
        let threads = self.threads();
        // The time begins here, so that outcomes which other members have computed are not thrown away.
        let running = Stopwatch::start();
        let deadline = time_max.map(|time| Deadline::new(move || running.elapsed() >= time));
        let options = ExecutionOptions {
            threads,
            remote_outcomes,
            watchdog,
            deadline,
            ..self.code_options()
        };
        let result = match transactions {
            // A single transaction needs no second thread, and waking one takes longer than most.
            [] | [_] => build(input, state, options),
            _ => self.workers.install(|| build(input, state, options)),
        }?;
        if dispatch.local_reason.is_none() {
            running.record_stage("commit");
        }
        let BlockResult { block, kept_indices: kept, executed_again, .. } = result;
        let included = block.included.clone();
        self.record_run(header, Dispatch { kept, included, ..dispatch }, executed_again);
        let gas_used = gas_used_of(&block.receipts);
        let gas_used: Vec<_> = block.included.iter().copied().zip(gas_used).collect();
        self.learn(transactions, &gas_used, samples, running.elapsed_ns());
        let gas_limits =
            block.transactions.iter().map(|tx| tx.gas_limit()).fold(0, u64::saturating_add);
        self.gas_ratio.record(gas_limits, block.gas_used);
        if let Some(time_max) = time_max.filter(|time_max| stopwatch.elapsed() > *time_max) {
            self.gas_ratio.record_overdue(
                (gas_limits, header.gas_limit),
                stopwatch.elapsed(),
                time_max,
            );
        }
        Ok(block)
    }

    /// Runs transactions on this node and other members before the block is built, if that pays. Returns their outcomes by index.
    fn run_remotely(
        &self,
        input: &BlockInput<'_>,
        source: Option<SourceOf<'_>>,
        state: &impl StateReader,
    ) -> (Vec<(usize, Outcome)>, CostSamples, Dispatch) {
        let (Some(distributor), Some(source)) = (self.distributor.get(), source) else {
            let reason = if source.is_none() { LocalReason::LocalState } else { LocalReason::Off };
            let dispatch = Dispatch::local(self.chain.store.identity().node_id, reason);
            return (Vec::new(), CostSamples::default(), dispatch);
        };
        let work = || BlockWork {
            height: input.header.number,
            parent: input.header.parent_hash,
            source: source(input.transactions.len()),
            transactions: input.transactions.to_vec(),
        };
        let run_own = |indices: &[usize]| execute_share(input, state, indices, self.code_options());
        let (outcomes, dispatch) = distributor.run(work, &self.workers, run_own);
        let (outcomes, samples) = self.workers.install(|| outcomes.decode());
        (outcomes, samples, dispatch)
    }

    /// Records which members executed a block, and counts the transactions that ran again.
    fn record_run(&self, header: &Header, dispatch: Dispatch, executed_again: usize) {
        self.chain.timelines.record_dispatch(header.parent_hash, dispatch);
        metrics::counter!("blockraft_execution_executed_again_txs_total")
            .increment(executed_again as u64);
        // A released metric must exist before the first block is applied.
        metrics::counter!("blockraft_execution_seeds_kept_total").increment(0);
    }

    fn learn(
        &self,
        transactions: &[Transaction],
        gas_used: &[(usize, u64)],
        samples: CostSamples,
        took_ns: u64,
    ) {
        if let Some(distributor) = self.distributor.get() {
            distributor.learn(transactions, gas_used, samples, took_ns);
        }
    }

    /// Options with the code cache alone, for a share of a block.
    pub(super) fn code_options(&self) -> ExecutionOptions {
        ExecutionOptions { code_cache: Some(self.codes.clone()), ..ExecutionOptions::default() }
    }

    /// Computes the state root and encodes the log entry.
    fn seal(
        &self,
        order: &BuildOrder,
        plan: Plan,
        built: BuiltBlock,
    ) -> Result<Proposal, NodeError> {
        let is_empty = built.transactions.is_empty() && built.dropped.is_empty();
        let is_empty = is_empty && !self.helps_waiting(&plan, &built.header);
        let Plan { ids, candidates, pool_index, mut stages, .. } = plan;
        stages.executed = self.chain.timelines.now();
        let BuiltBlock {
            mut header,
            included,
            dropped,
            transactions,
            receipts,
            diff,
            access_list,
            ..
        } = built;
        let mut trie = self.chain.trie.lease(&order.unapplied, order.parent)?;
        header.state_root = trie.update(&diff)?;
        stages.rooted = self.chain.timelines.now();
        let hash = header.hash_slow();
        let diff = Arc::new(diff);
        let content = Box::new(BlockEntry {
            header,
            transactions: included.iter().map(|i| ids[*i]).collect(),
            dropped: dropped
                .iter()
                .map(|(i, reason)| DroppedTransaction { id: ids[*i], reason: *reason })
                .collect(),
            receipts,
            diff: diff.clone(),
            pool_index,
            subtrie_roots: Bytes::new(),
            access_list,
        });
        let entry = content.encode_entry();
        stages.encoded = self.chain.timelines.now();
        trie.keep(hash, diff.clone());
        let header = Sealed::new_unchecked(content.header.clone(), hash);
        let dropped = dropped.iter().map(|(i, _)| candidates[*i].clone()).collect();
        let block = Arc::new(UnappliedBlock::new(header, transactions, dropped, diff));
        Ok(Proposal { block, entry, content, stages, is_empty })
    }

    /// Returns whether an empty block would help a waiting transaction become includable. Fees and the gas limit change only with
    /// blocks, so a chain that produces no empty blocks would keep it waiting forever, as anvil does.
    fn helps_waiting(&self, plan: &Plan, header: &Header) -> bool {
        let spec = plan.settings.spec();
        if !spec.rules().mines_for_waiting {
            return false;
        }
        let parent = Sealed::new_unchecked(header.clone(), B256::ZERO);
        let next = next_header(spec, &parent, &plan.attributes);
        let base_fee_falls = next.base_fee_per_gas < header.base_fee_per_gas;
        let blob_fee = spec.blob_params(header.timestamp).and_then(|blobs| header.blob_fee(blobs));
        // A high base fee keeps the blob fee from falling (EIP-7918).
        let blob_fee_falls = next.excess_blob_gas < header.excess_blob_gas || base_fee_falls;
        let is_helped = |tx: &Transaction| {
            (blob_fee_falls && tx.max_fee_per_blob_gas().is_some_and(|cap| Some(cap) < blob_fee))
                || (next.gas_limit > header.gas_limit && tx.gas_limit() > header.gas_limit)
        };
        (base_fee_falls && plan.waits_for_base_fee) || plan.candidates.iter().any(is_helped)
    }
}

/// The gas that each transaction of a block used.
pub(super) fn gas_used_of(receipts: &[Receipt]) -> impl Iterator<Item = u64> {
    let before = std::iter::once(0).chain(receipts.iter().map(|r| r.cumulative_gas_used));
    receipts.iter().zip(before).map(|(receipt, before)| receipt.cumulative_gas_used - before)
}

/// Counts the transactions that leave the pool unexecuted, and logs those that the executor cannot run.
fn report_dropped(block: &BuiltBlock, candidates: &[Transaction]) {
    for (index, reason) in &block.dropped {
        let label = match reason {
            DropReason::Invalid => "invalid",
            DropReason::Poison => {
                let tx = &candidates[*index];
                tracing::error!(
                    hash = %tx.tx_hash(),
                    sender = %tx.signer(),
                    number = block.header.number,
                    "a transaction that the executor cannot run is quarantined: it leaves the pool"
                );
                "poison"
            }
        };
        metrics::counter!("blockraft_block_dropped_txs_total", "reason" => label).increment(1);
    }
}

/// Returns an upper bound of the response to `eth_getBlockReceipts`, bytes.
fn json_bytes_max(receipts: &[Receipt]) -> usize {
    const RECEIPT_BYTES: usize = 1_200;
    const LOG_BYTES: usize = 400;
    const TOPIC_BYTES: usize = 69;
    let logs = receipts.iter().flat_map(|receipt| &receipt.logs);
    let logs =
        logs.map(|log| LOG_BYTES + TOPIC_BYTES * log.topics().len() + 2 * log.data.data.len());
    RECEIPT_BYTES * receipts.len() + logs.sum::<usize>()
}
