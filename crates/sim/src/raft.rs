//! A minimal Raft that reproduces the failure modes of a real one: terms and elections, quorum
//! commit, entries of a deposed leader that are lost or survive, an unsynced log tail, followers
//! that catch up by state transfer, and membership changes. Like openraft, it elects a sole voter
//! immediately.
//!
//! It replaces openraft and is not itself under test. The invariants `one_leader_per_term` and
//! `pools_equal` check its safety.

mod membership_views;

use crate::{raft_membership::SimulatedRaftMembership, rng::SeededRng};
use alloy_primitives::Bytes;
use blockraft_primitives::{NodeId, generate_raft_id, node_number_from_raft_id};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt,
    rc::Rc,
};

/// The maximum number of entries in one append message. It is small, so that a node that catches up
/// passes through old memberships.
const APPEND_ENTRY_COUNT_MAX: usize = 8;
const HEARTBEAT_INTERVAL_MS: u64 = 40;
const ELECTION_TIMEOUT_MS: std::ops::RangeInclusive<u64> = 150..=300;
/// A member that has been silent for this long may have lost its log.
const MEMBER_CONTACT_TIMEOUT_MS: u64 = 400;

/// A log entry. An empty payload marks a leader's first entry or a membership change.
#[derive(Clone, Debug)]
pub(crate) struct SimulatedRaftEntry {
    pub(crate) term: u64,
    pub(crate) payload: Bytes,
    members: Option<Rc<SimulatedRaftMembership>>,
}

#[derive(Clone, Debug)]
pub(crate) enum SimulatedRaftMessage {
    VoteRequest {
        last_term: u64,
        last_index: u64,
    },
    VoteResponse {
        granted: bool,
    },
    AppendRequest {
        prev_index: u64,
        prev_term: u64,
        entries: Vec<SimulatedRaftEntry>,
        commit: u64,
    },
    /// The response to an append. `index` is the follower's durable index on a match, and the index
    /// to retry from otherwise.
    AppendResponse {
        matches: bool,
        index: u64,
    },
    /// The leader's log is compacted up to `index`, so the follower needs a state transfer.
    StateTransferOffer {
        index: u64,
        term: u64,
    },
    /// Transfers leadership to the receiver.
    TransferLeadership,
    /// Announces a node that has no log, so that the leader can add it.
    AnnounceEmptyNode,
}

#[derive(Clone, Debug)]
pub(crate) enum SimulatedRaftOutput {
    Send {
        to: NodeId,
        message: SimulatedRaftMessage,
    },
    /// The log has new entries that must be synced to disk.
    SyncLog,
    /// Role, term or known leader changed.
    RoleChanged,
}

/// The number of machines in the largest simulated cluster.
pub(crate) const MACHINE_COUNT_MAX: u64 = 5;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum SimulatedRaftRole {
    #[default]
    Follower,
    Candidate,
    Leader,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct SimulatedRaft {
    id: NodeId,
    /// The number of logs that this machine has lost, from which its next Raft id is derived.
    lost_log_count: u64,
    // Durable.
    term: u64,
    voted_for: Option<NodeId>,
    /// Index and term of the last compacted entry.
    last_purged: (u64, u64),
    members_at_last_purged: Rc<SimulatedRaftMembership>,
    entries: VecDeque<SimulatedRaftEntry>,
    synced_index: u64,
    // Volatile.
    /// The log index and the members of the last membership entry in the log, committed or not.
    members: (u64, Rc<SimulatedRaftMembership>),
    role: SimulatedRaftRole,
    leader: Option<NodeId>,
    commit_index: u64,
    /// The last index up to which the log is known to match the leader's.
    verified_index: u64,
    votes: BTreeSet<NodeId>,
    next_index: BTreeMap<NodeId, u64>,
    match_index: BTreeMap<NodeId, u64>,
    last_contact_at: BTreeMap<NodeId, u64>,
    nodes_without_log: BTreeSet<NodeId>,
    election_deadline: u64,
    next_heartbeat_at: u64,
    pub(crate) outputs: Vec<SimulatedRaftOutput>,
    /// The payload of this member's first entry as a leader.
    pub(crate) first_leader_payload: Bytes,
    /// The entries that Raft has truncated because they conflicted with a leader's log.
    pub(crate) truncated_entries: Vec<SimulatedRaftEntry>,
}

impl fmt::Display for SimulatedRaft {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { role, id, term, commit_index, members: (index, members), .. } = self;
        let last = (self.last_index(), self.last_term());
        write!(
            f,
            "{role:?} {id} in term {term}, {members:?} since {index}, last {last:?}, commit {commit_index}"
        )
    }
}

