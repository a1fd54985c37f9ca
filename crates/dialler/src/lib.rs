//! Connects to members by their host names, for other members and for the forwarder.
//!
//! **Public API**: [`CachingDnsResolver::dial`] runs an attempt on the addresses of a name.
//!
//! **Invariants**: only the first connection to a name waits for a name server. An IP address is
//! dialled without a clock or a thread, so Raft's simulator stays deterministic.

mod dns_resolver;

pub use dns_resolver::{CachingDnsResolver, DialError};
