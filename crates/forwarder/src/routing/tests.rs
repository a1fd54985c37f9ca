mod history;
mod outages;

use super::{ProbedMemberHealth::*, *};
use alloy_primitives::B256;
use blockraft_rpc_transport::{
    idempotent_requests::ReadScope,
    protocol::{
        HistoryRetention, MemberExposure, MinPosition, POSITION_WAIT_MS_MAX, PositionMiss,
        SettingHashes, membership_header,
    },
};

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
        has_leader: false,
        block: 1000,
        voters: Vec::new(),
        membership: membership(1),
        profile: Some(MemberProfile::default()),
        position: Some(at(10)),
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

fn at(index: u64) -> VisibleLogPosition {
    VisibleLogPosition::at(index, Some(1))
}

/// Returns the requirement of an attempt that begins after all recorded responses.
fn require(routing: &ForwarderRouting, scope: ReadScope) -> ReadRequirement {
    routing
        .requirement(scope, POSITION_WAIT_MS_MAX, Instant::now() + Duration::from_secs(1))
        .unwrap()
}

fn demanded(routing: &ForwarderRouting) -> MinPosition {
    require(routing, ReadScope::Chain).min_position()
}

fn serve(routing: &mut ForwarderRouting, member: usize, position: Option<VisibleLogPosition>) {
    let met = Some(require(routing, ReadScope::Chain));
    routing.record_position(
        member,
        Some(routing.identity.generation),
        position,
        met,
        Instant::now(),
    );
}

fn miss_at_primary(routing: &mut ForwarderRouting, scope: ReadScope, miss: PositionMiss) {
    let missed = require(routing, scope);
    routing.record_miss(
        routing.primary,
        Some(routing.identity.generation),
        missed,
        miss,
        Instant::now(),
    );
}

fn started(config: &RpcForwarderConfig) -> ForwarderRouting {
    let mut routing = ForwarderRouting::new(config, Instant::now());
    for member in 0..config.members.len() {
        routing.record_probe(member, ready(member), Instant::now());
    }
    serve(&mut routing, 0, Some(at(10)));
    routing
}

/// Returns how many of `count` concurrent requests each member gets.
fn shares(routing: &ForwarderRouting, count: usize) -> Vec<usize> {
    let mut in_flight = vec![0; routing.members.len()];
    for _ in 0..count {
        let route = routing.route(Placement::LeastBusy, |member| in_flight[member]);
        in_flight[route.member] += 1;
    }
    in_flight
}

#[test]
fn forwarder_switches_to_another_member_only_on_failure() {
    let start = Instant::now();
    let mut routing = ForwarderRouting::new(&config(3), start);
    let [behind, ahead] = [5, 6].map(|block| Unready { block });
    for (claim, ms, health, current) in [
        ("the start", 0, [Ready, Ready, Ready], 0),
        ("an election", 300, [behind, Ready, Down], 0),
        ("lasting unreadiness", 900, [behind, Ready, Ready], 1),
        ("a recovered member", 1_000, [Ready, Ready, Ready], 1),
        ("the leader's death", 1_100, [behind, Down, ahead], 2),
        ("a majority that elects no leader", 7_000, [behind, Down, ahead], 2),
        ("a minority", 7_100, [behind, Down, Down], 0),
        ("a majority that returns", 20_000, [behind, ahead, Down], 0),
        ("a stop", 20_100, [Stopping, Ready, Ready], 1),
    ] {
        for (member, health) in health.into_iter().enumerate() {
            routing.record_probe(
                member,
                ProbeResult { health, ..ready(member) },
                start + Duration::from_millis(ms),
            );
        }
        assert_eq!(routing.primary, current, "{claim}");
    }
}

#[test]
fn requests_are_divided_only_under_load_and_if_balancing_is_on() {
    let routing = started(&config(3));
    assert_eq!([4, 6, 30].map(|count| shares(&routing, count)), [[4, 0, 0], [4, 1, 1], [10; 3]]);
    assert_eq!(routing.route(Placement::Primary, |member| 9 - member).member, 0);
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
        let route = routing.route(Placement::Leader, |member| in_flight[member]);
        assert_eq!(route.member, expected, "{leader}, {in_flight:?}");
    }
}

#[test]
fn requests_are_divided_only_among_members_that_serve_them_as_the_primary_does() {
    for (member, probe, expected) in [
        (2, with_profile(2, |it| it.access = setting("key")), [15, 15, 0]),
        (0, with_profile(0, |it| it.access = setting("key")), [30, 0, 0]),
        (2, with_profile(2, |it| it.limits = setting("--rpc.gascap")), [15, 15, 0]),
        (2, with_profile(2, |it| it.limits = setting("--history")), [10; 3]),
        (2, with_profile(2, |it| it.accounts = setting("accounts")), [10; 3]),
        (2, with_profile(2, |it| it.lacks_blocks_below = 5), [10; 3]),
        (2, with_profile(2, |it| it.lacks_states_below = 5), [10; 3]),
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
        assert_eq!(shares(&routing, 30), expected, "{probe:?}");
    }
}

