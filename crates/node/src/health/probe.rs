//! The health probe that members send each other every second.
//!
//! The response is a [`Condition`] in postcard, followed by [`Details`] in JSON. Only releases
//! before the upgrade window omit the details.

use super::{capabilities::Capabilities, history_range::History};
use crate::peers::{Kind, Malformed, PeerRequest, wire};
use alloy_primitives::B256;
use blockraft_api::FollowStatus;
use blockraft_membership::{ChainPoint, ChainReport, LeadershipDigest};
use blockraft_primitives::limits::PEER_ANSWER_WAIT_MS;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A request for a member's clock, fitness, supported features and chain position.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Probe {
    /// The height of a block whose hash is also requested.
    pub(crate) block: Option<u64>,
    /// A log index at which the member's chain point is also requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) index: Option<u64>,
    /// Whether the sender's readiness depends on the response. The timeout is then doubled.
    #[serde(skip)]
    pub(crate) is_for_readiness: bool,
}

impl Probe {
    /// Creates a probe that queries the member's chain at the height and the log index of `point`.
    pub(super) fn at(point: &ChainPoint) -> Self {
        Self { block: Some(point.number), index: Some(point.index), is_for_readiness: false }
    }
}

/// The first part of a probe's response, in postcard: the member's clock and fitness.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Condition {
    /// The member's wall clock, in Unix milliseconds.
    pub(crate) unix_ms: u64,
    /// Whether the member is fit to lead.
    pub(crate) is_fit: bool,
    /// The newest version of log entries that the member can decode.
    pub(crate) entry_version: u8,
}

/// The second part of a probe's response, in JSON: the member's features and chain. Later releases
/// may add fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Details {
    /// The features that the member's release supports.
    pub(crate) capabilities: Capabilities,
    /// The member's head block.
    pub(crate) point: ChainPoint,
    /// The last index of the member's Raft log.
    pub(crate) last_log_index: u64,
    /// Whether a majority of the voters was recently seen to have the member's chain.
    pub(crate) is_confirmed: bool,
    /// The block hash requested by [`Probe::block`], if the member has that block.
    pub(crate) block_hash: Option<B256>,
    /// The chain point requested by [`Probe::index`], if the member's journal has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) point_at: Option<ChainPoint>,
    /// Whether the member's chain can unwind blocks. Releases up to 0.3.0, which keep no journal,
    /// omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) can_unwind: Option<bool>,
    /// Whether the member leads, and a majority has recently confirmed that. Release 0.2.0
    /// (aead74f) omits it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) leads: Option<bool>,
    /// The range of states that the member retains. Releases up to 0.3.0 omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) history: Option<History>,
    /// The digest of the member's leaderships, which are recorded from cluster version 5 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) leaderships: Option<LeadershipDigest>,
    /// Whether the member has a URL to follow.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_upstream: bool,
    /// The status of following an upstream chain, as far as the member knows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) follow: Option<FollowStatus>,
}

impl Details {
    /// Returns the fields that the comparison of chains evaluates.
    pub(super) fn report(&self) -> ChainReport {
        ChainReport {
            point: self.point,
            point_at: self.point_at,
            block_hash: self.block_hash,
            last_log_index: self.last_log_index,
            // Any member of release 0.2.0 may be the leader.
            leads: self.leads.unwrap_or(self.is_confirmed),
            is_confirmed: self.is_confirmed,
            can_unwind: self.can_unwind == Some(true),
            has_journal: self.can_unwind.is_some(),
            leaderships: self.leaderships,
        }
    }
}

/// The response to a [`Probe`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ProbeResponse {
    pub(crate) condition: Condition,
    pub(crate) details: Option<Details>,
}

impl ProbeResponse {
    /// Encodes the response for the wire.
    pub(crate) fn encode(&self) -> Bytes {
        let details = self.details.as_ref().map(wire::to_json).unwrap_or_default();
        [wire::to_postcard(&self.condition), details].concat().into()
    }
}

impl PeerRequest for Probe {
    const KIND: Kind = Kind::Fitness;
    type Response = ProbeResponse;

    fn timeout(&self) -> Duration {
        Duration::from_millis(PEER_ANSWER_WAIT_MS * if self.is_for_readiness { 2 } else { 1 })
    }

    fn encode(&self) -> Bytes {
        wire::to_json(self)
    }

    fn decode_response(bytes: Bytes) -> Result<ProbeResponse, Malformed> {
        let (condition, rest) = postcard::take_from_bytes(&bytes).map_err(Malformed::new)?;
        let details = (!rest.is_empty()).then(|| wire::from_json(rest)).transpose()?;
        Ok(ProbeResponse { condition, details })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_probe_wire_format_is_stable() {
        wire::golden(
            Kind::Fitness,
            "request",
            &Probe { block: Some(7), index: None, is_for_readiness: true }.encode(),
        );
        let condition = Condition { unix_ms: 1_800_000_000_000, is_fit: true, entry_version: 4 };
        let unsupported = ProbeResponse { condition, details: None };
        wire::golden(Kind::Fitness, "response", &unsupported.encode());
        let details = Some(Details {
            capabilities: serde_json::from_str(r#"["settings"]"#).unwrap(),
            point: ChainPoint { index: 9, number: 3, hash: B256::ZERO, exact: Some((2, 5)) },
            last_log_index: 10,
            is_confirmed: true,
            block_hash: None,
            point_at: None,
            can_unwind: None,
            leads: None,
            history: None,
            leaderships: None,
            has_upstream: false,
            follow: None,
        });
        let previous = ProbeResponse { condition, details };
        wire::golden(Kind::Fitness, "response_with_details", &previous.encode());
        let details =
            previous.details.clone().map(|details| Details { leads: Some(true), ..details });
        let leader = ProbeResponse { condition, details };
        assert!(leader.encode().ends_with(br#","leads":true}"#));
        for response in [unsupported, previous, leader] {
            assert_eq!(Probe::decode_response(response.encode()), Ok(response));
        }
    }
}
