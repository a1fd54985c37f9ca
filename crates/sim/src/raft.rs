//! A minimal Raft that reproduces the failure modes of a real one: terms and elections, quorum
//! commit, entries of a deposed leader that are lost or survive, an unsynced log tail, followers
//! that catch up by state transfer, and membership changes. Like openraft, it elects a sole voter
//! immediately.
//!
//! It replaces openraft and is not itself under test. The invariants `one_leader_per_term` and
//! `pools_equal` check its safety.

mod inspect;

use crate::{members::Members, rng::Rng};
use alloy_primitives::Bytes;
use blockraft_primitives::{NodeId, node_number, raft_id};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt,
    rc::Rc,
};

/// The maximum number of entries in one append message. It is small, so that a node that catches up
/// passes through old memberships.
const APPEND_ENTRY_COUNT_MAX: usize = 8;
const HEARTBEAT_MS: u64 = 40;
const ELECTION_MS: std::ops::RangeInclusive<u64> = 150..=300;
/// A member that has been silent for this long may have lost its log.
const SILENCE_MS: u64 = 400;

/// A log entry. An empty payload marks a leader's first entry or a membership change.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) term: u64,
    pub(crate) payload: Bytes,
    members: Option<Rc<Members>>,
}

#[derive(Clone, Debug)]
pub(crate) enum Message {
    Campaign {
        last_term: u64,
        last_index: u64,
    },
    Vote {
        granted: bool,
    },
    Append {
        prev_index: u64,
        prev_term: u64,
        entries: Vec<Entry>,
        commit: u64,
    },
    /// The response to an append. `index` is the follower's durable index on a match, and the index
    /// to retry from otherwise.
    Appended {
        matches: bool,
        index: u64,
    },
    /// The leader's log is compacted up to `index`, so the follower must pull the state.
    Offer {
        index: u64,
        term: u64,
    },
    /// Transfers leadership to the receiver.
    TakeOver,
    /// Announces a node that has no log, so that the leader can add it.
    Introduction,
}

#[derive(Clone, Debug)]
pub(crate) enum Output {
    Send {
        to: NodeId,
        message: Message,
    },
    /// The log has new entries that must be synced to disk.
    Sync,
    /// Role, term or known leader changed.
    Role,
}

/// The number of machines in the largest simulated cluster.
pub(crate) const MACHINE_COUNT_MAX: u64 = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Follower,
    Candidate,
    Leader,
}

#[derive(Clone, Debug)]
pub(crate) struct Raft {
    id: NodeId,
    /// The number of logs that this machine has lost, from which its next Raft id is derived.
    logs_lost: u64,
    // Durable.
    term: u64,
    voted_for: Option<NodeId>,
    /// Index and term of the last compacted entry.
    base: (u64, u64),
    base_members: Rc<Members>,
    entries: VecDeque<Entry>,
    synced: u64,
    // Volatile.
    /// Index and content of the last membership in the log, committed or not.
    members: (u64, Rc<Members>),
    role: Role,
    leader: Option<NodeId>,
    commit: u64,
    /// The last index up to which the log is known to match the leader's.
    verified: u64,
    votes: BTreeSet<NodeId>,
    next: BTreeMap<NodeId, u64>,
    matched: BTreeMap<NodeId, u64>,
    heard_at: BTreeMap<NodeId, u64>,
    newcomers: BTreeSet<NodeId>,
    election_at: u64,
    heartbeat_at: u64,
    pub(crate) out: Vec<Output>,
    /// The payload of this member's first entry as a leader.
    pub(crate) first_entry: Bytes,
    /// The entries that conflicts have removed from the log.
    pub(crate) truncated: Vec<Entry>,
}

impl fmt::Display for Raft {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { role, id, term, commit, members: (index, members), .. } = self;
        let last = (self.last_index(), self.last_term());
        write!(
            f,
            "{role:?} {id} in term {term}, {members:?} since {index}, last {last:?}, commit {commit}"
        )
    }
}

