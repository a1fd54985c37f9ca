//! Applies the [quarantine rules](blockraft_membership::DivergedMemberQuarantine) to openraft's log
//! and messages. [`release_check_task`] persists the quarantine and polls the voters.

mod release_check_task;

pub(crate) use release_check_task::MemberQuarantineReviewTask;

use crate::{
    PeerHandlerError,
    log::RaftLogCache,
    types::{LogId, Vote},
};
use blockraft_membership::{
    DivergedMemberQuarantine as State, LeaderMessageVerdict, LeaderOfTerm, PeerStateComparison,
    RaftEntryId, RaftLogComparison, RaftLogIdReader,
};
use blockraft_primitives::{NodeId, node_number_from_raft_id};
use parking_lot::{Mutex, MutexGuard};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use tokio::sync::Notify;

/// Tracks whether this member is quarantined: it neither votes nor acknowledges entries, because a
/// leader has contradicted its committed entries.
#[derive(Debug)]
pub(crate) struct SharedMemberQuarantine {
    log_cache: Arc<Mutex<RaftLogCache>>,
    /// The application's applied position at startup. The log's commit mark may be behind it.
    applied_at_start: Option<LogId>,
    state: Mutex<State>,
    /// Wakes the [`MemberQuarantineReviewTask`] when this member enters the quarantine.
    entered: Notify,
}

impl SharedMemberQuarantine {
    pub(crate) fn new(
        log_cache: Arc<Mutex<RaftLogCache>>,
        applied_at_start: Option<LogId>,
        is_active: bool,
    ) -> Self {
        let state = Mutex::new(State::new(is_active));
        Self { log_cache, applied_at_start, state, entered: Notify::new() }
    }

    pub(crate) fn is_active(&self) -> bool {
        self.state.lock().is_active()
    }

    pub(crate) fn contradicted_by(&self) -> BTreeSet<NodeId> {
        self.state.lock().contradicting_voters().clone()
    }

    pub(crate) fn set_relations(&self, relations: BTreeMap<NodeId, PeerStateComparison>) {
        self.state.lock().set_peer_state_comparisons(relations);
    }

    /// Checks the message of a leader whose log holds `ids`, and enters the quarantine if it
    /// contradicts this member.
    pub(crate) fn admit_leader_message(
        &self,
        vote: &Vote,
        ids: impl Iterator<Item = LogId>,
    ) -> LeaderMessageVerdict {
        let leader = LeaderOfTerm { term: vote.leader_id.term, node: vote.leader_id.voted_for };
        let mut state = self.state.lock();
        let rival = state.conflicting_leader();
        let admission = state.check_leader_message(&self.lock_log(), leader, ids.map(to_entry_id));
        if state.conflicting_leader() != rival {
            tracing::error!(
                term = leader.term,
                "TWO CHAINS: the log of the leader, node {}, conflicts with entries that this member has committed; \
                 this member will not vote or acknowledge entries until a majority confirms one of the logs. Make sure \
                 that all members are running",
                node_number_from_raft_id(leader.node)
            );
            self.entered.notify_one();
        }
        admission
    }

    /// Returns whether this member may vote for `candidate`.
    pub(crate) fn may_vote_for(&self, candidate: NodeId) -> bool {
        self.state.lock().may_vote_for(candidate)
    }

    /// Compares a peer's log fingerprint, a sample of its committed entry ids, with the local log.
    pub(crate) fn compare_fingerprint(&self, fingerprint: &[RaftEntryId]) -> RaftLogComparison {
        self.lock_log().compare_fingerprint(fingerprint)
    }

    fn log_fingerprint(&self) -> Vec<RaftEntryId> {
        self.lock_log().fingerprint()
    }

    fn lock_log(&self) -> LockedRaftLogView<'_> {
        LockedRaftLogView { cache: self.log_cache.lock(), applied_at_start: self.applied_at_start }
    }
}

/// The error for a request that is refused because this member is quarantined (a leader has
/// contradicted its committed entries).
pub(crate) fn quarantine_error() -> PeerHandlerError {
    PeerHandlerError(
        "this member refuses Raft requests, because its committed log entries conflict with a \
         leader's log"
            .to_owned(),
    )
}

struct LockedRaftLogView<'a> {
    cache: MutexGuard<'a, RaftLogCache>,
    applied_at_start: Option<LogId>,
}

impl RaftLogIdReader for LockedRaftLogView<'_> {
    fn voted_term(&self) -> Option<u64> {
        self.cache.vote.map(|vote| vote.leader_id.term)
    }

    fn last_purged(&self) -> Option<RaftEntryId> {
        self.cache.last_purged_id().map(to_entry_id)
    }

    fn last_committed(&self) -> Option<RaftEntryId> {
        self.cache
            .committed
            .max(self.cache.last_purged_id())
            .max(self.applied_at_start)
            .map(to_entry_id)
    }

    fn last_entry(&self) -> Option<RaftEntryId> {
        self.cache.last_log_id().max(self.cache.last_purged_id()).map(to_entry_id)
    }

    fn id_at(&self, index: u64) -> Option<RaftEntryId> {
        self.cache.log_id_at(index).map(to_entry_id)
    }

    fn first_entry_of_term(&self, index: u64) -> Option<RaftEntryId> {
        self.cache.term_start(index).map(to_entry_id)
    }
}

