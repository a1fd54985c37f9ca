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

/// Another member's application state in relation to this member's.
///
/// Rolled-back disks can reuse a term, so equal log ids do not prove equal entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StateRelation {
    /// One state continues the other.
    Same,
    /// The states come from different entries.
    Differs,
    /// This member has pulled the other's chain, and has found a wrong state root in it.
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
    /// This member's point. The probe asks for the peer's point at its index, and for the peer's
    /// block at its height.
    pub point: ChainPoint,
    /// A point that is at least a round old, so that the published status of every voter that
    /// acknowledged it includes it.
    committed: ChainPoint,
    sequence: u64,
}

/// This member's chain when a response arrives.
#[derive(Debug)]
pub struct LocalChain<'a> {
    /// The recent points.
    pub journal: &'a mut Journal,
    /// The point that the store is at.
    pub stored: ChainPoint,
    /// The hash of the local block at the height of the peer's head, if there is one.
    pub hash_at_peer_head: Option<B256>,
    /// Whether the chain can unwind blocks.
    pub can_unwind: bool,
    /// The digest of the leaderships, if any are recorded.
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

/// The latest response of a peer.
#[derive(Debug)]
struct Observation {
    query: Query,
    report: ChainReport,
    relation: Relation,
}

/// The relations of the responding members' chains to this member's.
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
    /// skipped it by a transfer. Only catching up can show which.
    tolerated: Option<NodeId>,
    /// The donors of invalid chains, each with the invalid block and this member's log index at the
    /// time.
    refuted: BTreeMap<NodeId, (u64, u64)>,
}

impl Comparison {
    /// Begins a probe while this member is at `point`.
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
        own: LocalChain<'_>,
    ) {
        if self.peers.get(&peer).is_some_and(|last| last.query.sequence > query.sequence) {
            return;
        }
        // A state transfer may have brought entries of a later term than the known leader's.
        let is_current = own.stored.exact.is_none_or(|(term, _)| term <= view.term);
        let leads = report.leads && view.leader == Some(peer) && is_current;
        if leads && own.stored.index == query.point.index && own.stored.hash == query.point.hash {
            own.journal.settle(own.stored, report.last_log_index);
        }
        // No entry is half applied at the end of a log. The reported end may lag briefly, so two
        // responses must agree.
        let is_idle = report.last_log_index == report.point.index
            && self.peers.get(&peer).is_some_and(|last| last.report.point == report.point);
        // A leader's log holds every committed entry.
        let relation = if leads && report.last_log_index < query.committed.index {
            Relation::Differs { number: query.committed.number }
        } else {
            relate(&query.point, &report, is_idle, own)
        };
        self.peers.insert(peer, Observation { query, report, relation });
    }

    /// Records that block `number` of a donor's chain has a wrong root. The finding holds while
    /// this member stays at `index`.
    pub fn refute(&mut self, donor: NodeId, number: u64, index: u64) {
        self.refuted.insert(donor, (number, index));
    }

    /// Drops the relation of a peer that has not responded.
    pub fn forget(&mut self, peer: NodeId) {
        self.peers.remove(&peer);
    }

    /// Concludes a round in which all members were probed, while this member is at `now`.
    /// `contradicted_by` is the result of
    /// [`Quarantine::contradicted_by`](crate::Quarantine::contradicted_by). Returns the inquiry to
    /// carry out, if one is due.
    pub fn end_round(
        &mut self,
        view: &MembershipView<'_>,
        contradicted_by: &BTreeSet<NodeId>,
        now: ChainPoint,
    ) -> Option<Inquiry> {
        self.peers.retain(|id, _| view.members.iter().any(|member| member.id == *id));
        self.refuted.retain(|_, (_, index)| *index == now.index);
        self.round_ends = [self.round_ends[1], now];
        let differing = self.peers.keys().filter(|id| self.difference(**id).is_some());
        let contradicting: BTreeSet<_> = differing.chain(contradicted_by).copied().collect();
        // A member in quarantine misses changes of the membership. Any peer then stands in for a
        // leader that it cannot probe.
        let is_leader_unknown =
            view.leader.is_some_and(|id| view.members.iter().all(|it| it.id != id));
        let rivals = self.peers.iter().filter(|(id, peer)| {
            (peer.report.leads || is_leader_unknown) && contradicting.contains(*id)
        });
        let rounds = |id| self.rivals.get(id).map_or(1, |(_, rounds)| rounds.saturating_add(1));
        let rivals: BTreeMap<_, _> =
            rivals.map(|(id, peer)| (*id, (peer.report.point, rounds(id)))).collect();
        let earlier = std::mem::replace(&mut self.rivals, rivals);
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
        if is_undecided && rounds >= OUTLASTING_ROUND_COUNT && point.index > now.index {
            self.tolerated = self.peers[&leader].report.leads.then_some(leader);
        }
        let leaderships = self.peers[&leader].report.leaderships;
        Some(Inquiry { leader, point, witnesses, leaderships })
    }

    /// Returns the relations on which the quarantine and Raft's votes are based.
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

    /// Returns whether a majority of the voters has had this member's chain at log index `from` or
    /// later.
    fn has_majority(&self, view: &MembershipView<'_>, from: u64) -> bool {
        view.is_majority(|id| {
            let relation = self.peers.get(&id).map(|peer| peer.relation);
            id == view.id || matches!(relation, Some(Relation::Same { index }) if index >= from)
        })
    }
}

/// Relates a peer's chain to this member's, which was at `asked` when it sent the probe.
fn relate(
    asked: &ChainPoint,
    report: &ChainReport,
    is_idle: bool,
    own: LocalChain<'_>,
) -> Relation {
    let now = own.journal.current(own.stored, own.can_unwind);
    let theirs = report.point;
    if theirs.index == 0 || asked.index == 0 {
        return Relation::Unknown;
    }
    let only_grows = !own.can_unwind && !report.can_unwind;
    let differs = Relation::Differs { number: theirs.number.min(now.number) };

    // The entries of a reused term may differ in a setting or in the pool, which points omit.
    // Nor do points show a block with a wrong root once it is unwound.
    if let Some((own, other)) = own.leaderships.zip(report.leaderships)
        && (own.contradicts(other) || own.has_applied_wrong_root(now.index, other))
    {
        return differs;
    }

    // Two exact points of one index decide on every kind of chain.
    let is_exact = theirs.exact.is_some() && (report.has_journal || only_grows || is_idle);
    let at_their_index = own.journal.at(theirs.index).map(|own| (own, theirs, is_exact));
    let at_own_index = report.point_at.map(|theirs| (*asked, theirs, asked.exact.is_some()));
    for (own, theirs, are_exact) in at_their_index.into_iter().chain(at_own_index) {
        if own.matches(&theirs) {
            return Relation::Same { index: own.index };
        } else if are_exact {
            return differs;
        }
    }

    // Otherwise the member with the higher index must have the other's head, unless an entry may
    // have unwound it.
    let (head, hash_ahead, height_ahead) = if theirs.index < asked.index {
        (theirs, own.hash_at_peer_head, now.number)
    } else {
        (*asked, report.block_hash, theirs.number)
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
