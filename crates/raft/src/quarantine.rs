//! Quarantine of a member whose history contradicts its leader's.
//!
//! A leader that was elected from rolled-back disks can lack committed entries. openraft assumes that this never happens, and would
//! append the leader's entries after the contradicting ones. A member that finds such a contradiction cannot tell which side is
//! right. It acknowledges nothing, grants no vote and does not campaign, but still learns which member leads.
//!
//! The quarantine is stored with the log. It ends when a majority of the voters confirms this member's history ([`review`]), or
//! when the log is replaced.

mod review;

pub(crate) use review::Review;

use crate::{
    HandlerError,
    log::LogCache,
    types::{LogId, Vote},
};
use blockraft_primitives::{NodeId, node_number};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, sync::Arc};
use tokio::sync::Notify;

/// Another member's application state in relation to this member's.
///
/// Rolled-back disks can reuse a term, so equal log ids do not prove equal entries. Only the application can tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StateRelation {
    /// One state continues the other.
    Same,
    /// The states come from different entries.
    Differs,
    /// The member responds, but the states cannot be compared at present.
    Unknown,
}

/// The treatment of a leader's message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// Raft handles the message.
    Follow,
    /// Raft sees only the leader's vote, and the message is refused.
    Observe,
    /// The message is refused unseen, so that the leader's lease expires. A majority has confirmed this member against it.
    Ignore,
}

/// A log in relation to another member's committed entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LogMatch {
    /// The log holds them, or ends before them without a contradiction.
    Agrees,
    /// The log has other entries.
    Contradicts,
    /// The log does not reach back to them.
    Purged,
}

/// The quarantine state of this member.
#[derive(Debug)]
pub(crate) struct Quarantine {
    log: Arc<Mutex<LogCache>>,
    /// The application's position at the start. The log's commit mark may be behind it.
    applied_at_start: Option<LogId>,
    state: Mutex<State>,
    /// Wakes the [`Review`].
    entered: Notify,
}

#[derive(Debug, Default)]
struct State {
    is_active: bool,
    /// The vote of the last leader that contradicted this member.
    rival: Option<Vote>,
    /// See [`crate::RaftStatus::outvoted_by`].
    outvoted_by: Option<NodeId>,
    /// The application's latest comparisons. Silent members are absent.
    relations: BTreeMap<NodeId, StateRelation>,
}

impl Quarantine {
    pub(crate) fn new(
        log: Arc<Mutex<LogCache>>,
        applied_at_start: Option<LogId>,
        is_active: bool,
    ) -> Self {
        let state = Mutex::new(State { is_active, ..State::default() });
        Self { log, applied_at_start, state, entered: Notify::new() }
    }

    pub(crate) fn is_active(&self) -> bool {
        self.state.lock().is_active
    }

    pub(crate) fn outvoted_by(&self) -> Option<NodeId> {
        self.state.lock().outvoted_by
    }

    pub(crate) fn set_relations(&self, relations: BTreeMap<NodeId, StateRelation>) {
        self.state.lock().relations = relations;
    }

    /// Checks the message of a leader whose log holds `ids`, and enters the quarantine if it contradicts this member.
    pub(crate) fn admit(&self, vote: &Vote, mut ids: impl Iterator<Item = LogId>) -> Admission {
        let (term, leader) = (vote.leader_id.term, vote.leader_id.voted_for);
        let (is_deposed, contradiction) = {
            let log = self.log.lock();
            let committed = self.committed(&log);
            let voted = log.vote.map(|own| own.leader_id.term);
            let own_term = voted.max(committed.map(|id| **id.committed_leader_id()));
            let found = committed.and_then(|at| ids.find(|id| contradicts(&log, at, *id)));
            (Some(term) < own_term, found)
        };
        let mut state = self.state.lock();
        // A deposed leader may lack committed entries, and Raft rejects it by its vote.
        if !is_deposed {
            if !state.is_active && state.rival == Some(*vote) {
                return Admission::Ignore;
            }
            let differs = state.relations.get(&leader) == Some(&StateRelation::Differs);
            if (differs || contradiction.is_some()) && state.rival != Some(*vote) {
                tracing::error!(
                    term,
                    index = contradiction.map(|id| id.index),
                    "TWO CHAINS: node {} leads, and contradicts what this member has committed: this member neither \
                     acknowledges nor votes until a majority has decided",
                    node_number(leader)
                );
                (state.is_active, state.rival) = (true, Some(*vote));
                self.entered.notify_one();
            }
        }
        if state.is_active { Admission::Observe } else { Admission::Follow }
    }

