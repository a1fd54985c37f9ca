//! Compares this member's chain with those of the others, as pure functions of the [`PeerTable`].
//!
//! Raft keeps chains equal only if no disk loses data. After a disk is restored from an older image, a majority can continue
//! without entries that another member has applied. Members therefore exchange their heads continuously:
//!
//! - A member whose chain is not its leader's is not ready. Raft puts it in quarantine, as it does when log ids contradict.
//! - While any voter has another chain, a member leads only if a majority has its own.
//! - A member whose chain differs from that of a leader which a majority confirms gives its chain up ([`super::outvoted`]).

use super::{faults::Fault, peer_table::PeerTable, probe::Details};
use alloy_primitives::B256;
use blockraft_primitives::{NodeId, node_number};
use blockraft_protocol::NodeStatus;
use blockraft_raft::{RaftStatus, StateRelation};
use blockraft_storage::Store;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Consecutive rounds of probes that must outvote a member before it gives its chain up.
const OUTVOTED_ROUND_COUNT: u32 = 2;

/// A member's head, and the log index at which it had that head.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChainPoint {
    pub(crate) index: u64,
    pub(crate) number: u64,
    pub(crate) hash: B256,
    /// The term of that entry and the next admission id after it. Without them, the head may be that of an earlier index.
    pub(crate) exact: Option<(u64, u64)>,
}

impl ChainPoint {
    /// The point that a store is at.
    pub(crate) fn of(store: &Store) -> Self {
        loop {
            let (applied, head) = (store.applied(), store.head());
            if store.applied().position == applied.position {
                let position = applied.position.unwrap_or_default();
                let exact = Some((position.term, applied.next_admission.0));
                return Self {
                    index: position.index,
                    number: head.number,
                    hash: head.hash(),
                    exact,
                };
            }
        }
    }
}

impl From<&NodeStatus> for ChainPoint {
    fn from(status: &NodeStatus) -> Self {
        let (index, number, hash) = (status.applied_index, status.head_number, status.head_hash);
        Self { index, number, hash, exact: None }
    }
}

/// Another member's chain in relation to this one's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Relation {
    #[default]
    Unknown,
    /// The chains were equal when the other member was at this log index.
    Same { index: u64 },
    /// The chains differ at this height or below.
    Differs { number: u64 },
}

/// This member's chain, as a comparison reads it.
struct OwnChain<'a> {
    now: ChainPoint,
    /// The point at the end of the last round of probes.
    earlier: ChainPoint,
    head_since: HeadSince,
    /// The hash at a height; `None` as a whole on a chain that can unwind blocks.
    hash_at: Option<&'a dyn Fn(u64) -> Option<B256>>,
}

/// The first observed point at which this member had its present head, with the number of unwinds until then.
#[derive(Clone, Copy, Debug, Default)]
struct HeadSince {
    point: ChainPoint,
    unwind_count: usize,
}

impl HeadSince {
    /// Starts again at `now` if the head has changed, or may have changed and returned.
    fn update(&mut self, now: ChainPoint, unwind_count: usize) {
        if (self.point.hash, self.unwind_count) != (now.hash, unwind_count) {
            *self = Self { point: now, unwind_count };
        }
    }

    /// Returns whether `other` has another head at a log index around which this member's head did not change.
    ///
    /// This also holds on a chain that can unwind, whose members seldom meet at one index. A member that has other entries
    /// under the same log ids stays at its head, because no later block builds on it.
    fn contradicts(&self, now: &ChainPoint, other: &ChainPoint) -> bool {
        other.exact.is_some()
            && self.point.index < other.index
            && other.index < now.index
            && other.hash != now.hash
    }
}

impl OwnChain<'_> {
    /// Whether a point lies on this chain; `None` if that cannot be decided yet.
    fn contains(&self, other: &ChainPoint) -> Option<bool> {
        if other.index == 0 || self.now.index == 0 {
            return None;
        }
        if other.exact.is_some() {
            if self.now.index == other.index {
                return Some(self.now == *other);
            }
            let lacks_blocks =
                other.index >= self.earlier.index && other.number < self.earlier.number;
            if lacks_blocks && self.hash_at.is_some() {
                return Some(false);
            }
        }
        let hash_at = self.hash_at?;
        match other.number <= self.now.number {
            true => hash_at(other.number).map(|hash| hash == other.hash),
            false => (self.now.index >= other.index).then_some(false),
        }
    }
}

