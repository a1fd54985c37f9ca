//! Selects applied blocks for the execution audit, and holds the differences that it has found.
//!
//! Followers check the state root of the leader's diff, but not the execution. The audit executes
//! blocks again with the reference executor, in `maintenance::execution_audit`. It only reports: a
//! committed block stays in the chain of every member.

use super::{
    ReplicatedChain, audit_budget::AuditCpuBudget, external_block_rules::spec_for_external_block,
};
use crate::clock;
use alloy_eips::Encodable2718;
use alloy_primitives::B256;
use blockraft_api::AuditedBlockDifference;
use blockraft_execution::{DatabaseError, TxTimeoutWatchdog};
use blockraft_primitives::{
    CommittedBlock, ReplicatedSettings, StateDiff, StateReadError,
    limits::{AUDIT_DIFFERENCE_RECORD_COUNT_MAX, AUDIT_QUEUE_BYTES_MAX, AUDIT_QUEUE_LEN_MAX},
};
use blockraft_replica::{AppendedBlockSource, BlockAudit, BlockAuditVerdict, ExecutionDifference};
use blockraft_storage::{StateView, Store};
use blockraft_upstream::CachedForkStateReader;
use parking_lot::Mutex;
use std::{
    ops::ControlFlow,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};

/// Which blocks a member executes again with the reference executor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ExecutionAuditMode {
    /// None.
    Off,
    /// As many as a small share of the member's CPU time allows.
    #[default]
    Sample,
    /// Every block with transactions.
    All,
}

/// The state of this member's execution audit. It selects no block until it is started.
#[derive(Debug, Default)]
pub struct ExecutionAudit {
    queue: OnceLock<AuditQueue>,
    budget: Mutex<AuditCpuBudget>,
    /// The number of applied blocks with transactions, by which a paused audit sees that the chain
    /// is idle.
    offered_block_count: AtomicU64,
    /// The first differences since the node started.
    pub differences: watch::Sender<Vec<AuditedBlockDifference>>,
}

#[derive(Debug)]
struct AuditQueue {
    is_sampling: bool,
    jobs: mpsc::UnboundedSender<BlockAuditJob>,
    /// Bounds the queue: one permit for each byte of the blocks that wait or run.
    capacity: Arc<Semaphore>,
}

/// An applied block with everything that executing it again needs.
#[derive(Debug)]
pub struct BlockAuditJob {
    /// The block and its state diff.
    pub committed: CommittedBlock,
    source: AppendedBlockSource,
    settings: Arc<ReplicatedSettings>,
    /// The parent's state with `edits`. A view holds no database transaction between reads.
    parent: StateView,
    edits: Option<Arc<StateDiff>>,
    _reservation: AuditQueueReservation,
}

/// A block's share of the queue, which is released when its job ends.
#[derive(Debug)]
struct AuditQueueReservation {
    _permit: OwnedSemaphorePermit,
}

/// Why a selected block could not be audited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuditSkipReason {
    /// The parent's state has left the history.
    Pruned,
    /// The parent is no longer in the chain.
    Unwound,
    /// A reset or a state transfer has replaced the database.
    Replaced,
    /// A value of the forked chain is not available locally.
    ForkState,
    /// The block comes from a state dump, which does not say how it was built.
    Restored,
    /// The queue is full.
    Backlog,
    /// The stored state is damaged, which the scrub reports.
    Damaged,
    /// The database or the audit itself has failed.
    Error,
}

impl AuditSkipReason {
    /// Returns the reason that a failed read of the state stands for.
    pub fn from_read_error(error: &StateReadError) -> Self {
        match error {
            StateReadError::Pruned { .. } => Self::Pruned,
            StateReadError::UnknownBlock(_) => Self::Unwound,
            StateReadError::Remote(_) => Self::ForkState,
            StateReadError::Corrupt { .. } => Self::Damaged,
            StateReadError::Database(_) => Self::Error,
        }
    }

    /// Counts a skipped block.
    pub fn record(self, number: u64) {
        let reason = match self {
            Self::Pruned => "pruned",
            Self::Unwound => "unwound",
            Self::Replaced => "replaced",
            Self::ForkState => "fork_state",
            Self::Restored => "restored",
            Self::Backlog => "backlog",
            Self::Damaged => "damaged",
            Self::Error => "error",
        };
        tracing::debug!(number, reason, "the execution audit skips a block");
        metrics::counter!("blockraft_audit_skipped_blocks_total", "reason" => reason).increment(1);
    }
}

