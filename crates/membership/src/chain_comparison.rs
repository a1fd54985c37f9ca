//! Compares this member's chain with those of the others.
//!
//! Raft keeps chains equal only if no disk loses data and no leader applies a wrong block. Members
//! therefore probe each other continuously. Each relation follows from the peer's latest response
//! alone, and is dropped when the peer is silent.
//!
//! - A member whose chain is not its leader's is not ready, and enters
//!   [quarantine](crate::DivergedMemberQuarantine).
//! - While any voter has another chain, a member leads only if a majority is compatible with its
//!   own.
//! - If a leader contradicts a member in two consecutive rounds, an [`ChainDivergenceInquiry`]
//!   decides whether the member abandons its chain.

use crate::{
    AppliedHeadHistory, ChainDivergenceInquiry, HeadAtLogIndex, LeadershipHistoryDigest,
    MembershipView, PeerChainReport,
};
use alloy_primitives::B256;
use blockraft_primitives::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// The number of probe rounds after which a leader that still leads is known to have a majority
/// without this member.
const STABLE_LEADER_ROUND_COUNT: u32 = 8;

/// Another member's application state compared with this member's.
///
/// Rolled-back disks can reuse a term, so equal log ids do not prove equal entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerStateComparison {
    /// The two members' states come from the same log history: one continues the other.
    Compatible,
    /// The two members' states come from conflicting log entries.
    Diverged,
    /// This member has received the peer's chain by a state transfer, and has found a wrong state
    /// root in it.
    InvalidStateRoot,
    /// The member is merely behind, and a leader that contradicts this one may still bring it up to
    /// date.
    Behind,
    /// The member responds, but the states cannot be compared at present.
    Unknown,
}

/// This member's chain position when it sent a divergence probe to a peer, which is needed to
/// evaluate its response.
#[derive(Clone, Copy, Debug)]
pub struct DivergenceProbeContext {
    /// This member's head and log index when the probe was sent. The probe requests the peer's head
    /// at that index, and the peer's block at that height.
    pub local_head_at_index: HeadAtLogIndex,
    /// A head and log index of this member that is at least one probe round old, so that the
    /// published status of every voter that acknowledged it includes it.
    committed_point: HeadAtLogIndex,
    sequence: u64,
}

/// The status of this member's chain when the response to a probe arrives.
#[derive(Debug)]
pub struct LocalChainStatus<'a> {
    /// This member's heads after its recent log entries.
    pub head_history: &'a mut AppliedHeadHistory,
    /// The head and applied log index in this member's store.
    pub stored_head_at_index: HeadAtLogIndex,
    /// The hash of the local block at the height of the peer's head, if there is one.
    pub hash_at_peer_head: Option<B256>,
    /// Whether log entries may remove blocks from the chain, as in a reorg or a revert.
    pub can_unwind: bool,
    /// The digest of the recent leader terms that this member has applied, unless none are
    /// recorded.
    pub leadership_digest: Option<LeadershipHistoryDigest>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PeerChainRelation {
    Unknown,
    /// One chain continues the other. Their equality is verified up to this log index.
    Compatible {
        index: u64,
    },
    /// The chains differ at this height or below.
    Diverged {
        number: u64,
    },
}

/// A peer's latest chain report, with its probe and the result of comparing it.
#[derive(Debug)]
struct PeerChainObservation {
    probe: DivergenceProbeContext,
    report: PeerChainReport,
    relation: PeerChainRelation,
}

/// Detects divergence by comparing the chains of the responding members with this member's.
#[derive(Debug, Default)]
pub struct ChainDivergenceDetector {
    peers: BTreeMap<NodeId, PeerChainObservation>,
    probe_count: u64,
    /// This member's head and log index at the end of the last two probe rounds, the older one
    /// first.
    round_end_points: [HeadAtLogIndex; 2],
    /// The head and log index of each leader whose chain conflicted with this member's in the last
    /// probe round, each with its number of such rounds in a row.
    conflicting_leaders: BTreeMap<NodeId, (HeadAtLogIndex, u32)>,
    /// A leader that differed at this member's index, but is followed by voters that do not
    /// contradict this member. A revert has removed the difference since, or those voters have
    /// skipped it by a state transfer. Only catching up can show which.
    tolerated_leader: Option<NodeId>,
    /// The peers that sent a chain with a wrong state root in a state transfer, each with the
    /// invalid block and this member's log index at the time.
    invalid_donors: BTreeMap<NodeId, (u64, u64)>,
}

impl ChainDivergenceDetector {
    /// Starts a probe of a peer's chain. `point` is this member's current head and log index.
    pub fn start_probe(&mut self, local_head_at_index: HeadAtLogIndex) -> DivergenceProbeContext {
        self.probe_count += 1;
        DivergenceProbeContext {
            local_head_at_index,
            committed_point: self.round_end_points[0],
            sequence: self.probe_count,
        }
    }

