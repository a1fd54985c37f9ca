//! Distributes parts of a block to other members for optimistic execution, while the local threads
//! run this node's own shares.

use crate::{
    clock::{Stopwatch, measure_run},
    observe::dispatch::{Dispatch, PlannedMap},
    peers::Peers,
    sharing::{
        job_runner::{JobRunner, ShareResult},
        watcher::ClusterWatcher,
    },
};
use blockraft_api::{Disagreement, DisagreementAnswer, LocalReason};
use blockraft_execution::{ExecutionError, Outcome, decode_outcomes};
use blockraft_primitives::{NodeId, Receipt, Transaction};
use blockraft_raft::Spawner;
use blockraft_scheduler::{
    BlockFeedback, BlockWork, Distribution, Evidence, JobEvent, JobId, JobTracker, LocalPlan,
    PartitionMap, RunTime, Write,
};
use parking_lot::Mutex;
use rayon::{
    ThreadPool,
    iter::{IntoParallelIterator, ParallelExtend, ParallelIterator},
};
use std::sync::Arc;

/// Approximate number of transactions per block whose gas used is sampled for the cost model.
const GAS_SAMPLE: usize = 256;

/// The speculative outcomes of a block's transactions, computed before the block is built.
#[derive(Debug, Default)]
pub(crate) struct RemoteOutcomes {
    /// Other members' results that arrived after this node's last share.
    encoded: Vec<ShareResult>,
    /// All other outcomes, by index in the block.
    decoded: Vec<(usize, Outcome)>,
    samples: CostSamples,
}

/// A share of a block's transactions that this node has executed, with its outcomes.
#[derive(Debug)]
struct OwnShare {
    indices: Vec<usize>,
    outcomes: Vec<(usize, Outcome)>,
    time: RunTime,
}

/// The outcomes that one worker thread has computed or decoded for a distributed block.
#[derive(Debug, Default)]
struct ThreadWork {
    own: Vec<OwnShare>,
    /// The outcomes of other members' shares, by share.
    decoded: Vec<(u32, Vec<(usize, Outcome)>)>,
}

/// Execution times measured for the planner's cost model.
#[derive(Debug, Default)]
pub(crate) struct CostSamples {
    /// This node's shares, and how long each took one thread.
    own: Vec<(Vec<usize>, RunTime)>,
}

impl CostSamples {
    /// Returns the planner's feedback on an executed block. `local_time` is its duration, which is
    /// used if it was not distributed.
    pub(crate) fn into_feedback(
        self,
        dispatch: &Dispatch,
        receipts: &[Receipt],
        writes: Vec<Write>,
        local_time: RunTime,
    ) -> BlockFeedback {
        let Dispatch { included, parts, kept, .. } = dispatch;
        let local_shares =
            if self.own.is_empty() { vec![(included.clone(), local_time)] } else { self.own };
        let step = (receipts.len() / GAS_SAMPLE).max(1);
        let gas_used = included.iter().copied().zip(gas_used_of(receipts)).step_by(step).collect();
        let ran = parts.iter().flat_map(|(_, indices)| indices);
        let outcomes = ran
            .filter(|index| included.binary_search(index).is_ok())
            .map(|index| (*index, kept.binary_search(index).is_ok()))
            .collect();
        BlockFeedback { gas_used, writes, own: local_shares, outcomes }
    }
}

/// Returns the gas that each transaction of a block used.
pub fn gas_used_of(receipts: &[Receipt]) -> impl Iterator<Item = u64> {
    let before = std::iter::once(0).chain(receipts.iter().map(|r| r.cumulative_gas_used));
    receipts.iter().zip(before).map(|(receipt, before)| receipt.cumulative_gas_used - before)
}

impl RemoteOutcomes {
    /// Decodes the outcomes, by index in the block, on the rayon pool of the caller.
    pub(crate) fn decode(self) -> (Vec<(usize, Outcome)>, CostSamples) {
        let Self { encoded, mut decoded, samples } = self;
        decoded.par_extend(encoded.into_par_iter().flat_map_iter(decode_share));
        (decoded, samples)
    }
}

/// Distributes the execution of blocks across members.
#[derive(Clone, Debug)]
pub(crate) struct Distributor {
    runner: Arc<JobRunner>,
    deferred: Arc<Mutex<Option<UnlearnedBlock>>>,
}