fn to_entry_id(id: LogId) -> RaftEntryId {
    RaftEntryId { term: **id.committed_leader_id(), index: id.index }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        RaftLogDevice,
        codec::{encode_entry, encode_postcard},
        log::load_log_cache_with_terms,
        tests::MemoryLog,
        types::{CommittedLeaderId, EntryPayload, RaftEntry},
    };
    use alloy_primitives::hex;
    use blockraft_storage::RaftLogRecord;

    fn id(term: u64, index: u64) -> LogId {
        LogId::new(CommittedLeaderId::new(term), index)
    }

    /// A member in term 4 whose entries have the terms 1, 1, 2, 2, 2, 4, 4, 4, and are committed up
    /// to index 6.
    fn member() -> SharedMemberQuarantine {
        let log = MemoryLog::default();
        for (index, term) in (0..).zip([1, 1, 2, 2, 2, 4, 4, 4]) {
            let entry = RaftEntry { log_id: id(term, index), payload: EntryPayload::Blank };
            log.append(&[RaftLogRecord { index, bytes: encode_entry(&entry) }]).unwrap();
        }
        log.save_vote(&encode_postcard(&Vote::new_committed(4, 1))).unwrap();
        let cache = load_log_cache_with_terms(&log).unwrap();
        SharedMemberQuarantine::new(Arc::new(Mutex::new(cache)), Some(id(4, 6)), false)
    }

    #[test]
    fn follower_fences_itself_only_if_the_current_leader_contradicts_a_committed_entry() {
        use LeaderMessageVerdict::{Accept, ObserveVoteOnly};
        for (claim, term, held, expected) in [
            ("a committed entry", 5, id(2, 3), Accept),
            ("the last committed entry", 5, id(4, 6), Accept),
            ("another uncommitted entry", 5, id(5, 7), Accept),
            ("a later term at a committed index", 5, id(5, 6), ObserveVoteOnly),
            ("a reused term that starts earlier", 4, id(4, 3), ObserveVoteOnly),
            ("an earlier term at a committed index", 5, id(1, 2), ObserveVoteOnly),
            ("an earlier term behind the committed entries", 5, id(2, 9), ObserveVoteOnly),
            ("a deposed leader", 3, id(3, 5), Accept),
        ] {
            let member = member();
            let admission =
                member.admit_leader_message(&Vote::new_committed(term, 2), [held].into_iter());
            assert_eq!(admission, expected, "{claim}");
            let next = member.admit_leader_message(&Vote::new_committed(9, 3), [].into_iter());
            assert_eq!((next, member.may_vote_for(3)), (expected, expected == Accept), "{claim}");
        }
    }

    #[test]
    fn member_with_diverged_state_is_rejected_despite_equal_log_ids() {
        let member = member();
        member.set_relations(
            [(2, PeerStateComparison::Diverged), (3, PeerStateComparison::Unknown)].into(),
        );
        assert_eq!((member.may_vote_for(2), member.may_vote_for(3)), (false, true));
        let admission =
            member.admit_leader_message(&Vote::new_committed(4, 2), [id(4, 6)].into_iter());
        assert_eq!(admission, LeaderMessageVerdict::ObserveVoteOnly);
    }

    #[test]
    fn raft_log_divergence_check_accepts_only_stored_entries_or_valid_continuations() {
        let member = member();
        let id = |term, index| RaftEntryId { term, index };
        let fingerprint = member.log_fingerprint();
        assert_eq!(fingerprint, [id(2, 4), id(4, 5), id(4, 6)]);
        assert_eq!(member.compare_fingerprint(&fingerprint), RaftLogComparison::Agrees);
        assert_eq!(
            member.compare_fingerprint(&[id(2, 3), id(4, 4), id(4, 6)]),
            RaftLogComparison::Contradicts
        );
        assert_eq!(member.compare_fingerprint(&[id(2, 9)]), RaftLogComparison::Contradicts);
        assert_eq!(member.compare_fingerprint(&[id(4, 9)]), RaftLogComparison::Agrees);
        assert_eq!(
            member.compare_fingerprint(&[id(4, 6), id(5, 7)]),
            RaftLogComparison::Agrees,
            "7 is uncommitted"
        );
        assert_eq!(
            member.compare_fingerprint(&[id(4, 5), id(5, 6)]),
            RaftLogComparison::Contradicts
        );
        // These bytes travel between members.
        assert_eq!(hex::encode(encode_postcard(&fingerprint)), "03020404050406");
        let responses =
            [RaftLogComparison::Agrees, RaftLogComparison::Contradicts, RaftLogComparison::Purged];
        assert_eq!(hex::encode(encode_postcard(&responses)), "000102");
    }
}