#[test]
fn member_that_is_behind_gets_nothing_until_it_has_caught_up() {
    let now = Instant::now();
    let mut routing = started(&config(3));
    serve(&mut routing, 2, Some(VisibleLogPosition { pool: 21, ..at(20) }));
    let scopes = [ReadScope::Chain, ReadScope::GasEstimate, ReadScope::Pool];
    assert_eq!(scopes.map(|scope| require(&routing, scope).min_position().index), [20, 20, 21]);

    let brief = routing.requirement(ReadScope::Chain, 1, now).unwrap();
    routing.record_miss(0, Some(0), brief, PositionMiss::Behind, now);
    assert_eq!(routing.primary, 0);
    assert_eq!(shares(&routing, 30), [0, 15, 15]);
    assert_eq!(routing.route(Placement::Freshest { except: 0 }, |_| 0).member, 2);

    miss_at_primary(&mut routing, ReadScope::Chain, PositionMiss::Behind);
    assert_eq!(routing.primary, 2);
    routing.record_probe(0, ProbeResult { position: Some(at(20)), ..ready(0) }, now);
    assert_eq!(shares(&routing, 30), [10; 3]);
}

fn unready_at(member: usize, index: u64) -> ProbeResult {
    ProbeResult { health: Unready { block: 1 }, position: Some(at(index)), ..ready(member) }
}

/// Returns all states of three members that are down, quarantined, or at 8 to 11 without a leader,
/// each with the indexes that the members may serve.
fn outages() -> impl Iterator<Item = ([ProbeResult; 3], [u64; 3])> {
    (0..6 * 6 * 6).map(|code: u64| {
        let states = [code % 6, code / 6 % 6, code / 36];
        let probes = [0, 1, 2].map(|member| match states[member] {
            4 => ProbeResult::DOWN,
            5 => ProbeResult {
                profile: Some(MemberProfile { is_quarantined: true, ..MemberProfile::default() }),
                ..unready_at(member, 99)
            },
            state => unready_at(member, 8 + state),
        });
        (probes, states.map(|state| if state < 4 { 8 + state } else { 0 }))
    })
}

fn probe_all(routing: &mut ForwarderRouting, probes: &[ProbeResult], now: Instant) {
    for (member, probe) in probes.iter().enumerate() {
        routing.record_probe(member, probe.clone(), now);
    }
}

#[test]
fn no_outage_lowers_the_position_and_any_member_that_has_it_becomes_the_primary() {
    for (probes, indexes) in outages() {
        for (scope, index) in [(ReadScope::Chain, 10), (ReadScope::Pool, 11)] {
            for allows_stale_reads in [false, true] {
                let mut routing = started(&RpcForwarderConfig { allows_stale_reads, ..config(3) });
                serve(&mut routing, 0, Some(VisibleLogPosition { pool: 11, ..at(10) }));
                let later = Instant::now() + UNREADY_GRACE_PERIOD;
                probe_all(&mut routing, &probes, later);
                let requirement = require(&routing, scope);
                assert!(!routing.permits_stale_read(requirement, None));

                let overdue = Some(routing.primary).filter(|member| indexes[*member] < index);
                if let Some(member) = overdue {
                    routing.record_miss(member, Some(0), requirement, PositionMiss::Behind, later);
                }
                let is_served = indexes.iter().any(|own| *own >= index);
                assert_eq!(indexes[routing.primary] >= index, is_served, "{indexes:?}");
                assert_eq!(require(&routing, scope).min_position().index, index);
                assert_eq!(
                    routing.permits_stale_read(requirement, overdue),
                    allows_stale_reads && !is_served,
                    "{indexes:?}"
                );
                assert_eq!(routing.requirement(ReadScope::Member, 0, later), None);
            }
        }
    }
}

#[test]
fn new_forwarder_tries_one_barrier_and_then_demands_the_highest_position() {
    for (probes, indexes) in outages() {
        let mut routing = ForwarderRouting::new(&config(3), Instant::now() - UNREADY_GRACE_PERIOD);
        probe_all(&mut routing, &probes, Instant::now());
        assert_eq!(demanded(&routing), MinPosition::READ_BARRIER);

        miss_at_primary(&mut routing, ReadScope::Chain, PositionMiss::Behind);
        let highest = indexes.into_iter().max().unwrap();
        assert_eq!(demanded(&routing).index, highest, "{indexes:?}");
        assert_eq!(indexes[routing.primary], highest, "{indexes:?}");
    }
}

