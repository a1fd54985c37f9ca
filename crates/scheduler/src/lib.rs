//! Decides which member and which thread executes each transaction of a block.
//!
//! **Public API**: an [`ExecutionPlanner`] groups transactions by their predicted conflicts and
//! assigns the groups by the [`PartitionMap`]. A [`JobTracker`] sends them to other members, where
//! a [`WorkUnitGuard`] decides which work units may run. A [`SenderRecoveryBalancer`] chooses the
//! members that recover a gateway's senders. Members exchange this work in [`PeerRequest`]s and
//! [`PeerResponse`]s.
//!
//! **Invariants**: the same events give the same commands. An outcome counts only if it belongs to
//! a work unit of this term and this parent, and comes from that work unit's assignee. No hash map
//! is iterated into output. Every queue has a limit from [`limits`](blockraft_primitives::limits).

mod job_id;
mod jobs;
mod partition_map;
mod peer_message;
mod plan;
mod sender_recovery;
mod work_unit;

pub use job_id::ExecutionJobId;
pub use jobs::{
    ExecutionJobCounters, JobCommand, JobEvent, JobTracker, MismatchEvidence, MonotonicMicros,
    block_execution::{BlockToExecute, JobBlockSource, PoolBlockParams},
};
pub use partition_map::{PARTITION_COUNT, PartitionId, PartitionMap};
pub use peer_message::{
    PEER_MESSAGE_VERSION, PeerMessageError, PeerNodeStatus, PeerRequest, PeerResponse,
};
pub use plan::{
    AvailableWorker, DistributionPlan, DistributionPolicy, ExecutionFeedback, ExecutionPlanner,
    ExecutionShare, ExecutionTime, LocalExecutionPlan, LocalExecutionReason, ObservedWrite,
    PlacementMode, PlannerOptions, TxGroupSummary,
};
pub use sender_recovery::{SenderRecoveryBalancer, SenderRecoveryPolicy, sender_recovery_input};
pub use work_unit::{
    ExecutorSyncState, PayloadExecutionTask, PoolExecutionTask, RefusedWorkUnit, SubtrieHashTask,
    WorkUnit, WorkUnitDecision, WorkUnitFence, WorkUnitGuard, WorkUnitId, WorkUnitRefusal,
    WorkUnitResult, WorkUnitTask,
};
