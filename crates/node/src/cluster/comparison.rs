//! Compares this member's chain with those of the others.
//!
//! Raft keeps chains equal only if no disk loses data. After a disk is restored from an older image, a majority can continue
//! without entries that another member has applied. Members therefore exchange their heads continuously:
//!
//! - A member whose chain is not its leader's is not ready. Raft puts it in quarantine, as it does when log ids contradict.
//! - While any voter has another chain, a member leads only if a majority has its own.
//! - A member whose chain differs from that of a leader which a majority confirms gives its chain up ([`super::outvoted`]).

use super::{
    faults::{Fault, Faults},
    probe::{Details, Probe},
};
use crate::chain::ChainMode;
use alloy_primitives::B256;
use blockraft_primitives::{NodeId, node_number};
use blockraft_protocol::NodeStatus;
use blockraft_raft::{RaftNode, RaftStatus, StateRelation};
use blockraft_storage::Store;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tokio::sync::watch;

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

#[derive(Debug, Default)]
struct PeerChain {
    relation: Relation,
    /// A point of the other member that this one has not reached.
    pending: Option<ChainPoint>,
    /// A point that differed once, on a chain that can unwind. An entry that unwinds and then appends has steps in between.
    suspect: Option<ChainPoint>,
    /// Whether a majority confirms the other member; `None` if its release does not report that.
    is_confirmed: Option<bool>,
    /// Whether a round of probes has included the other member.
    is_probed: bool,
}

