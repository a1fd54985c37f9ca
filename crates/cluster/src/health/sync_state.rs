//! Tracks whether this member has caught up with its leader, from the positions that the leader
//! reports.

use blockraft_api::SyncBlockRange;
use blockraft_membership::HeadAtLogIndex;
use blockraft_primitives::NodeId;
use blockraft_storage::Store;
use std::time::Duration;
use tokio::time::Instant;

/// How long a leader's response stays valid, and how long an in-sync member may take to reach its
/// position. It exceeds the delay of an election or a slow disk.
pub(super) const LEADER_RESPONSE_TTL: Duration = Duration::from_secs(3);
/// Number of blocks by which a member that has reached its sync target may still trail the leader.
const SYNCED_LAG_BLOCK_COUNT_MAX: u64 = 8;

/// A member's progress in the log and the chain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct MemberSyncProgress {
    /// The index of the last log entry that the member has applied.
    pub(super) applied_index: u64,
    /// The number of the member's last block.
    pub(super) head_number: u64,
}

impl MemberSyncProgress {
    /// Returns the current position of a store.
    pub(super) fn from_store(store: &Store) -> Self {
        let applied_index = store.applied_position().position.map_or(0, |position| position.index);
        Self { applied_index, head_number: store.head_number() }
    }
}

impl From<HeadAtLogIndex> for MemberSyncProgress {
    fn from(point: HeadAtLogIndex) -> Self {
        Self { applied_index: point.index, head_number: point.number }
    }
}

/// The position reported by a leader whose leadership a majority has confirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LeaderProgressResponse {
    pub(super) leader: NodeId,
    pub(super) requested_at: Instant,
    pub(super) position: MemberSyncProgress,
}

/// Tracks whether this member is in sync with its leader, from the leader's responses so far.
#[derive(Debug, Default)]
pub(super) struct SyncWithLeaderTracker {
    leader: Option<NodeId>,
    /// The index that was applied here when the leader changed. A leader below it lacks entries
    /// that this member has applied.
    leader_index_min: u64,
    pub(super) last_response: Option<LeaderProgressResponse>,
    /// The earliest leader response whose position this member has not reached yet.
    first_unreached: Option<LeaderProgressResponse>,
    /// This member's position when it fell behind, and the position that it must reach; `None`
    /// while it is in sync.
    catch_up_range: Option<(MemberSyncProgress, MemberSyncProgress)>,
}

impl SyncWithLeaderTracker {
    /// Records a change of leader while this member is at position `local`.
    pub(super) fn set_leader(&mut self, leader: Option<NodeId>, local: MemberSyncProgress) {
        self.leader = leader;
        self.leader_index_min = local.applied_index;
    }

    /// Returns whether the current leader's last response is valid, and this member has caught up
    /// with it.
    pub(super) fn is_in_sync(&self, now: Instant) -> bool {
        self.catch_up_range.is_none()
            && self.valid_response(now).is_some_and(|last| Some(last.leader) == self.leader)
    }

    /// Records a leader's reported position, unless it is not from the leader, is below the index
    /// that was applied here when the leader changed, or is older than the last one.
    pub(super) fn record_response(
        &mut self,
        response: LeaderProgressResponse,
        local: MemberSyncProgress,
    ) {
        if self.leader != Some(response.leader)
            || response.position.applied_index < self.leader_index_min
            || self.last_response.is_some_and(|last| last.requested_at > response.requested_at)
        {
            return;
        }
        let is_late = |before: LeaderProgressResponse| {
            response.requested_at - before.requested_at > LEADER_RESPONSE_TTL
        };
        self.first_unreached =
            self.first_unreached.filter(|ahead| local.applied_index < ahead.position.applied_index);
        if self.last_response.is_none_or(is_late)
            || (self.catch_up_range.is_none() && self.first_unreached.is_some_and(is_late))
        {
            self.catch_up_range = Some((local, response.position));
        }
        if local.applied_index < response.position.applied_index {
            self.first_unreached.get_or_insert(response);
        }
        self.last_response = Some(response);
        if let Some((_, needed)) = self.catch_up_range
            && local.applied_index >= needed.applied_index
            && local.head_number + SYNCED_LAG_BLOCK_COUNT_MAX >= response.position.head_number
        {
            self.catch_up_range = None;
            self.first_unreached = None;
        }
    }

    /// Returns the leader's last response, unless it has expired.
    pub(super) fn valid_response(&self, now: Instant) -> Option<LeaderProgressResponse> {
        self.last_response.filter(|response| now - response.requested_at <= LEADER_RESPONSE_TTL)
    }

    pub(super) fn sync_range(
        &self,
        now: Instant,
        local: MemberSyncProgress,
    ) -> Option<SyncBlockRange> {
        let started = match (self.catch_up_range, self.valid_response(now)) {
            (Some((started, _)), _) => started,
            (None, None) => local,
            (None, Some(_)) => return None,
        };
        let highest = self.last_response.map_or(0, |response| response.position.head_number);
        Some(SyncBlockRange {
            starting_block: started.head_number,
            highest_block: highest.max(local.head_number),
        })
    }
}