#[test]
fn only_a_later_barrier_covers_a_response_without_a_position() {
    let mut routing = started(&config(3));
    serve(&mut routing, 1, None);
    let earlier = routing.requirement(ReadScope::Chain, 0, Instant::now());
    serve(&mut routing, 1, None);
    routing.record_position(0, Some(0), Some(at(11)), earlier, Instant::now());
    miss_at_primary(&mut routing, ReadScope::Chain, PositionMiss::Behind);
    assert_eq!(demanded(&routing), MinPosition::READ_BARRIER);

    serve(&mut routing, 0, Some(at(12)));
    assert_eq!(demanded(&routing).index, 12);
}

#[test]
fn lowering_begins_one_generation_that_late_responses_do_not_affect() {
    let causes: [fn(&mut ForwarderRouting); 3] = [
        |routing| miss_at_primary(routing, ReadScope::Chain, PositionMiss::Lost),
        |routing| serve(routing, 0, Some(VisibleLogPosition::at(5, None))),
        |routing| {
            let probes =
                [0, 1, 2].map(|member| ProbeResult { membership: membership(2), ..ready(member) });
            probe_all(routing, &probes, Instant::now());
        },
    ];
    for lower in causes {
        let mut routing = started(&config(3));
        let late = require(&routing, ReadScope::Chain);
        lower(&mut routing);
        routing.record_miss(1, Some(0), late, PositionMiss::Lost, Instant::now());
        routing.record_position(1, Some(0), Some(at(50)), Some(late), Instant::now());
        serve(&mut routing, 0, Some(at(6)));
        assert_eq!(routing.identity.generation, 1);
        assert_eq!(demanded(&routing).index, 6);
    }
}

#[test]
fn unchecked_response_raises_the_position_only_within_its_leadership() {
    for (leadership, expected) in [(1, 20), (2, 10)] {
        let mut routing = started(&config(3));
        let position = VisibleLogPosition::at(20, Some(leadership));
        routing.record_position(0, Some(0), Some(position), None, Instant::now());
        assert_eq!(demanded(&routing).index, expected);
    }
}

#[test]
fn rules_of_all_voters_count_once_the_given_member_has_left_unless_they_expose_more() {
    let given = MemberExposure {
        has_test_key: true,
        has_admin_key: true,
        namespaces: vec!["eth".into(), "net".into()],
    };
    let probe = |member, voters: &[u64], access, exposure: &MemberExposure| {
        let ids: Vec<_> = voters.iter().map(|id| (*id, String::new())).collect();
        ProbeResult {
            voters: voters.to_vec(),
            membership: MembershipReport::from_header(&membership_header(B256::ZERO, &ids)),
            ..with_profile(member, |profile| {
                profile.access = setting(access);
                profile.exposure = exposure.clone();
                profile.replicating_members = vec![(2, "node2:1".into()), (3, "node3:1".into())];
            })
        }
    };

    for (exposure, is_safe) in [
        (given.clone(), true),
        (MemberExposure { namespaces: vec!["eth".into()], ..given }, true),
        (MemberExposure { namespaces: vec!["debug".into()], ..given }, false),
        (MemberExposure { namespaces: Vec::new(), ..given }, false),
        (MemberExposure { has_test_key: false, ..given.clone() }, false),
        (MemberExposure { has_admin_key: false, ..given.clone() }, false),
    ] {
        for voters in [&[1, 2, 3][..], &[2, 3]] {
            let now = Instant::now();
            let mut routing = started(&config(1));
            probe_all(
                &mut routing,
                &[0, 1, 2].map(|member| probe(member, &[1, 2, 3], "old", &given)),
                now,
            );
            routing.record_probe(0, ProbeResult::DOWN, now);
            routing.record_probe(2, probe(2, voters, "old", &given), now);
            routing.record_probe(1, probe(1, voters, "new", &exposure), now);
            assert_eq!([1, 2].map(|member| routing.is_verified(member)), [false, true]);

            routing.record_probe(2, probe(2, voters, "new", &exposure), now);
            let is_adopted = is_safe && voters.len() == 2;
            assert_eq!(
                [1, 2].map(|member| routing.is_verified(member)),
                [is_adopted; 2],
                "{exposure:?}"
            );
        }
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
        (with_profile(1, |it| it.limits = setting("--rpc.gascap")), 0, true),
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
fn member_that_withholds_the_addresses_is_used_and_reported_once() {
    let mut routing = started(&config(1));
    routing.events.clear();
    for _ in 0..2 {
        let probe = with_profile(0, |it| it.withholds_addresses = true);
        routing.record_probe(0, probe, Instant::now());
    }
    assert_eq!(routing.events, [RoutingEvent::AddressesWithheld("node1:1".into())]);
    assert_eq!(shares(&routing, 30), [30]);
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
