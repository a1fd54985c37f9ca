//! The views of the simulated Raft that the `membership` crate decides on, and the operations that
//! recovery scenarios need.

use super::{MEMBER_CONTACT_TIMEOUT_MS, SimulatedRaft, SimulatedRaftMessage};
use crate::{raft_membership::SimulatedRaftMembership, rng::SeededRng};
use blockraft_membership::{
    MemberAddresses, MembershipView, RaftEntryId, RaftLogIdReader, RaftMemberStatus,
};
use blockraft_primitives::NodeId;
use std::rc::Rc;

impl SimulatedRaft {
    /// Returns the status of every member.
    pub(crate) fn member_statuses(&self, now: u64) -> Vec<RaftMemberStatus> {
        let status = |id| RaftMemberStatus {
            id,
            addresses: MemberAddresses::default(),
            is_voter: self.members().is_voter(id),
            matched_index: if id == self.id {
                Some(self.synced_index)
            } else {
                self.match_index.get(&id).copied()
            },
            is_responsive: Some(self.has_recent_contact(id, now)),
        };
        self.members().all_ids().into_iter().map(status).collect()
    }

    /// Returns this member's view of the membership, given its [`Self::member_statuses`].
    pub(crate) fn membership_view<'a>(
        &self,
        members: &'a [RaftMemberStatus],
    ) -> MembershipView<'a> {
        MembershipView {
            local_id: self.id,
            term: self.term,
            leader: self.leader,
            last_log_index: Some(self.last_index()),
            is_joint_consensus: self.members().voters.len() > 1,
            members,
        }
    }

    pub(super) fn has_recent_contact(&self, id: NodeId, now: u64) -> bool {
        id == self.id
            || self.last_contact_at.get(&id).is_some_and(|at| now - at < MEMBER_CONTACT_TIMEOUT_MS)
    }

    /// Returns whether this member leads, and has recently received messages from a quorum.
    pub(crate) fn has_quorum(&self, now: u64) -> bool {
        self.is_leader() && self.members().is_quorum(|id| self.has_recent_contact(id, now))
    }

    /// Returns whether the next tick starts an election.
    pub(crate) fn is_election_due(&self, now: u64) -> bool {
        !self.is_leader() && self.members().is_voter(self.id) && now >= self.election_deadline
    }

    /// Records the leader of `term` without accepting its entries.
    pub(crate) fn observe_leader(
        &mut self,
        leader: NodeId,
        term: u64,
        now: u64,
        rng: &mut SeededRng,
    ) {
        if term >= self.term {
            self.become_follower(term, Some(leader));
            self.reset_election_timer(now, rng);
        } else {
            self.send(leader, SimulatedRaftMessage::AppendResponse { matches: false, index: 0 });
        }
    }

    /// Replaces the Raft log by that of a single-member cluster, which continues a backup at
    /// `(index, term)`.
    pub(crate) fn restore_from_backup(&mut self, position: (u64, u64)) {
        self.wipe_log();
        self.term = position.1;
        self.on_snapshot_installed(
            position,
            Rc::new(SimulatedRaftMembership::with_initial_voters([self.id])),
        );
    }
}

impl SimulatedRaftMessage {
    /// Returns the ids of the log entries that a leader's message refers to, or `None` for other
    /// messages.
    pub(crate) fn leader_entry_ids(&self) -> Option<Vec<RaftEntryId>> {
        match self {
            Self::AppendRequest { prev_index, prev_term, entries, .. } => {
                let terms = std::iter::once(*prev_term).chain(entries.iter().map(|it| it.term));
                Some(
                    terms
                        .zip(*prev_index..)
                        .map(|(term, index)| RaftEntryId { term, index })
                        .collect(),
                )
            }
            Self::StateTransferOffer { index, term } => {
                Some(vec![RaftEntryId { term: *term, index: *index }])
            }
            _ => None,
        }
    }
}

impl RaftLogIdReader for SimulatedRaft {
    fn voted_term(&self) -> Option<u64> {
        Some(self.term)
    }

    fn last_purged(&self) -> Option<RaftEntryId> {
        self.id_at(self.last_purged.0)
    }

    fn last_committed(&self) -> Option<RaftEntryId> {
        self.id_at(self.commit_index)
    }

    fn last_entry(&self) -> Option<RaftEntryId> {
        self.id_at(self.last_index())
    }

    fn id_at(&self, index: u64) -> Option<RaftEntryId> {
        Some(RaftEntryId { term: self.term_at(index)?, index })
    }

    fn first_entry_of_term(&self, index: u64) -> Option<RaftEntryId> {
        let term = self.entry(index)?.term;
        let offset = self.entries.iter().position(|entry| entry.term == term)?;
        self.id_at(self.last_purged.0 + 1 + offset as u64)
    }
}
