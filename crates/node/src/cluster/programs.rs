//! Tracks the features of each member's binary. A member whose binary cannot apply the log gets no votes and no entries.
//!
//! An earlier release may start on a directory whose settings it cannot see, so it cannot be trusted to exclude itself. The other
//! members exclude it instead: they send it no Raft messages and reject those that it sends.

use super::{
    capabilities::Capabilities,
    faults::{Fault, Faults},
    probe::{Probe, ProbeResponse},
};
use crate::peers::{PeerError, Peers};
use blockraft_primitives::{NodeId, node_number};
use blockraft_raft::{Handler, HandlerError, Plane};
use blockraft_storage::Store;
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, ready};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::{Instant, timeout};

/// How long a vote or a heartbeat on a new connection waits for a probe of its sender. Over a longer round trip only the periodic
/// probes are used, so that elections stay quick.
const CHECK_WAIT: Duration = Duration::from_millis(50);
/// Time between two probes of a member of the first release, which logs a warning for each.
const FIRST_RELEASE_PAUSE: Duration = Duration::from_secs(60);

/// The result of a probe.
#[derive(Debug)]
pub(crate) enum Probed {
    Response(ProbeResponse),
    /// The member runs the first release, which refuses probes.
    FirstRelease,
    Silent,
}

/// The features of each member's program, as it last reported them.
#[derive(Debug)]
pub(crate) struct Programs {
    store: Store,
    peers: Peers,
    faults: Faults,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The last reported features. They are kept when a member stops responding.
    capabilities: BTreeMap<NodeId, Capabilities>,
    /// When the last probe of each member was sent.
    probed_at: BTreeMap<NodeId, Instant>,
    /// The features that the log requires, and the index of the settings entry that they follow from.
    needed: (u64, Capabilities),
    /// The features that each excluded member lacks.
    excluded: BTreeMap<NodeId, String>,
}

impl Programs {
    pub(crate) fn new(store: Store, peers: Peers, faults: Faults) -> Self {
        let programs = Self { store, peers, faults, state: Mutex::default() };
        programs.review();
        programs
    }

    /// Probes a member, and records the features of its program.
    pub(crate) async fn probe(&self, peer: NodeId, probe: Probe) -> Probed {
        let sent_at = Instant::now();
        let (probed, capabilities) = match self.peers.ask(peer, &probe).await {
            Ok(response) => {
                let reported = response.details.as_ref().map(|d| d.capabilities.clone());
                (Probed::Response(response), reported.unwrap_or_else(Capabilities::unreported))
            }
            Err(PeerError::Refused(_)) => (Probed::FirstRelease, Capabilities::default()),
            Err(_) => return Probed::Silent,
        };
        {
            let mut state = self.state.lock();
            state.capabilities.insert(peer, capabilities);
            state.probed_at.insert(peer, sent_at);
        }
        self.review();
        probed
    }

    /// Whether a member was recently found to run the first release, and cannot have been restarted since.
    pub(crate) fn is_still_first_release(&self, peer: NodeId) -> bool {
        let state = self.state.lock();
        state.capabilities.get(&peer).is_some_and(|known| !known.has_settings())
            && state.probed_at.get(&peer).is_some_and(|at| at.elapsed() < FIRST_RELEASE_PAUSE)
            && !self.has_dialled_since_probe(&state, peer)
    }

    /// The features that a member last reported.
    pub(crate) fn capabilities(&self, member: NodeId) -> Option<Capabilities> {
        match member == self.peers.own_id() {
            true => Some(Capabilities::own().clone()),
            false => self.state.lock().capabilities.get(&member).cloned(),
        }
    }

    /// Whether a member may run the first release, which would stop at the entries that came after it.
    pub(crate) fn has_older_members(&self) -> bool {
        // Settings are written only once all members read them.
        if self.store.settings().record().genesis.is_some() {
            return false;
        }
        let status = self.peers.raft.status();
        let (state, status) = (self.state.lock(), status.borrow());
        let mut others = status.members.iter().filter(|member| member.id != status.id);
        others.any(|member| match state.capabilities.get(&member.id) {
            Some(known) => !known.has_settings(),
            // Only the first release gave a member its machine's number as its id.
            None => node_number(member.id) == member.id,
        })
    }