/// An executed block that the planner has not learned from yet.
#[derive(Debug)]
struct UnlearnedBlock {
    transactions: Vec<Transaction>,
    feedback: BlockFeedback,
}

impl Distributor {
    /// Creates the distributor of a node that runs blocks on `threads` threads. Must be called
    /// within the tokio runtime that is to send its requests.
    pub(crate) fn new(
        peers: Peers,
        spawner: Spawner,
        threads: usize,
        distribution: Distribution,
    ) -> Self {
        let identity = peers.transport.identity();
        let tracker = JobTracker::new(identity.node_id, identity.cluster_id, threads, distribution);
        Self { runner: JobRunner::new(peers, spawner, tracker), deferred: Arc::default() }
    }

    /// Creates a distributor that has every member take part; see [`JobTracker::for_measuring`].
    pub(crate) fn for_measuring(peers: Peers, spawner: Spawner, threads: usize) -> Self {
        let identity = peers.transport.identity();
        let tracker = JobTracker::for_measuring(identity.node_id, identity.cluster_id, threads);
        Self { runner: JobRunner::new(peers, spawner, tracker), deferred: Arc::default() }
    }

    /// Tracks changes of membership, leadership and the head until the node stops.
    pub(crate) async fn follow(self, watcher: ClusterWatcher) {
        self.runner.follow(watcher).await;
    }

    /// Sets the remote voters directly, instead of through [`Self::follow`]. That suffices for
    /// payloads, which need no leader.
    pub(crate) fn set_members(&self, others: Vec<NodeId>) {
        self.runner.event(JobEvent::Role { leading: None, others });
    }

    /// Runs a block's transactions on this node and other members, if distributing them is
    /// predicted to be faster; else returns no outcomes. Also returns which member ran what.
    /// `run_local` executes the transactions at the given indices, and is called on each of the
    /// `workers`. Late members do not delay the return beyond a limit.
    pub(crate) fn run(
        &self,
        work: impl FnOnce() -> BlockWork,
        workers: &ThreadPool,
        run_local: impl Fn(&[usize]) -> Result<Vec<(usize, Outcome)>, ExecutionError> + Sync,
    ) -> (RemoteOutcomes, Dispatch) {
        let builder = self.runner.node_id;
        if let Some(reason) = self.runner.with_tracker(|tracker| tracker.decline()) {
            return (RemoteOutcomes::default(), Dispatch::local(builder, reason.into()));
        }
        self.learn_deferred();
        let planning = Stopwatch::start();
        let work = work();
        let mut dispatch = Dispatch { builder, ..Dispatch::default() };
        let job = self.runner.begin(|tracker, now| {
            let is_binding = tracker.is_by_partition(&work);
            let commands = tracker.begin(now, work);
            dispatch.map = tracker.map().map(|map| PlannedMap { map: map.clone(), is_binding });
            dispatch.groups = tracker.groups().to_vec();
            commands
        });
        planning.record_stage("plan");
        dispatch.local_reason = job.err().map(Into::into);
        let Ok(job) = job else { return (RemoteOutcomes::default(), dispatch) };

        let mut outcomes = RemoteOutcomes::default();
        let mut decoded = Vec::new();
        while self.wait(job) {
            for work in workers.broadcast(|_| self.run_shares(job, &run_local)) {
                decoded.extend(work.decoded);
                for share in work.own {
                    outcomes.decoded.extend(share.outcomes);
                    outcomes.samples.own.push((share.indices, share.time));
                }
            }
        }
        outcomes.encoded = self.runner.take_results(job);
        let executors = self.runner.finish(job);
        // A result may have been disputed since it was decoded.
        let undisputed = decoded.into_iter().filter(|(share, _)| executors.contains_key(share));
        outcomes.decoded.extend(undisputed.flat_map(|(_, outcomes)| outcomes));
        dispatch.parts = executors.into_values().collect();
        (outcomes, dispatch)
    }

    /// Returns the reason to report for a block that is too small to be offered to other members.
    pub(crate) fn small_block_reason(&self) -> LocalReason {
        self.runner.with_tracker(|tracker| tracker.decline()).map_or(LocalReason::Light, Into::into)
    }

    /// Waits for another local share, and returns `false` once the job is closed. It runs on the
    /// thread that builds the block, not on a worker.
    fn wait(&self, job: JobId) -> bool {
        let waiting = Stopwatch::start();
        let has_local_share = self.runner.wait(job);
        waiting.record_stage("gather");
        has_local_share
    }

