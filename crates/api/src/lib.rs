//! The interface between a node and its RPC server: the types that both use, and the traits that
//! the node implements.
//!
//! **Public API**: the node fills an [`RpcContext`] and implements [`Backend`]; the RPC server
//! calls it. Programs that query a node use [`BlockraftApiClient`].
//!
//! **Invariants**: this crate holds no logic of a node or a server, so neither depends on the
//! other's internals. The JSON of its types is a public format: fields are added, never renamed.

mod activity;
mod allowlists;
mod backend;
mod backend_error;
mod bad_blocks;
mod blockraft;
mod deadline;
mod development;
mod engine;
mod evidence;
mod follow;
mod head_history;
mod quantity;
mod replay;
mod report;
mod status;
mod submit;
mod timeline;
mod tx_status;

pub use activity::{ActivityKind, ActivityLine};
pub use allowlists::{AllowlistBackend, AllowlistChangeError};
pub use alloy_rpc_types_engine::{
    ForkchoiceState, ForkchoiceUpdated, PayloadId, PayloadStatus, PayloadStatusEnum,
};
pub use backend::{Backend, ExecutionWitness, ProofError, RpcContext};
pub use backend_error::BackendError;
pub use bad_blocks::BadBlocks;
pub use blockraft::{BlockraftApiClient, BlockraftApiServer};
pub use deadline::{ClockSample, Deadline, ProcessTime};
pub use development::{DevelopmentBackend, DevelopmentError, ForkOpener, ForkTarget};
pub use engine::{BuiltPayload, EngineAnswer, EngineCall, EngineError, EngineReply};
pub use evidence::{Disagreement, DisagreementAnswer};
pub use follow::{FollowBackend, FollowStatus};
pub use head_history::{
    ChangePosition, HeadChange, HeadCursor, HeadHistory, HeadRecord, HeadUpdate,
};
pub use jsonrpsee::core::async_trait;
pub use quantity::Quantity;
pub use replay::{ReplayBlock, ReplayPart, ReplayRound};
pub use report::{
    BlockReport, BuildReport, ClusterReport, ElectionReport, HelpReport, MemberReport, NodeReport,
    PartReport, PartitionMapReport, QueueReport, StageReport,
};
pub use status::{ClusterStatus, MemberStatus, NodeStatus, Role, SyncRange, Transfer};
pub use submit::{Submission, SubmitError, Verdict};
pub use timeline::{LocalReason, StageTimes, TxTimeline};
pub use tx_status::{QueueReason, TxDropReason, TxStatus};
