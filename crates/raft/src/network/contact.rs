//! When this node last heard from its leader. openraft tells that of a leader and its followers, not the other way round.

use crate::runtime::Instant;
use blockraft_primitives::NodeId;
use parking_lot::Mutex;
use std::time::Duration;

/// The last contact with the leader.
#[derive(Debug)]
pub(crate) struct Contact(Mutex<ContactState>);

#[derive(Debug)]
struct ContactState {
    leader: Option<NodeId>,
    at: Instant,
    /// How long no leader wrote before this one did.
    silence_before: Duration,
    /// The last term whose leader was found to be gone.
    ended_term: Option<u64>,
}

impl Contact {
    /// Starts as if a leader had just written.
    pub(crate) fn new() -> Self {
        let silence_before = Duration::ZERO;
        Self(Mutex::new(ContactState {
            leader: None,
            at: Instant::now(),
            silence_before,
            ended_term: None,
        }))
    }

    /// `leader` has written, and this node has followed.
    pub(crate) fn hear(&self, leader: NodeId) {
        let mut state = self.0.lock();
        if state.leader != Some(leader) {
            state.silence_before = state.at.elapsed();
            state.leader = Some(leader);
        }
        state.at = Instant::now();
    }

    /// This node has just begun to follow: the leader has not had time to write.
    pub(crate) fn expect(&self) {
        self.0.lock().at = Instant::now();
    }

    /// Notes that the leader of `term` is gone.
    pub(crate) fn end_term(&self, term: u64) {
        self.0.lock().ended_term = Some(term);
    }

    /// Whether the leader of `term` was found to be gone.
    pub(crate) fn has_ended(&self, term: u64) -> bool {
        self.0.lock().ended_term == Some(term)
    }

    /// How long ago a leader wrote.
    pub(crate) fn silence(&self) -> Duration {
        self.0.lock().at.elapsed()
    }

    /// How long no other leader was heard when `leader` began to lead. `None` while it has not written, unless it `is_own`.
    pub(crate) fn silence_before(&self, leader: NodeId, is_own: bool) -> Option<Duration> {
        let state = self.0.lock();
        match state.leader == Some(leader) {
            true => Some(state.silence_before),
            false => is_own.then(|| state.at.elapsed()),
        }
    }
}
