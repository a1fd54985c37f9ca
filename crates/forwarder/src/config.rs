//! The configuration of a forwarder.

use blockraft_rpc_transport::{idempotent_requests::MethodClassifier, tls::CertificateSource};

/// The configuration of a forwarder.
#[derive(Clone, Debug)]
pub struct RpcForwarderConfig {
    /// The RPC addresses of the members, as `host:port`.
    pub members: Vec<String>,
    /// The classes of the members' methods.
    pub classify_method: MethodClassifier,
    /// Whether requests are divided among the members under load.
    pub balances: bool,
    /// Whether other members of the replicated membership are used too.
    pub discovers: bool,
    /// Whether reads may go back while no member is ready, instead of failing.
    pub allows_stale_reads: bool,
    /// The certificate for TLS; without it the forwarder speaks plain HTTP.
    pub certificate: Option<CertificateSource>,
}

impl RpcForwarderConfig {
    /// Returns the default configuration, which balances plain HTTP among the given members.
    pub fn new(members: Vec<String>, classify_method: MethodClassifier) -> Self {
        Self {
            members,
            classify_method,
            balances: true,
            discovers: false,
            allows_stale_reads: false,
            certificate: None,
        }
    }
}
