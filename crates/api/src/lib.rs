//! The interface between a node and its RPC server: the types that both use, and the traits that
//! the node implements.
//!
//! **Public API**: the node fills an [`RpcContext`] and implements [`RpcBackend`]; the RPC server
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

pub use activity::{ActivityLogKind, ActivityLogLine};
pub use allowlists::{AllowlistBackend, AllowlistChangeError};
pub use alloy_rpc_types_engine::{
    ForkchoiceState, ForkchoiceUpdated, PayloadId, PayloadStatus, PayloadStatusEnum,
};
pub use backend::{ExecutionWitness, ProofError, RpcBackend, RpcContext};
pub use backend_error::BackendError;
pub use bad_blocks::BadBlockCache;
pub use blockraft::{BlockraftApiClient, BlockraftApiServer};
pub use deadline::{ProcessClockTime, RemoteClockReading, RequestDeadline};
pub use development::{DevelopmentBackend, DevelopmentError, ForkOpener, ForkTarget};
pub use engine::{BuiltPayload, EngineCall, EngineError, EngineResponder, EngineResultSender};
pub use evidence::{DisagreeingMemberResult, ExecutionDisagreement};
pub use follow::{ChainFollowBackend, ChainFollowStatus};
pub use head_history::{
    HeadChange, HeadChangePosition, HeadChangeRecord, HeadHistory, HeadHistoryCursor, HeadUpdate,
};
pub use jsonrpsee::core::async_trait;
pub use quantity::Quantity;
pub use replay::{BlockReplayInput, BlockReplayResult, MemberReplayPart};
pub use report::{
    BlockBuildReport, BlockReport, ClusterReport, ElectionReport, MemberExecutionReport,
    MemberReport, NodeReport, PartitionMapReport, QueueLengthReport, StageLatencyReport,
    WorkSharingReport,
};
pub use status::{
    ClusterStatus, MemberStatus, NodeRole, NodeStatus, StateTransferStatus, SyncRange,
};
pub use submit::{TxSubmission, TxSubmitError, TxSubmitResult};
pub use timeline::{BuilderExecutionReason, TxStageTimes, TxTimeline};
pub use tx_status::{TxDropReason, TxQueuedReason, TxStatus};