impl Raft {
    /// Creates a member, whose log is empty unless it bootstraps the cluster.
    pub(crate) fn new(id: NodeId, initial_members: Option<Members>) -> Self {
        let bootstrap_entry =
            |members| Entry { term: 0, payload: Bytes::new(), members: Some(Rc::new(members)) };
        let entries: VecDeque<Entry> = initial_members.map(bootstrap_entry).into_iter().collect();
        let mut raft = Self {
            id,
            logs_lost: 0,
            term: 0,
            voted_for: None,
            base: (0, 0),
            base_members: Rc::default(),
            synced: entries.len() as u64,
            entries,
            members: Default::default(),
            role: Role::Follower,
            leader: None,
            commit: 0,
            verified: 0,
            votes: BTreeSet::new(),
            next: BTreeMap::new(),
            matched: BTreeMap::new(),
            heard_at: BTreeMap::new(),
            newcomers: BTreeSet::new(),
            election_at: 0,
            heartbeat_at: 0,
            out: Vec::new(),
            first_entry: Bytes::new(),
            truncated: Vec::new(),
        };
        raft.read_members();
        raft
    }

    /// Simulates the loss of the disk. A Raft id belongs to one log, so the member gets a new id.
    pub(crate) fn wipe(&mut self) {
        let logs_lost = self.logs_lost + 1;
        let id = raft_id(node_number(self.id), logs_lost).expect("machines are few");
        *self = Self { logs_lost, ..Self::new(id, None) };
    }

    pub(crate) fn id(&self) -> NodeId {
        self.id
    }

    pub(crate) fn members(&self) -> &Members {
        &self.members.1
    }

    /// Returns the membership that is in effect at a log index.
    pub(crate) fn members_at(&self, index: u64) -> Rc<Members> {
        let entry_count = index.saturating_sub(self.base.0) as usize;
        let newest =
            self.entries.iter().take(entry_count).rev().find_map(|entry| entry.members.clone());
        newest.unwrap_or_else(|| self.base_members.clone())
    }

    fn read_members(&mut self) {
        let newest = self.entries.iter().rposition(|entry| entry.members.is_some());
        let index = newest.map_or(self.base.0, |offset| self.base.0 + 1 + offset as u64);
        self.members = (index, self.members_at(index));
    }

