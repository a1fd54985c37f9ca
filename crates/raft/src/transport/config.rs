//! Configuration of the transport between members.

use super::tls::TransportSecurity;
use blockraft_dialler::CachingDnsResolver;
use blockraft_primitives::limits;
use std::time::Duration;

/// TLS settings, timeouts and limits of the transport between members.
#[derive(Clone, Debug)]
pub struct PeerTransportConfig {
    /// The TLS configuration.
    pub security: TransportSecurity,
    /// The resolver for host names.
    pub resolver: CachingDnsResolver,
    /// The timeout for connecting and exchanging hellos, on either side. The first lookup of a name
    /// may take as long again.
    pub handshake_timeout: Duration,
    /// The backoff after the first failed connection attempt. It doubles with each further failure.
    pub backoff_min: Duration,
    /// The maximum backoff between connection attempts.
    pub backoff_max: Duration,
    /// A connection is closed if a request times out after the peer has been silent for this long.
    pub peer_silence_timeout: Duration,
    /// The maximum number of inbound connections.
    pub connection_count_max: usize,
    /// The maximum number of concurrent requests on one connection; further ones are not read yet.
    pub request_count_max: usize,
}

impl Default for PeerTransportConfig {
    fn default() -> Self {
        Self {
            security: TransportSecurity::default(),
            resolver: CachingDnsResolver::default(),
            handshake_timeout: Duration::from_secs(3),
            backoff_min: Duration::from_millis(25),
            backoff_max: Duration::from_secs(1),
            peer_silence_timeout: Duration::from_secs(2),
            connection_count_max: limits::PEER_CONNECTION_COUNT_MAX,
            request_count_max: 1024,
        }
    }
}
