//! Ethereum JSON-RPC over HTTP and WebSocket, on one port.
//!
//! **Public API**: [`RpcServer::start`] starts the servers for the node that is given as an
//! [`RpcContext`](blockraft_api::RpcContext). [`run_forwarder`] serves one address in front of
//! several such nodes. [`declared_methods`] lists the methods with their properties.
//!
//! **Invariants**: this crate makes no decision about the chain. Reads come from committed blocks
//! and the replicated pool; writes go to the node's gateway as a
//! [`Submission`](blockraft_api::Submission) and wait for the result of their admission. The EVM,
//! and all but the shortest reads, run on a bounded number of worker threads. Codes and texts of
//! errors are geth's, because client libraries match on them. The methods served are exactly those
//! of `rpc-spec/openrpc.json`; those of the Engine API are in `rpc-spec/engine.json`, and those
//! that an admin key adds are in `rpc-spec/perm.json`.
//!
//! **Terms**: a *head* is a block that has just become visible; *pending* is the replicated pool on
//! top of the last block; a *submission* is a raw transaction on its way to the leader.

mod config;
mod context;
mod dispatch;
mod error;
mod error_kind;
mod methods;
mod pages;
mod transport;

pub use config::{AdminConfig, EngineConfig, MetricsSource, RpcConfig, RpcTimeouts, UnixClock};
pub use context::{admin_key::AdminKey, test_key::TestKey};
pub use dispatch::MemberCallHandler;
pub use methods::{
    DeclaredMethod,
    declaration::{
        BlockParamLocation, BlockRangeQuery, FollowerRoute, ForkRoute, MethodAccess,
        MethodDeclaration, MethodEffect, OtterscanBlockQuery, OtterscanSearchDirection,
        OtterscanTraceQuery, PoolReadCondition, ResponseSizeLimit,
    },
    declared_methods,
    development::{state_files::StateFileHandle, state_index::IndexedStateDump},
    list_limits::ParamListLimit,
    trace::{SCRIPT_CPU_SECONDS_ENV_VAR, run_script_host},
};
pub use pages::drain::DrainPolicy;
pub use transport::{
    CertificateError, CertificateSource, JwtSecret, JwtSecretError, RpcServer, RpcServerError,
    RpcServerHandle, TlsCertificate, run_forwarder,
};
