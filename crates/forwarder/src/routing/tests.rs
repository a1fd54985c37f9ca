use super::{ProbedMemberHealth::*, *};
use alloy_primitives::B256;
use blockraft_rpc_transport::protocol::{MinPosition, SettingHashes, membership_header};

fn config(count: usize) -> RpcForwarderConfig {
    let members = (1..=count).map(|number| format!("node{number}:1")).collect();
    RpcForwarderConfig { discovers: true, ..RpcForwarderConfig::new(members, |_| None) }
}

fn membership(raft_id: u64) -> Option<MembershipReport> {
    MembershipReport::from_header(&membership_header(B256::ZERO, &[(raft_id, String::new())]))
}

fn ready(member: usize) -> ProbeResult {
    ProbeResult {
        health: Ready,
        number: Some(member as u64 + 1),
        is_leader: member == 0,
        membership: membership(1),
        profile: Some(MemberProfile::default()),
        position: Some(VisibleLogPosition::at(10)),
    }
}

fn with_profile(member: usize, change: impl FnOnce(&mut MemberProfile)) -> ProbeResult {
    let mut probe = ready(member);
    change(probe.profile.as_mut().unwrap());
    probe
}

fn setting(name: &'static str) -> SettingHashes {
    SettingHashes::new(&[(name, String::new())])
}

fn pass_barrier(routing: &mut ForwarderRouting) {
    routing.record_barrier(routing.epoch, VisibleLogPosition::at(10));
}

fn started(config: &RpcForwarderConfig) -> ForwarderRouting {
    let mut routing = ForwarderRouting::new(config, Instant::now());
    for member in 0..config.members.len() {
        routing.record_probe(member, ready(member), Instant::now());
    }
    pass_barrier(&mut routing);
    routing
}

/// Returns how many of `count` concurrent requests each member gets.
fn shares(routing: &ForwarderRouting, count: usize) -> Vec<usize> {
    let mut in_flight = vec![0; routing.members.len()];
    for _ in 0..count {
        let route = routing.route(Placement::LeastBusy, false, |member| in_flight[member]);
        in_flight[route.member] += 1;
    }
    in_flight
}

#[test]
fn forwarder_switches_to_another_member_only_on_failure() {
    let start = Instant::now();
    let mut routing = ForwarderRouting::new(&config(3), start);
    let [behind, ahead] = [5, 6].map(|block| Unready { block });
    for (claim, ms, health, current, is_leaderless) in [
        ("the start", 0, [Ready, Ready, Ready], 0, false),
        ("an election", 300, [behind, Ready, Down], 0, false),
        ("lasting unreadiness", 900, [behind, Ready, Ready], 1, false),
        ("a recovered member", 1_000, [Ready, Ready, Ready], 1, false),
        ("the leader's death", 1_100, [behind, Down, ahead], 2, false),
        ("a majority that elects no leader", 7_000, [behind, Down, ahead], 2, true),
        ("a minority", 7_100, [behind, Down, Down], 0, true),
        ("a majority that returns", 20_000, [behind, ahead, Down], 0, false),
        ("a stop", 20_100, [Stopping, Ready, Ready], 1, false),
    ] {
        for (member, health) in health.into_iter().enumerate() {
            routing.record_probe(
                member,
                ProbeResult { health, ..ready(member) },
                start + Duration::from_millis(ms),
            );
        }
        assert_eq!((routing.primary, routing.is_leaderless), (current, is_leaderless), "{claim}");
    }
    assert_eq!(routing.epoch, 4);
}

#[test]
fn requests_are_divided_only_under_load_and_if_balancing_is_on() {
    let routing = started(&config(3));
    assert_eq!([4, 6, 30].map(|count| shares(&routing, count)), [[4, 0, 0], [4, 1, 1], [10; 3]]);
    assert_eq!(routing.route(Placement::Primary, false, |member| 9 - member).member, 0);
    assert_eq!(
        shares(&started(&RpcForwarderConfig { balances: false, ..config(3) }), 30),
        [30, 0, 0]
    );
}

