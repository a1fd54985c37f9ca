//! Quarantine of a member whose history contradicts its leader's.
//!
//! A leader that was elected from rolled-back disks can lack committed entries. Raft assumes that
//! this never happens, and would append the leader's entries after the contradicting ones. A member
//! that finds such a contradiction cannot tell which side is right. It acknowledges nothing, grants
//! no vote and does not campaign, but still learns which member leads.
//!
//! The quarantine ends when a majority of the voters is compatible with this member's history, or
//! when the log is replaced.

use crate::{MembershipView, PeerStateComparison};
use blockraft_primitives::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The number of periodic checks after which a member whose history no majority has confirmed
/// leaves quarantine (and acknowledges entries again), if no voter contradicts it and the
/// responding voters form a majority only with it.
const QUARANTINE_RELEASE_REVIEW_COUNT: u32 = 40;

/// The id of a log entry. Ids are ordered by term first, and ascend within a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RaftEntryId {
    /// The term of the leader that wrote the entry.
    pub term: u64,
    /// The entry's index.
    pub index: u64,
}

/// A Raft leader's id, together with the term in which it leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderOfTerm {
    /// The Raft term in which the node leads.
    pub term: u64,
    /// The leader's Raft id.
    pub node: NodeId,
}

/// How a member handles a Raft message from a leader, depending on its quarantine state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderMessageVerdict {
    /// The leader's message is passed to Raft as usual.
    Accept,
    /// Raft sees only the leader's vote, and the message is refused.
    ObserveVoteOnly,
    /// The message is refused without reaching Raft, so that the leader's lease expires. A majority
    /// has confirmed this member against that leader, or the leader's chain is invalid.
    Ignore,
}

/// The result of comparing a Raft log with another member's committed entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RaftLogComparison {
    /// The log holds the committed entries, or may still receive them.
    Agrees,
    /// The log has different entries in place of the committed ones.
    Contradicts,
    /// The log has been purged past the committed entries, so they cannot be compared.
    Purged,
}

/// Read access to the entry ids of a member's Raft log.
pub trait RaftLogIdReader {
    /// Returns the term of the member's vote.
    fn voted_term(&self) -> Option<u64>;
    /// Returns the last entry that was dropped from the start of the log.
    fn last_purged(&self) -> Option<RaftEntryId>;
    /// Returns the last entry that is known to be committed.
    fn last_committed(&self) -> Option<RaftEntryId>;
    /// Returns the id of the last log entry.
    fn last_entry(&self) -> Option<RaftEntryId>;
    /// Returns the id at an index, from the purged entry to the last one.
    fn id_at(&self, index: u64) -> Option<RaftEntryId>;
    /// Returns the first known entry of the term of the entry at `index`, if that entry is in the
    /// log.
    fn first_entry_of_term(&self, index: u64) -> Option<RaftEntryId>;

    /// Returns the last committed id, preceded by the ids on both sides of the start of its term. A
    /// reused term seldom starts at the same index.
    fn fingerprint(&self) -> Vec<RaftEntryId> {
        let Some(committed) = self.last_committed() else { return Vec::new() };
        let start = self.first_entry_of_term(committed.index);
        let before = start.and_then(|start| self.id_at(start.index.checked_sub(1)?));
        before.into_iter().chain(start).chain([committed]).collect()
    }

    /// Compares another member's [`Self::fingerprint`] with this log.
    fn compare_fingerprint(&self, fingerprint: &[RaftEntryId]) -> RaftLogComparison {
        let (Some(peer_committed), Some(last)) = (fingerprint.last(), self.last_entry()) else {
            return RaftLogComparison::Agrees;
        };
        // A member that is merely behind may hold uncommitted entries of a deposed leader, which
        // Raft will overwrite.
        let end = if last.term < peer_committed.term { self.last_committed() } else { Some(last) };
        if end.is_some_and(|end| fingerprint.iter().any(|id| entry_contradicts_log(self, end, *id)))
        {
            RaftLogComparison::Contradicts
        } else if self.last_purged().is_some_and(|purged| peer_committed.index < purged.index) {
            RaftLogComparison::Purged
        } else {
            RaftLogComparison::Agrees
        }
    }
}

/// The state of a member's quarantine, in which it refuses entries because its history contradicts
/// the leader's. The caller stores [`Self::is_active`] with the log.
#[derive(Debug, Default)]
pub struct DivergedMemberQuarantine {
    is_active: bool,
    conflicting_leader: Option<LeaderOfTerm>,
    contradicting_voters: BTreeSet<NodeId>,
    /// The voters whose logs contradicted this member's in the last periodic check. Electing one
    /// would only restart the quarantine.
    voters_with_conflicting_logs: BTreeSet<NodeId>,
    /// The number of consecutive quarantine checks in which no voter contradicted this member's
    /// history, and the others were no majority without it.
    reviews_needed_for_majority: u32,
    /// The latest result of comparing each peer's chain with this member's. Unresponsive peers are
    /// absent.
    relations: BTreeMap<NodeId, PeerStateComparison>,
}

impl DivergedMemberQuarantine {
    /// Creates a member's quarantine state at startup, from the stored flag that says whether it
    /// was in quarantine.
    pub fn new(is_active: bool) -> Self {
        Self { is_active, ..Self::default() }
    }

    /// Returns whether the member is in quarantine: it refuses entries because its history
    /// contradicts a leader's.
    pub fn is_active(&self) -> bool {
        self.is_active
    }

    /// Returns the last leader that contradicted this member, until it is deposed or agrees again.
    pub fn conflicting_leader(&self) -> Option<LeaderOfTerm> {
        self.conflicting_leader
    }

