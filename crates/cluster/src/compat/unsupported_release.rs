//! Recognition of members that do not support cluster version 7, and so cannot share a cluster with
//! this release.
//!
//! Their handshake is the current one. They are recognised by their response to a probe (850412d
//! refuses it, 86d84a7 omits the details, and later ones list their features), or by a request that
//! no later release sends.

use blockraft_api::ClusterStatus;
use blockraft_pipeline::peers::{PeerMessageKind, StateDownloadError};
use blockraft_primitives::{NodeId, node_number_from_raft_id};
use blockraft_raft::{PeerTrafficClass, PeerTransportError};
use blockraft_replica::{PeerNodeStatus, PeerRequest, PeerResponse};
use blockraft_storage::Store;
use tokio::time::Instant;

/// Data plane message kinds that only unsupported releases send: the requests for a snapshot file
/// and for the read index.
const OBSOLETE_MESSAGE_KINDS: [u8; 2] = [1, 52];

/// Returns whether only an unsupported release sends this request.
pub(crate) fn is_obsolete_request(plane: PeerTrafficClass, kind: u8, payload: &[u8]) -> bool {
    match plane {
        // The parts of a snapshot file.
        PeerTrafficClass::Snapshot => (1..=4).contains(&kind),
        PeerTrafficClass::Data => {
            OBSOLETE_MESSAGE_KINDS.contains(&kind)
                || (kind == PeerMessageKind::Fitness as u8 && payload.is_empty())
        }
        PeerTrafficClass::Control | PeerTrafficClass::Replication | PeerTrafficClass::Execution => {
            false
        }
    }
}

/// Returns whether this is the request with which release 850412d starts from an empty directory.
/// That release exits at the first entry that it cannot read, so it can be recognised only while it
/// waits for the response.
pub(crate) fn is_legacy_startup_request(plane: PeerTrafficClass, kind: u8, payload: &[u8]) -> bool {
    plane == PeerTrafficClass::Data
        && kind == PeerMessageKind::Protocol as u8
        && *payload == *PeerRequest::Status.encode()
}

/// Responds to [`PeerRequest::Status`] with this member's term, leader, applied index and head.
/// Without that response, an empty member of release 850412d would bootstrap a second cluster.
pub fn respond_to_status(store: &Store, cluster: &ClusterStatus) -> PeerResponse {
    // The head is read first, so that the applied index covers it.
    let head = store.head();
    let applied = store.applied_position().position;
    let cluster = cluster.still_valid_at(Instant::now(), head.number);
    PeerResponse::Status(PeerNodeStatus {
        node: store.identity().node_id,
        term: cluster.term,
        leader: cluster.leader,
        applied_index: applied.map_or(0, |position| position.index),
        head_number: head.number,
        head_hash: head.hash(),
    })
}

/// Returns the reason for which a member is refused, with the two ways to upgrade it.
pub(crate) fn unsupported_release_message(member: NodeId) -> String {
    format!(
        "node {} runs a release before 0.6.0, which cannot share a cluster with this one: upgrade the cluster to \
         0.6.0 first (docs/operate/upgrade.md has the steps), or stop all members and upgrade them together",
        node_number_from_raft_id(member)
    )
}

/// Returns whether a state transfer failed because the serving member's release does not support
/// it. Such a release reports this only as text.
pub fn donor_lacks_state_transfer(error: &StateDownloadError) -> bool {
    matches!(error, StateDownloadError::Transport(PeerTransportError::Refused { message, .. }) if message.starts_with("unknown"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_current_peer_request_is_mistaken_for_one_from_an_unsupported_release() {
        for kind in PeerMessageKind::ALL {
            assert!(!is_obsolete_request(PeerTrafficClass::Data, *kind as u8, b"{}"), "{kind:?}");
        }
        for (plane, kind, is_retired) in [
            (PeerTrafficClass::Data, 32, true),
            (PeerTrafficClass::Data, 52, true),
            (PeerTrafficClass::Snapshot, 4, true),
            (PeerTrafficClass::Snapshot, 5, false),
            (PeerTrafficClass::Control, 1, false),
        ] {
            assert_eq!(is_obsolete_request(plane, kind, &[]), is_retired, "{plane} {kind}");
        }
    }
}