impl PeerChain {
    /// Returns the relation for Raft. Only a probe may report agreement, because it asks for the hash at this member's head.
    fn state_relation(&self) -> Option<StateRelation> {
        match self.relation {
            Relation::Differs { .. } => Some(StateRelation::Differs),
            Relation::Same { .. } => self.is_probed.then_some(StateRelation::Same),
            Relation::Unknown => self.is_probed.then_some(StateRelation::Unknown),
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

#[derive(Debug, Default)]
struct State {
    peers: BTreeMap<NodeId, PeerChain>,
    earlier: ChainPoint,
    head_since: HeadSince,
    is_confirmed: bool,
    outvoted_rounds: u32,
}

impl State {
    fn relation(&self, id: NodeId) -> Relation {
        self.peers.get(&id).map_or(Relation::Unknown, |peer| peer.relation)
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
        let most_differ = || {
            raft.outvoted_by.is_some()
                || is_majority(raft, |id| matches!(self.relation(id), Relation::Differs { .. }))
        };
        let is_confirmed = self.peers.get(&leader)?.is_confirmed.unwrap_or_else(most_differ);
        is_confirmed.then_some(leader)
    }
}

fn is_majority(raft: &RaftStatus, counts: impl Fn(NodeId) -> bool) -> bool {
    let voters = || raft.members.iter().filter(|member| member.voter);
    2 * voters().filter(|voter| counts(voter.id)).count() > voters().count()
}

/// The relations of this member's chain to all others. It reports the faults that follow from them.
#[derive(Debug)]
pub(crate) struct ChainComparison {
    store: Store,
    mode: ChainMode,
    node: RaftNode,
    raft: watch::Receiver<RaftStatus>,
    faults: Faults,
    state: Mutex<State>,
    outvoted: watch::Sender<Option<NodeId>>,
}

impl ChainComparison {
    pub(crate) fn new(store: Store, mode: ChainMode, node: RaftNode, faults: Faults) -> Self {
        let (raft, state, outvoted) = (node.status(), Mutex::default(), Default::default());
        let comparison = Self { store, mode, node, raft, faults, state, outvoted };
        comparison.report(&State::default());
        comparison
    }

    /// Returns the next probe. A member in quarantine never reaches the others' heads, so it asks for their hash at its own.
    pub(crate) fn probe(&self) -> Probe {
        let asks = self.raft.borrow().is_quarantined && !self.can_unwind();
        Probe { block: asks.then(|| self.store.head_number()) }
    }

    fn can_unwind(&self) -> bool {
        !self.mode.builds_blocks()
            || self.store.settings().is_for_development()
            || self.store.unwind_count() > 0
    }

    /// Compares a member's head with this chain.
    pub(crate) fn observe(&self, peer: NodeId, point: ChainPoint) {
        let can_unwind = self.can_unwind();
        // The lock orders the readings, so that `head_since` never goes back.
        let mut state = self.state.lock();
        let now = ChainPoint::of(&self.store);
        state.head_since.update(now, self.store.unwind_count());
        let hash_at = |number| match number == now.number {
            true => Some(now.hash),
            false => Some(self.store.header(number).ok()??.hash()),
        };
        let (earlier, head_since) = (state.earlier, state.head_since);
        let own = OwnChain { now, earlier, head_since, hash_at: (!can_unwind).then_some(&hash_at) };
        state.peers.entry(peer).or_default().observe(&own, point);
        self.report(&state);
    }

    /// Compares a member's response to a probe with this chain.
    pub(crate) fn observe_details(&self, peer: NodeId, probe: Probe, details: &Details) {
        self.observe(peer, details.point);
        let own = probe.block.and_then(|number| self.store.header(number).ok()?);
        let leads = self.raft.borrow().leader == Some(peer);
        let mut state = self.state.lock();
        let earlier = state.earlier;
        let chain = state.peers.entry(peer).or_default();
        chain.is_confirmed = Some(details.is_confirmed);
        match own.zip(details.block_hash) {
            Some((own, hash)) if own.hash() != hash => {
                chain.relation = Relation::Differs { number: own.number };
            }
            // Equal blocks do not refute a difference in the entries behind them, and say nothing about a log index.
            Some(_) if chain.relation == Relation::Unknown => {
                chain.relation = Relation::Same { index: 0 };
            }
            _ => {}
        }
        // A leader's log holds every committed entry.
        if leads && details.is_confirmed && details.last_log_index < earlier.index {
            chain.relation = Relation::Differs { number: earlier.number };
        }
        self.report(&state);
    }

    /// Forgets the chain of a member that does not respond.
    pub(crate) fn forget(&self, peer: NodeId) {
        let mut state = self.state.lock();
        state.peers.remove(&peer);
        self.report(&state);
    }

    /// Concludes a round in which all members were probed.
    pub(crate) fn end_round(&self) {
        let raft = self.raft.borrow().clone();
        let mut state = self.state.lock();
        state.peers.retain(|id, _| raft.members.iter().any(|member| member.id == *id));
        state.peers.values_mut().for_each(|peer| peer.is_probed = true);
        state.is_confirmed = state.has_majority(&raft, state.earlier.index);
        state.earlier = ChainPoint::of(&self.store);
        let leader = state.outvoted_by(&raft);
        state.outvoted_rounds = if leader.is_some() { state.outvoted_rounds + 1 } else { 0 };
        if state.outvoted_rounds >= OUTVOTED_ROUND_COUNT {
            self.outvoted.send_replace(leader);
        }
        self.report(&state);
    }

    /// Whether a majority of the voters had this member's chain in the last round.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.state.lock().is_confirmed
    }

    /// Completes when this member must give its chain up, with the leader that has the majority's.
    pub(crate) async fn outvoted(&self) -> NodeId {
        let mut outvoted = self.outvoted.subscribe();
        let leader = outvoted.wait_for(Option::is_some).await.expect("the sender is part of self");
        leader.expect("that was waited for")
    }

    fn report(&self, state: &State) {
        let (leader, contested, is_quarantined) = {
            let raft = self.raft.borrow();
            (state.differing_leader(&raft), state.contested_by(&raft), raft.is_quarantined)
        };
        let relations = state.peers.iter();
        let relations = relations.filter_map(|(id, peer)| Some((*id, peer.state_relation()?)));
        self.node.set_state_relations(relations.collect());
        let quarantine = "a leader has contradicted this node's log, so it neither acknowledges nor votes until a majority \
                          has decided: start the members that are down";
        self.faults.set(Fault::Quarantine, is_quarantined.then(|| quarantine.to_owned()));
        let differs = |(id, number): (NodeId, u64)| {
            format!(
                "this node's chain is not node {}'s, at block {number} or before",
                node_number(id)
            )
        };
        let contested = contested.map(|found| {
            format!(
                "{}, and no majority confirms it: start the members that are down",
                differs(found)
            )
        });
        self.faults.set(Fault::ContestedChain, contested);
        let leader = leader.map(|found| format!("{}, and that node leads", differs(found)));
        if self.faults.set(Fault::LeadersChain, leader.clone()) {
            tracing::error!("TWO CHAINS: {}", leader.unwrap_or_default());
        }
    }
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
            (same, Some(true), same, false, false),
            (same, Some(true), differs, false, false),
            (differs, Some(true), differs, true, true),
            (differs, Some(false), same, false, false),
            (differs, Some(false), Relation::Unknown, true, false),
            (differs, Some(false), differs, true, false),
            (differs, None, differs, true, true),
            (differs, None, Relation::Unknown, true, false),
        ] {
            let chain = |relation| PeerChain { relation, is_confirmed, ..PeerChain::default() };
            let state =
                State { peers: [(2, chain(leader)), (3, chain(third))].into(), ..State::default() };
            let found = (state.contested_by(&raft).is_some(), state.outvoted_by(&raft).is_some());
            assert_eq!(found, (is_contested, is_outvoted), "{leader:?} {is_confirmed:?} {third:?}");
        }
    }

    /// Two members apply one log at their own pace, and responses arrive late. Every third entry is a block.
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
                    // The status of an earlier release may pair an index with an earlier head.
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