    /// Compares the chain in a peer's probe response with this member's, unless the response to a
    /// later probe has overtaken it.
    pub fn record_response(
        &mut self,
        view: &MembershipView<'_>,
        peer: NodeId,
        probe: DivergenceProbeContext,
        report: PeerChainReport,
        local: LocalChainStatus<'_>,
    ) {
        if self.peers.get(&peer).is_some_and(|last| last.probe.sequence > probe.sequence) {
            return;
        }
        // A state transfer may have brought entries of a later term than the known leader's.
        let is_current = local.stored_head_at_index.exact.is_none_or(|(term, _)| term <= view.term);
        let leads = report.is_leader && view.leader == Some(peer) && is_current;
        if leads
            && local.stored_head_at_index.index == probe.local_head_at_index.index
            && local.stored_head_at_index.hash == probe.local_head_at_index.hash
        {
            local
                .head_history
                .record_if_at_log_end(local.stored_head_at_index, report.last_log_index);
        }
        // A leader's log holds every committed entry.
        let relation = if leads && report.last_log_index < probe.committed_point.index {
            PeerChainRelation::Diverged { number: probe.committed_point.number }
        } else {
            compare_chains(&probe.local_head_at_index, &report, local)
        };
        self.peers.insert(peer, PeerChainObservation { probe, report, relation });
    }

    /// Records that block `number` of the chain received from `donor` has a wrong state root. The
    /// finding holds while this member stays at log index `index`.
    pub fn record_invalid_chain(&mut self, donor: NodeId, number: u64, index: u64) {
        self.invalid_donors.insert(donor, (number, index));
    }

    /// Forgets the result of the chain comparison with a peer that has not responded.
    pub fn remove_peer(&mut self, peer: NodeId) {
        self.peers.remove(&peer);
    }

    /// Concludes a round in which all members were probed, while this member is at `local_point`.
    /// `contradicted_by` is the result of
    /// [`DivergedMemberQuarantine::contradicting_voters`](crate::DivergedMemberQuarantine::contradicting_voters).
    /// Returns the inquiry to perform, if one is due.
    pub fn end_probe_round(
        &mut self,
        view: &MembershipView<'_>,
        contradicted_by: &BTreeSet<NodeId>,
        local_point: HeadAtLogIndex,
    ) -> Option<ChainDivergenceInquiry> {
        self.peers.retain(|id, _| view.members.iter().any(|member| member.id == *id));
        self.invalid_donors.retain(|_, (_, index)| *index == local_point.index);
        self.round_end_points = [self.round_end_points[1], local_point];
        let differing = self.peers.keys().filter(|id| self.divergence_height(**id).is_some());
        let contradicting: BTreeSet<_> = differing.chain(contradicted_by).copied().collect();
        // A member in quarantine misses changes of the membership. Any peer then stands in for a
        // leader that it cannot probe.
        let is_leader_unknown =
            view.leader.is_some_and(|id| view.members.iter().all(|it| it.id != id));
        let conflicting_leaders = self.peers.iter().filter(|(id, peer)| {
            (peer.report.is_leader || is_leader_unknown) && contradicting.contains(*id)
        });
        let rounds =
            |id| self.conflicting_leaders.get(id).map_or(1, |(_, rounds)| rounds.saturating_add(1));
        let conflicting_leaders: BTreeMap<_, _> = conflicting_leaders
            .map(|(id, peer)| (*id, (peer.report.head_at_index, rounds(id))))
            .collect();
        let earlier = std::mem::replace(&mut self.conflicting_leaders, conflicting_leaders);
        self.tolerated_leader = None;
        let (leader, (leader_head_at_index, rounds)) =
            earlier.into_iter().find(|(id, _)| self.conflicting_leaders.contains_key(id))?;

        // A voter that has not reached the leader's point is merely behind, and counts for neither
        // side.
        let caught_up = view.voters().filter(|id| {
            self.peers
                .get(id)
                .is_some_and(|peer| peer.report.head_at_index.index >= leader_head_at_index.index)
        });
        let (members_to_query, others): (BTreeSet<_>, BTreeSet<_>) = caught_up.partition(|id| {
            let PeerChainObservation { probe, report, .. } = &self.peers[id];
            contradicting.contains(id) || report.last_log_index < probe.committed_point.index
        });
        let is_undecided =
            !others.is_empty() && !view.holds_for_majority(|id| members_to_query.contains(&id));
        if is_undecided
            && rounds >= STABLE_LEADER_ROUND_COUNT
            && leader_head_at_index.index > local_point.index
        {
            self.tolerated_leader = self.peers[&leader].report.is_leader.then_some(leader);
        }
        let leadership_digest = self.peers[&leader].report.leadership_digest;
        Some(ChainDivergenceInquiry {
            leader,
            leader_head_at_index,
            members_to_query,
            leadership_digest,
        })
    }

