//! Relations between two chains, and the evidence on which a member abandons its chain.

use super::*;
use crate::{
    DivergedMemberQuarantine, MemberAddresses, RaftLogComparison, RaftMemberStatus,
    find_disputed_blocks,
};
use PeerStateComparison::{Compatible, Diverged, InvalidStateRoot, Unknown};
use blockraft_primitives::{LeadershipTable, RaftLogPosition};

/// A member of a chain on which every entry is a block. All chains share the first five blocks.
#[derive(Clone, Copy, Debug)]
struct SyntheticMember {
    /// The name of the chain. Chain `r` has refused every block after the fifth.
    chain: u8,
    index: u64,
    /// The first log index of the head history.
    first_recorded_index: u64,
}

fn running(chain: u8, index: u64) -> SyntheticMember {
    SyntheticMember { chain, index, first_recorded_index: 1 }
}

fn restarted(chain: u8, index: u64) -> SyntheticMember {
    SyntheticMember { chain, index, first_recorded_index: index + 1 }
}

impl SyntheticMember {
    fn point(self, index: u64) -> HeadAtLogIndex {
        let number = if self.chain == b'r' { index.min(5) } else { index };
        let mut hash = B256::with_last_byte(number as u8);
        hash[0] = if number > 5 { self.chain } else { 0 };
        HeadAtLogIndex { index, number, hash, exact: Some((1, 0)) }
    }

    fn hash(self, number: u64) -> Option<B256> {
        (number <= self.point(self.index).number).then(|| self.point(number).hash)
    }

    fn journal(self) -> AppliedHeadHistory {
        let mut journal = AppliedHeadHistory::default();
        (self.first_recorded_index..=self.index)
            .for_each(|index| journal.record(self.point(index)));
        journal
    }

    fn report(self, probed_point: &HeadAtLogIndex, can_unwind: bool) -> PeerChainReport {
        let mut journal = self.journal();
        PeerChainReport {
            head_at_index: journal.current_head_at_index(self.point(self.index), can_unwind),
            head_at_requested_index: journal.head_at_index(probed_point.index),
            requested_block_hash: self.hash(probed_point.number),
            last_log_index: self.index,
            is_leader: false,
            is_confirmed_by_majority: true,
            can_unwind,
            leadership_digest: None,
        }
    }

    fn probe(
        self,
        comparison: &mut ChainDivergenceDetector,
        peer: NodeId,
        can_unwind: bool,
        respond: impl Fn(&HeadAtLogIndex) -> PeerChainReport,
    ) {
        let head_history = &mut self.journal();
        let stored_head_at_index = self.point(self.index);
        let query = comparison
            .start_probe(head_history.current_head_at_index(stored_head_at_index, can_unwind));
        let report = respond(&query.local_head_at_index);
        let hash_at_peer_head = self.hash(report.head_at_index.number);
        let local = LocalChainStatus {
            head_history,
            stored_head_at_index,
            hash_at_peer_head,
            can_unwind,
            leadership_digest: None,
        };
        comparison.record_response(&view(&[]), peer, query, report, local);
    }
}

/// Returns the view of member 1, whose leader is member 2.
fn view(members: &[RaftMemberStatus]) -> MembershipView<'_> {
    MembershipView { local_id: 1, term: 1, leader: Some(2), members, ..MembershipView::default() }
}

fn voters() -> [RaftMemberStatus; 3] {
    [1, 2, 3].map(|id| RaftMemberStatus {
        id,
        addresses: MemberAddresses::default(),
        is_voter: true,
        matched_index: None,
        is_responsive: None,
    })
}

