//! Applies the [quarantine rules](blockraft_membership::Quarantine) to openraft's log and messages.
//! [`review_task`] persists the quarantine and polls the voters.

mod review;

pub(crate) use review::Review;

use crate::{
    HandlerError,
    log::LogCache,
    types::{LogId, Vote},
};
use blockraft_membership::{
    Admission, EntryId, LeaderId, LogMatch, LogView, Quarantine as State, StateRelation,
};
use blockraft_primitives::{NodeId, node_number};
use parking_lot::{Mutex, MutexGuard};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use tokio::sync::Notify;

/// The quarantine state of this member.
#[derive(Debug)]
pub(crate) struct Quarantine {
    log: Arc<Mutex<LogCache>>,
    /// The application's applied position at startup. The log's commit mark may be behind it.
    applied_at_start: Option<LogId>,
    state: Mutex<State>,
    /// Wakes the [`Review`] when this member enters the quarantine.
    entered: Notify,
}

impl Quarantine {
    pub(crate) fn new(
        log: Arc<Mutex<LogCache>>,
        applied_at_start: Option<LogId>,
        is_active: bool,
    ) -> Self {
        let state = Mutex::new(State::new(is_active));
        Self { log, applied_at_start, state, entered: Notify::new() }
    }

    pub(crate) fn is_active(&self) -> bool {
        self.state.lock().is_active()
    }

    pub(crate) fn contradicted_by(&self) -> BTreeSet<NodeId> {
        self.state.lock().contradicted_by().clone()
    }

    pub(crate) fn set_relations(&self, relations: BTreeMap<NodeId, StateRelation>) {
        self.state.lock().set_relations(relations);
    }

    /// Checks the message of a leader whose log holds `ids`, and enters the quarantine if it
    /// contradicts this member.
    pub(crate) fn admit(&self, vote: &Vote, ids: impl Iterator<Item = LogId>) -> Admission {
        let leader = LeaderId { term: vote.leader_id.term, node: vote.leader_id.voted_for };
        let mut state = self.state.lock();
        let rival = state.rival();
        let admission = state.admit(&self.log(), leader, ids.map(entry_id));
        if state.rival() != rival {
            tracing::error!(
                term = leader.term,
                "TWO CHAINS: the log of the leader, node {}, conflicts with entries that this member has committed; \
                 this member will not vote or acknowledge entries until a majority confirms one of the logs. Make sure \
                 that all members are running",
                node_number(leader.node)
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
    pub(crate) fn compare(&self, fingerprint: &[EntryId]) -> LogMatch {
        self.log().compare(fingerprint)
    }

    fn fingerprint(&self) -> Vec<EntryId> {
        self.log().fingerprint()
    }

    fn log(&self) -> LockedLog<'_> {
        LockedLog { cache: self.log.lock(), applied_at_start: self.applied_at_start }
    }
}

/// The error for a request that the quarantine refuses.
pub(crate) fn refusal() -> HandlerError {
    HandlerError("its committed entries contradict a leader's log".to_owned())
}

struct LockedLog<'a> {
    cache: MutexGuard<'a, LogCache>,
    applied_at_start: Option<LogId>,
}

impl LogView for LockedLog<'_> {
    fn voted_term(&self) -> Option<u64> {
        self.cache.vote.map(|vote| vote.leader_id.term)
    }

    fn purged(&self) -> Option<EntryId> {
        self.cache.purged().map(entry_id)
    }

    fn committed(&self) -> Option<EntryId> {
        self.cache.committed.max(self.cache.purged()).max(self.applied_at_start).map(entry_id)
    }

    fn last(&self) -> Option<EntryId> {
        self.cache.last().max(self.cache.purged()).map(entry_id)
    }

    fn id_at(&self, index: u64) -> Option<EntryId> {
        self.cache.id_at(index).map(entry_id)
    }

    fn term_start(&self, index: u64) -> Option<EntryId> {
        self.cache.term_start(index).map(entry_id)
    }
}