impl SimulatedRaft {
    /// Creates a member, whose log is empty unless it bootstraps the cluster.
    pub(crate) fn new(id: NodeId, initial_members: Option<SimulatedRaftMembership>) -> Self {
        let bootstrap_entry = |members| SimulatedRaftEntry {
            term: 0,
            payload: Bytes::new(),
            members: Some(Rc::new(members)),
        };
        let entries: VecDeque<SimulatedRaftEntry> =
            initial_members.map(bootstrap_entry).into_iter().collect();
        let mut raft = Self { id, synced_index: entries.len() as u64, entries, ..Self::default() };
        raft.reload_membership();
        raft
    }

    /// Simulates the loss of the disk. A Raft id belongs to one log, so the member gets a new id.
    pub(crate) fn wipe_log(&mut self) {
        let lost_log_count = self.lost_log_count + 1;
        let id = generate_raft_id(node_number_from_raft_id(self.id), lost_log_count)
            .expect("machines are few");
        *self = Self { lost_log_count, ..Self::new(id, None) };
    }

    pub(crate) fn id(&self) -> NodeId {
        self.id
    }

    pub(crate) fn members(&self) -> &SimulatedRaftMembership {
        &self.members.1
    }

    /// Returns the membership that is in effect at a log index.
    pub(crate) fn members_at(&self, index: u64) -> Rc<SimulatedRaftMembership> {
        let entry_count = index.saturating_sub(self.last_purged.0) as usize;
        let newest =
            self.entries.iter().take(entry_count).rev().find_map(|entry| entry.members.clone());
        newest.unwrap_or_else(|| self.members_at_last_purged.clone())
    }

    fn reload_membership(&mut self) {
        let newest = self.entries.iter().rposition(|entry| entry.members.is_some());
        let index =
            newest.map_or(self.last_purged.0, |offset| self.last_purged.0 + 1 + offset as u64);
        self.members = (index, self.members_at(index));
    }

