//! Connects to members by their host names, for other members and for the forwarder, and opens
//! their ports.
//!
//! **Public API**: [`CachingDnsResolver::dial`] runs an attempt on the addresses of a name, and
//! [`connect_to_host`] opens one connection without a cache. [`bind_tcp_listener`] opens every TCP
//! port that the program serves. [`tls`] has what all TLS connections share.
//!
//! **Invariants**: only the first connection to a name waits for a name server. An IP address is
//! dialled without a clock or a thread, so Raft's simulator stays deterministic.

mod dns_resolver;
mod listener;
pub mod tls;

pub use dns_resolver::{CachingDnsResolver, DialError, connect_to_host};
pub use listener::bind_tcp_listener;
