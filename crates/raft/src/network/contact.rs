//! Tracks when this node last received a message from its leader. openraft reports such times only
//! on a leader, for its followers.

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
    /// The time without any leader's message before this leader's first one.
    silence_before: Duration,
    /// The last term whose leader was detected to be down.
    ended_term: Option<u64>,
}

impl Contact {
    /// Creates the state as if a leader's message had just arrived.
    pub(crate) fn new() -> Self {
        let silence_before = Duration::ZERO;
        Self(Mutex::new(ContactState {
            leader: None,
            at: Instant::now(),
            silence_before,
            ended_term: None,
        }))
    }

    /// Records an accepted message from `leader`.
    pub(crate) fn hear(&self, leader: NodeId) {
        let mut state = self.0.lock();
        if state.leader != Some(leader) {
            state.silence_before = state.at.elapsed();
            state.leader = Some(leader);
        }
        state.at = Instant::now();
    }

    /// Restarts the silence timer when this node becomes a follower, because the leader has had no
    /// time to send anything.
    pub(crate) fn expect(&self) {
        self.0.lock().at = Instant::now();
    }

    /// Records that the leader of `term` is down.
    pub(crate) fn end_term(&self, term: u64) {
        self.0.lock().ended_term = Some(term);
    }

    /// Returns whether the leader of `term` was detected to be down.
    pub(crate) fn has_ended(&self, term: u64) -> bool {
        self.0.lock().ended_term == Some(term)
    }

    /// Returns the time since the last message from a leader.
    pub(crate) fn silence(&self) -> Duration {
        self.0.lock().at.elapsed()
    }

    /// Returns how long no leader's message arrived before `leader` took over. Returns `None`
    /// before its first message, unless `is_local` says that this node is that leader.
    pub(crate) fn silence_before(&self, leader: NodeId, is_local: bool) -> Option<Duration> {
        let state = self.0.lock();
        if state.leader == Some(leader) {
            Some(state.silence_before)
        } else {
            is_local.then(|| state.at.elapsed())
        }
    }
}
