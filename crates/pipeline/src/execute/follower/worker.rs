//! The task that executes work units for other members. A unit runs once the fencing guard accepts
//! it, which may require this member to apply the block's parent and its transactions first.

use crate::{
    clock::Stopwatch, execute::BlockExecutor, observe::remote_work_totals::WorkForPeersTotals,
};
use blockraft_primitives::{
    NodeId,
    limits::{WORK_UNIT_PARENT_BLOCK_TIMEOUT_MS, WORK_UNIT_QUEUE_LEN_MAX},
};
use blockraft_raft::{RaftStatus, TaskSpawner};
use blockraft_replica::PeerResponse;
use blockraft_scheduler::{
    RefusedWorkUnit, WorkUnit, WorkUnitAcceptance, WorkUnitFencingGuard, WorkUnitRefusal,
    WorkUnitResult, WorkUnitTask,
};
use parking_lot::Mutex;
use std::{fmt, sync::Arc, time::Duration};
use tokio::{
    sync::{Semaphore, mpsc, oneshot, watch},
    time::{Instant, timeout_at},
};

/// Sends work units (transactions to execute for another member's block) to the
/// [`WorkUnitExecutor`] task. Cheap to clone.
#[derive(Clone, Debug)]
pub struct WorkUnitExecutorHandle {
    node_id: NodeId,
    queue_sender: mpsc::Sender<QueuedWorkUnit>,
}

/// A request to execute part of another member's block that waits for execution, with the channel
/// for its response.
#[derive(Debug)]
struct QueuedWorkUnit {
    unit: WorkUnit,
    response_sender: oneshot::Sender<PeerResponse>,
}

/// Executes work units of blocks from outside the cluster, which only a higher crate can resolve.
pub trait ExternalWorkUnits: fmt::Debug + Send + Sync {
    /// Executes a work unit on the calling thread, and returns its encoded outcomes.
    fn run(&self, unit: &WorkUnit) -> Result<Vec<u8>, WorkUnitRefusal>;
}

/// The task that executes work units (parts of blocks that other members build) on this member's
/// state.
#[derive(Clone, Debug)]
pub struct WorkUnitExecutor {
    executor: Arc<BlockExecutor>,
    external: Arc<dyn ExternalWorkUnits>,
    node_id: NodeId,
    raft_status: watch::Receiver<RaftStatus>,
    /// Index of the last applied log entry.
    applied_index: watch::Receiver<u64>,
    spawner: TaskSpawner,
    guard: Arc<Mutex<WorkUnitFencingGuard>>,
}

impl WorkUnitExecutorHandle {
    /// Creates a handle, and the queue for [`WorkUnitExecutor::run`].
    pub fn channel(node_id: NodeId) -> (Self, WorkUnitQueue) {
        let (queue_sender, queue) = mpsc::channel(WORK_UNIT_QUEUE_LEN_MAX);
        (Self { node_id, queue_sender }, WorkUnitQueue(queue))
    }

    /// Returns the number of work units that wait for the executor.
    pub fn queue_len(&self) -> usize {
        self.queue_sender.max_capacity() - self.queue_sender.capacity()
    }

    /// Queues a work unit and returns its response. If the queue is full, the work unit is refused
    /// at once, so that the sender can try another member.
    pub async fn execute(&self, unit: WorkUnit) -> PeerResponse {
        let unit_id = unit.id;
        let refuse = |refusal| {
            PeerResponse::WorkUnitRefused(RefusedWorkUnit {
                echo: unit_id,
                executor: self.node_id,
                refusal,
            })
        };

        let (response_sender, response_receiver) = oneshot::channel();
        match self.queue_sender.try_send(QueuedWorkUnit { unit, response_sender }) {
            Ok(()) => response_receiver.await.unwrap_or_else(|_| refuse(WorkUnitRefusal::Failed)),
            Err(_) => refuse(WorkUnitRefusal::Busy),
        }
    }
}

/// The receiving end of the queue that a [`WorkUnitExecutorHandle`] sends work units to.
#[derive(Debug)]
pub struct WorkUnitQueue(mpsc::Receiver<QueuedWorkUnit>);

impl WorkUnitExecutor {
    /// Creates the task, which does nothing until [`Self::run`] is called.
    pub fn new(
        executor: Arc<BlockExecutor>,
        external: Arc<dyn ExternalWorkUnits>,
        node_id: NodeId,
        raft_status: watch::Receiver<RaftStatus>,
        applied_index: watch::Receiver<u64>,
        spawner: TaskSpawner,
    ) -> Self {
        Self {
            executor,
            external,
            node_id,
            raft_status,
            applied_index,
            spawner,
            guard: Arc::default(),
        }
    }

