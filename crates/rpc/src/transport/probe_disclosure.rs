//! Decides how much of the cluster a response of `/readyz` shows.
//!
//! The connection decides what a peer may learn. Headers select less, and never more. A forwarder
//! without a certificate cannot be told from a client that connects directly, so both can get the
//! hashes and ids that routing needs, but no address.

use blockraft_rpc_transport::{client_address::PROXY_HEADERS, protocol::PROFILE_HEADER};
use http::{HeaderMap, header::ORIGIN};

/// The facts about the cluster in the headers of a response of `/readyz`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProbeDisclosure {
    /// Neither the membership nor the member's profile.
    Readiness,
    /// The membership, and the profile without the members' addresses.
    Routing,
    /// The membership and the whole profile.
    Addresses,
}

impl ProbeDisclosure {
    /// Decides for a request. `is_known_peer` returns whether its connection comes from a member's
    /// machine, an operator's network or a forwarder with a certificate.
    pub(crate) fn for_request(
        headers: &HeaderMap,
        may_inspect: bool,
        is_known_peer: impl FnOnce() -> bool,
    ) -> Self {
        if may_inspect {
            return Self::Addresses;
        }

        // A proxy or a browser sends the requests of others.
        let is_for_another = headers.contains_key(ORIGIN)
            || PROXY_HEADERS.iter().any(|name| headers.contains_key(name));
        if is_for_another || !headers.contains_key(PROFILE_HEADER) {
            Self::Readiness
        } else if is_known_peer() {
            Self::Addresses
        } else {
            Self::Routing
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{ProbeDisclosure::*, *};

    #[test]
    fn no_header_shows_the_addresses_to_an_unknown_peer() {
        for (names, may_inspect, is_known_peer, expected) in [
            ("", false, false, Readiness),
            ("x-blockraft-profile", false, false, Routing),
            ("x-blockraft-profile", false, true, Addresses),
            ("x-blockraft-profile x-forwarded-for", false, true, Readiness),
            ("x-blockraft-profile via", false, true, Readiness),
            ("x-blockraft-profile origin", false, true, Readiness),
            ("x-blockraft-profile x-forwarded-for", true, false, Addresses),
        ] {
            let header = |name: &str| (name.parse().unwrap(), "1".parse().unwrap());
            let headers: HeaderMap = names.split_whitespace().map(header).collect();
            let disclosure = ProbeDisclosure::for_request(&headers, may_inspect, || is_known_peer);
            assert_eq!(disclosure, expected, "{names} {may_inspect} {is_known_peer}");
        }
    }
}