fn entry_id(id: LogId) -> EntryId {
    EntryId { term: **id.committed_leader_id(), index: id.index }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        LogDevice,
        codec::{encode, encode_entry},
        log::open_cache_with_terms,
        tests::MemoryLog,
        types::{CommittedLeaderId, Entry, EntryPayload},
    };
    use alloy_primitives::hex;
    use blockraft_storage::LogRecord;

    fn id(term: u64, index: u64) -> LogId {
        LogId::new(CommittedLeaderId::new(term), index)
    }

    /// A member in term 4 whose entries have the terms 1, 1, 2, 2, 2, 4, 4, 4, and are committed up
    /// to index 6.
    fn member() -> Quarantine {
        let log = MemoryLog::default();
        for (index, term) in (0..).zip([1, 1, 2, 2, 2, 4, 4, 4]) {
            let entry = Entry { log_id: id(term, index), payload: EntryPayload::Blank };
            log.append(&[LogRecord { index, bytes: encode_entry(&entry) }]).unwrap();
        }
        log.save_vote(&encode(&Vote::new_committed(4, 1))).unwrap();
        let cache = open_cache_with_terms(&log).unwrap();
        Quarantine::new(Arc::new(Mutex::new(cache)), Some(id(4, 6)), false)
    }

    #[test]
    fn follower_fences_itself_only_if_the_current_leader_contradicts_a_committed_entry() {
        use Admission::{Follow, Observe};
        for (claim, term, held, expected) in [
            ("a committed entry", 5, id(2, 3), Follow),
            ("the last committed entry", 5, id(4, 6), Follow),
            ("another uncommitted entry", 5, id(5, 7), Follow),
            ("a later term at a committed index", 5, id(5, 6), Observe),
            ("a reused term that starts earlier", 4, id(4, 3), Observe),
            ("an earlier term at a committed index", 5, id(1, 2), Observe),
            ("an earlier term behind the committed entries", 5, id(2, 9), Observe),
            ("a deposed leader", 3, id(3, 5), Follow),
        ] {
            let member = member();
            let admission = member.admit(&Vote::new_committed(term, 2), [held].into_iter());
            assert_eq!(admission, expected, "{claim}");
            let next = member.admit(&Vote::new_committed(9, 3), [].into_iter());
            assert_eq!((next, member.may_vote_for(3)), (expected, expected == Follow), "{claim}");
        }
    }

    #[test]
    fn member_with_diverged_state_is_rejected_despite_equal_log_ids() {
        let member = member();
        member.set_relations([(2, StateRelation::Differs), (3, StateRelation::Unknown)].into());
        assert_eq!((member.may_vote_for(2), member.may_vote_for(3)), (false, true));
        let admission = member.admit(&Vote::new_committed(4, 2), [id(4, 6)].into_iter());
        assert_eq!(admission, Admission::Observe);
    }

    #[test]
    fn raft_log_divergence_check_accepts_only_stored_entries_or_valid_continuations() {
        let member = member();
        let id = |term, index| EntryId { term, index };
        let fingerprint = member.fingerprint();
        assert_eq!(fingerprint, [id(2, 4), id(4, 5), id(4, 6)]);
        assert_eq!(member.compare(&fingerprint), LogMatch::Agrees);
        assert_eq!(member.compare(&[id(2, 3), id(4, 4), id(4, 6)]), LogMatch::Contradicts);
        assert_eq!(member.compare(&[id(2, 9)]), LogMatch::Contradicts);
        assert_eq!(member.compare(&[id(4, 9)]), LogMatch::Agrees);
        assert_eq!(member.compare(&[id(4, 6), id(5, 7)]), LogMatch::Agrees, "7 is uncommitted");
        assert_eq!(member.compare(&[id(4, 5), id(5, 6)]), LogMatch::Contradicts);
        // These bytes travel between members.
        assert_eq!(hex::encode(encode(&fingerprint)), "03020404050406");
        let responses = [LogMatch::Agrees, LogMatch::Contradicts, LogMatch::Purged];
        assert_eq!(hex::encode(encode(&responses)), "000102");
    }
}