    pub(crate) fn term(&self) -> u64 {
        self.term
    }

    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.role == SimulatedRaftRole::Leader
    }

    pub(crate) fn last_index(&self) -> u64 {
        self.last_purged.0 + self.entries.len() as u64
    }

    pub(crate) fn last_purged_index(&self) -> u64 {
        self.last_purged.0
    }

    /// Returns the index of the last entry that may be applied: it is committed, and durable on
    /// this member.
    pub(crate) fn last_applicable_index(&self) -> u64 {
        self.commit_index.min(self.synced_index)
    }

    pub(crate) fn entry(&self, index: u64) -> Option<&SimulatedRaftEntry> {
        self.entries.get(index.checked_sub(self.last_purged.0 + 1)? as usize)
    }

    fn term_at(&self, index: u64) -> Option<u64> {
        if index == self.last_purged.0 {
            Some(self.last_purged.1)
        } else {
            self.entry(index).map(|e| e.term)
        }
    }

    fn peers(&self) -> impl Iterator<Item = NodeId> + use<> {
        let id = self.id;
        self.members().all_ids().into_iter().filter(move |peer| *peer != id)
    }

    fn send(&mut self, to: NodeId, message: SimulatedRaftMessage) {
        self.outputs.push(SimulatedRaftOutput::Send { to, message });
    }

    /// Simulates a crash, which truncates the unsynced tail of the log at a random index.
    pub(crate) fn crash(&mut self, rng: &mut SeededRng) {
        let surviving_index = rng.next_in_range(self.synced_index..=self.last_index());
        self.entries.truncate((surviving_index - self.last_purged.0) as usize);
        self.synced_index = surviving_index;
        self.reload_membership();
    }

    /// Restarts the process on a state machine that was persisted at `stored`.
    pub(crate) fn restart(&mut self, stored: (u64, u64), now: u64, rng: &mut SeededRng) {
        if stored.0 > self.last_index() {
            self.last_purged = stored;
            self.entries.clear();
            self.synced_index = stored.0;
        }
        self.role = SimulatedRaftRole::Follower;
        self.leader = None;
        self.commit_index = stored.0;
        self.verified_index = stored.0;
        self.outputs.clear();
        self.reset_election_timer(now, rng);
    }

    /// Purges the log up to `index`. The persisted state machine must have applied those entries.
    pub(crate) fn compact(&mut self, index: u64) {
        let Some(term) = self.term_at(index) else { return };
        self.members_at_last_purged = self.members_at(index);
        self.entries.drain(..(index - self.last_purged.0) as usize);
        self.last_purged = (index, term);
    }

    pub(crate) fn reset_election_timer(&mut self, now: u64, rng: &mut SeededRng) {
        self.election_deadline = now + rng.next_in_range(ELECTION_TIMEOUT_MS);
    }

    fn become_follower(&mut self, term: u64, leader: Option<NodeId>) {
        if term > self.term {
            self.term = term;
            self.voted_for = None;
            self.verified_index = self.commit_index;
            self.leader = None;
        } else if self.role == SimulatedRaftRole::Follower
            && (leader.is_none() || self.leader == leader)
        {
            return;
        }
        self.role = SimulatedRaftRole::Follower;
        self.leader = leader.or_else(|| self.leader.filter(|leader| *leader != self.id));
        self.outputs.push(SimulatedRaftOutput::RoleChanged);
    }

    pub(crate) fn tick(&mut self, now: u64, rng: &mut SeededRng) {
        if self.role == SimulatedRaftRole::Leader {
            if now >= self.next_heartbeat_at {
                self.next_heartbeat_at = now + HEARTBEAT_INTERVAL_MS;
                self.replicate();
                self.propose_membership_change(now);
            }
        } else if self.members().all_ids().is_empty() || self.is_orphaned_learner(now) {
            if now >= self.next_heartbeat_at {
                self.next_heartbeat_at = now + HEARTBEAT_INTERVAL_MS;
                // Addressed to machines, because their Raft ids are unknown.
                (0..MACHINE_COUNT_MAX).for_each(|machine| {
                    self.send(machine, SimulatedRaftMessage::AnnounceEmptyNode)
                });
            }
        } else if self.members().is_only_voter(self.id)
            || self.members().is_voter(self.id) && now >= self.election_deadline
        {
            self.campaign(now, rng);
        }
    }

    /// Returns whether this node believes that it is a member but no leader contacts it, because
    /// the entry that added it was lost. A real leader still finds it, at the address of its
    /// previous id.
    fn is_orphaned_learner(&self, now: u64) -> bool {
        !self.members().is_voter(self.id) && now >= self.election_deadline
    }

    /// Proposes the next membership change, once the previous one is committed.
    fn propose_membership_change(&mut self, now: u64) {
        let is_settled = self.members.0 <= self.commit_index
            && self.term_at(self.commit_index) == Some(self.term);
        if !is_settled {
            return;
        }
        let members = self.member_statuses(now);
        let newcomers =
            self.nodes_without_log.iter().copied().filter(|id| self.has_recent_contact(*id, now));
        let next = self.members().next_membership(&self.membership_view(&members), newcomers);
        if let Some(next) = next {
            self.append_as_leader(Bytes::new(), Some(Rc::new(next)));
        }
    }

    fn campaign(&mut self, now: u64, rng: &mut SeededRng) {
        self.term += 1;
        self.role = SimulatedRaftRole::Candidate;
        self.leader = None;
        self.voted_for = Some(self.id);
        self.votes = BTreeSet::from([self.id]);
        self.reset_election_timer(now, rng);
        self.outputs.push(SimulatedRaftOutput::RoleChanged);
        let last_index = self.last_index();
        let last_term = self.last_term();
        if self.members().is_quorum(|id| id == self.id) {
            return self.become_leader(now);
        }
        for peer in self.peers() {
            self.send(peer, SimulatedRaftMessage::VoteRequest { last_term, last_index });
        }
    }

    fn last_term(&self) -> u64 {
        self.entries.back().map_or(self.last_purged.1, |entry| entry.term)
    }

    fn become_leader(&mut self, now: u64) {
        self.role = SimulatedRaftRole::Leader;
        self.leader = Some(self.id);
        self.next_index.clear();
        self.match_index.clear();
        self.last_contact_at = self.peers().map(|peer| (peer, now)).collect();
        self.next_heartbeat_at = now + HEARTBEAT_INTERVAL_MS;
        self.append(self.first_leader_payload.clone());
        self.outputs.push(SimulatedRaftOutput::RoleChanged);
    }

    /// Appends an entry to the log of a leader, and returns its index.
    pub(crate) fn append(&mut self, payload: Bytes) -> u64 {
        self.append_as_leader(payload, None)
    }

    fn append_as_leader(
        &mut self,
        payload: Bytes,
        members: Option<Rc<SimulatedRaftMembership>>,
    ) -> u64 {
        self.entries.push_back(SimulatedRaftEntry { term: self.term, payload, members });
        self.reload_membership();
        self.outputs.push(SimulatedRaftOutput::SyncLog);
        self.replicate();
        self.advance_commit();
        self.last_index()
    }

    fn replicate(&mut self) {
        for peer in self.peers() {
            self.replicate_to(peer);
        }
    }

    fn replicate_to(&mut self, peer: NodeId) {
        let end = self.last_index();
        let prev_index = *self.next_index.entry(peer).or_insert(end) - 1;
        let Some(prev_term) = self.term_at(prev_index) else {
            return self.send(
                peer,
                SimulatedRaftMessage::StateTransferOffer {
                    index: self.last_purged.0,
                    term: self.last_purged.1,
                },
            );
        };
        let skip = (prev_index - self.last_purged.0) as usize;
        let entries = self.entries.iter().skip(skip).take(APPEND_ENTRY_COUNT_MAX).cloned();
        let entries = entries.collect();
        let commit = self.commit_index;
        self.send(
            peer,
            SimulatedRaftMessage::AppendRequest { prev_index, prev_term, entries, commit },
        );
    }

    /// Handles the completion of a log sync.
    pub(crate) fn on_log_synced(&mut self) {
        self.synced_index = self.last_index();
        match (self.role, self.leader) {
            (SimulatedRaftRole::Leader, _) => self.advance_commit(),
            (SimulatedRaftRole::Follower, Some(leader)) => self.acknowledge(leader),
            _ => {}
        }
    }

    fn acknowledge(&mut self, leader: NodeId) {
        let index = self.verified_index.min(self.synced_index);
        self.send(leader, SimulatedRaftMessage::AppendResponse { matches: true, index });
    }

    fn advance_commit(&mut self) {
        let durable = |id| {
            if id == self.id {
                self.synced_index
            } else {
                self.match_index.get(&id).copied().unwrap_or_default()
            }
        };
        let quorum_index_of = |voters: &BTreeSet<NodeId>| {
            let mut durable: Vec<u64> = voters.iter().map(|id| durable(*id)).collect();
            durable.sort_unstable();
            durable[(durable.len() - 1) / 2]
        };
        let quorum = self.members().voters.iter().map(quorum_index_of).min().unwrap_or_default();
        if quorum > self.commit_index && self.term_at(quorum) == Some(self.term) {
            self.commit_index = quorum;
        }
    }

    /// Transfers leadership to the voter among `successors` that has the longest log.
    pub(crate) fn transfer_leadership(&mut self, successors: &BTreeSet<NodeId>) {
        let is_eligible = |peer| self.members().is_voter(peer) && successors.contains(&peer);
        let voters = self.match_index.iter().filter(|(peer, _)| is_eligible(**peer));
        let best = voters.max_by_key(|(peer, index)| (**index, **peer));
        if self.role == SimulatedRaftRole::Leader
            && let Some((&peer, _)) = best
        {
            self.send(peer, SimulatedRaftMessage::TransferLeadership);
        }
    }

    /// Handles a message that was sent in `term`.
    pub(crate) fn receive(
        &mut self,
        from: NodeId,
        term: u64,
        message: SimulatedRaftMessage,
        now: u64,
        rng: &mut SeededRng,
    ) {
        self.last_contact_at.insert(from, now);
        if matches!(message, SimulatedRaftMessage::AnnounceEmptyNode) {
            self.nodes_without_log.insert(from);
            return;
        }
        if term > self.term {
            self.become_follower(term, None);
        }
        let is_current_term = term == self.term;
        match message {
            SimulatedRaftMessage::VoteRequest { last_term, last_index } => {
                let granted = is_current_term
                    && self.voted_for.is_none_or(|voted| voted == from)
                    && (last_term, last_index) >= (self.last_term(), self.last_index());
                if granted {
                    self.voted_for = Some(from);
                    self.reset_election_timer(now, rng);
                }
                self.send(from, SimulatedRaftMessage::VoteResponse { granted });
            }
            SimulatedRaftMessage::VoteResponse { granted } => {
                if is_current_term && granted && self.role == SimulatedRaftRole::Candidate {
                    self.votes.insert(from);
                    if self.members().is_quorum(|id| self.votes.contains(&id)) {
                        self.become_leader(now);
                    }
                }
            }
            SimulatedRaftMessage::AppendRequest { prev_index, prev_term, entries, commit } => {
                if !is_current_term {
                    // The response informs the sender of the newer term.
                    return self.send(
                        from,
                        SimulatedRaftMessage::AppendResponse { matches: false, index: 0 },
                    );
                }
                self.become_follower(term, Some(from));
                self.reset_election_timer(now, rng);
                self.on_append_request(from, prev_index, prev_term, entries, commit);
            }
            SimulatedRaftMessage::AppendResponse { matches, index } => {
                if is_current_term && self.role == SimulatedRaftRole::Leader {
                    self.on_append_response(from, matches, index);
                }
            }
            SimulatedRaftMessage::AnnounceEmptyNode => {}
            SimulatedRaftMessage::StateTransferOffer { .. } => {
                if is_current_term {
                    self.become_follower(term, Some(from));
                    self.reset_election_timer(now, rng);
                }
            }
            SimulatedRaftMessage::TransferLeadership => {
                if is_current_term && self.role == SimulatedRaftRole::Follower {
                    self.campaign(now, rng);
                }
            }
        }
    }

    fn on_append_request(
        &mut self,
        leader: NodeId,
        prev_index: u64,
        prev_term: u64,
        entries: Vec<SimulatedRaftEntry>,
        commit: u64,
    ) {
        // Entries up to the base are committed, so they match the leader's.
        if prev_index > self.last_purged.0 && self.term_at(prev_index) != Some(prev_term) {
            let index = self.last_index().min(prev_index - 1);
            return self
                .send(leader, SimulatedRaftMessage::AppendResponse { matches: false, index });
        }
        let end = prev_index + entries.len() as u64;
        for (index, entry) in (prev_index + 1..).zip(entries) {
            match self.term_at(index) {
                _ if index <= self.last_purged.0 => continue,
                Some(term) if term == entry.term => continue,
                Some(_) => {
                    self.truncated_entries
                        .extend(self.entries.drain((index - self.last_purged.0 - 1) as usize..));
                    self.synced_index = self.synced_index.min(index - 1);
                }
                None => {}
            }
            self.entries.push_back(entry);
            self.outputs.push(SimulatedRaftOutput::SyncLog);
        }
        self.reload_membership();
        self.verified_index = self.verified_index.max(end.min(self.last_index()));
        self.commit_index = self.commit_index.max(commit.min(self.verified_index));
        self.acknowledge(leader);
    }

    fn on_append_response(&mut self, from: NodeId, matches: bool, index: u64) {
        let end = self.last_index() + 1;
        // Pulled state may be ahead of a deposed leader.
        let index = index.min(end - 1);
        let next = self.next_index.get(&from).copied().unwrap_or(end);
        let matched = self.match_index.get(&from).copied().unwrap_or_default();
        if matches {
            self.match_index.insert(from, matched.max(index));
            let next = next.max(index + 1);
            self.next_index.insert(from, next);
            self.advance_commit();
            if next <= self.last_index() && next > matched + 1 {
                self.replicate_to(from);
            }
        } else {
            self.next_index.insert(from, (index + 1).min(next).max(matched + 1));
            self.replicate_to(from);
        }
    }

    /// Updates the log after the state machine was replaced by a snapshot at `(index, term)` with
    /// these members.
    pub(crate) fn on_snapshot_installed(
        &mut self,
        position: (u64, u64),
        members: Rc<SimulatedRaftMembership>,
    ) {
        let (index, term) = position;
        if self.term_at(index) == Some(term) {
            self.compact(index);
        } else {
            // Like openraft, it truncates a log that conflicts with the snapshot, and purges a
            // shorter one.
            if index <= self.last_index() {
                let committed = self.commit_index.saturating_sub(self.last_purged.0) as usize;
                self.truncated_entries.extend(self.entries.iter().skip(committed).cloned());
            }
            self.entries.clear();
            self.last_purged = (index, term);
            self.members_at_last_purged = members;
        }
        self.reload_membership();
        self.synced_index = self.synced_index.min(self.last_index()).max(index);
    }

    /// Records that all entries up to `index` are committed and applied here.
    pub(crate) fn mark_applied(&mut self, index: u64) {
        self.commit_index = self.commit_index.max(index);
        self.verified_index = self.verified_index.max(index);
        if self.role == SimulatedRaftRole::Follower
            && let Some(leader) = self.leader
        {
            self.acknowledge(leader);
        }
    }
}