#[test]
fn single_transactions_go_to_the_leader_under_load_until_it_is_far_busier() {
    let mut routing = started(&config(3));
    for (leader, health, in_flight, expected) in [
        (2, Ready, [3, 0, 0], 0),
        (2, Ready, [4, 0, 127], 2),
        (2, Ready, [4, 0, 129], 1),
        (0, Ready, [100, 1, 0], 0),
        (0, Ready, [200, 1, 0], 2),
        (2, Down, [4, 1, 0], 1),
    ] {
        for member in 0..3 {
            let is_leader = member == leader;
            let health = if is_leader { health } else { Ready };
            routing.record_probe(
                member,
                ProbeResult { is_leader, health, ..ready(member) },
                Instant::now(),
            );
        }
        let route = routing.route(Placement::Leader, false, |member| in_flight[member]);
        assert_eq!(route.member, expected, "{leader}, {in_flight:?}");
    }
}

#[test]
fn requests_are_divided_only_among_members_that_serve_them_as_the_primary_does() {
    for (member, probe, expected) in [
        (2, with_profile(2, |it| it.access = setting("key")), [15, 15, 0]),
        (0, with_profile(0, |it| it.access = setting("key")), [30, 0, 0]),
        (2, with_profile(2, |it| it.limits = setting("--history")), [15, 15, 0]),
        (2, with_profile(2, |it| it.accounts = setting("accounts")), [10; 3]),
        (2, with_profile(2, |it| it.lacks_blocks_below = 5), [15, 15, 0]),
        (2, with_profile(2, |it| it.lacks_states_below = 5), [15, 15, 0]),
        (0, with_profile(0, |it| it.lacks_states_below = 5), [10; 3]),
        (0, with_profile(0, |it| it.is_fork = true), [30, 0, 0]),
        (2, ProbeResult { profile: None, ..ready(2) }, [15, 15, 0]),
        (0, ProbeResult { profile: None, ..ready(0) }, [30, 0, 0]),
        (2, ProbeResult { membership: membership(2), ..ready(2) }, [15, 15, 0]),
        (2, ProbeResult { health: Unready { block: 0 }, ..ready(2) }, [15, 15, 0]),
        (2, ProbeResult::DOWN, [15, 15, 0]),
    ] {
        let mut routing = started(&config(3));
        routing.record_probe(member, probe.clone(), Instant::now());
        pass_barrier(&mut routing);
        assert_eq!(shares(&routing, 30), expected, "{probe:?}");
    }
}

#[test]
fn member_that_is_behind_gets_nothing_until_it_has_caught_up() {
    let mut routing = started(&config(3));
    routing.record_position(2, Some(VisibleLogPosition { chain: 20, pool: 21 }), Some(10));
    assert_eq!([false, true].map(|reads_pool| routing.min_index(reads_pool)), [Some(20), Some(21)]);

    routing.record_behind(0, MinPosition { index: 20, wait_ms: 1 }, Instant::now());
    assert_eq!((routing.primary, shares(&routing, 30)), (0, vec![0, 15, 15]));
    let retry = routing.route(Placement::Freshest { except: 0 }, false, |_| 0);
    assert_eq!(retry.member, 2);

    routing.record_behind(0, retry.min_position.unwrap(), Instant::now());
    assert_eq!(routing.primary, 2);
    let position = Some(VisibleLogPosition::at(20));
    routing.record_probe(0, ProbeResult { position, ..ready(0) }, Instant::now());
    pass_barrier(&mut routing);
    assert_eq!(shares(&routing, 30), [10; 3]);
}

#[test]
fn ready_primary_that_fails_a_barrier_is_replaced_by_a_member_that_is_ahead() {
    for (probe, failed, other_index, primary) in [
        (ready(0), 0, 11, 2),
        (ready(0), 0, 10, 0),
        (ready(0), 1, 11, 0),
        (ProbeResult { health: Unready { block: 0 }, ..ready(0) }, 0, 11, 0),
        (ProbeResult { profile: None, position: None, ..ready(0) }, 0, 11, 0),
    ] {
        let now = Instant::now();
        let mut routing = started(&config(3));
        let position = Some(VisibleLogPosition::at(other_index));
        routing.record_probe(0, probe.clone(), now);
        routing.record_probe(2, ProbeResult { position, ..ready(2) }, now);
        routing.record_failed_barrier(failed, now);
        assert_eq!(routing.primary, primary, "{probe:?}, {failed}, {other_index}");
    }
}

#[test]
fn only_a_later_barrier_covers_a_missing_or_unreachable_position() {
    for (position, min_index) in [(None, 50), (Some(VisibleLogPosition::at(5)), 12)] {
        let mut routing = started(&config(3));
        routing.record_position(0, Some(VisibleLogPosition::at(50)), None);
        let earlier_epoch = routing.epoch;
        routing.record_position(1, position, Some(50));
        routing.record_barrier(earlier_epoch, VisibleLogPosition::at(5));
        assert_eq!(shares(&routing, 30), [30, 0, 0]);

        routing.record_position(0, Some(VisibleLogPosition::at(12)), None);
        pass_barrier(&mut routing);
        assert_eq!(
            (shares(&routing, 30), routing.min_index(false)),
            (vec![10; 3], Some(min_index))
        );
    }
}

