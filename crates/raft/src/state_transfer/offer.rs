//! The leader's side of a state transfer: it repeats a snapshot offer until the member has pulled
//! the state.

use super::{TransferStatus, Transfers, retention::Holds};
use crate::{
    Plane, Transport, TransportError,
    codec::{CodecError, encode},
    network::OFFER,
    runtime::sleep,
    types::{SnapshotMeta, TypeConfig, Vote},
};
use blockraft_primitives::NodeId;
use openraft::raft::SnapshotResponse;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The interval between two snapshot offers.
const OFFER_PAUSE: Duration = Duration::from_millis(200);
/// The timeout of a snapshot offer. A member whose installation takes longer responds to a later
/// offer.
const OFFER_TIMEOUT: Duration = Duration::from_secs(10);

/// Notifies a member that it must pull the state, because the leader has purged entries that it
/// lacks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Offer {
    pub(crate) vote: Vote,
    /// The position that the member must have reached to respond with success.
    pub(crate) meta: SnapshotMeta,
    /// The last entry that the leader has purged. State at an earlier position is unusable.
    pub(crate) cut: Option<u64>,
    /// Ids and addresses of the members. A new member has no other source for them.
    pub(crate) members: Vec<(NodeId, String)>,
}

/// The response to an [`Offer`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum OfferResponse {
    /// The member has reached the offered position, or has a higher vote.
    Done(SnapshotResponse<TypeConfig>),
    /// The member has not reached the offered position yet.
    Busy(TransferStatus),
}

impl OfferResponse {
    /// Returns the wire form: the response, followed by whether the member waits for disk space.
    /// Release 0.2.0 ignores that flag.
    pub(crate) fn with_flag(self) -> (Self, bool) {
        match self {
            Self::Busy(TransferStatus::WaitsForSpace { percent }) => {
                (Self::Busy(TransferStatus::Running { percent, seconds_left: None }), true)
            }
            response => (response, false),
        }
    }

    /// Decodes the wire form of [`Self::with_flag`], or the bare response of release 0.2.0.
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        Ok(match postcard::take_from_bytes(bytes)? {
            (Self::Busy(TransferStatus::Running { percent, .. }), [1, ..]) => {
                Self::Busy(TransferStatus::WaitsForSpace { percent })
            }
            (response, _) => response,
        })
    }
}

/// The reason why a snapshot offer failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OfferError {
    #[error(transparent)]
    Transport(#[from] TransportError),
    #[error(transparent)]
    Codec(#[from] CodecError),
    /// A log hold or a purge has made the offered position outdated. openraft queries the state
    /// machine for a new one.
    #[error("the snapshot offer is outdated and will be repeated with the current log position")]
    Outdated,
}

/// Repeats `offer` until `target` has reached the offered position.
pub(crate) async fn repeat(
    transport: &Transport,
    holds: &Holds,
    transfers: &Transfers,
    target: NodeId,
    mut offer: Offer,
) -> Result<SnapshotResponse<TypeConfig>, OfferError> {
    let _status_guard = Listed { transfers, target };
    let offered = offer.meta.last_log_id.map(|id| id.index);
    let first_held = holds.lowest().map(|position| position.index);
    loop {
        offer.cut = holds.cut();
        let payload = encode(&offer).into();
        let response = transport.request(target, Plane::Snapshot, OFFER, payload, OFFER_TIMEOUT);
        match OfferResponse::decode(&response.await?)? {
            OfferResponse::Done(response) => return Ok(response),
            OfferResponse::Busy(status) => transfers.set(target, Some(status)),
        }
        sleep(OFFER_PAUSE).await;
        let held = holds.lowest().map(|position| position.index);
        if held != first_held || (held.is_some() && held < offered) || holds.cut() > offered {
            return Err(OfferError::Outdated);
        }
    }
}

/// Removes a member's state transfer status when its offer ends.
struct Listed<'a> {
    transfers: &'a Transfers,
    target: NodeId,
}

impl Drop for Listed<'_> {
    fn drop(&mut self) {
        self.transfers.set(self.target, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{StoredMembership, log_id};
    use alloy_primitives::hex;
    use blockraft_primitives::LogPosition;

    #[test]
    fn snapshot_offer_encoding_is_stable() {
        let last_log_id = Some(log_id(&LogPosition { term: 2, leader: 0, index: 9 }));
        let meta = SnapshotMeta { last_log_id, last_membership: StoredMembership::default() };
        let members = vec![(1, "a".to_owned())];
        let offer = Offer { vote: Vote::new_committed(3, 1), meta, cut: Some(7), members };
        assert_eq!(hex::encode(encode(&offer)), "0301010101020900000000010701010161");
        let busy = TransferStatus::Running { percent: 40, seconds_left: Some(5) };
        assert_eq!(hex::encode(encode(&OfferResponse::Busy(busy))), "0100280105");
    }

    #[test]
    fn member_waiting_for_disk_space_appears_busy_to_the_previous_release() {
        let waiting = TransferStatus::WaitsForSpace { percent: 40 };
        let running = TransferStatus::Running { percent: 40, seconds_left: None };
        let bytes = encode(&OfferResponse::Busy(waiting).with_flag());
        assert_eq!(hex::encode(&bytes), "0100280001");
        for (response, expected) in [
            (OfferResponse::decode(&bytes), waiting),
            (OfferResponse::decode(&bytes[..4]), running),
            (crate::codec::decode(&bytes), running),
        ] {
            assert!(matches!(response, Ok(OfferResponse::Busy(status)) if status == expected));
        }
    }
}