#[test]
fn divergence_check_between_two_members_gives_the_same_result_whichever_one_lags() {
    for (claim, first, second, expected) in [
        ("equal", running(b'a', 9), running(b'a', 9), [Compatible, Compatible]),
        ("lagging", running(b'a', 9), running(b'a', 6), [Compatible, Compatible]),
        ("behind the fork", running(b'a', 9), running(b'b', 5), [Compatible, Compatible]),
        ("another block", running(b'a', 9), running(b'b', 6), [Diverged, Diverged]),
        ("a refused block", running(b'a', 9), running(b'r', 6), [Diverged, Diverged]),
        ("lagging, restarted", restarted(b'a', 9), restarted(b'a', 6), [Compatible, Compatible]),
        ("possibly reverted", restarted(b'a', 9), running(b'b', 6), [Diverged, Unknown]),
        ("possibly unwound", restarted(b'r', 9), running(b'a', 6), [Diverged, Unknown]),
        ("possibly half applied", restarted(b'b', 9), running(b'a', 9), [Diverged, Unknown]),
    ] {
        for (local, remote) in [(first, second), (second, first)] {
            let found = [false, true].map(|can_unwind| {
                let mut comparison = ChainDivergenceDetector::default();
                local.probe(&mut comparison, 3, can_unwind, |at| remote.report(at, can_unwind));
                comparison.peer_state_comparisons()[&3]
            });
            assert_eq!(found, expected, "{claim}: {local:?}");
        }
    }
}

#[test]
fn members_with_equal_points_differ_if_a_term_had_two_leaders() {
    // A character is the id of the next term's leadership, and `-` is a term without one.
    let digest = |ids: &str| {
        let mut leaderships = LeadershipTable::default();
        for (term, id) in (1..).zip(ids.bytes()).filter(|(_, id)| *id != b'-') {
            leaderships.record_leadership(
                None,
                RaftLogPosition { term, leader: 0, index: term },
                id.into(),
            );
        }
        LeadershipHistoryDigest::from_table(&leaderships)
    };
    for (claim, local, remote, expected) in [
        ("equal", "ab", "ab", Compatible),
        ("lagging", "a", "ab", Compatible),
        ("before the upgrade", "", "ab", Compatible),
        ("a reused term", "ab", "ac", Diverged),
        ("a reused term before the current one", "abd", "acd", Diverged),
        ("a lost leadership", "abd", "a-d", Diverged),
    ] {
        let replica = running(b'a', 9);
        let mut comparison = ChainDivergenceDetector::default();
        let stored_head_at_index = replica.point(9);
        let query = comparison.start_probe(stored_head_at_index);
        let report = PeerChainReport {
            leadership_digest: digest(remote),
            ..replica.report(&stored_head_at_index, false)
        };
        let chain = LocalChainStatus {
            head_history: &mut replica.journal(),
            stored_head_at_index,
            hash_at_peer_head: Some(stored_head_at_index.hash),
            can_unwind: false,
            leadership_digest: digest(local),
        };
        comparison.record_response(&view(&[]), 3, query, report, chain);
        assert_eq!(comparison.peer_state_comparisons()[&3], expected, "{claim}");
    }
}

#[test]
fn member_that_has_applied_a_wrong_root_differs_although_the_points_are_equal_again() {
    let digest = |wrong_root_at: Option<u64>| {
        let mut leaderships = LeadershipTable::default();
        leaderships.record_leadership(None, RaftLogPosition { term: 1, leader: 0, index: 1 }, 1);
        if let Some(index) = wrong_root_at {
            leaderships.record_state_root_mismatch(index);
        }
        LeadershipHistoryDigest::from_table(&leaderships)
    };
    for (claim, local, remote, expected) in [
        ("both have rejected it", Some(5), Some(5), Compatible),
        ("lagging", None, Some(10), Compatible),
        ("the peer has applied it", Some(5), None, Compatible),
        ("this member has applied it", None, Some(5), Diverged),
    ] {
        let replica = running(b'a', 9);
        let mut comparison = ChainDivergenceDetector::default();
        let stored_head_at_index = replica.point(9);
        let query = comparison.start_probe(stored_head_at_index);
        let report = PeerChainReport {
            leadership_digest: digest(remote),
            ..replica.report(&stored_head_at_index, true)
        };
        let chain = LocalChainStatus {
            head_history: &mut replica.journal(),
            stored_head_at_index,
            hash_at_peer_head: Some(stored_head_at_index.hash),
            can_unwind: true,
            leadership_digest: digest(local),
        };
        comparison.record_response(&view(&[]), 3, query, report, chain);
        assert_eq!(comparison.peer_state_comparisons()[&3], expected, "{claim}");
    }
}

