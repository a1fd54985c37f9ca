//! The leader's side of a state transfer: it repeats a snapshot offer until the member has pulled
//! the state.

use super::StateTransferRegistry;
use crate::{
    PeerTrafficClass, PeerTransport, PeerTransportError,
    codec::{RaftCodecError, encode_postcard},
    log::retention_holds::LogRetentionHolds,
    message_kinds::SNAPSHOT_OFFER_KIND,
    runtime_abstraction::sleep,
    status::RaftStateTransferStatus,
    types::{SnapshotMeta, TypeConfig, Vote},
};
use blockraft_primitives::NodeId;
use openraft::raft::SnapshotResponse;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The interval between two snapshot offers, by which a leader notifies a lagging member to pull
/// the state.
const SNAPSHOT_OFFER_INTERVAL: Duration = Duration::from_millis(200);
/// The timeout of a snapshot offer. A member whose installation takes longer responds to a later
/// offer.
const SNAPSHOT_OFFER_TIMEOUT: Duration = Duration::from_secs(10);

/// Notifies a member that it must pull the state, because the leader has purged entries that it
/// lacks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotOffer {
    pub(crate) vote: Vote,
    /// The position that the member must have reached to respond with success.
    pub(crate) meta: SnapshotMeta,
    /// The last entry that the leader has purged. State at an earlier position is unusable.
    pub(crate) cut: Option<u64>,
    /// Ids and addresses of the members. A new member has no other source for them.
    pub(crate) members: Vec<(NodeId, String)>,
}

/// The response to a [`SnapshotOffer`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum SnapshotOfferResponse {
    /// The member has reached the offered snapshot's log position, or has a higher vote.
    Done(SnapshotResponse<TypeConfig>),
    /// The member has not reached the offered snapshot's log position yet.
    Busy(RaftStateTransferStatus),
}

impl SnapshotOfferResponse {
    /// Returns the wire form: the response, followed by whether the member waits for disk space.
    pub(crate) fn into_wire_form(self) -> (Self, bool) {
        match self {
            Self::Busy(RaftStateTransferStatus::WaitsForSpace { percent }) => {
                (Self::Busy(RaftStateTransferStatus::Running { percent, seconds_left: None }), true)
            }
            response => (response, false),
        }
    }

    /// Decodes the wire form of [`Self::into_wire_form`].
    fn decode(bytes: &[u8]) -> Result<Self, RaftCodecError> {
        Ok(match postcard::take_from_bytes(bytes)? {
            (Self::Busy(RaftStateTransferStatus::Running { percent, .. }), [1, ..]) => {
                Self::Busy(RaftStateTransferStatus::WaitsForSpace { percent })
            }
            (response, _) => response,
        })
    }
}

/// The reason why a snapshot offer failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SnapshotOfferError {
    #[error(transparent)]
    Transport(#[from] PeerTransportError),
    #[error(transparent)]
    Codec(#[from] RaftCodecError),
    /// A member's request to retain the log or a purge has made the offered snapshot position
    /// outdated. openraft queries the state machine for a new one.
    #[error("the snapshot offer is outdated and will be repeated with the current log position")]
    Outdated,
}

/// Repeats `offer` until `target` has reached the offered position.
pub(crate) async fn offer_snapshot_until_installed(
    transport: &PeerTransport,
    holds: &LogRetentionHolds,
    transfers: &StateTransferRegistry,
    target: NodeId,
    mut offer: SnapshotOffer,
) -> Result<SnapshotResponse<TypeConfig>, SnapshotOfferError> {
    let _status_guard = TransferStatusGuard { transfers, target };
    let offered = offer.meta.last_log_id.map(|id| id.index);
    let first_held = holds.lowest_held_position().map(|position| position.index);
    loop {
        offer.cut = holds.purge_index();
        let payload = encode_postcard(&offer).into();
        let response = transport.request(
            target,
            PeerTrafficClass::Snapshot,
            SNAPSHOT_OFFER_KIND,
            payload,
            SNAPSHOT_OFFER_TIMEOUT,
        );
        match SnapshotOfferResponse::decode(&response.await?)? {
            SnapshotOfferResponse::Done(response) => return Ok(response),
            SnapshotOfferResponse::Busy(status) => transfers.set_status(target, Some(status)),
        }
        sleep(SNAPSHOT_OFFER_INTERVAL).await;
        let held = holds.lowest_held_position().map(|position| position.index);
        if held != first_held || (held.is_some() && held < offered) || holds.purge_index() > offered
        {
            return Err(SnapshotOfferError::Outdated);
        }
    }
}

/// Removes a member's state transfer status when its offer ends.
struct TransferStatusGuard<'a> {
    transfers: &'a StateTransferRegistry,
    target: NodeId,
}

impl Drop for TransferStatusGuard<'_> {
    fn drop(&mut self) {
        self.transfers.set_status(self.target, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{StoredMembership, to_log_id};
    use alloy_primitives::hex;
    use blockraft_primitives::RaftLogPosition;

    #[test]
    fn snapshot_offer_encoding_is_stable() {
        let last_log_id = Some(to_log_id(&RaftLogPosition { term: 2, leader: 0, index: 9 }));
        let meta = SnapshotMeta { last_log_id, last_membership: StoredMembership::default() };
        let members = vec![(1, "a".to_owned())];
        let offer = SnapshotOffer { vote: Vote::new_committed(3, 1), meta, cut: Some(7), members };
        assert_eq!(hex::encode(encode_postcard(&offer)), "0301010101020900000000010701010161");
        let busy = RaftStateTransferStatus::Running { percent: 40, seconds_left: Some(5) };
        assert_eq!(hex::encode(encode_postcard(&SnapshotOfferResponse::Busy(busy))), "0100280105");
    }

    #[test]
    fn waiting_for_disk_space_is_a_flag_after_the_response() {
        let waiting = RaftStateTransferStatus::WaitsForSpace { percent: 40 };
        let bytes = encode_postcard(&SnapshotOfferResponse::Busy(waiting).into_wire_form());
        assert_eq!(hex::encode(&bytes), "0100280001");
        let decoded = SnapshotOfferResponse::decode(&bytes);
        assert!(matches!(decoded, Ok(SnapshotOfferResponse::Busy(status)) if status == waiting));
    }
}