/// The comparison of one peer's chain with this member's.
#[derive(Debug, Default)]
pub(super) struct PeerChain {
    relation: Relation,
    /// A point of the other member that this one has not reached.
    pending: Option<ChainPoint>,
    /// A point that differed once, on a chain that can unwind. An entry that unwinds and then appends has steps in between.
    suspect: Option<ChainPoint>,
    /// Whether a majority confirms the other member.
    is_confirmed: bool,
    /// Whether a round of probes has included the other member.
    is_probed: bool,
}

impl PeerChain {
    /// Returns the relation for Raft. Only a round may report agreement, because it asks for the hash at this member's head.
    fn state_relation(&self) -> Option<StateRelation> {
        match self.relation {
            Relation::Differs { .. } => Some(StateRelation::Differs),
            Relation::Same { .. } => self.is_probed.then_some(StateRelation::Same),
            Relation::Unknown => self.is_probed.then_some(StateRelation::Unknown),
        }
    }

    /// Evaluates the rest of a response. `own_block` is this member's block at the height that the probe asked for. If the peer
    /// leads, `committed` is a point that this member had applied before it sent the probe.
    pub(super) fn observe_details(
        &mut self,
        details: &Details,
        own_block: Option<(u64, B256)>,
        committed: Option<ChainPoint>,
    ) {
        self.is_confirmed = details.is_confirmed;
        match own_block.zip(details.block_hash) {
            Some(((number, own), hash)) if own != hash => {
                self.relation = Relation::Differs { number }
            }
            // Equal blocks do not refute a difference in the entries behind them, and say nothing about a log index.
            Some(_) if self.relation == Relation::Unknown => {
                self.relation = Relation::Same { index: 0 }
            }
            _ => {}
        }
        // A leader's log holds every committed entry.
        if let Some(committed) = committed
            && details.is_confirmed
            && details.last_log_index < committed.index
        {
            self.relation = Relation::Differs { number: committed.number };
        }
    }

    fn observe(&mut self, own: &OwnChain<'_>, point: ChainPoint) {
        let reached = self.pending.take_if(|pending| pending.index <= own.now.index);
        if point.index > own.now.index && (point.exact.is_some() || own.hash_at.is_some()) {
            self.pending.get_or_insert(point);
        }
        let proven = self.suspect.take_if(|point| own.head_since.contradicts(&own.now, point));
        for point in proven.into_iter().chain(reached).chain([point]) {
            if own.hash_at.is_none() && own.head_since.contradicts(&own.now, &point) {
                self.relation = Relation::Differs { number: point.number.min(own.now.number) };
                continue;
            }
            match (own.contains(&point), self.relation) {
                (Some(false), _) if own.hash_at.is_none() && self.suspect != Some(point) => {
                    self.suspect = Some(point);
                }
                (Some(false), _) => {
                    self.relation = Relation::Differs { number: point.number.min(own.now.number) };
                }
                // A common prefix does not refute a difference behind it.
                (Some(true), Relation::Differs { number })
                    if point.number <= number && point != own.now => {}
                (Some(true), _) => self.relation = Relation::Same { index: point.index },
                (None, _) => {}
            }
        }
    }
}

/// The earlier points of this member's chain, and the results of the last rounds.
#[derive(Debug, Default)]
pub(super) struct ChainHistory {
    /// The point at the end of the last round.
    pub(super) earlier: ChainPoint,
    head_since: HeadSince,
    /// Whether a majority of the voters had this member's chain in the last round.
    pub(super) is_confirmed: bool,
    outvoted_rounds: u32,
}

impl PeerTable {
    /// Compares a peer's head with this member's chain, which is at `now` after `unwind_count` unwinds. `hash_at` returns its
    /// hash at a height, and is absent on a chain that can unwind.
    pub(super) fn compare(
        &mut self,
        peer: NodeId,
        point: ChainPoint,
        (now, unwind_count): (ChainPoint, usize),
        hash_at: Option<&dyn Fn(u64) -> Option<B256>>,
    ) -> &mut PeerChain {
        self.history.head_since.update(now, unwind_count);
        let ChainHistory { earlier, head_since, .. } = self.history;
        let chain = self.row(peer).chain.get_or_insert_default();
        chain.observe(&OwnChain { now, earlier, head_since, hash_at }, point);
        chain
    }

