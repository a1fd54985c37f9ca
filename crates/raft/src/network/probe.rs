//! Health probes: each member polls each voter on the control plane, bypassing Raft's core. The
//! probes show which members respond, their round-trip times, and which members they cannot dial.

use super::message::PROBE;
use crate::{
    Plane, Stall, Transport,
    codec::{decode, encode},
    runtime::Instant,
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
const SAMPLE_COUNT: usize = 3;

/// A member's response to a health probe.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) is_stalled: bool,
    pub(crate) applied_index: Option<u64>,
    /// The voters that did not respond to this member's last probe.
    pub(crate) unreached: BTreeSet<NodeId>,
}

/// Sends and responds to health probes. It holds this member's health and the last result for each
/// peer.
#[derive(Debug)]
pub(crate) struct Probes {
    transport: Transport,
    state: Mutex<ProbeState>,
}

#[derive(Debug, Default)]
struct ProbeState {
    stall: Option<Stall>,
    applied_index: Option<u64>,
    peers: BTreeMap<NodeId, Peer>,
}

#[derive(Debug, Default)]
struct Peer {
    /// The peer's response to the last probe; `None` if that probe failed.
    report: Option<Report>,
    round_trips: VecDeque<Duration>,
}

impl Probes {
    pub(crate) fn new(transport: Transport) -> Self {
        Self { transport, state: Mutex::default() }
    }

    /// Probes `peer` and records the result. Returns `None` if it does not respond.
    pub(crate) async fn ask(&self, peer: NodeId, probe_timeout: Duration) -> Option<Report> {
        let started_at = Instant::now();
        let response =
            self.transport.request(peer, Plane::Control, PROBE, Bytes::new(), probe_timeout);
        let report: Option<Report> = response.await.ok().and_then(|bytes| decode(&bytes).ok());
        let mut state = self.state.lock();
        let results = state.peers.entry(peer).or_default();
        results.round_trips.push_front(started_at.elapsed());
        results.round_trips.truncate(if report.is_some() { SAMPLE_COUNT } else { 0 });
        results.report.clone_from(&report);
        report
    }

    /// Returns the encoded response to another member's probe. A quarantined member reports a
    /// stall, so that no leader transfers leadership to it.
    pub(super) fn respond(&self, is_quarantined: bool) -> Bytes {
        let state = self.state.lock();
        let unreached = state.peers.iter().filter(|(_, peer)| peer.report.is_none());
        let report = Report {
            is_stalled: state.stall.is_some() || is_quarantined,
            applied_index: state.applied_index,
            unreached: unreached.map(|(id, _)| *id).collect(),
        };
        encode(&report).into()
    }

    /// Sets the stall and the applied index that this member reports to probes.
    pub(crate) fn set_own(&self, stall: Option<Stall>, applied_index: Option<u64>) {
        let mut state = self.state.lock();
        state.stall = stall;
        state.applied_index = applied_index;
    }

    /// Returns which of this member's workers is stalled, if any.
    pub(crate) fn stall(&self) -> Option<Stall> {
        self.state.lock().stall
    }

    /// Drops the probe results of all members except `peers`.
    pub(crate) fn retain(&self, peers: &[NodeId]) {
        self.state.lock().peers.retain(|id, _| peers.contains(id));
    }

    /// The response to the last probe of `peer`.
    pub(crate) fn report(&self, peer: NodeId) -> Option<Report> {
        self.state.lock().peers.get(&peer)?.report.clone()
    }

    /// Returns the round-trip time to `peer`, once it has responded several times in a row.
    pub(crate) fn round_trip(&self, peer: NodeId) -> Option<Duration> {
        let state = self.state.lock();
        let samples = &state.peers.get(&peer)?.round_trips;
        samples.iter().copied().min().filter(|_| samples.len() == SAMPLE_COUNT)
    }
}
