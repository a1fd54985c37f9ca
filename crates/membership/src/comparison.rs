//! Compares this member's chain with those of the others.
//!
//! Raft keeps chains equal only if no disk loses data and no leader applies a wrong block. Members
//! therefore probe each other continuously. Each relation follows from the peer's latest response
//! alone, and is dropped when the peer is silent.
//!
//! - A member whose chain is not its leader's is not ready, and enters
//!   [quarantine](crate::Quarantine).
//! - While any voter has another chain, a member leads only if a majority is compatible with its
//!   own.
//! - If a leader contradicts a member in two consecutive rounds, an [`Inquiry`] decides whether the
//!   member abandons its chain.

use crate::{ChainPoint, ChainReport, Inquiry, Journal, LeadershipDigest, MembershipView};
use alloy_primitives::B256;
use blockraft_primitives::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// The number of rounds after which a leader that still leads is known to have a majority without
/// this member.
const OUTLASTING_ROUND_COUNT: u32 = 8;

/// Another member's application state compared with this member's.
///
/// Rolled-back disks can reuse a term, so equal log ids do not prove equal entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StateRelation {
    /// One state continues the other.
    Same,
    /// The states come from different entries.
    Differs,
    /// This member has pulled the peer's chain, and has found a wrong state root in it.
    Invalid,
    /// The member is merely behind, and a leader that contradicts this one may still bring it up to
    /// date.
    Behind,
    /// The member responds, but the states cannot be compared at present.
    Unknown,
}

/// The context of a probe, which is needed to evaluate its response.
#[derive(Clone, Copy, Debug)]
pub struct Query {
    /// This member's head and log index when the probe was sent. The probe requests the peer's head
    /// at that index, and the peer's block at that height.
    pub point: ChainPoint,
    /// A point that is at least a round old, so that the published status of every voter that
    /// acknowledged it includes it.
    committed: ChainPoint,
    sequence: u64,
}

/// The status of this member's chain when the response to a probe arrives.
#[derive(Debug)]
pub struct LocalChain<'a> {
    /// This member's heads after its recent log entries.
    pub journal: &'a mut Journal,
    /// The head and applied log index in this member's store.
    pub stored: ChainPoint,
    /// The hash of the local block at the height of the peer's head, if there is one.
    pub hash_at_peer_head: Option<B256>,
    /// Whether the chain can unwind blocks.
    pub can_unwind: bool,
    /// The digest of this member's leadership table, unless that is empty.
    pub leaderships: Option<LeadershipDigest>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Relation {
    Unknown,
    /// One chain continues the other. Their equality is verified up to this log index.
    Same {
        index: u64,
    },
    /// The chains differ at this height or below.
    Differs {
        number: u64,
    },
}

/// A peer's latest chain report, with its probe and the result of comparing it.
#[derive(Debug)]
struct Observation {
    query: Query,
    report: ChainReport,
    relation: Relation,
}

/// Detects divergence by comparing the chains of the responding members with this member's.
#[derive(Debug, Default)]
pub struct Comparison {
    peers: BTreeMap<NodeId, Observation>,
    query_count: u64,
    /// This member's points at the end of the last two rounds, the older one first.
    round_ends: [ChainPoint; 2],
    /// The points of the leaders that contradicted this member in the last round, each with its
    /// number of such rounds in a row.
    rivals: BTreeMap<NodeId, (ChainPoint, u32)>,
    /// A leader that differed at this member's index, but is followed by voters that do not
    /// contradict this member. A revert has removed the difference since, or those voters have
    /// skipped it by a state transfer. Only catching up can show which.
    tolerated: Option<NodeId>,
    /// The donors of invalid chains, each with the invalid block and this member's log index at the
    /// time.
    refuted: BTreeMap<NodeId, (u64, u64)>,
}

impl Comparison {
    /// Starts a probe of a peer's chain. `point` is this member's current head and log index.
    pub fn query(&mut self, point: ChainPoint) -> Query {
        self.query_count += 1;
        Query { point, committed: self.round_ends[0], sequence: self.query_count }
    }

