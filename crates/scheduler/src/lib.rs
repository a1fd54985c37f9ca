//! Decides which member and which thread executes each transaction of a block.
//!
//! **Public API**: a [`Planner`] groups transactions by their predicted conflicts and assigns the
//! groups by the [`PartitionMap`]. A [`JobTracker`] sends them to other members, where a
//! [`UnitGuard`] decides which work units may run. A [`RecoveryBalancer`] chooses the members that
//! recover a gateway's senders. Members exchange this work in [`Request`]s and [`Response`]s.
//!
//! **Invariants**: the same events give the same commands. An outcome counts only if it belongs to
//! a work unit of this term and this parent, and comes from that work unit's assignee. No hash map
//! is iterated into output. Every queue has a limit from [`limits`](blockraft_primitives::limits).

mod job_id;
mod jobs;
mod message;
mod partition;
mod plan;
mod recovery;
mod units;

pub use job_id::JobId;
pub use jobs::{
    Evidence, JobCommand, JobCounters, JobEvent, JobTracker, Micros,
    execution::{BlockSource, BlockWork, PoolBlock},
};
pub use message::{NodeStatus, Request, Response, WIRE_VERSION, WireError};
pub use partition::{PARTITION_COUNT, PartitionId, PartitionMap};
pub use plan::{
    BlockFeedback, Distribution, LocalPlan, LocalReason, Plan, PlanMode, PlanOptions, Planner,
    RunTime, Share, TxGroup, Worker, Write,
};
pub use recovery::{RecoveryBalancer, RecoveryPolicy, signed_hash};
pub use units::{
    ExecutorPosition, Fence, PayloadWork, PoolWork, SubtrieWork, Unit, UnitAnswer, UnitDecision,
    UnitGuard, UnitId, UnitRefusal, UnitRefusalReply, UnitWork,
};
