//! Tracks whether this member has caught up with its leader, from the positions that the leader
//! reports.

use blockraft_api::SyncRange;
use blockraft_membership::ChainPoint;
use blockraft_primitives::NodeId;
use blockraft_storage::Store;
use std::time::Duration;
use tokio::time::Instant;

/// How long a leader's response stays valid, and how long an in-sync member may take to reach its
/// position. It exceeds the delay of an election or a slow disk.
pub(super) const ANSWER_VALID: Duration = Duration::from_secs(3);
/// Number of blocks by which a member that has reached its sync target may still trail the leader.
const NEAR_BLOCK_COUNT: u64 = 8;

/// A member's progress in the log and the chain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Position {
    /// The index of the last log entry that the member has applied.
    pub(super) index: u64,
    /// The number of the member's last block.
    pub(super) block: u64,
}

impl Position {
    /// Returns the current position of a store.
    pub(super) fn of(store: &Store) -> Self {
        let index = store.applied().position.map_or(0, |position| position.index);
        Self { index, block: store.head_number() }
    }
}

impl From<ChainPoint> for Position {
    fn from(point: ChainPoint) -> Self {
        Self { index: point.index, block: point.number }
    }
}

/// The position reported by a leader whose leadership a majority has confirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Answer {
    pub(super) leader: NodeId,
    pub(super) asked_at: Instant,
    pub(super) position: Position,
}

/// Tracks whether this member is in sync with its leader, from the leader's responses so far.
#[derive(Debug, Default)]
pub(super) struct SyncState {
    leader: Option<NodeId>,
    /// The index that was applied here when the leader changed. A leader below it lacks entries
    /// that this member has applied.
    floor: u64,
    pub(super) last: Option<Answer>,
    /// The earliest response whose position this member has not reached yet.
    ahead: Option<Answer>,
    /// This member's position when it fell behind, and the position that it must reach; `None`
    /// while it is in sync.
    behind: Option<(Position, Position)>,
}

impl SyncState {
    /// Records a change of leader while this member is at position `local`.
    pub(super) fn follow(&mut self, leader: Option<NodeId>, local: Position) {
        self.leader = leader;
        self.floor = local.index;
    }

    /// Returns whether the current leader's last response is valid, and this member has caught up
    /// with it.
    pub(super) fn is_in_sync(&self, now: Instant) -> bool {
        self.behind.is_none()
            && self.valid(now).is_some_and(|last| Some(last.leader) == self.leader)
    }

    /// Records a response, unless it is not from the leader, is below the index that was applied
    /// here when the leader changed, or is older than the last one.
    pub(super) fn add_answer(&mut self, response: Answer, local: Position) {
        if self.leader != Some(response.leader)
            || response.position.index < self.floor
            || self.last.is_some_and(|last| last.asked_at > response.asked_at)
        {
            return;
        }
        let is_late = |before: Answer| response.asked_at - before.asked_at > ANSWER_VALID;
        self.ahead = self.ahead.filter(|ahead| local.index < ahead.position.index);
        if self.last.is_none_or(is_late)
            || (self.behind.is_none() && self.ahead.is_some_and(is_late))
        {
            self.behind = Some((local, response.position));
        }
        if local.index < response.position.index {
            self.ahead.get_or_insert(response);
        }
        self.last = Some(response);
        if let Some((_, needed)) = self.behind
            && local.index >= needed.index
            && local.block + NEAR_BLOCK_COUNT >= response.position.block
        {
            self.behind = None;
            self.ahead = None;
        }
    }

    /// Returns the leader's last response, unless it has expired.
    pub(super) fn valid(&self, now: Instant) -> Option<Answer> {
        self.last.filter(|response| now - response.asked_at <= ANSWER_VALID)
    }

    pub(super) fn syncing(&self, now: Instant, local: Position) -> Option<SyncRange> {
        let started = match (self.behind, self.valid(now)) {
            (Some((started, _)), _) => started,
            (None, None) => local,
            (None, Some(_)) => return None,
        };
        let highest = self.last.map_or(0, |response| response.position.block);
        Some(SyncRange { starting_block: started.block, highest_block: highest.max(local.block) })
    }
}
