//! The health probe that members send each other every second.
//!
//! The response is a [`PeerClockAndLeaderFitness`] in postcard, followed by [`HealthProbeDetails`]
//! in JSON.

use super::{
    retained_state_range::StateHistoryRange, supported_features::ReleaseCapabilities,
    write_impediments::WriteImpediments,
};
use alloy_primitives::B256;
use blockraft_api::ChainFollowStatus;
use blockraft_membership::{
    ClusterFounding, HeadAtLogIndex, LeadershipHistoryDigest, PeerChainReport,
};
use blockraft_pipeline::peers::{
    MalformedMessageError, PeerMessageKind, TypedPeerRequest, wire_messages,
};
use blockraft_primitives::limits::PEER_PROBE_TIMEOUT_MS;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A request for a member's clock, fitness, supported features and chain position.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct HealthProbe {
    /// The height of a block whose hash is also requested.
    pub(crate) block: Option<u64>,
    /// A log index at which the member's head block is also requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) index: Option<u64>,
    /// Whether a [`ReadinessReport`] is also requested.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) wants_readiness: bool,
    /// Whether the sender's readiness depends on the response. The timeout is then doubled.
    #[serde(skip)]
    pub(crate) is_for_readiness: bool,
}

impl HealthProbe {
    /// Creates a probe that queries the member's chain at the height and the log index of `point`.
    pub(super) fn for_chain_point(point: &HeadAtLogIndex) -> Self {
        Self { block: Some(point.number), index: Some(point.index), ..Self::default() }
    }
}

/// The first part of a probe's response, in postcard: the member's clock and fitness.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PeerClockAndLeaderFitness {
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
pub(crate) struct HealthProbeDetails {
    /// The features that the member's release supports.
    pub(crate) capabilities: ReleaseCapabilities,
    /// The member's head block.
    pub(crate) point: HeadAtLogIndex,
    /// The last index of the member's Raft log.
    pub(crate) last_log_index: u64,
    /// Whether a majority of the voters was recently seen to have the member's chain.
    pub(crate) is_confirmed: bool,
    /// The block hash requested by [`HealthProbe::block`], if the member has that block.
    pub(crate) block_hash: Option<B256>,
    /// The head block at the log index requested by [`HealthProbe::index`], if the member's journal
    /// has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) point_at: Option<HeadAtLogIndex>,
    /// Whether the member's chain can unwind blocks.
    pub(crate) can_unwind: bool,
    /// Whether the member leads, and a majority has recently confirmed that.
    pub(crate) leads: bool,
    /// The range of states that the member retains.
    pub(crate) history: StateHistoryRange,
    /// The digest of the ids of the leader terms that the member has applied, which are recorded
    /// from cluster version 5 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) leaderships: Option<LeadershipHistoryDigest>,
    /// Whether the member has a URL to follow.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_upstream: bool,
    /// The status of following an upstream chain, as far as the member knows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) follow: Option<ChainFollowStatus>,
    /// The parts of a write that the member cannot perform.
    #[serde(default, skip_serializing_if = "WriteImpediments::is_empty")]
    pub(crate) impediments: WriteImpediments,
    /// The report that [`HealthProbe::wants_readiness`] requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) readiness: Option<ReadinessReport>,
    /// The member's clock for block timestamps, in Unix milliseconds. The default lets the response
    /// of an unsupported release decode, so that its member is recognised and excluded.
    #[serde(default)]
    pub(crate) block_clock_ms: u64,
    /// The restore or recovery that has founded the cluster, if the member knows of one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) founding: Option<ClusterFounding>,
    /// The fingerprint of the member's data directory; `None` in release 0.9.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) directory: Option<u64>,
}

/// A member's readiness, and whether it can dial the sender of a probe.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ReadinessReport {
    /// The reasons why the member is not ready; empty if it is.
    pub(crate) unready_reasons: Vec<String>,
    /// The index of the last entry that the member has applied.
    pub(crate) applied_index: u64,
    /// The age of the member's last successful probe of the sender, in milliseconds.
    pub(crate) reached_sender_ms_ago: Option<u64>,
}