    /// Evaluates a response, unless the response to a later probe has overtaken it.
    pub fn observe(
        &mut self,
        view: &MembershipView<'_>,
        peer: NodeId,
        query: Query,
        report: ChainReport,
        local: LocalChain<'_>,
    ) {
        if self.peers.get(&peer).is_some_and(|last| last.query.sequence > query.sequence) {
            return;
        }
        // A state transfer may have brought entries of a later term than the known leader's.
        let is_current = local.stored.exact.is_none_or(|(term, _)| term <= view.term);
        let leads = report.leads && view.leader == Some(peer) && is_current;
        if leads && local.stored.index == query.point.index && local.stored.hash == query.point.hash
        {
            local.journal.settle(local.stored, report.last_log_index);
        }
        // No entry is half applied at the end of a log. The reported end may lag briefly, so two
        // responses must agree.
        let is_idle = report.last_log_index == report.point.index
            && self.peers.get(&peer).is_some_and(|last| last.report.point == report.point);
        // A leader's log holds every committed entry.
        let relation = if leads && report.last_log_index < query.committed.index {
            Relation::Differs { number: query.committed.number }
        } else {
            relate(&query.point, &report, is_idle, local)
        };
        self.peers.insert(peer, Observation { query, report, relation });
    }

    /// Records that block `number` of a donor's chain has a wrong state root. The finding holds
    /// while this member stays at log index `index`.
    pub fn refute(&mut self, donor: NodeId, number: u64, index: u64) {
        self.refuted.insert(donor, (number, index));
    }

    /// Drops the relation of a peer that has not responded.
    pub fn forget(&mut self, peer: NodeId) {
        self.peers.remove(&peer);
    }

    /// Concludes a round in which all members were probed, while this member is at `local_point`.
    /// `contradicted_by` is the result of
    /// [`Quarantine::contradicted_by`](crate::Quarantine::contradicted_by). Returns the inquiry to
    /// perform, if one is due.
    pub fn end_round(
        &mut self,
        view: &MembershipView<'_>,
        contradicted_by: &BTreeSet<NodeId>,
        local_point: ChainPoint,
    ) -> Option<Inquiry> {
        self.peers.retain(|id, _| view.members.iter().any(|member| member.id == *id));
        self.refuted.retain(|_, (_, index)| *index == local_point.index);
        self.round_ends = [self.round_ends[1], local_point];
        let differing = self.peers.keys().filter(|id| self.difference(**id).is_some());
        let contradicting: BTreeSet<_> = differing.chain(contradicted_by).copied().collect();
        // A member in quarantine misses changes of the membership. Any peer then stands in for a
        // leader that it cannot probe.
        let is_leader_unknown =
            view.leader.is_some_and(|id| view.members.iter().all(|it| it.id != id));
        let conflicting_leaders = self.peers.iter().filter(|(id, peer)| {
            (peer.report.leads || is_leader_unknown) && contradicting.contains(*id)
        });
        let rounds = |id| self.rivals.get(id).map_or(1, |(_, rounds)| rounds.saturating_add(1));
        let conflicting_leaders: BTreeMap<_, _> =
            conflicting_leaders.map(|(id, peer)| (*id, (peer.report.point, rounds(id)))).collect();
        let earlier = std::mem::replace(&mut self.rivals, conflicting_leaders);
        self.tolerated = None;
        let (leader, (point, rounds)) =
            earlier.into_iter().find(|(id, _)| self.rivals.contains_key(id))?;

        // A voter that has not reached the leader's point is merely behind, and counts for neither
        // side.
        let caught_up = view.voters().filter(|id| {
            self.peers.get(id).is_some_and(|peer| peer.report.point.index >= point.index)
        });
        let (witnesses, others): (BTreeSet<_>, BTreeSet<_>) = caught_up.partition(|id| {
            let Observation { query, report, .. } = &self.peers[id];
            contradicting.contains(id) || report.last_log_index < query.committed.index
        });
        let is_undecided = !others.is_empty() && !view.is_majority(|id| witnesses.contains(&id));
        if is_undecided && rounds >= OUTLASTING_ROUND_COUNT && point.index > local_point.index {
            self.tolerated = self.peers[&leader].report.leads.then_some(leader);
        }
        let leaderships = self.peers[&leader].report.leaderships;
        Some(Inquiry { leader, point, witnesses, leaderships })
    }

