//! Health probes: each member polls each voter on the control plane, bypassing Raft's core. The
//! probes show which members respond, their round-trip times, and which members they cannot dial.

use crate::{
    PeerTrafficClass, PeerTransport, StalledRaftWorker,
    codec::{decode_postcard, encode_postcard},
    message_kinds::HEALTH_PROBE_KIND,
    runtime_abstraction::Instant,
};
use blockraft_primitives::NodeId;
use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

/// Number of probes whose minimum is taken as the round-trip time: a single one may have waited for
/// a handshake or a busy thread.
const ROUND_TRIP_SAMPLE_COUNT: usize = 3;

/// A member's response to a health probe.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HealthProbeResponse {
    pub(crate) is_stalled: bool,
    pub(crate) applied_index: Option<u64>,
    /// The voters that did not respond to this member's last probe.
    pub(crate) unreached: BTreeSet<NodeId>,
}

/// Sends and responds to health probes. It holds this member's health and the last result for each
/// peer.
#[derive(Debug)]
pub(crate) struct HealthProber {
    transport: PeerTransport,
    state: Mutex<HealthProberState>,
}

#[derive(Debug, Default)]
struct HealthProberState {
    stall: Option<StalledRaftWorker>,
    applied_index: Option<u64>,
    peers: BTreeMap<NodeId, PeerProbeResults>,
}

#[derive(Debug, Default)]
struct PeerProbeResults {
    /// The peer's response to the last probe; `None` if that probe failed.
    last_response: Option<HealthProbeResponse>,
    round_trips: VecDeque<Duration>,
}

impl HealthProber {
    pub(crate) fn new(transport: PeerTransport) -> Self {
        Self { transport, state: Mutex::default() }
    }

    /// Probes `peer` and records the result. Returns `None` if it does not respond.
    pub(crate) async fn probe(
        &self,
        peer: NodeId,
        probe_timeout: Duration,
    ) -> Option<HealthProbeResponse> {
        let started_at = Instant::now();
        let response = self.transport.request(
            peer,
            PeerTrafficClass::Control,
            HEALTH_PROBE_KIND,
            Bytes::new(),
            probe_timeout,
        );
        let report: Option<HealthProbeResponse> =
            response.await.ok().and_then(|bytes| decode_postcard(&bytes).ok());
        let mut state = self.state.lock();
        let results = state.peers.entry(peer).or_default();
        results.round_trips.push_front(started_at.elapsed());
        results.round_trips.truncate(if report.is_some() { ROUND_TRIP_SAMPLE_COUNT } else { 0 });
        results.last_response.clone_from(&report);
        report
    }

    /// Returns the encoded response to another member's probe. A quarantined member (one whose
    /// committed entries a leader has contradicted) reports a stall, so that no leader transfers
    /// leadership to it.
    pub(super) fn respond(&self, is_quarantined: bool) -> Bytes {
        let state = self.state.lock();
        let unreached = state.peers.iter().filter(|(_, peer)| peer.last_response.is_none());
        let report = HealthProbeResponse {
            is_stalled: state.stall.is_some() || is_quarantined,
            applied_index: state.applied_index,
            unreached: unreached.map(|(id, _)| *id).collect(),
        };
        encode_postcard(&report).into()
    }

    /// Sets the stalled worker, if any, and the applied index that this member reports to probes.
    pub(crate) fn set_local_health(
        &self,
        stall: Option<StalledRaftWorker>,
        applied_index: Option<u64>,
    ) {
        let mut state = self.state.lock();
        state.stall = stall;
        state.applied_index = applied_index;
    }

    /// Returns which of this member's workers is stalled, if any.
    pub(crate) fn local_stall(&self) -> Option<StalledRaftWorker> {
        self.state.lock().stall
    }

    /// Drops the probe results of all members except `peers`.
    pub(crate) fn retain_peers(&self, peers: &[NodeId]) {
        self.state.lock().peers.retain(|id, _| peers.contains(id));
    }

    /// The response to the last probe of `peer`.
    pub(crate) fn last_response(&self, peer: NodeId) -> Option<HealthProbeResponse> {
        self.state.lock().peers.get(&peer)?.last_response.clone()
    }

    /// Returns the round-trip time to `peer`, once it has responded several times in a row.
    pub(crate) fn round_trip_time(&self, peer: NodeId) -> Option<Duration> {
        let state = self.state.lock();
        let samples = &state.peers.get(&peer)?.round_trips;
        samples.iter().copied().min().filter(|_| samples.len() == ROUND_TRIP_SAMPLE_COUNT)
    }
}