#[test]
fn position_belongs_to_one_cluster() {
    let mut routing = started(&config(3));
    for member in 0..3 {
        let probe = ProbeResult { membership: membership(2), ..ready(member) };
        routing.record_probe(member, probe, Instant::now());
    }
    assert_eq!(routing.min_index(true), Some(0));
}

fn unready_at(member: usize, index: u64) -> ProbeResult {
    let position = Some(VisibleLogPosition::at(index));
    ProbeResult { health: Unready { block: 1 }, position, ..ready(member) }
}

/// Returns a routing that has shown position 10, and reaches only two of five members.
fn minority_at(indexes: [u64; 2]) -> ForwarderRouting {
    let mut routing = started(&config(5));
    for member in (0..5).rev() {
        let probe = indexes.get(member).map_or(ProbeResult::DOWN, |it| unready_at(member, *it));
        routing.record_probe(member, probe, Instant::now());
    }
    assert!(routing.is_leaderless);
    routing
}

#[test]
fn without_a_leader_a_primary_that_lacks_the_position_yields_to_a_fresher_member() {
    for (indexes, primary) in [([8, 10], 1), ([8, 9], 1), ([8, 8], 0), ([9, 8], 0), ([10, 11], 0)] {
        let routing = minority_at(indexes);
        assert_eq!((routing.primary, routing.min_index(true)), (primary, Some(10)), "{indexes:?}");
    }
}

#[test]
fn position_is_waived_only_after_the_longest_wait_and_until_a_better_member_returns() {
    for (probe, min_index) in
        [(unready_at(2, 8), None), (unready_at(2, 10), Some(10)), (ready(2), Some(10))]
    {
        let mut routing = minority_at([8, 8]);
        for (placement, expected) in [(Placement::LeastBusy, Some(10)), (Placement::Primary, None)]
        {
            let missed = routing.route(placement, true, |_| 0).min_position.unwrap();
            routing.record_behind(0, missed, Instant::now());
            assert_eq!(routing.min_index(true), expected, "{placement:?}");
        }

        routing.record_probe(1, ProbeResult::DOWN, Instant::now());
        routing.record_probe(2, probe.clone(), Instant::now());
        assert_eq!(routing.min_index(true), min_index, "{probe:?}");
    }
}

fn leader_of_two() -> ProbeResult {
    with_profile(0, |it| {
        it.replicating_members = vec![(1, "alias:1".into()), (2, "node2:1".into())]
    })
}

#[test]
fn discovered_member_needs_the_identity_and_the_access_rules_of_the_given_ones() {
    for (probe, share, takes_over) in [
        (ready(1), 15, true),
        (with_profile(1, |it| it.limits = setting("--history")), 0, true),
        (with_profile(1, |it| it.accounts = setting("accounts")), 15, false),
        (with_profile(1, |it| it.access = setting("key")), 0, false),
        (ProbeResult { profile: None, ..ready(1) }, 0, false),
        (ProbeResult { membership: membership(2), ..ready(1) }, 0, false),
        (ready(2), 0, false),
    ] {
        let mut routing = started(&config(1));
        routing.record_probe(0, leader_of_two(), Instant::now());
        assert_eq!(shares(&routing, 30), [30, 0]);
        routing.record_probe(1, probe.clone(), Instant::now());
        assert_eq!(shares(&routing, 30)[1], share, "{probe:?}");
        assert_eq!(matches!(routing.events.last(), Some(RoutingEvent::Excluded(..))), share == 0);

        routing.record_probe(0, ProbeResult::DOWN, Instant::now());
        assert_eq!(routing.primary == 1, takes_over, "{probe:?}");
    }
}

#[test]
fn members_are_discovered_only_on_request_and_forgotten_when_they_leave() {
    for discovers in [false, true] {
        let mut routing = started(&RpcForwarderConfig { discovers, ..config(1) });
        for _ in 0..2 {
            routing.record_probe(0, leader_of_two(), Instant::now());
            assert_eq!(routing.address(1).is_some(), discovers);
            routing.record_probe(0, ready(0), Instant::now());
            assert_eq!(routing.address(1), None);
        }
    }
}
