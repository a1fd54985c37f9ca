//! The views of the simulated Raft that the `membership` crate decides on, and the operations that
//! recovery scenarios need.

use super::{Message, Raft, SILENCE_MS};
use crate::{members::Members, rng::Rng};
use blockraft_membership::{EntryId, LogView, Member, MemberStatus, MembershipView};
use blockraft_primitives::NodeId;
use std::rc::Rc;

impl Raft {
    /// Returns the status of every member.
    pub(crate) fn statuses(&self, now: u64) -> Vec<MemberStatus> {
        let status = |id| MemberStatus {
            id,
            member: Member::default(),
            voter: self.members().is_voter(id),
            matched_index: if id == self.id {
                Some(self.synced)
            } else {
                self.matched.get(&id).copied()
            },
            answers: Some(self.is_present(id, now)),
        };
        self.members().all().into_iter().map(status).collect()
    }

    /// Returns this member's view of the membership, given its [`Self::statuses`].
    pub(crate) fn view<'a>(&self, members: &'a [MemberStatus]) -> MembershipView<'a> {
        MembershipView {
            id: self.id,
            term: self.term,
            leader: self.leader,
            last_log_index: Some(self.last_index()),
            is_changing: self.members().voters.len() > 1,
            members,
        }
    }

    pub(super) fn is_present(&self, id: NodeId, now: u64) -> bool {
        id == self.id || self.heard_at.get(&id).is_some_and(|at| now - at < SILENCE_MS)
    }

    /// Returns whether this member leads, and has recently received messages from a quorum.
    pub(crate) fn has_quorum(&self, now: u64) -> bool {
        self.is_leader() && self.members().is_quorum(|id| self.is_present(id, now))
    }

    /// Returns whether the next tick starts an election.
    pub(crate) fn is_election_due(&self, now: u64) -> bool {
        !self.is_leader() && self.members().is_voter(self.id) && now >= self.election_at
    }

    /// Records the leader of `term` without accepting its entries.
    pub(crate) fn observe_leader(&mut self, leader: NodeId, term: u64, now: u64, rng: &mut Rng) {
        if term >= self.term {
            self.follow(term, Some(leader));
            self.reset_election(now, rng);
        } else {
            self.send(leader, Message::Appended { matches: false, index: 0 });
        }
    }

    /// Replaces the log by that of a cluster of one, which continues a backup at `(index, term)`.
    pub(crate) fn restore(&mut self, position: (u64, u64)) {
        self.wipe();
        self.term = position.1;
        self.on_snapshot(position, Rc::new(Members::founders([self.id])));
    }
}

impl Message {
    /// Returns the ids of the log entries that a leader's message refers to, or `None` for other
    /// messages.
    pub(crate) fn leader_ids(&self) -> Option<Vec<EntryId>> {
        match self {
            Self::Append { prev_index, prev_term, entries, .. } => {
                let terms = std::iter::once(*prev_term).chain(entries.iter().map(|it| it.term));
                Some(
                    terms.zip(*prev_index..).map(|(term, index)| EntryId { term, index }).collect(),
                )
            }
            Self::Offer { index, term } => Some(vec![EntryId { term: *term, index: *index }]),
            _ => None,
        }
    }
}

impl LogView for Raft {
    fn voted_term(&self) -> Option<u64> {
        Some(self.term)
    }

    fn purged(&self) -> Option<EntryId> {
        self.id_at(self.base.0)
    }

    fn committed(&self) -> Option<EntryId> {
        self.id_at(self.commit)
    }

    fn last(&self) -> Option<EntryId> {
        self.id_at(self.last_index())
    }

    fn id_at(&self, index: u64) -> Option<EntryId> {
        Some(EntryId { term: self.term_at(index)?, index })
    }

    fn term_start(&self, index: u64) -> Option<EntryId> {
        let term = self.entry(index)?.term;
        let offset = self.entries.iter().position(|entry| entry.term == term)?;
        self.id_at(self.base.0 + 1 + offset as u64)
    }
}