    /// Returns whether [`Self::review`] must be called periodically.
    pub fn needs_review(&self) -> bool {
        self.is_active
            || self.conflicting_leader.is_some()
            || !self.voters_with_conflicting_logs.is_empty()
    }

    /// Returns the voters whose history contradicted this member's in the last periodic check. It
    /// is empty without a quarantine or a conflicting leader.
    pub fn contradicting_voters(&self) -> &BTreeSet<NodeId> {
        &self.contradicting_voters
    }

    /// Stores the latest results of comparing the other members' chains with this member's.
    pub fn set_peer_state_comparisons(&mut self, relations: BTreeMap<NodeId, PeerStateComparison>) {
        self.relations = relations;
    }

    /// Checks the message of a leader whose log holds `ids`, and enters the quarantine if it
    /// contradicts this member.
    pub fn check_leader_message(
        &mut self,
        log: &impl RaftLogIdReader,
        leader: LeaderOfTerm,
        mut ids: impl Iterator<Item = RaftEntryId>,
    ) -> LeaderMessageVerdict {
        let committed = log.last_committed();
        // A deposed leader may lack committed entries, and Raft rejects it by its term.
        if Some(leader.term) >= log.voted_term().max(committed.map(|id| id.term)) {
            let is_invalid =
                self.relations.get(&leader.node) == Some(&PeerStateComparison::InvalidStateRoot);
            if !self.is_active && (is_invalid || self.conflicting_leader == Some(leader)) {
                return LeaderMessageVerdict::Ignore;
            }
            if self.has_peer_diverged(leader.node)
                || committed.is_some_and(|end| ids.any(|id| entry_contradicts_log(log, end, id)))
            {
                self.is_active = true;
                self.conflicting_leader = Some(leader);
            }
        }
        if self.is_active {
            LeaderMessageVerdict::ObserveVoteOnly
        } else {
            LeaderMessageVerdict::Accept
        }
    }

    /// Returns whether this member may vote for `candidate`.
    pub fn may_vote_for(&self, candidate: NodeId) -> bool {
        !self.is_active
            && !self.has_peer_diverged(candidate)
            && !self.voters_with_conflicting_logs.contains(&candidate)
    }

    /// Ends or resumes the quarantine, given the other voters' comparisons of their logs with this
    /// member's committed entry ids.
    pub fn review(
        &mut self,
        view: &MembershipView<'_>,
        responses: &BTreeMap<NodeId, RaftLogComparison>,
    ) {
        let verdict = |id| {
            if id == view.local_id {
                Some(true)
            } else {
                voter_confirms_history(*responses.get(&id)?, *self.relations.get(&id)?)
            }
        };
        let conflicting_voters =
            view.voters().filter(|id| responses.get(id) == Some(&RaftLogComparison::Contradicts));
        self.voters_with_conflicting_logs = conflicting_voters.collect();
        // Voters that can neither confirm nor refute this member must not keep it out of a majority
        // that needs it.
        let is_needed = self.conflicting_leader.is_none()
            && self.voters_with_conflicting_logs.is_empty()
            && !view.voters().any(|id| self.has_peer_diverged(id))
            && view.holds_for_majority(|id| verdict(id).is_some())
            && !view.holds_for_majority(|id| {
                responses.contains_key(&id) || self.relations.contains_key(&id)
            });
        self.reviews_needed_for_majority =
            if is_needed && self.is_active { self.reviews_needed_for_majority + 1 } else { 0 };
        if self.reviews_needed_for_majority >= QUARANTINE_RELEASE_REVIEW_COUNT
            || view.holds_for_majority(|id| verdict(id) == Some(true))
        {
            self.is_active = false;
        } else if self.conflicting_leader.is_some()
            && view.holds_for_majority(|id| verdict(id) == Some(false))
        {
            // A voter that was far behind confirms any history, and may have continued with that of
            // the conflicting leader since.
            self.is_active = true;
        }
        self.conflicting_leader
            .take_if(|rival| rival.term < view.term || verdict(rival.node) == Some(true));
        let is_disputed = self.is_active || self.conflicting_leader.is_some();
        let against = view.voters().filter(|id| is_disputed && verdict(*id) == Some(false));
        self.contradicting_voters = against.collect();
    }

    fn has_peer_diverged(&self, peer: NodeId) -> bool {
        matches!(
            self.relations.get(&peer),
            Some(PeerStateComparison::Diverged | PeerStateComparison::InvalidStateRoot)
        )
    }
}

/// Returns whether a voter is compatible with this member's history, or `None` if it counts for
/// neither side.
fn voter_confirms_history(log: RaftLogComparison, state: PeerStateComparison) -> Option<bool> {
    match (log, state) {
        (RaftLogComparison::Contradicts, _)
        | (_, PeerStateComparison::Diverged | PeerStateComparison::InvalidStateRoot) => Some(false),
        (_, PeerStateComparison::Behind) => None,
        (RaftLogComparison::Agrees, _) => Some(true),
        // A state transfer would replace this member's chain, so the voter must have its head.
        (RaftLogComparison::Purged, _) => Some(state == PeerStateComparison::Compatible),
    }
}

/// Returns whether a log that holds `id` cannot also hold the entries of `log` up to `end`.
fn entry_contradicts_log(
    log: &(impl RaftLogIdReader + ?Sized),
    end: RaftEntryId,
    id: RaftEntryId,
) -> bool {
    if id.index <= end.index {
        id > end || log.id_at(id.index).is_some_and(|local| local != id)
    } else {
        id < end
    }
}