    /// Runs this node's shares on one thread, until none is left. Results that arrive meanwhile are
    /// decoded first, so that the other members do not wait for that later.
    fn run_shares(
        &self,
        job: JobId,
        run: &impl Fn(&[usize]) -> Result<Vec<(usize, Outcome)>, ExecutionError>,
    ) -> ThreadWork {
        let mut work = ThreadWork::default();
        while let Some((share, indices)) = self.runner.next_own(job) {
            let (outcomes, time) = measure_run(|| run(&indices));
            let arrived = self.runner.take_results(job).into_iter();
            work.decoded.extend(arrived.map(|result| (result.share, decode_share(result))));
            self.runner.report_own_share(job, share, time.wall_ns);
            match outcomes {
                Ok(outcomes) => work.own.push(OwnShare { indices, outcomes, time }),
                // Building the block will fail in the same way and report it.
                Err(error) => tracing::warn!(
                    %error,
                    "failed to execute the leader's share of the block's transactions"
                ),
            }
        }
        work
    }

    /// Plans the execution of a block that is not distributed.
    pub(crate) fn plan_local(&self, transactions: &[Transaction]) -> LocalPlan {
        self.learn_deferred();
        self.runner.with_tracker(|tracker| tracker.plan_local(transactions))
    }

    /// Updates the planner with an executed block.
    pub(crate) fn learn(&self, transactions: &[Transaction], feedback: &BlockFeedback) {
        self.runner.with_tracker(|tracker| tracker.learn(transactions, feedback));
    }

    /// Saves an executed block's feedback for [`Self::learn_deferred`], which runs before the next
    /// block is planned at the latest.
    pub(crate) fn defer_learning(&self, transactions: &[Transaction], feedback: BlockFeedback) {
        *self.deferred.lock() =
            Some(UnlearnedBlock { transactions: transactions.to_vec(), feedback });
    }

    /// Updates the planner with the deferred block, if there is one.
    pub(crate) fn learn_deferred(&self) {
        // The lock is held throughout, so that the next plan waits for the update.
        let mut deferred = self.deferred.lock();
        if let Some(UnlearnedBlock { transactions, feedback }) = deferred.take() {
            self.learn(&transactions, &feedback);
        }
    }

    /// Publishes the counters of work units and distribution decisions.
    pub(crate) fn publish_metrics(&self) {
        self.runner.with_tracker(|tracker| publish_metrics(tracker));
    }

    /// Returns the disagreements between members, oldest first.
    pub(crate) fn evidence(&self) -> Vec<Disagreement> {
        self.runner.with_tracker(|tracker| tracker.evidence().map(disagreement).collect())
    }
}

fn publish_metrics(tracker: &JobTracker) {
    let counters = tracker.counters();
    for (name, label, counts) in [
        ("blockraft_execution_units_total", "event", &counters.units),
        ("blockraft_execution_units_refused_total", "reason", &counters.refusals),
        ("blockraft_execution_decisions_total", "decision", &counters.decisions),
    ] {
        for (value, count) in counts {
            metrics::counter!(name, label => *value).absolute(*count);
        }
    }
    let epoch = tracker.map().map_or(0, PartitionMap::epoch);
    metrics::gauge!("blockraft_execution_partition_map_epoch").set(epoch as f64);
}

/// Decodes a member's result into outcomes, by index in the block.
fn decode_share(result: ShareResult) -> Vec<(usize, Outcome)> {
    let outcomes = decode_outcomes(&result.bytes).unwrap_or_else(|error| {
        tracing::warn!(
            %error,
            "a member returned malformed execution results; the leader will execute those transactions itself"
        );
        Vec::new()
    });
    let in_block =
        |(index, outcome): (usize, Outcome)| Some((*result.indices.get(index)?, outcome));
    outcomes.into_iter().filter_map(in_block).collect()
}

fn disagreement(evidence: &Evidence) -> Disagreement {
    let Evidence { fence, transactions, answers } = evidence;
    let to_result = |(node, outcomes): &(NodeId, alloy_primitives::Bytes)| DisagreementAnswer {
        node: *node,
        outcomes: outcomes.clone(),
    };
    Disagreement {
        leader: fence.leader,
        term: fence.term,
        block_number: fence.height,
        parent_hash: fence.parent,
        transactions: transactions.clone(),
        answers: answers.iter().map(to_result).collect(),
    }
}