    /// Whether this member may vote for `candidate`.
    pub(crate) fn may_vote_for(&self, candidate: NodeId) -> bool {
        let state = self.state.lock();
        !state.is_active && state.relations.get(&candidate) != Some(&StateRelation::Differs)
    }

    /// Compares another member's [`Self::fingerprint`] with this log.
    pub(crate) fn compare(&self, fingerprint: &[LogId]) -> LogMatch {
        let log = self.log.lock();
        let differs = |id: &LogId| match log.last().filter(|last| last.index < id.index) {
            Some(last) => last > *id,
            None => log.id_at(id.index).is_some_and(|own| own != *id),
        };
        let is_purged = |id: &LogId| log.purged().is_some_and(|purged| id.index < purged.index);
        if fingerprint.iter().any(differs) {
            LogMatch::Contradicts
        } else if fingerprint.last().is_some_and(is_purged) {
            LogMatch::Purged
        } else {
            LogMatch::Agrees
        }
    }

    /// Returns the last committed id, preceded by the ids on both sides of the start of its term. A reused term seldom starts at
    /// the same index.
    fn fingerprint(&self) -> Vec<LogId> {
        let log = self.log.lock();
        let Some(committed) = self.committed(&log) else { return Vec::new() };
        let start = log.term_start(committed.index);
        let before = start.and_then(|start| log.id_at(start.index.checked_sub(1)?));
        before.into_iter().chain(start).chain([committed]).collect()
    }

    fn committed(&self, log: &LogCache) -> Option<LogId> {
        log.committed.max(log.purged()).max(self.applied_at_start)
    }
}

/// The error for a request that the quarantine refuses.
pub(crate) fn refusal() -> HandlerError {
    HandlerError("its committed entries contradict a leader's log".to_owned())
}

/// Whether a log that holds `id` cannot also hold this log's entries up to `committed`.
fn contradicts(log: &LogCache, committed: LogId, id: LogId) -> bool {
    // Ids are ordered by term first, and ascend within a log.
    match id.index <= committed.index {
        true => id > committed || log.id_at(id.index).is_some_and(|own| own != id),
        false => id < committed,
    }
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

    /// A member in term 4 whose entries have the terms 1, 1, 2, 2, 2, 4, 4, 4, and are committed up to index 6.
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
    fn only_a_current_leader_that_contradicts_a_committed_entry_causes_a_quarantine() {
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
    fn a_member_with_another_state_is_refused_although_its_log_ids_are_equal() {
        let member = member();
        member.set_relations([(2, StateRelation::Differs), (3, StateRelation::Unknown)].into());
        assert_eq!((member.may_vote_for(2), member.may_vote_for(3)), (false, true));
        let admission = member.admit(&Vote::new_committed(4, 2), [id(4, 6)].into_iter());
        assert_eq!(admission, Admission::Observe);
    }

    #[test]
    fn a_log_confirms_only_entries_that_it_holds_or_may_continue_with() {
        let member = member();
        let own = member.fingerprint();
        assert_eq!(own, [id(2, 4), id(4, 5), id(4, 6)]);
        assert_eq!(member.compare(&own), LogMatch::Agrees);
        assert_eq!(member.compare(&[id(2, 3), id(4, 4), id(4, 6)]), LogMatch::Contradicts);
        assert_eq!(member.compare(&[id(2, 9)]), LogMatch::Contradicts);
        assert_eq!(member.compare(&[id(4, 9)]), LogMatch::Agrees);
        // These bytes travel between members.
        assert_eq!(hex::encode(encode(&own)), "03020404050406");
        let responses = [LogMatch::Agrees, LogMatch::Contradicts, LogMatch::Purged];
        assert_eq!(hex::encode(encode(&responses)), "000102");
    }
}