    /// Concludes a round in which all members were probed. Returns the leader if this member must give its chain up.
    pub(super) fn end_round(&mut self, raft: &RaftStatus, now: ChainPoint) -> Option<NodeId> {
        for chain in self.rows.values_mut().filter_map(|row| row.chain.as_mut()) {
            chain.is_probed = true;
        }
        self.history.is_confirmed = self.has_majority(raft, self.history.earlier.index);
        self.history.earlier = now;
        let leader = self.outvoted_by(raft);
        let rounds = &mut self.history.outvoted_rounds;
        *rounds = if leader.is_some() { *rounds + 1 } else { 0 };
        leader.filter(|_| *rounds >= OUTVOTED_ROUND_COUNT)
    }

    /// Returns the relations on which Raft bases its votes and its quarantine.
    pub(super) fn state_relations(&self) -> BTreeMap<NodeId, StateRelation> {
        self.rows.keys().filter_map(|id| Some((*id, self.chain(*id)?.state_relation()?))).collect()
    }

    /// Returns the faults that depend on the comparison, each with its text if it applies.
    pub(super) fn chain_faults(&self, raft: &RaftStatus) -> [(Fault, Option<String>); 3] {
        let quarantine = "a leader has contradicted this node's log, so it neither acknowledges nor votes until a majority \
                          has decided: start the members that are down";
        let differs = |found: Option<(NodeId, u64)>, consequence: &str| {
            let (node, number) = found.map(|(id, number)| (node_number(id), number))?;
            Some(format!(
                "this node's chain is not node {node}'s, at block {number} or before, and {consequence}"
            ))
        };
        let unconfirmed = "no majority confirms it: start the members that are down";
        [
            (Fault::Quarantine, raft.is_quarantined.then(|| quarantine.to_owned())),
            (Fault::ContestedChain, differs(self.contested_by(raft), unconfirmed)),
            (Fault::LeadersChain, differs(self.differing_leader(raft), "that node leads")),
        ]
    }

    fn chain(&self, id: NodeId) -> Option<&PeerChain> {
        self.rows.get(&id)?.chain.as_ref()
    }

    fn relation(&self, id: NodeId) -> Relation {
        self.chain(id).map_or(Relation::Unknown, |chain| chain.relation)
    }

    /// Whether a majority of the voters has had this member's chain at log index `from` or later.
    fn has_majority(&self, raft: &RaftStatus, from: u64) -> bool {
        is_majority(raft, |id| {
            id == raft.id || matches!(self.relation(id), Relation::Same { index } if index >= from)
        })
    }

    /// The leader and the height at which its chain differs, if it does.
    fn differing_leader(&self, raft: &RaftStatus) -> Option<(NodeId, u64)> {
        let leader = raft.leader?;
        let Relation::Differs { number } = self.relation(leader) else { return None };
        Some((leader, number))
    }

    /// A voter with another chain and the height at which it differs, unless a majority has this member's chain.
    fn contested_by(&self, raft: &RaftStatus) -> Option<(NodeId, u64)> {
        let mut voters = raft.members.iter().filter(|member| member.voter);
        let differing = voters.find_map(|voter| match self.relation(voter.id) {
            Relation::Differs { number } => Some((voter.id, number)),
            Relation::Same { .. } | Relation::Unknown => None,
        });
        differing.filter(|_| !self.has_majority(raft, 0))
    }

    /// The leader, if its chain differs and a majority stands behind it.
    fn outvoted_by(&self, raft: &RaftStatus) -> Option<NodeId> {
        let leader = raft.outvoted_by.or_else(|| Some(self.differing_leader(raft)?.0))?;
        self.chain(leader)?.is_confirmed.then_some(leader)
    }
}

