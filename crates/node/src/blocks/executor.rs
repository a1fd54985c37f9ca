//! The task that executes work units for other members.

use crate::{chain::BlockBuilder, clock::Stopwatch, observe::shared_work::SharedWorkTotals};
use blockraft_primitives::{
    NodeId,
    limits::{UNIT_PARENT_WAIT_MS, UNIT_QUEUE_LEN_MAX},
};
use blockraft_raft::{RaftStatus, Spawner};
use blockraft_scheduler::{
    Response, Unit, UnitAnswer, UnitDecision, UnitGuard, UnitRefusal, UnitRefusalReply,
};
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::{Semaphore, mpsc, oneshot, watch},
    time::{Instant, timeout_at},
};

/// Sends work units to the [`Executor`] task. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct ExecutorHandle {
    node_id: NodeId,
    calls: mpsc::Sender<UnitCall>,
}

/// A work unit that waits for execution, with the channel for its response.
#[derive(Debug)]
struct UnitCall {
    unit: Unit,
    reply: oneshot::Sender<Response>,
}

/// The task that executes other members' work units on this member's state.
#[derive(Clone)]
pub(crate) struct Executor {
    pub(crate) builder: Arc<BlockBuilder>,
    pub(crate) node_id: NodeId,
    pub(crate) raft: watch::Receiver<RaftStatus>,
    /// Index of the last applied log entry.
    pub(crate) progress: watch::Receiver<u64>,
    pub(crate) spawner: Spawner,
    guard: Arc<Mutex<UnitGuard>>,
}

impl ExecutorHandle {
    /// Creates a handle, and the queue for [`Executor::run`].
    pub(crate) fn channel(node_id: NodeId) -> (Self, ExecutorQueue) {
        let (queue_sender, queue) = mpsc::channel(UNIT_QUEUE_LEN_MAX);
        (Self { node_id, calls: queue_sender }, ExecutorQueue(queue))
    }

    /// Returns the number of work units that wait for the executor.
    pub(crate) fn queue_len(&self) -> usize {
        self.calls.max_capacity() - self.calls.capacity()
    }

    /// Queues a work unit and returns its response. If the queue is full, the work unit is refused
    /// at once, so that the sender can try another member.
    pub(crate) async fn work(&self, unit: Unit) -> Response {
        let unit_id = unit.id;
        let refuse = |refusal| {
            Response::NotExecuted(UnitRefusalReply {
                echo: unit_id,
                executor: self.node_id,
                refusal,
            })
        };
        let (response_sender, response_receiver) = oneshot::channel();
        match self.calls.try_send(UnitCall { unit, reply: response_sender }) {
            Ok(()) => response_receiver.await.unwrap_or_else(|_| refuse(UnitRefusal::Failed)),
            Err(_) => refuse(UnitRefusal::Busy),
        }
    }
}

/// The receiving end of the queue that an [`ExecutorHandle`] sends work units to.
#[derive(Debug)]
pub(crate) struct ExecutorQueue(mpsc::Receiver<UnitCall>);

impl Executor {
    pub(crate) fn new(
        builder: Arc<BlockBuilder>,
        node_id: NodeId,
        raft: watch::Receiver<RaftStatus>,
        applied_index: watch::Receiver<u64>,
        spawner: Spawner,
    ) -> Self {
        Self { builder, node_id, raft, progress: applied_index, spawner, guard: Arc::default() }
    }

    /// Executes queued work units until the node stops. As many run concurrently as the node has
    /// block-building threads, which are idle on a follower.
    pub(crate) async fn run(self, mut queue: ExecutorQueue) {
        let permits = Arc::new(Semaphore::new(self.builder.threads()));
        let stop = self.spawner.stop.clone();
        loop {
            let next = async {
                // The semaphore is never closed.
                let permit = permits.clone().acquire_owned().await.ok()?;
                Some((permit, queue.0.recv().await?))
            };
            let Some(Some((permit, queued))) = stop.run_until_cancelled(next).await else { return };
            metrics::gauge!("blockraft_queue_length", "queue" => "units").set(queue.0.len() as f64);
            let executor = self.clone();
            self.spawner.tasks.spawn(async move {
                let response = executor.answer(queued.unit).await;
                drop(permit);
                // The connection may be gone.
                let _ = queued.reply.send(response);
            });
        }
    }

    async fn answer(mut self, unit: Unit) -> Response {
        let unit_id = unit.id;
        let executor = self.node_id;
        let result = match self.wait_for_parent(&unit).await {
            Ok(()) => {
                let builder = self.builder.clone();
                let raft = self.raft.clone();
                let work = move || do_work(&builder, &unit, executor, &raft);
                let running = self.spawner.tasks.spawn_blocking(work);
                // A panic has been reported; the sender does the work itself.
                running.await.unwrap_or(Err(UnitRefusal::Failed))
            }
            Err(refusal) => Err(refusal),
        };
        result.unwrap_or_else(|refusal| {
            tracing::debug!(
                %refusal, height = unit_id.fence.height,
                "rejected an execution request from the leader"
            );
            metrics::counter!("blockraft_execution_units_not_run_total", "reason" => refusal.name())
                .increment(1);
            Response::NotExecuted(UnitRefusalReply { echo: unit_id, executor, refusal })
        })
    }

    /// Waits, with a timeout, until this member has applied the work unit's parent block and
    /// admitted its transactions.
    async fn wait_for_parent(&mut self, unit: &Unit) -> Result<(), UnitRefusal> {
        let deadline = Instant::now() + Duration::from_millis(UNIT_PARENT_WAIT_MS);
        loop {
            self.progress.borrow_and_update();
            let sync_state = self.builder.chain.position(&self.raft.borrow());
            match self.guard.lock().check(unit, &sync_state) {
                UnitDecision::Run => return Ok(()),
                UnitDecision::Refuse(refusal) => return Err(refusal),
                UnitDecision::Wait => {}
            }
            match timeout_at(deadline, self.progress.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) | Err(_) => return Err(sync_state.lag_refusal()),
            }
        }
    }
}

/// Executes a work unit on the calling thread, and records its metrics.
fn do_work(
    builder: &BlockBuilder,
    unit: &Unit,
    executor: NodeId,
    raft: &watch::Receiver<RaftStatus>,
) -> Result<Response, UnitRefusal> {
    let stopwatch = Stopwatch::start();
    let result = builder.run_unit(unit, raft)?.into();
    let unit_result =
        UnitAnswer { echo: unit.id, executor, run_us: stopwatch.elapsed_ns() / 1000, result };
    stopwatch.record_stage("unit");
    // A probe's outcomes are discarded, so it is not work for another member.
    let is_probe = unit.id.job.is_probe();
    let count = if is_probe { 0 } else { unit.work.transaction_count() };
    metrics::counter!("blockraft_execution_probes_run_total").increment(is_probe.into());
    metrics::counter!("blockraft_execution_units_run_total").increment((!is_probe).into());
    metrics::counter!("blockraft_execution_unit_txs_total").increment(count as u64);
    SharedWorkTotals::add(&builder.chain.shared_work.transactions, count);
    Ok(Response::Executed(unit_result))
}