impl ExecutionAudit {
    /// Starts selecting blocks, and returns their queue. Returns `None` if the audit is off or has
    /// already been started.
    pub fn start(
        &self,
        mode: ExecutionAuditMode,
    ) -> Option<mpsc::UnboundedReceiver<BlockAuditJob>> {
        if mode == ExecutionAuditMode::Off {
            return None;
        }
        let (jobs, receiver) = mpsc::unbounded_channel();
        let capacity = Arc::new(Semaphore::new(AUDIT_QUEUE_BYTES_MAX));
        let is_sampling = mode == ExecutionAuditMode::Sample;
        self.queue.set(AuditQueue { is_sampling, jobs, capacity }).ok()?;

        // Alerts and tests need these series before the first block.
        metrics::counter!("blockraft_audit_blocks_total").increment(0);
        metrics::counter!("blockraft_audit_differences_total").increment(0);
        metrics::gauge!("blockraft_audit_pending_blocks").increment(0);
        Some(receiver)
    }

    /// Returns whether the audit may use CPU time now. It always may if it checks every block.
    pub fn has_credit(&self) -> bool {
        if self.queue.get().is_none_or(|queue| !queue.is_sampling) {
            return true;
        }
        let process_cpu = clock::process_cpu_time().unwrap_or_default();
        self.budget.lock().has_credit(process_cpu)
    }

    /// Deducts CPU time that the audit has used from its budget.
    pub fn charge(&self, used: Duration) {
        let process_cpu = clock::process_cpu_time().unwrap_or_default();
        self.budget.lock().charge(used, process_cpu);
        metrics::counter!("blockraft_audit_cpu_microseconds_total")
            .increment(used.as_micros() as u64);
    }

    /// Returns the number of applied blocks that were offered for an audit.
    pub fn offered_block_count(&self) -> u64 {
        self.offered_block_count.load(Ordering::Relaxed)
    }

    /// Reports a block that differs from serial execution.
    pub fn report(&self, committed: &CommittedBlock, difference: ExecutionDifference) {
        let block = &committed.block;
        let ExecutionDifference { tx_index, address, slot, description } = difference;
        let record = AuditedBlockDifference {
            block_number: block.number(),
            block_hash: block.hash(),
            transaction_index: tx_index.map(|index| index as u64),
            transaction_hash: tx_index.map(|index| *block.transactions[index].tx_hash()),
            address,
            slot: slot.map(B256::from),
            difference: description,
        };

        tracing::error!(
            hash = %record.block_hash,
            "a committed block differs from serial execution: {record}; see docs/operate/failures.md, and please report this as a bug"
        );
        metrics::counter!("blockraft_audit_differences_total").increment(1);
        self.differences.send_modify(|records| {
            if records.len() < AUDIT_DIFFERENCE_RECORD_COUNT_MAX {
                records.push(record);
            }
        });
    }

    /// Returns the warning that `blockraft status` shows after a difference.
    pub fn warning(&self) -> Option<String> {
        let number = self.differences.borrow().first()?.block_number;
        Some(format!(
            "block {number} differs from serial execution: `blockraft_evidence` shows where, and docs/operate/failures.md says what to do"
        ))
    }
}

impl ReplicatedChain {
    /// Queues a block for the audit, if the mode and the budget allow it. Call this while the
    /// block's parent is the head, because storing the block consumes the edits of test methods.
    pub(crate) fn offer_block_for_audit(
        &self,
        committed: &CommittedBlock,
        source: AppendedBlockSource,
    ) {
        let Some(queue) = self.audit.queue.get() else { return };
        if committed.block.transactions.is_empty() {
            return;
        }
        self.audit.offered_block_count.fetch_add(1, Ordering::Relaxed);

        // A sample is one block at a time.
        let is_busy = queue.capacity.available_permits() < AUDIT_QUEUE_BYTES_MAX;
        if queue.is_sampling && (is_busy || !self.audit.has_credit()) {
            return;
        }
        match self.prepare_audit(queue, committed, source) {
            // Sending fails only while the node stops.
            Ok(job) => drop(queue.jobs.send(job)),
            Err(reason) => reason.record(committed.block.number()),
        }
    }