    /// Returns the relation of each responding peer's state to this member's. The quarantine and
    /// Raft's votes are based on it.
    pub fn peer_state_comparisons(&self) -> BTreeMap<NodeId, PeerStateComparison> {
        // The wait is bounded, because a lagging member may be able to catch up only from this one.
        let awaits_catch_up = self.peers.iter().any(|(id, peer)| {
            let rounds = self.conflicting_leaders.get(id).map(|(_, rounds)| *rounds);
            peer.report.is_leader
                && rounds.map_or_else(
                    || self.divergence_height(*id).is_some(),
                    |rounds| rounds < STABLE_LEADER_ROUND_COUNT,
                )
        });
        let state = |id, peer: &PeerChainObservation| match peer.relation {
            _ if self.tolerated_leader == Some(id) => PeerStateComparison::Compatible,
            PeerChainRelation::Diverged { .. } => PeerStateComparison::Diverged,
            _ if self.invalid_donors.contains_key(&id) => PeerStateComparison::InvalidStateRoot,
            _ if awaits_catch_up
                && peer.report.head_at_index.index < peer.probe.local_head_at_index.index =>
            {
                PeerStateComparison::Behind
            }
            PeerChainRelation::Compatible { .. } => PeerStateComparison::Compatible,
            PeerChainRelation::Unknown => PeerStateComparison::Unknown,
        };
        self.peers.iter().map(|(id, peer)| (*id, state(*id, peer))).collect()
    }

    /// Returns whether a majority of the voters has recently had this member's chain. Release
    /// 507ed04 acts on it.
    pub fn is_confirmed_by_majority(&self, view: &MembershipView<'_>) -> bool {
        self.majority_shares_chain(view, self.round_end_points[0].index)
    }

    /// Returns the leader and the height at which its chain differs, if it does.
    pub fn diverged_leader(&self, view: &MembershipView<'_>) -> Option<(NodeId, u64)> {
        view.leader.and_then(|leader| Some((leader, self.divergence_height(leader)?)))
    }

    /// Returns a voter with another chain and the height at which it differs, unless a majority has
    /// this member's chain.
    pub fn diverged_voter_without_majority(
        &self,
        view: &MembershipView<'_>,
    ) -> Option<(NodeId, u64)> {
        let differing =
            view.voters().find_map(|voter| Some((voter, self.divergence_height(voter)?)));
        differing.filter(|_| !self.majority_shares_chain(view, 0))
    }

    fn divergence_height(&self, peer: NodeId) -> Option<u64> {
        match self.peers.get(&peer)?.relation {
            PeerChainRelation::Diverged { number } => Some(number),
            _ => self.invalid_donors.get(&peer).map(|(number, _)| *number),
        }
    }

    /// Returns whether a majority of the voters has had this member's chain at log index
    /// `from_index` or later.
    fn majority_shares_chain(&self, view: &MembershipView<'_>, from_index: u64) -> bool {
        view.holds_for_majority(|id| {
            let relation = self.peers.get(&id).map(|peer| peer.relation);
            id == view.local_id
                || matches!(relation, Some(PeerChainRelation::Compatible { index }) if index >= from_index)
        })
    }
}

/// Compares a peer's chain with this member's, which was at `probed_point` when it sent the probe.
fn compare_chains(
    probed_point: &HeadAtLogIndex,
    report: &PeerChainReport,
    local: LocalChainStatus<'_>,
) -> PeerChainRelation {
    let local_point =
        local.head_history.current_head_at_index(local.stored_head_at_index, local.can_unwind);
    let peer_point = report.head_at_index;
    if peer_point.index == 0 || probed_point.index == 0 {
        return PeerChainRelation::Unknown;
    }
    let only_grows = !local.can_unwind && !report.can_unwind;
    let differs = PeerChainRelation::Diverged { number: peer_point.number.min(local_point.number) };

    // The entries of a reused term may differ in a setting or in the pool, which points omit.
    // Nor do points show a block with a wrong root once it is unwound.
    if let Some((local, other)) = local.leadership_digest.zip(report.leadership_digest)
        && (local.contradicts(other) || local.has_applied_wrong_root(local_point.index, other))
    {
        return differs;
    }

    // Two exact points of one index decide on every kind of chain.
    let at_peer_index = local
        .head_history
        .head_at_index(peer_point.index)
        .map(|local| (local, peer_point, peer_point.exact.is_some()));
    let at_local_index = report
        .head_at_requested_index
        .map(|peer_point| (*probed_point, peer_point, probed_point.exact.is_some()));
    for (local, peer_point, are_exact) in at_peer_index.into_iter().chain(at_local_index) {
        if local.matches(&peer_point) {
            return PeerChainRelation::Compatible { index: local.index };
        } else if are_exact {
            return differs;
        }
    }

    // Otherwise the member with the higher index must have the other's head, unless an entry may
    // have unwound it.
    let (head, hash_ahead, height_ahead) = if peer_point.index < probed_point.index {
        (peer_point, local.hash_at_peer_head, local_point.number)
    } else {
        (*probed_point, report.requested_block_hash, peer_point.number)
    };
    let is_missing = hash_ahead.is_some() || height_ahead < head.number;
    if hash_ahead == Some(head.hash) {
        PeerChainRelation::Compatible { index: 0 }
    } else if only_grows && is_missing {
        differs
    } else {
        PeerChainRelation::Unknown
    }
}

#[cfg(test)]
mod tests;