    pub(crate) fn term(&self) -> u64 {
        self.term
    }

    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.role == Role::Leader
    }

    pub(crate) fn last_index(&self) -> u64 {
        self.base.0 + self.entries.len() as u64
    }

    pub(crate) fn base_index(&self) -> u64 {
        self.base.0
    }

    /// Returns the index of the last entry that may be applied: it is committed, and durable on
    /// this member.
    pub(crate) fn apply_limit(&self) -> u64 {
        self.commit.min(self.synced)
    }

    pub(crate) fn entry(&self, index: u64) -> Option<&Entry> {
        self.entries.get(index.checked_sub(self.base.0 + 1)? as usize)
    }

    fn term_at(&self, index: u64) -> Option<u64> {
        if index == self.base.0 { Some(self.base.1) } else { self.entry(index).map(|e| e.term) }
    }

    fn peers(&self) -> impl Iterator<Item = NodeId> + use<> {
        let id = self.id;
        self.members().all().into_iter().filter(move |peer| *peer != id)
    }

    fn send(&mut self, to: NodeId, message: Message) {
        self.out.push(Output::Send { to, message });
    }

    /// Simulates a crash, which truncates the unsynced tail of the log at a random index.
    pub(crate) fn crash(&mut self, rng: &mut Rng) {
        let surviving_index = rng.within(self.synced..=self.last_index());
        self.entries.truncate((surviving_index - self.base.0) as usize);
        self.synced = surviving_index;
        self.read_members();
    }

    /// Restarts the process on a state machine that was persisted at `stored`.
    pub(crate) fn restart(&mut self, stored: (u64, u64), now: u64, rng: &mut Rng) {
        if stored.0 > self.last_index() {
            self.base = stored;
            self.entries.clear();
            self.synced = stored.0;
        }
        self.role = Role::Follower;
        self.leader = None;
        self.commit = stored.0;
        self.verified = stored.0;
        self.out.clear();
        self.reset_election(now, rng);
    }

    /// Purges the log up to `index`. The persisted state machine must have applied those entries.
    pub(crate) fn compact(&mut self, index: u64) {
        let Some(term) = self.term_at(index) else { return };
        self.base_members = self.members_at(index);
        self.entries.drain(..(index - self.base.0) as usize);
        self.base = (index, term);
    }

    pub(crate) fn reset_election(&mut self, now: u64, rng: &mut Rng) {
        self.election_at = now + rng.within(ELECTION_MS);
    }

    fn follow(&mut self, term: u64, leader: Option<NodeId>) {
        if term > self.term {
            self.term = term;
            self.voted_for = None;
            self.verified = self.commit;
            self.leader = None;
        } else if self.role == Role::Follower && (leader.is_none() || self.leader == leader) {
            return;
        }
        self.role = Role::Follower;
        self.leader = leader.or_else(|| self.leader.filter(|leader| *leader != self.id));
        self.out.push(Output::Role);
    }

    pub(crate) fn tick(&mut self, now: u64, rng: &mut Rng) {
        if self.role == Role::Leader {
            if now >= self.heartbeat_at {
                self.heartbeat_at = now + HEARTBEAT_MS;
                self.replicate();
                self.update_members(now);
            }
        } else if self.members().all().is_empty() || self.is_left_out(now) {
            if now >= self.heartbeat_at {
                self.heartbeat_at = now + HEARTBEAT_MS;
                // Addressed to machines, because their Raft ids are unknown.
                (0..MACHINE_COUNT_MAX)
                    .for_each(|machine| self.send(machine, Message::Introduction));
            }
        } else if self.members().is_sole_voter(self.id)
            || self.members().is_voter(self.id) && now >= self.election_at
        {
            self.campaign(now, rng);
        }
    }

    /// Returns whether this node believes that it is a member but no leader contacts it, because
    /// the entry that added it was lost. A real leader still finds it, at the address of its
    /// previous id.
    fn is_left_out(&self, now: u64) -> bool {
        !self.members().is_voter(self.id) && now >= self.election_at
    }

    /// Proposes the next membership change, once the previous one is committed.
    fn update_members(&mut self, now: u64) {
        let is_settled =
            self.members.0 <= self.commit && self.term_at(self.commit) == Some(self.term);
        if !is_settled {
            return;
        }
        let members = self.statuses(now);
        let newcomers = self.newcomers.iter().copied().filter(|id| self.is_present(*id, now));
        let next = self.members().next(&self.view(&members), newcomers);
        if let Some(next) = next {
            self.log(Bytes::new(), Some(Rc::new(next)));
        }
    }

    fn campaign(&mut self, now: u64, rng: &mut Rng) {
        self.term += 1;
        self.role = Role::Candidate;
        self.leader = None;
        self.voted_for = Some(self.id);
        self.votes = BTreeSet::from([self.id]);
        self.reset_election(now, rng);
        self.out.push(Output::Role);
        let last_index = self.last_index();
        let last_term = self.last_term();
        if self.members().is_quorum(|id| id == self.id) {
            return self.lead(now);
        }
        for peer in self.peers() {
            self.send(peer, Message::Campaign { last_term, last_index });
        }
    }

    fn last_term(&self) -> u64 {
        self.entries.back().map_or(self.base.1, |entry| entry.term)
    }

    fn lead(&mut self, now: u64) {
        self.role = Role::Leader;
        self.leader = Some(self.id);
        self.next.clear();
        self.matched.clear();
        self.heard_at = self.peers().map(|peer| (peer, now)).collect();
        self.heartbeat_at = now + HEARTBEAT_MS;
        self.append(self.first_entry.clone());
        self.out.push(Output::Role);
    }

    /// Appends an entry to the log of a leader, and returns its index.
    pub(crate) fn append(&mut self, payload: Bytes) -> u64 {
        self.log(payload, None)
    }

    fn log(&mut self, payload: Bytes, members: Option<Rc<Members>>) -> u64 {
        self.entries.push_back(Entry { term: self.term, payload, members });
        self.read_members();
        self.out.push(Output::Sync);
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
        let prev_index = *self.next.entry(peer).or_insert(end) - 1;
        let Some(prev_term) = self.term_at(prev_index) else {
            return self.send(peer, Message::Offer { index: self.base.0, term: self.base.1 });
        };
        let skip = (prev_index - self.base.0) as usize;
        let entries = self.entries.iter().skip(skip).take(APPEND_ENTRY_COUNT_MAX).cloned();
        let entries = entries.collect();
        let commit = self.commit;
        self.send(peer, Message::Append { prev_index, prev_term, entries, commit });
    }

    /// Handles the completion of a log sync.
    pub(crate) fn on_sync(&mut self) {
        self.synced = self.last_index();
        match (self.role, self.leader) {
            (Role::Leader, _) => self.advance_commit(),
            (Role::Follower, Some(leader)) => self.acknowledge(leader),
            _ => {}
        }
    }

    fn acknowledge(&mut self, leader: NodeId) {
        let index = self.verified.min(self.synced);
        self.send(leader, Message::Appended { matches: true, index });
    }

    fn advance_commit(&mut self) {
        let durable = |id| {
            if id == self.id {
                self.synced
            } else {
                self.matched.get(&id).copied().unwrap_or_default()
            }
        };
        let quorum_index_of = |voters: &BTreeSet<NodeId>| {
            let mut durable: Vec<u64> = voters.iter().map(|id| durable(*id)).collect();
            durable.sort_unstable();
            durable[(durable.len() - 1) / 2]
        };
        let quorum = self.members().voters.iter().map(quorum_index_of).min().unwrap_or_default();
        if quorum > self.commit && self.term_at(quorum) == Some(self.term) {
            self.commit = quorum;
        }
    }

    /// Transfers leadership to the voter among `successors` that has the longest log.
    pub(crate) fn hand_over(&mut self, successors: &BTreeSet<NodeId>) {
        let is_eligible = |peer| self.members().is_voter(peer) && successors.contains(&peer);
        let voters = self.matched.iter().filter(|(peer, _)| is_eligible(**peer));
        let best = voters.max_by_key(|(peer, index)| (**index, **peer));
        if self.role == Role::Leader
            && let Some((&peer, _)) = best
        {
            self.send(peer, Message::TakeOver);
        }
    }

    /// Handles a message that was sent in `term`.
    pub(crate) fn receive(
        &mut self,
        from: NodeId,
        term: u64,
        message: Message,
        now: u64,
        rng: &mut Rng,
    ) {
        self.heard_at.insert(from, now);
        if matches!(message, Message::Introduction) {
            self.newcomers.insert(from);
            return;
        }
        if term > self.term {
            self.follow(term, None);
        }
        let is_current_term = term == self.term;
        match message {
            Message::Campaign { last_term, last_index } => {
                let granted = is_current_term
                    && self.voted_for.is_none_or(|voted| voted == from)
                    && (last_term, last_index) >= (self.last_term(), self.last_index());
                if granted {
                    self.voted_for = Some(from);
                    self.reset_election(now, rng);
                }
                self.send(from, Message::Vote { granted });
            }
            Message::Vote { granted } => {
                if is_current_term && granted && self.role == Role::Candidate {
                    self.votes.insert(from);
                    if self.members().is_quorum(|id| self.votes.contains(&id)) {
                        self.lead(now);
                    }
                }
            }
            Message::Append { prev_index, prev_term, entries, commit } => {
                if !is_current_term {
                    // The response informs the sender of the newer term.
                    return self.send(from, Message::Appended { matches: false, index: 0 });
                }
                self.follow(term, Some(from));
                self.reset_election(now, rng);
                self.append_entries(from, prev_index, prev_term, entries, commit);
            }
            Message::Appended { matches, index } => {
                if is_current_term && self.role == Role::Leader {
                    self.on_append_reply(from, matches, index);
                }
            }
            Message::Introduction => {}
            Message::Offer { .. } => {
                if is_current_term {
                    self.follow(term, Some(from));
                    self.reset_election(now, rng);
                }
            }
            Message::TakeOver => {
                if is_current_term && self.role == Role::Follower {
                    self.campaign(now, rng);
                }
            }
        }
    }

    fn append_entries(
        &mut self,
        leader: NodeId,
        prev_index: u64,
        prev_term: u64,
        entries: Vec<Entry>,
        commit: u64,
    ) {
        // Entries up to the base are committed, so they match the leader's.
        if prev_index > self.base.0 && self.term_at(prev_index) != Some(prev_term) {
            let index = self.last_index().min(prev_index - 1);
            return self.send(leader, Message::Appended { matches: false, index });
        }
        let end = prev_index + entries.len() as u64;
        for (index, entry) in (prev_index + 1..).zip(entries) {
            match self.term_at(index) {
                _ if index <= self.base.0 => continue,
                Some(term) if term == entry.term => continue,
                Some(_) => {
                    self.truncated.extend(self.entries.drain((index - self.base.0 - 1) as usize..));
                    self.synced = self.synced.min(index - 1);
                }
                None => {}
            }
            self.entries.push_back(entry);
            self.out.push(Output::Sync);
        }
        self.read_members();
        self.verified = self.verified.max(end.min(self.last_index()));
        self.commit = self.commit.max(commit.min(self.verified));
        self.acknowledge(leader);
    }

    fn on_append_reply(&mut self, from: NodeId, matches: bool, index: u64) {
        let end = self.last_index() + 1;
        // Pulled state may be ahead of a deposed leader.
        let index = index.min(end - 1);
        let next = self.next.get(&from).copied().unwrap_or(end);
        let matched = self.matched.get(&from).copied().unwrap_or_default();
        if matches {
            self.matched.insert(from, matched.max(index));
            let next = next.max(index + 1);
            self.next.insert(from, next);
            self.advance_commit();
            if next <= self.last_index() && next > matched + 1 {
                self.replicate_to(from);
            }
        } else {
            self.next.insert(from, (index + 1).min(next).max(matched + 1));
            self.replicate_to(from);
        }
    }

    /// Updates the log after the state machine was replaced by a snapshot at `(index, term)` with
    /// these members.
    pub(crate) fn on_snapshot(&mut self, position: (u64, u64), members: Rc<Members>) {
        let (index, term) = position;
        if self.term_at(index) == Some(term) {
            self.compact(index);
        } else {
            // Like openraft, it truncates a log that conflicts with the snapshot, and purges a
            // shorter one.
            if index <= self.last_index() {
                let committed = self.commit.saturating_sub(self.base.0) as usize;
                self.truncated.extend(self.entries.iter().skip(committed).cloned());
            }
            self.entries.clear();
            self.base = (index, term);
            self.base_members = members;
        }
        self.read_members();
        self.synced = self.synced.min(self.last_index()).max(index);
    }

    /// Records that all entries up to `index` are committed and applied here.
    pub(crate) fn mark_applied(&mut self, index: u64) {
        self.commit = self.commit.max(index);
        self.verified = self.verified.max(index);
        if self.role == Role::Follower
            && let Some(leader) = self.leader
        {
            self.acknowledge(leader);
        }
    }
}