    /// Executes queued work units until the node stops. As many run concurrently as the node has
    /// block-building threads, which are idle on a follower.
    pub async fn run(self, mut queue: WorkUnitQueue) {
        let permits = Arc::new(Semaphore::new(self.executor.thread_count()));
        let shutdown = self.spawner.shutdown.clone();
        loop {
            let acquiring = permits.clone().acquire_owned();
            let Some(Ok(permit)) = shutdown.run_until_cancelled(acquiring).await else { return };
            let Some(Some(queued)) = shutdown.run_until_cancelled(queue.0.recv()).await else {
                return;
            };
            metrics::gauge!("blockraft_queue_length", "queue" => "units").set(queue.0.len() as f64);

            let task = self.clone();
            self.spawner.spawn(async move {
                let response = task.handle_work_unit(queued.unit).await;
                drop(permit);
                // The connection may be gone.
                let _ = queued.response_sender.send(response);
            });
        }
    }

    async fn handle_work_unit(mut self, unit: WorkUnit) -> PeerResponse {
        let unit_id = unit.id;
        let executor_id = self.node_id;
        let result = match self.wait_for_parent(&unit).await {
            Ok(()) => {
                let tasks = self.spawner.tasks.clone();
                let running = tasks.spawn_blocking(move || self.execute(&unit));
                // A panic has been reported; the sender does the work itself.
                running.await.unwrap_or(Err(WorkUnitRefusal::Failed))
            }
            Err(refusal) => Err(refusal),
        };

        let refusal = match result {
            Ok(response) => return response,
            Err(refusal) => refusal,
        };
        tracing::debug!(
            %refusal, height = unit_id.fence.height,
            "rejected an execution request from the leader"
        );
        metrics::counter!("blockraft_execution_units_not_run_total", "reason" => refusal.name())
            .increment(1);
        PeerResponse::WorkUnitRefused(RefusedWorkUnit {
            echo: unit_id,
            executor: executor_id,
            refusal,
        })
    }

    /// Waits, with a timeout, until this member has applied the work unit's parent block and
    /// admitted its transactions.
    async fn wait_for_parent(&mut self, unit: &WorkUnit) -> Result<(), WorkUnitRefusal> {
        let deadline = Instant::now() + Duration::from_millis(WORK_UNIT_PARENT_BLOCK_TIMEOUT_MS);
        loop {
            self.applied_index.borrow_and_update();
            let sync_state = self.executor.chain.executor_sync_state(&self.raft_status.borrow());
            let acceptance = self.guard.lock().check(unit, &sync_state);
            match acceptance {
                WorkUnitAcceptance::Run => return Ok(()),
                WorkUnitAcceptance::Refuse(refusal) => return Err(refusal),
                WorkUnitAcceptance::Wait => {}
            }

            match timeout_at(deadline, self.applied_index.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) | Err(_) => return Err(sync_state.refusal_for_lagging()),
            }
        }
    }

    /// Executes a work unit on the calling thread, and records its metrics.
    fn execute(&self, unit: &WorkUnit) -> Result<PeerResponse, WorkUnitRefusal> {
        let stopwatch = Stopwatch::start();
        let encoded_outcomes = match &unit.task {
            WorkUnitTask::Pool(task) => {
                self.executor.run_pool_share(&unit.id.fence, task, &self.raft_status)?
            }
            _ => self.external.run(unit)?,
        };
        let unit_result = WorkUnitResult {
            unit_id: unit.id,
            executor: self.node_id,
            execution_time_us: stopwatch.elapsed_ns() / 1000,
            encoded_outcomes: encoded_outcomes.into(),
        };
        stopwatch.record_stage("unit");

        // A probe's outcomes are discarded, so it is not work for another member.
        let is_probe = unit.id.job.is_probe();
        let count = if is_probe { 0 } else { unit.task.transaction_count() };
        metrics::counter!("blockraft_execution_probes_run_total").increment(is_probe.into());
        metrics::counter!("blockraft_execution_units_run_total").increment((!is_probe).into());
        metrics::counter!("blockraft_execution_unit_txs_total").increment(count as u64);
        WorkForPeersTotals::add(&self.executor.chain.shared_work.executed_transactions, count);

        Ok(PeerResponse::WorkUnitExecuted(unit_result))
    }
}