#[test]
fn witness_with_the_leaders_point_but_other_leaderships_condemns_nothing() {
    let digest = |id| {
        let mut leaderships = LeadershipTable::default();
        leaderships.record_leadership(None, RaftLogPosition { term: 1, leader: 0, index: 1 }, id);
        LeadershipHistoryDigest::from_table(&leaderships)
    };
    let local = running(b'a', 9);
    let remote = running(b'b', 9);
    let members = voters();
    for (third, expected) in [(digest(1), true), (None, true), (digest(2), false)] {
        let respond = |id: NodeId, at: &HeadAtLogIndex| PeerChainReport {
            is_leader: id == 2,
            leadership_digest: if id == 2 { digest(1) } else { third },
            ..remote.report(at, false)
        };
        let mut comparison = ChainDivergenceDetector::default();
        let [.., inquiry] = [(); 4].map(|()| {
            for id in [2, 3] {
                local.probe(&mut comparison, id, false, |at| respond(id, at));
            }
            comparison.end_probe_round(&view(&members), &BTreeSet::new(), local.point(9))
        });
        let inquiry = inquiry.unwrap();
        let reports = [2, 3].map(|id| (id, respond(id, &inquiry.leader_head_at_index))).into();
        assert_eq!(
            inquiry.majority_has_leader_chain(&view(&members), &reports),
            expected,
            "{third:?}"
        );
    }
}

#[test]
fn divergence_check_ignores_an_out_of_order_peer_response() {
    let local = running(b'a', 9);
    let mut comparison = ChainDivergenceDetector::default();
    let head_history = &mut local.journal();
    let stored_head_at_index = local.point(9);
    let old = comparison.start_probe(stored_head_at_index);
    local.probe(&mut comparison, 3, false, |at| local.report(at, false));
    let chain = LocalChainStatus {
        head_history,
        stored_head_at_index,
        hash_at_peer_head: None,
        can_unwind: false,
        leadership_digest: None,
    };
    comparison.record_response(
        &view(&[]),
        3,
        old,
        running(b'b', 9).report(&stored_head_at_index, false),
        chain,
    );
    assert_eq!(comparison.peer_state_comparisons()[&3], Compatible);
}

#[test]
fn member_abandons_its_chain_only_if_a_majority_shares_a_different_one() {
    let members = voters();
    for (claim, local, leader, third, expected) in [
        ("both have another chain", b'a', (b'b', 9), Some((b'b', 9)), true),
        ("both refused its block", b'a', (b'r', 9), Some((b'r', 9)), true),
        ("both lost committed entries", b'a', (b'a', 7), Some((b'a', 7)), true),
        ("only the leader lost entries", b'a', (b'a', 7), Some((b'a', 9)), false),
        ("two refused the leader's block", b'r', (b'a', 9), Some((b'r', 9)), false),
        ("the third is behind", b'r', (b'a', 9), Some((b'a', 5)), false),
        ("the third is silent", b'r', (b'a', 9), None, false),
        ("three chains", b'a', (b'b', 9), Some((b'c', 9)), false),
        ("three chains, one a prefix", b'a', (b'r', 9), Some((b'c', 9)), false),
    ] {
        let local = running(local, 9);
        let mut comparison = ChainDivergenceDetector::default();
        let peers: Vec<_> = (2..).zip(std::iter::once(leader).chain(third)).collect();
        let respond = |(id, (chain, index)), at: &_| PeerChainReport {
            is_leader: id == 2,
            ..running(chain, index).report(at, false)
        };
        let rounds = [(); 4].map(|()| {
            for peer in &peers {
                local.probe(&mut comparison, peer.0, false, |at| respond(*peer, at));
            }
            let inquiry =
                comparison.end_probe_round(&view(&members), &BTreeSet::new(), local.point(9));
            inquiry.is_some_and(|inquiry| {
                let reports = peers
                    .iter()
                    .map(|peer| (peer.0, respond(*peer, &inquiry.leader_head_at_index)));
                inquiry.majority_has_leader_chain(&view(&members), &reports.collect())
            })
        });
        assert_eq!((rounds[0], rounds[3]), (false, expected), "{claim}");
    }
}

