//! Ethereum JSON-RPC over HTTP and WebSocket, on one port.
//!
//! **Public API**: [`RpcServer::start`] starts the servers for the node that is given as an
//! [`RpcContext`](blockraft_api::RpcContext). A [`TestMethodProvider`] adds the methods of a
//! development chain, which are written with the items of [`extension`].
//!
//! **Invariants**: this crate makes no decision about the chain. Reads come from committed blocks
//! and the replicated pool; writes go to the node's gateway as a
//! [`TxSubmission`](blockraft_api::TxSubmission) and wait for the result of their admission. The
//! EVM, and all but the shortest reads, run on a bounded number of worker threads. Codes and texts
//! of errors are geth's, because client libraries match on them. The methods served are exactly
//! those of `rpc-spec/openrpc.json`; those of the Engine API are in `rpc-spec/engine.json`, and
//! those that an admin key adds are in `rpc-spec/perm.json`.
//!
//! **Terms**: a *head* is a block that has just become visible; *pending* is the replicated pool on
//! top of the last block; a *submission* is a raw transaction on its way to the leader.

mod context;
mod dispatch;
mod error;
mod error_kind;
pub mod extension;
mod methods;
mod pages;
mod response;
mod transport;

pub use blockraft_rpc_transport::{
    connection_draining::ShutdownDrainPolicy,
    forwarder_admission::ForwarderAdmission,
    plaintext_peers::{PlaintextPeers, PlaintextPermit},
    timeouts::RpcTimeouts,
    tls::{CertificateError, CertificateSource, TlsCertificate},
};
pub use context::{
    admin_api_key::AdminKey,
    allowed_hosts::{host_pattern_fault, origin_pattern_fault},
    config::{
        AccessOptions, ComparedFlags, DevChainRpcOptions, EngineApiServerConfig, MetricsSource,
        PermissioningApiConfig, RpcConfig, UnixClock,
    },
    dev_method_auth::TestMethodApiKey,
    jwt::{JwtSecret, JwtSecretError},
};
pub use dispatch::ForwardedRpcHandler;
pub use methods::{
    DeclaredRpcMethod, TestMethodProvider,
    method_groups::RequiredAccess,
    method_metadata::{
        BlockParamLocation, BlockRangeQuery, ForkRpcRouting, MemberAffinity, OtterscanBlockQuery,
        OtterscanSearchDirection, OtterscanTraceQuery, PoolReadCondition, ResponseSizeLimit,
        RpcMethodCredential, RpcMethodProperties, RpcMethodSideEffect, UpstreamRpcRouting,
    },
    param_array_limits::ParamListLimit,
    trace::{JS_TRACER_CPU_SECONDS_ENV_VAR, run_js_tracer_host},
};
pub use transport::{RpcServer, RpcServerError, RpcServerHandle};