    /// Whether a member gets no vote and no entries.
    pub(crate) fn is_excluded(&self, member: NodeId) -> bool {
        self.state.lock().excluded.contains_key(&member)
    }

    /// Forgets the nodes that are no longer members.
    pub(crate) fn retain(&self, is_member: impl Fn(NodeId) -> bool) {
        let mut state = self.state.lock();
        state.capabilities.retain(|id, _| is_member(*id));
        state.probed_at.retain(|id, _| is_member(*id));
        drop(state);
        self.review();
    }

    /// Compares every member's features, including this one's, with those that the log requires.
    fn review(&self) {
        let settings = self.store.settings();
        let mut state = self.state.lock();
        if state.needed.0 != settings.record().index {
            state.needed = (settings.record().index, Capabilities::needed_by(settings.record()));
            let missing = Capabilities::own().lacks(&state.needed.1);
            let text = |missing| {
                format!("the chain needs a program with {missing}: install a newer release")
            };
            self.faults.set(Fault::Program, missing.map(text));
        }
        let lacks =
            |(id, known): (&NodeId, &Capabilities)| Some((*id, known.lacks(&state.needed.1)?));
        let excluded: BTreeMap<_, _> = state.capabilities.iter().filter_map(lacks).collect();
        if excluded == state.excluded {
            return;
        }
        for (id, missing) in excluded.iter().filter(|(id, _)| !state.excluded.contains_key(id)) {
            tracing::error!("{}", exclusion(*id, missing));
        }
        self.peers.transport.set_excluded(excluded.keys().copied().collect());
        state.excluded = excluded;
    }

    /// Returns whether the peer has dialled since its last probe. A restarted process must dial again, so a member that has not
    /// still runs the binary that was probed.
    fn has_dialled_since_probe(&self, state: &State, peer: NodeId) -> bool {
        let dialled = self.peers.transport.silence_of_callers(|id| id == peer);
        let probed = state.probed_at.get(&peer).map(Instant::elapsed);
        probed.is_none_or(|probed| dialled.is_some_and(|dialled| dialled < probed))
    }

    fn needs_check(&self, peer: NodeId) -> bool {
        let state = self.state.lock();
        state.needed.1.has_settings() && self.has_dialled_since_probe(&state, peer)
    }

    fn admit(&self, peer: NodeId) -> Result<(), HandlerError> {
        let state = self.state.lock();
        state.excluded.get(&peer).map_or(Ok(()), |lack| Err(HandlerError(exclusion(peer, lack))))
    }
}

fn exclusion(member: NodeId, missing: &str) -> String {
    format!(
        "node {} runs a program without {missing}, which this chain needs: it gets no vote and no entries until a newer \
         release is installed there",
        node_number(member)
    )
}

/// Refuses the Raft messages of excluded members, and passes all others on.
pub(crate) struct ProgramGate {
    pub(crate) programs: Arc<Programs>,
    pub(crate) inner: Arc<dyn Handler>,
}

impl Handler for ProgramGate {
    fn handle(
        &self,
        peer: NodeId,
        plane: Plane,
        kind: u8,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, HandlerError>> {
        if matches!(plane, Plane::Data | Plane::Execution) {
            return self.inner.handle(peer, plane, kind, payload);
        }
        if plane == Plane::Control && self.programs.needs_check(peer) {
            let (programs, inner) = (self.programs.clone(), self.inner.clone());
            return async move {
                let sent_at = Instant::now();
                if matches!(
                    timeout(CHECK_WAIT, programs.probe(peer, Probe::default())).await,
                    Err(_) | Ok(Probed::Silent)
                ) {
                    // Later messages on this connection do not wait again.
                    programs.state.lock().probed_at.insert(peer, sent_at);
                }
                programs.admit(peer)?;
                inner.handle(peer, plane, kind, payload).await
            }
            .boxed();
        }
        match self.programs.admit(peer) {
            Ok(()) => self.inner.handle(peer, plane, kind, payload),
            Err(refusal) => ready(Err(refusal)).boxed(),
        }
    }
}