#[test]
fn diverged_member_resyncs_from_a_stable_leader_that_no_follower_contradicts() {
    let local = running(b'r', 7);
    let leader = running(b'a', 9);
    let members = voters();
    for (third, expected) in [(restarted(b'a', 9), Compatible), (running(b'a', 9), Diverged)] {
        let mut comparison = ChainDivergenceDetector::default();
        for _ in 0..=STABLE_LEADER_ROUND_COUNT {
            local.probe(&mut comparison, 2, false, |at| PeerChainReport {
                is_leader: true,
                ..leader.report(at, false)
            });
            local.probe(&mut comparison, 3, false, |at| third.report(at, false));
            assert_eq!(comparison.peer_state_comparisons()[&2], Diverged);
            comparison.end_probe_round(&view(&members), &BTreeSet::new(), local.point(7));
        }
        assert_eq!(comparison.peer_state_comparisons()[&2], expected);
        assert!(comparison.diverged_leader(&view(&members)).is_some(), "it is not ready");
    }
}

#[test]
fn diverged_member_delays_rejoining_while_the_leader_can_still_catch_up_a_lagging_voter() {
    let local = running(b'r', 9);
    let conflicting_leader = running(b'a', 9);
    let members = voters();
    for (claim, third, is_leader, expected) in [
        ("it has refused the block too", running(b'r', 9), true, 0),
        ("it stays behind", running(b'a', 5), true, STABLE_LEADER_ROUND_COUNT),
        ("the leader has lost its majority", running(b'a', 5), false, 0),
    ] {
        let mut comparison = ChainDivergenceDetector::default();
        let mut quarantine = DivergedMemberQuarantine::new(true);
        let ended_in_round = (0..20).find(|_| {
            local.probe(&mut comparison, 2, false, |at| PeerChainReport {
                is_leader,
                ..conflicting_leader.report(at, false)
            });
            local.probe(&mut comparison, 3, false, |at| third.report(at, false));
            quarantine.set_peer_state_comparisons(comparison.peer_state_comparisons());
            quarantine
                .review(&view(&members), &[2, 3].map(|id| (id, RaftLogComparison::Agrees)).into());
            assert!(!quarantine.contradicting_voters().contains(&3), "{claim}");
            comparison.end_probe_round(
                &view(&members),
                quarantine.contradicting_voters(),
                local.point(9),
            );
            !quarantine.is_active()
        });
        assert_eq!(ended_in_round, Some(expected), "{claim}");
    }
}

#[test]
fn peer_that_served_invalid_state_is_distrusted_until_the_local_applied_index_advances() {
    let local = running(b'a', 4);
    let mut comparison = ChainDivergenceDetector::default();
    comparison.record_invalid_chain(2, 6, local.index);
    for (index, expected) in [(4, InvalidStateRoot), (5, Compatible)] {
        local.probe(&mut comparison, 2, false, |at| running(b'a', 9).report(at, false));
        comparison.end_probe_round(&view(&voters()), &BTreeSet::new(), local.point(index));
        assert_eq!(comparison.peer_state_comparisons()[&2], expected);
    }
}

#[test]
fn divergence_check_flags_the_first_block_that_a_voter_lacks_and_no_majority_has() {
    for (claim, common, expected) in [
        ("all have the head", &[(2, 9), (3, 9)][..], None),
        ("one against one", &[(2, 9), (3, 5)], Some(6)),
        ("a majority has it", &[(1, 8), (2, 9), (3, 5)], None),
        ("no voter lacks it", &[(2, 9), (4, 5)], None),
    ] {
        let found = find_disputed_blocks(&view(&voters()), &common.iter().copied().collect(), 9);
        assert_eq!(found, BTreeSet::from_iter(expected), "{claim}");
    }
}
