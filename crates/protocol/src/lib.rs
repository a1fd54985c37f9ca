//! The cluster's decisions as state machines, without a clock, a socket, a file or an EVM. They return commands and take
//! results as events, so tests run in microseconds.
//!
//! **Public API**: a gateway calls [`decode`] on raw transactions. Every node applies log entries to its [`Pool`], and nodes exchange
//! [`Request`]s and [`Response`]s. Each node's shell feeds events to a [`Leader`] and executes its commands. If a consensus client
//! drives the chain, [`Payloads`] holds the payloads that it has sent and [`plan_head`] finds the path to the requested head. A
//! [`JobTracker`] distributes a block's execution to other members, where a [`UnitGuard`] decides which units may run. A
//! [`RecoveryBalancer`] chooses the members that recover a gateway's senders. A [`Follower`] decides what to fetch from a followed
//! chain.
//!
//! **Invariants**: the same entries give the same pool on every node; the same events give the same
//! commands; nothing iterates a hash map into output; every queue has a limit from
//! [`limits`](blockraft_primitives::limits).

mod blob_error;
mod checks;
mod clock_probes;
mod clocks;
mod error;
mod follow;
mod intrinsic;
mod jobs;
mod leader;
mod message;
mod partition;
mod payload_store;
mod payloads;
mod plan;
mod pool;
mod recovery;
#[cfg(test)]
mod testing;
mod units;

pub use blob_error::BlobError;
pub use checks::{
    AdmissionRules, SubmissionRules, UnpayableTransaction, check_raw_allowlists, check_unpayable,
    decode, hash_of, load_trusted_setup, parse, recover, unsigned_sender, with_sender,
};
pub use clock_probes::{ClockCheck, ClockProbes, ClockSample};
pub use clocks::ClockVerdict;
pub use error::{PoolError, Refusal};
pub use follow::{
    BlockRelation, ConfiguredPauses, FINALITY_DEPTH, FinalityTag, FinalityTags, FollowCommand,
    FollowOutcome, Follower, ImportOrder, LagTimer, LocalChain, PollTimer, SourceFault,
    final_height, next_finality, standstill_ms,
};
pub use intrinsic::{
    IntrinsicInput, IntrinsicRules, Recipient, amsterdam_gas, floor_gas, intrinsic_gas,
};
pub use jobs::{
    Evidence, JobCommand, JobCounters, JobEvent, JobId, JobTracker, Micros,
    execution::{BlockSource, BlockWork, PoolBlock},
};
pub use leader::{
    AdmitId, BlockTiming, BuildId, ClockReading, Command, Event, Head, Leader, ProposalFailure,
    Ticket,
};
pub use message::{NodeStatus, Request, Response, WIRE_VERSION, WireError};
pub use partition::{PARTITION_COUNT, PartitionId, PartitionMap};
pub use payload_store::PayloadStore;
pub use payloads::{Branch, Candidate, HeadGoal, HeadPlan, InvalidPayload, Payloads, plan_head};
pub use plan::{
    BlockFeedback, Distribution, LocalPlan, LocalReason, Plan, PlanMode, PlanOptions, Planner,
    RunTime, Share, TxGroup, Worker, Write,
};
pub use pool::{
    AdmissionTimes, AdmitResult, Departure, IncludeError, IncludeResult, PendingNonces, Pool,
    PoolTask, PoolWorkers, PrecheckedBatch, Priority, SenderContent,
};
pub use recovery::{RecoveryBalancer, RecoveryPolicy, signed_hash};
pub use units::{
    ExecutorPosition, Fence, PayloadWork, PoolWork, SubtrieWork, Unit, UnitAnswer, UnitDecision,
    UnitGuard, UnitId, UnitRefusal, UnitRefusalReply, UnitWork,
};
