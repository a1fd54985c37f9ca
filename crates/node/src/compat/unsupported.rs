//! Recognition of members of releases 850412d and 86d84a7, which cannot share a cluster with this
//! one.
//!
//! Their handshake is the current one. They are recognised by their response to a probe (850412d
//! refuses it, and 86d84a7 omits the details), or by a request that no later release sends.

use crate::peers::{Kind, pull::PullError};
use blockraft_primitives::{NodeId, node_number};
use blockraft_raft::{Plane, TransportError};
use blockraft_scheduler::Request;

/// Data plane message kinds that only unsupported releases send: the requests for a snapshot file
/// and for the read index.
const RETIRED_KINDS: [u8; 2] = [1, 52];

/// Returns whether only an unsupported release sends this request.
pub(crate) fn is_retired_request(plane: Plane, kind: u8, payload: &[u8]) -> bool {
    match plane {
        // The parts of a snapshot file.
        Plane::Snapshot => (1..=4).contains(&kind),
        Plane::Data => {
            RETIRED_KINDS.contains(&kind) || (kind == Kind::Fitness as u8 && payload.is_empty())
        }
        Plane::Control | Plane::Replication | Plane::Execution => false,
    }
}

/// Returns whether this is the request with which 850412d starts from an empty directory. That
/// release exits at the first entry that it cannot read, so it can be recognised only while it
/// waits for the response.
pub(crate) fn is_startup_request(plane: Plane, kind: u8, payload: &[u8]) -> bool {
    plane == Plane::Data && kind == Kind::Protocol as u8 && *payload == *Request::Status.encode()
}

/// Returns the reason for which a member is refused, with the two ways to upgrade it.
pub(crate) fn refusal(member: NodeId) -> String {
    format!(
        "node {} runs a release before 0.2.0, which cannot share a cluster with this one: upgrade it to 0.2.0 (aead74f) first, \
         or stop all members and upgrade them together",
        node_number(member)
    )
}

/// Returns whether a pull failed because the donor's release serves no parts. Such a release
/// reports this only as text.
pub(crate) fn serves_no_parts(error: &PullError) -> bool {
    matches!(error, PullError::Transport(TransportError::Refused { message, .. }) if message.starts_with("unknown"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_current_peer_request_is_mistaken_for_one_from_an_unsupported_release() {
        for kind in Kind::ALL {
            assert!(!is_retired_request(Plane::Data, *kind as u8, b"{}"), "{kind:?}");
        }
        for (plane, kind, is_retired) in [
            (Plane::Data, 32, true),
            (Plane::Data, 52, true),
            (Plane::Snapshot, 4, true),
            (Plane::Snapshot, 5, false),
            (Plane::Control, 1, false),
        ] {
            assert_eq!(is_retired_request(plane, kind, &[]), is_retired, "{plane} {kind}");
        }
    }
}
