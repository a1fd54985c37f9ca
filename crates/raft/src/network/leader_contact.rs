//! Tracks when this node last received a message from its leader. openraft reports such times only
//! on a leader, for its followers.

use crate::runtime_abstraction::Instant;
use blockraft_primitives::NodeId;
use parking_lot::Mutex;
use std::time::Duration;

/// Tracks when this node last received a message from a leader, and whether that leader is down.
#[derive(Debug)]
pub(crate) struct LastLeaderContact(Mutex<LeaderContactState>);

#[derive(Debug)]
struct LeaderContactState {
    leader: Option<NodeId>,
    last_contact_at: Instant,
    /// The time without any leader's message before this leader's first one.
    silence_before_leader: Duration,
    /// The last term whose leader was detected to be down.
    failed_leader_term: Option<u64>,
}

impl LastLeaderContact {
    /// Creates the tracker as if a leader's message had just arrived.
    pub(crate) fn new() -> Self {
        let silence_before_leader = Duration::ZERO;
        Self(Mutex::new(LeaderContactState {
            leader: None,
            last_contact_at: Instant::now(),
            silence_before_leader,
            failed_leader_term: None,
        }))
    }

    /// Records an accepted message from `leader`.
    pub(crate) fn record_message_from(&self, leader: NodeId) {
        let mut state = self.0.lock();
        if state.leader != Some(leader) {
            state.silence_before_leader = state.last_contact_at.elapsed();
            state.leader = Some(leader);
        }
        state.last_contact_at = Instant::now();
    }

    /// Restarts the silence timer when this node becomes a follower, because the leader has had no
    /// time to send anything.
    pub(crate) fn reset_silence_timer(&self) {
        self.0.lock().last_contact_at = Instant::now();
    }

    /// Records that the leader of `term` is down.
    pub(crate) fn mark_leader_down(&self, term: u64) {
        self.0.lock().failed_leader_term = Some(term);
    }

    /// Returns whether the leader of `term` was detected to be down.
    pub(crate) fn is_leader_down(&self, term: u64) -> bool {
        self.0.lock().failed_leader_term == Some(term)
    }

    /// Returns the time since the last message from a leader.
    pub(crate) fn time_since_last_message(&self) -> Duration {
        self.0.lock().last_contact_at.elapsed()
    }

    /// Returns how long no leader's message arrived before `leader` took over. Returns `None`
    /// before its first message, unless `is_local` says that this node is that leader.
    pub(crate) fn silence_before_leader(&self, leader: NodeId, is_local: bool) -> Option<Duration> {
        let state = self.0.lock();
        if state.leader == Some(leader) {
            Some(state.silence_before_leader)
        } else {
            is_local.then(|| state.last_contact_at.elapsed())
        }
    }
}