impl HealthProbeDetails {
    /// Returns the fields that the comparison of chains evaluates.
    pub(super) fn chain_report(&self) -> PeerChainReport {
        PeerChainReport {
            head_at_index: self.point,
            head_at_requested_index: self.point_at,
            requested_block_hash: self.block_hash,
            last_log_index: self.last_log_index,
            is_leader: self.leads,
            is_confirmed_by_majority: self.is_confirmed,
            can_unwind: self.can_unwind,
            leadership_digest: self.leaderships,
        }
    }
}

/// The response to a [`HealthProbe`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MemberHealthResponse {
    pub(crate) condition: PeerClockAndLeaderFitness,
    /// The member's features and chain.
    pub(crate) details: HealthProbeDetails,
}

impl MemberHealthResponse {
    /// Encodes the response for the wire.
    pub(crate) fn encode(&self) -> Bytes {
        let details = wire_messages::to_json(&self.details);
        [wire_messages::to_postcard(&self.condition), details].concat().into()
    }
}

impl TypedPeerRequest for HealthProbe {
    const KIND: PeerMessageKind = PeerMessageKind::Fitness;
    type Response = MemberHealthResponse;

    fn timeout(&self) -> Duration {
        Duration::from_millis(PEER_PROBE_TIMEOUT_MS * if self.is_for_readiness { 2 } else { 1 })
    }

    fn encode(&self) -> Bytes {
        wire_messages::to_json(self)
    }

    fn decode_response(bytes: Bytes) -> Result<MemberHealthResponse, MalformedMessageError> {
        let (condition, rest) =
            postcard::take_from_bytes(&bytes).map_err(MalformedMessageError::new)?;
        Ok(MemberHealthResponse { condition, details: wire_messages::from_json(rest)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONDITION: PeerClockAndLeaderFitness =
        PeerClockAndLeaderFitness { unix_ms: 1_800_000_000_000, is_fit: true, entry_version: 4 };

    #[test]
    fn peer_probe_wire_format_is_stable() {
        blockraft_test_support::assert_golden_bytes(
            PeerMessageKind::Fitness,
            "request",
            &HealthProbe { block: Some(7), is_for_readiness: true, ..HealthProbe::default() }
                .encode(),
        );
        let details = HealthProbeDetails {
            capabilities: serde_json::from_str(r#"["cluster version V6"]"#).unwrap(),
            point: HeadAtLogIndex { index: 9, number: 3, hash: B256::ZERO, exact: Some((2, 5)) },
            last_log_index: 10,
            is_confirmed: true,
            block_hash: None,
            point_at: None,
            can_unwind: false,
            leads: true,
            history: StateHistoryRange { blocks: 128, oldest: 1 },
            leaderships: None,
            has_upstream: false,
            follow: None,
            impediments: WriteImpediments::default(),
            readiness: None,
            block_clock_ms: 1_800_000_000_001,
            founding: None,
            directory: None,
        };
        let response = MemberHealthResponse { condition: CONDITION, details };
        blockraft_test_support::assert_golden_bytes(
            PeerMessageKind::Fitness,
            "response_with_details",
            &response.encode(),
        );
        assert_eq!(HealthProbe::decode_response(response.encode()), Ok(response));
    }

    #[test]
    fn readiness_wire_format_is_stable() {
        let request = HealthProbe { wants_readiness: true, ..HealthProbe::default() };
        let report = ReadinessReport {
            unready_reasons: vec!["no leader".to_owned()],
            applied_index: 9,
            reached_sender_ms_ago: Some(250),
        };
        for (name, bytes) in [
            ("readiness_request", request.encode()),
            ("readiness_report", wire_messages::to_json(&report)),
        ] {
            blockraft_test_support::assert_golden_bytes(PeerMessageKind::Fitness, name, &bytes);
        }
    }
}
