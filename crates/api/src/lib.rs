//! The interface between a node and its RPC server: the types that both use, and the traits that
//! the node implements.
//!
//! **Public API**: the node fills an [`RpcContext`] and implements [`RpcBackend`]; the RPC server
//! calls it. Programs that query a node use [`BlockraftApiClient`].
//!
//! **Invariants**: this crate holds no logic of a node or a server, so neither depends on the
//! other's internals. The JSON of its types is a public format: fields are added, never renamed.

mod activity_log;
mod allowlists;
mod backend;
mod backend_error;
mod bad_blocks;
mod block_replay;
mod blockraft_namespace;
mod chain_following;
mod cluster_report;
mod development;
mod engine;
mod evidence;
mod head_history;
mod node_status;
mod quantity;
mod request_deadline;
mod tx_status;
mod tx_submission;
mod tx_timeline;

pub use activity_log::{ActivityLogKind, ActivityLogLine};
pub use allowlists::{AllowlistBackend, AllowlistChangeError};
pub use alloy_rpc_types_engine::{
    ForkchoiceState, ForkchoiceUpdated, PayloadId, PayloadStatus, PayloadStatusEnum,
};
pub use backend::{ExecutionWitness, ProofError, RpcBackend, RpcContext};
pub use backend_error::BackendError;
pub use bad_blocks::BadBlockCache;
pub use block_replay::{BlockReplayInput, BlockReplayResult, MemberReplayPart};
pub use blockraft_namespace::{BlockraftApiClient, BlockraftApiServer};
pub use chain_following::{ChainFollowBackend, ChainFollowStatus};
pub use cluster_report::{
    BlockBuildReport, BlockReport, ClusterReport, ElectionReport, MemberExecutionReport,
    MemberReport, NodeReport, PartitionMapReport, QueueLengthReport, StageLatencyReport,
    WorkSharingReport,
};
pub use development::{DevelopmentBackend, DevelopmentError, ForkOpener, ForkTarget};
pub use engine::{BuiltPayload, EngineCall, EngineError, EngineResponder, EngineResultSender};
pub use evidence::{DisagreeingMemberResult, ExecutionDisagreement};
pub use head_history::{
    HeadChange, HeadChangePosition, HeadChangeRecord, HeadHistory, HeadHistoryCursor, HeadUpdate,
};
pub use jsonrpsee::core::async_trait;
pub use node_status::{
    ClusterStatus, MemberStatus, NodeRole, NodeStatus, StateTransferStatus, SyncRange,
};
pub use quantity::Quantity;
pub use request_deadline::{ProcessClockTime, RemoteClockReading, RequestDeadline};
pub use tx_status::{TxDropReason, TxQueuedReason, TxStatus};
pub use tx_submission::{TxSubmission, TxSubmitError, TxSubmitResult};
pub use tx_timeline::{BuilderExecutionReason, TxStageTimes, TxTimeline};
