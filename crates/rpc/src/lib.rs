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

mod activity;
mod admin;
mod api;
mod args;
mod bad_blocks;
mod block_id;
mod calls;
mod config;
mod context;
mod convert;
mod development;
mod drain;
mod engine;
mod errors;
mod eth;
mod evidence;
mod filters;
mod health;
mod http;
mod members;
mod methods;
mod net;
mod ots;
mod pubsub;
mod registry;
mod report;
mod search;
mod senders;
mod sends;
mod server;
mod testing;
mod timeline;
mod trace;
mod txpool;
mod ui;
mod wallet;
mod witness;
mod workers;

pub use bad_blocks::BadBlocks;
pub use config::{MetricsSource, RpcConfig};
pub use context::{
    ClusterStatus, DevelopmentCall, DevelopmentError, DevelopmentSource, HeadChange, MemberStatus,
    NodeStatus, ProofError, ProofSource, Role, RootSource, RpcContext, Submission, SubmitError,
    SyncRange, Verdict,
};
pub use drain::Drain;
pub use engine::{
    BuiltPayload, EngineAnswer, EngineCall, EngineConfig, EngineError, EngineReply,
    ForkchoiceState, ForkchoiceUpdated, JwtSecret, JwtSecretError, PayloadId, PayloadStatus,
    PayloadStatusEnum, UnixClock,
};
pub use evidence::{Disagreement, DisagreementAnswer, EvidenceSource};
pub use members::{BarrierSource, MemberCalls, MemberSource};
pub use report::{
    AllTimelinesSource, BlockReport, BuildReport, ClusterReport, ElectionReport, HelpReport,
    MemberReport, NodeReport, PartReport, QueueReport, ReportSource, StageReport,
};
pub use server::{
    Certificate, CertificateError, CertificateSource, RpcServer, RpcServerError, RunningRpc,
};
pub use timeline::{StageTimes, TimelineSource, TxTimeline};
pub use trace::host_scripts;
pub use witness::{ExecutionWitness, WitnessSource};