    fn prepare_audit(
        &self,
        queue: &AuditQueue,
        committed: &CommittedBlock,
        source: AppendedBlockSource,
    ) -> Result<BlockAuditJob, AuditSkipReason> {
        if source == AppendedBlockSource::StateDump {
            return Err(AuditSkipReason::Restored);
        }
        let reservation = queue.reserve(committed).ok_or(AuditSkipReason::Backlog)?;

        let number = committed.block.number() - 1;
        let view = self.store.state_view(number);
        let mut parent = view.map_err(|error| AuditSkipReason::from_read_error(&error))?;
        if parent.fork_block_hash().is_some() {
            let base = self.fork_backend().ok_or(AuditSkipReason::ForkState)?;
            parent = parent.with_fork_base(Arc::new(CachedForkStateReader(base)));
        }

        let edits = self.store.development_state().account_edits_at_block(number);
        let edits = edits.map_err(|error| AuditSkipReason::from_read_error(&error))?;
        Ok(BlockAuditJob {
            committed: committed.clone(),
            source,
            settings: self.store.settings(),
            parent,
            edits: edits.map(|edits| edits.merged_diff()),
            _reservation: reservation,
        })
    }
}

impl AuditQueue {
    fn reserve(&self, committed: &CommittedBlock) -> Option<AuditQueueReservation> {
        let bytes_min = AUDIT_QUEUE_BYTES_MAX / AUDIT_QUEUE_LEN_MAX;
        let bytes = estimated_bytes(committed).clamp(bytes_min, AUDIT_QUEUE_BYTES_MAX);
        let permit = self.capacity.clone().try_acquire_many_owned(bytes as u32).ok()?;
        metrics::gauge!("blockraft_audit_pending_blocks").increment(1);
        Some(AuditQueueReservation { _permit: permit })
    }
}

impl Drop for AuditQueueReservation {
    fn drop(&mut self) {
        metrics::gauge!("blockraft_audit_pending_blocks").decrement(1);
    }
}

/// Estimates the memory of a decoded block with its diff.
fn estimated_bytes(CommittedBlock { block, diff, .. }: &CommittedBlock) -> usize {
    const TRANSACTION_BYTES: usize = 500;
    const LOG_BYTES: usize = 200;
    const DIFF_KEY_BYTES: usize = 128;
    let transactions = block.transactions.iter().map(|tx| TRANSACTION_BYTES + tx.encode_2718_len());
    let logs = block.receipts.iter().flat_map(|receipt| &receipt.logs);
    let logs = logs.map(|log| LOG_BYTES + log.data.data.len());
    let codes = diff.codes.iter().map(|code| code.len());
    transactions.chain(logs).chain(codes).sum::<usize>() + DIFF_KEY_BYTES * diff.key_count()
}

impl BlockAuditJob {
    /// Returns whether the database of the block's parent state has been replaced. A fork then
    /// reads the values of another upstream block.
    pub fn is_database_replaced(&self, store: &Store) -> bool {
        self.parent.is_database_replaced(store)
    }

    /// Executes the block again and compares the results, as [`BlockAudit::run`] does.
    pub fn run(
        &self,
        watchdog: Option<TxTimeoutWatchdog>,
        after_tx: &mut dyn FnMut(u64) -> ControlFlow<()>,
    ) -> Result<BlockAuditVerdict, DatabaseError> {
        let CommittedBlock { block, diff, .. } = &self.committed;
        let is_built_by_leader = self.source == AppendedBlockSource::Leader;
        let spec = if is_built_by_leader {
            self.settings.spec().clone()
        } else {
            spec_for_external_block(&self.settings, &block.header)
        };
        let audit = BlockAudit {
            spec: &spec,
            block,
            diff,
            edits: self.edits.as_deref().filter(|_| is_built_by_leader),
            keeps_empty_accounts: is_built_by_leader && spec.rules().keeps_empty_accounts,
            is_fork: self.parent.fork_block_hash().is_some(),
        };
        audit.run(&self.parent, watchdog, after_tx)
    }
}
