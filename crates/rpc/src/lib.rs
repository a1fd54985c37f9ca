//! Ethereum JSON-RPC over HTTP and WebSocket, on one port.
//!
//! **Door**: [`RpcServer::start`] serves what an [`RpcContext`] gives access to.
//!
//! **Invariants**: nothing here decides: reads come from committed blocks and the replicated pool, writes
//! go to the gateway as a [`Submission`] and are answered when it answers. MDBX and the EVM run on worker
//! threads only, a bounded number at once. Codes and texts of errors are geth's, because client libraries
//! match on them. The methods served are those that `rpc-spec/openrpc.json` describes, neither more nor
//! fewer; those of the Engine API are in `rpc-spec/engine.json`.
//!
//! **Terms**: a *head* is a block that has just become visible; *pending* is the replicated pool on top of
//! the last block; a *submission* is a raw transaction on its way to the leader.

mod config;
mod context;
mod dispatch;
mod error;
mod methods;
mod pages;
mod transport;

pub use config::{MetricsSource, RpcConfig};
pub use context::members::{BarrierSource, MemberCalls, MemberSource};
pub use context::node::{
    ClusterStatus, DevelopmentCall, DevelopmentError, DevelopmentSource, HeadChange, MemberStatus,
    NodeStatus, ProofError, ProofSource, Role, RootSource, RpcContext, Submission, SubmitError,
    SyncRange, Verdict,
};
pub use methods::bad_blocks::BadBlocks;
pub use methods::engine::{
    BuiltPayload, EngineAnswer, EngineCall, EngineConfig, EngineError, EngineReply,
    ForkchoiceState, ForkchoiceUpdated, JwtSecret, JwtSecretError, PayloadId, PayloadStatus,
    PayloadStatusEnum, UnixClock,
};
pub use methods::evidence::{Disagreement, DisagreementAnswer, EvidenceSource};
pub use methods::report::{
    AllTimelinesSource, BlockReport, BuildReport, ClusterReport, ElectionReport, HelpReport,
    MemberReport, NodeReport, PartReport, QueueReport, ReportSource, StageReport,
};
pub use methods::timeline::{StageTimes, TimelineSource, TxTimeline};
pub use methods::trace::host_scripts;
pub use methods::witness::{ExecutionWitness, WitnessSource};
pub use pages::drain::Drain;
pub use transport::{
    Certificate, CertificateError, CertificateSource, RpcServer, RpcServerError, RunningRpc,
};