    /// Returns the relation of each responding peer's state to this member's. The quarantine and
    /// Raft's votes are based on it.
    pub fn state_relations(&self) -> BTreeMap<NodeId, StateRelation> {
        // The wait is bounded, because a lagging member may be able to catch up only from this one.
        let awaits_catch_up = self.peers.iter().any(|(id, peer)| {
            let rounds = self.rivals.get(id).map(|(_, rounds)| *rounds);
            peer.report.leads
                && rounds.map_or_else(
                    || self.difference(*id).is_some(),
                    |rounds| rounds < OUTLASTING_ROUND_COUNT,
                )
        });
        let state = |id, peer: &Observation| match peer.relation {
            _ if self.tolerated == Some(id) => StateRelation::Same,
            Relation::Differs { .. } => StateRelation::Differs,
            _ if self.refuted.contains_key(&id) => StateRelation::Invalid,
            _ if awaits_catch_up && peer.report.point.index < peer.query.point.index => {
                StateRelation::Behind
            }
            Relation::Same { .. } => StateRelation::Same,
            Relation::Unknown => StateRelation::Unknown,
        };
        self.peers.iter().map(|(id, peer)| (*id, state(*id, peer))).collect()
    }

    /// Returns whether a majority of the voters has recently had this member's chain. Releases up
    /// to 0.3.0 act on it.
    pub fn is_confirmed(&self, view: &MembershipView<'_>) -> bool {
        self.has_majority(view, self.round_ends[0].index)
    }

    /// Returns the leader and the height at which its chain differs, if it does.
    pub fn differing_leader(&self, view: &MembershipView<'_>) -> Option<(NodeId, u64)> {
        view.leader.and_then(|leader| Some((leader, self.difference(leader)?)))
    }

    /// Returns a voter with another chain and the height at which it differs, unless a majority has
    /// this member's chain.
    pub fn contested_by(&self, view: &MembershipView<'_>) -> Option<(NodeId, u64)> {
        let differing = view.voters().find_map(|voter| Some((voter, self.difference(voter)?)));
        differing.filter(|_| !self.has_majority(view, 0))
    }

    fn difference(&self, peer: NodeId) -> Option<u64> {
        match self.peers.get(&peer)?.relation {
            Relation::Differs { number } => Some(number),
            _ => self.refuted.get(&peer).map(|(number, _)| *number),
        }
    }

    /// Returns whether a majority of the voters has had this member's chain at log index
    /// `from_index` or later.
    fn has_majority(&self, view: &MembershipView<'_>, from_index: u64) -> bool {
        view.is_majority(|id| {
            let relation = self.peers.get(&id).map(|peer| peer.relation);
            id == view.id
                || matches!(relation, Some(Relation::Same { index }) if index >= from_index)
        })
    }
}

/// Relates a peer's chain to this member's, which was at `probed_point` when it sent the probe.
fn relate(
    probed_point: &ChainPoint,
    report: &ChainReport,
    is_idle: bool,
    local: LocalChain<'_>,
) -> Relation {
    let local_point = local.journal.current(local.stored, local.can_unwind);
    let peer_point = report.point;
    if peer_point.index == 0 || probed_point.index == 0 {
        return Relation::Unknown;
    }
    let only_grows = !local.can_unwind && !report.can_unwind;
    let differs = Relation::Differs { number: peer_point.number.min(local_point.number) };

    // The entries of a reused term may differ in a setting or in the pool, which points omit.
    // Nor do points show a block with a wrong root once it is unwound.
    if let Some((local, other)) = local.leaderships.zip(report.leaderships)
        && (local.contradicts(other) || local.has_applied_wrong_root(local_point.index, other))
    {
        return differs;
    }

    // Two exact points of one index decide on every kind of chain.
    let is_exact = peer_point.exact.is_some() && (report.has_journal || only_grows || is_idle);
    let at_peer_index =
        local.journal.at(peer_point.index).map(|local| (local, peer_point, is_exact));
    let at_local_index =
        report.point_at.map(|peer_point| (*probed_point, peer_point, probed_point.exact.is_some()));
    for (local, peer_point, are_exact) in at_peer_index.into_iter().chain(at_local_index) {
        if local.matches(&peer_point) {
            return Relation::Same { index: local.index };
        } else if are_exact {
            return differs;
        }
    }

    // Otherwise the member with the higher index must have the other's head, unless an entry may
    // have unwound it.
    let (head, hash_ahead, height_ahead) = if peer_point.index < probed_point.index {
        (peer_point, local.hash_at_peer_head, local_point.number)
    } else {
        (*probed_point, report.block_hash, peer_point.number)
    };
    let is_missing = hash_ahead.is_some() || height_ahead < head.number;
    if hash_ahead == Some(head.hash) {
        Relation::Same { index: 0 }
    } else if only_grows && is_missing {
        differs
    } else {
        Relation::Unknown
    }
}

#[cfg(test)]
mod tests;