fn is_majority(raft: &RaftStatus, counts: impl Fn(NodeId) -> bool) -> bool {
    let voters = || raft.members.iter().filter(|member| member.voter);
    2 * voters().filter(|voter| counts(voter.id)).count() > voters().count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use blockraft_raft::{Member, MemberStatus};
    use rand::{Rng, SeedableRng, rngs::SmallRng};

    /// The hash of a block of chain `a` or `b`, which part behind block 5.
    fn hash(chain: u8, number: u64) -> B256 {
        let mut hash = B256::with_last_byte(number as u8);
        hash[0] = if number > 5 { chain } else { 0 };
        hash
    }

    fn point(chain: u8, index: u64, number: u64) -> ChainPoint {
        ChainPoint { index, number, hash: hash(chain, number), exact: Some((1, 0)) }
    }

    /// The relation that a member of chain `a` finds, from pairs of its own point and the other member's.
    fn relation(can_unwind: bool, observations: &[(ChainPoint, ChainPoint)]) -> Relation {
        let hash_at = |number| Some(hash(b'a', number));
        let (mut peer, mut earlier) = (PeerChain::default(), ChainPoint::default());
        let mut head_since = HeadSince::default();
        for (now, other) in observations.iter().copied() {
            head_since.update(now, 0);
            peer.observe(
                &OwnChain { now, earlier, head_since, hash_at: (!can_unwind).then_some(&hash_at) },
                other,
            );
            earlier = now;
        }
        peer.relation
    }

    #[test]
    fn a_member_that_leaves_all_blocks_out_notices_on_a_chain_that_can_unwind() {
        let (own, other) = (|index| point(b'a', index, 6), |index| point(b'b', index, index));
        for lead in [0, 2] {
            let observations = [10, 20, 30].map(|index| (own(index), other(index + lead)));
            assert_eq!(relation(true, &observations), Relation::Differs { number: 6 }, "{lead}");
        }
        let mut head_since = HeadSince::default();
        head_since.update(own(10), 0);
        assert!(head_since.contradicts(&own(20), &other(15)));
        assert!(!head_since.contradicts(&own(20), &other(20)), "it may be within entry 21");
        head_since.update(own(20), 1);
        assert!(!head_since.contradicts(&own(20), &other(15)), "block 15 may have been reverted");
    }

    #[test]
    fn chains_are_compared_wherever_the_two_members_are() {
        use Relation::{Differs, Same, Unknown};
        let (a, b) = (
            |index, number| point(b'a', index, number),
            |index, number| point(b'b', index, number),
        );
        let other_pool = ChainPoint { exact: Some((1, 1)), ..a(20, 8) };
        let stale_head = ChainPoint { exact: None, ..a(20, 7) };
        for (claim, observations, expected) in [
            ("equal", vec![(a(20, 8), a(20, 8))], Same { index: 20 }),
            ("the other lags", vec![(a(20, 8), a(15, 6))], Same { index: 15 }),
            ("this one lags", vec![(a(15, 6), b(20, 8))], Unknown),
            (
                "always lagging",
                vec![(a(15, 6), a(20, 8)), (a(21, 8), a(30, 12))],
                Same { index: 20 },
            ),
            (
                "always lagging, and apart",
                vec![(a(15, 6), b(20, 8)), (a(21, 8), b(30, 12))],
                Differs { number: 8 },
            ),
            ("another hash", vec![(a(20, 8), b(15, 6))], Differs { number: 6 }),
            ("blocks are left out here", vec![(a(30, 5), b(25, 9))], Differs { number: 5 }),
            (
                "blocks are left out there",
                vec![(a(20, 8), a(15, 5)), (a(30, 12), a(29, 5))],
                Differs { number: 5 },
            ),
            ("another pool", vec![(a(20, 8), other_pool)], Differs { number: 8 }),
            ("a status may name an earlier head", vec![(a(20, 8), stale_head)], Same { index: 20 }),
            (
                "a common prefix refutes nothing",
                vec![(a(20, 8), b(19, 7)), (a(20, 8), a(10, 4))],
                Differs { number: 7 },
            ),
            (
                "a transfer has healed it",
                vec![(a(20, 8), b(19, 7)), (a(20, 8), a(20, 8))],
                Same { index: 20 },
            ),
        ] {
            assert_eq!(relation(false, &observations), expected, "{claim}");
        }
        // On a chain that unwinds, only equal indexes compare, and a difference must last.
        assert_eq!(relation(true, &[(a(20, 8), b(15, 6))]), Unknown);
        assert_eq!(relation(true, &[(a(20, 8), b(20, 6))]), Unknown);
        assert_eq!(relation(true, &[(a(20, 8), b(20, 6)); 2]), Differs { number: 6 });
    }

    #[test]
    fn only_a_leader_that_a_majority_confirms_outvotes_a_member() {
        let member = |id| MemberStatus {
            id,
            member: Member::default(),
            voter: true,
            matched_index: None,
            answers: None,
        };
        let members = [1, 2, 3].map(member).into();
        let raft = RaftStatus { id: 1, leader: Some(2), members, ..RaftStatus::default() };
        let (differs, same) = (Relation::Differs { number: 7 }, Relation::Same { index: 9 });
        for (leader, is_confirmed, third, is_contested, is_outvoted) in [
            (same, true, same, false, false),
            (same, true, differs, false, false),
            (differs, true, differs, true, true),
            (differs, false, same, false, false),
            (differs, false, Relation::Unknown, true, false),
            (differs, false, differs, true, false),
        ] {
            let chain = |relation| PeerChain { relation, is_confirmed, ..PeerChain::default() };
            let mut state = PeerTable::default();
            (state.row(2).chain, state.row(3).chain) = (Some(chain(leader)), Some(chain(third)));
            let found = (state.contested_by(&raft).is_some(), state.outvoted_by(&raft).is_some());
            assert_eq!(found, (is_contested, is_outvoted), "{leader:?} {is_confirmed:?} {third:?}");
            let rounds = [(); 2].map(|()| state.end_round(&raft, ChainPoint::default()));
            assert_eq!(rounds, [None, is_outvoted.then_some(2)], "one round is not enough");
        }
    }

    #[test]
    fn a_hash_or_a_short_log_in_a_response_reveals_another_chain() {
        use Relation::{Differs, Same, Unknown};
        let (block, applied) = (Some((8, hash(b'a', 8))), Some(point(b'a', 20, 8)));
        for (claim, own_block, committed, chain, last_log_index, is_confirmed, expected) in [
            ("the same block", block, None, b'a', 9, true, Same { index: 0 }),
            ("another block", block, None, b'b', 30, true, Differs { number: 8 }),
            ("a leader with all entries", None, applied, b'a', 20, true, Unknown),
            ("a leader that lacks entries", None, applied, b'a', 19, true, Differs { number: 8 }),
            ("a deposed leader", None, applied, b'a', 19, false, Unknown),
        ] {
            let details = Details {
                has_upstream: false,
                follow: None,
                capabilities: Default::default(),
                point: ChainPoint::default(),
                last_log_index,
                is_confirmed,
                block_hash: Some(hash(chain, 8)),
                leads: None,
            };
            let mut peer = PeerChain::default();
            peer.observe_details(&details, own_block, committed);
            assert_eq!(peer.relation, expected, "{claim}");
        }
    }

    /// Two members apply one log at different speeds, and responses arrive late. Every third entry is a block.
    #[test]
    fn any_lag_finds_another_chain_and_never_disputes_the_same_one() {
        for (seed, other_chain) in (0..500).flat_map(|seed| [(seed, b'a'), (seed, b'b')]) {
            let mut rng = SmallRng::seed_from_u64(seed);
            let (mut own, mut other, mut observations) = (1, 1, Vec::new());
            for _ in 0..30 {
                own += rng.random_range(1..12_u64);
                other += rng.random_range(1..12_u64);
                let mut theirs = point(other_chain, other, other / 3);
                if rng.random_bool(0.3) {
                    // The status of release 0.2.0 may pair an index with an earlier head.
                    let number = theirs.number.saturating_sub(rng.random_range(0..2));
                    theirs = ChainPoint { exact: None, ..point(other_chain, other, number) };
                }
                observations.push((point(b'a', own, own / 3), theirs));
                let differs = matches!(relation(false, &observations), Relation::Differs { .. });
                assert!(!differs || other_chain == b'b', "seed {seed}");
            }
            let differs = matches!(relation(false, &observations), Relation::Differs { .. });
            assert_eq!(differs, other_chain == b'b', "seed {seed}");
        }
    }
}
