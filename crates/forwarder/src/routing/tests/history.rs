use super::*;
use crate::FAILOVER_TIMEOUT;

const PRUNED: HistoryRetention = HistoryRetention { block_count: 128, state_count: 128 };
const FULL: HistoryRetention = HistoryRetention { block_count: u64::MAX, state_count: u64::MAX };

/// Returns the probe of a member in a cluster whose only replica has the index `replica`.
fn probe(member: usize, replica: usize, retention: HistoryRetention, gas_cap: u64) -> ProbeResult {
    ProbeResult {
        voters: (1..=4).filter(|number| *number != replica as u64 + 1).collect(),
        ..with_profile(member, |profile| {
            profile.retention = retention;
            profile.limits = SettingHashes::new(&[
                (MemberProfile::BLOCKS_SETTING, retention.block_count.to_string()),
                (MemberProfile::STATES_SETTING, retention.state_count.to_string()),
                ("--rpc.gascap", gas_cap.to_string()),
            ]);
        })
    }
}

fn sources(routing: &ForwarderRouting, member: usize) -> Vec<usize> {
    let sources = routing.history_sources(routing.history(member).unwrap(), |_| 0);
    sources.iter().map(|source| source.member).collect()
}

#[test]
fn replica_takes_no_load_from_the_voters_and_imposes_no_limit() {
    let less = HistoryRetention { state_count: 1, ..PRUNED };
    let more_blocks = HistoryRetention { block_count: 999, ..PRUNED };
    let more_states = HistoryRetention { state_count: 999, ..PRUNED };
    for retention in [less, PRUNED, more_blocks, more_states, FULL] {
        for (replica, gas_cap) in [(0, 50), (0, 1), (3, 50), (3, 1)] {
            let probes = [0, 1, 2, 3].map(|member| {
                if member == replica {
                    probe(member, replica, retention, gas_cap)
                } else {
                    probe(member, replica, PRUNED, 50)
                }
            });
            let mut routing = started(&config(4));
            probe_all(&mut routing, &probes, Instant::now());

            let mut expected = [if gas_cap == 50 { 9 } else { 12 }; 4];
            expected[replica] = if gas_cap == 50 { 9 } else { 0 };
            let case = format!("{retention:?}, {replica}, {gas_cap}");
            assert_eq!(shares(&routing, 36), expected, "{case}");
            assert_eq!(
                sources(&routing, 1),
                Vec::from_iter((retention > PRUNED).then_some(replica)),
                "{case}"
            );
            assert_eq!(routing.has_history_source(), retention != PRUNED, "{case}");
        }
    }
}

#[test]
fn replica_with_other_limits_is_the_primary_only_while_no_voter_can_be() {
    let start = Instant::now();
    let mut routing = started(&config(3));
    let mut probes = [probe(0, 1, PRUNED, 50), probe(1, 1, FULL, 1), probe(2, 1, PRUNED, 50)];
    let unready = Unready { block: 0 };
    for (claim, times_ms, health, primary) in [
        ("the start", [0, 100], [Ready, Ready, Ready], 0),
        ("a failover", [200, 300], [Down, Ready, Ready], 2),
        ("an election", [400, 2000], [Down, unready, unready], 2),
        ("the first ready member", [2100, 2300], [Down, Ready, unready], 2),
        ("the only ready member", [2400, 3000], [Down, Ready, unready], 1),
        ("a return", [3100, 3200], [Ready, Ready, unready], 0),
    ] {
        for (probe, health) in probes.iter_mut().zip(health) {
            probe.health = health;
        }
        for ms in times_ms {
            probe_all(&mut routing, &probes, start + Duration::from_millis(ms));
        }
        assert_eq!(routing.primary, primary, "{claim}");
    }
}

#[test]
fn voter_replaces_a_replica_only_once_it_keeps_up() {
    let start = Instant::now();
    let voter = |index| ProbeResult { position: Some(at(index)), ..probe(0, 1, PRUNED, 50) };
    let mut routing = started(&config(2));
    probe_all(&mut routing, &[voter(10), probe(1, 1, FULL, 1)], start);
    serve(&mut routing, 1, Some(at(20)));
    let missed = require(&routing, ReadScope::Chain);
    routing.record_miss(0, Some(0), missed, PositionMiss::Behind, start);

    for (ms, shown, reached, primary) in [(3000, 30, 20, 1), (6000, 40, 30, 1), (6200, 41, 40, 0)] {
        serve(&mut routing, 1, Some(at(shown)));
        routing.record_probe(0, voter(reached), start + Duration::from_millis(ms));
        assert_eq!(routing.primary, primary, "{ms}");
    }
}

#[test]
fn members_with_the_primarys_limits_are_asked_first_and_gaps_count_as_less_history() {
    let more = HistoryRetention { block_count: 999, ..PRUNED };
    let mut with_gap = probe(2, 3, FULL, 50);
    with_gap.profile.as_mut().unwrap().lacks_blocks_below = 500;
    let probes = [probe(0, 3, PRUNED, 50), probe(1, 3, more, 50), with_gap, probe(3, 3, FULL, 1)];
    let mut routing = started(&config(4));
    probe_all(&mut routing, &probes, Instant::now());
    assert_eq!(sources(&routing, 0), [1, 2, 3]);
    assert_eq!(shares(&routing, 30), [10, 10, 10, 0]);

    routing.record_probe(1, ProbeResult::DOWN, Instant::now());
    assert_eq!(sources(&routing, 0), [2, 3]);
}

#[test]
fn history_is_awaited_from_a_member_that_is_ready_has_the_position_or_may_be_in_an_election() {
    let second = Duration::from_secs(1);
    for (probe, elapsed, has_missed, expected) in [
        (ProbeResult { position: Some(at(5)), ..ready(1) }, second, true, true),
        (unready_at(1, 10), FAILOVER_TIMEOUT, true, true),
        (unready_at(1, 5), second, false, true),
        (unready_at(1, 5), second, true, false),
        (unready_at(1, 5), FAILOVER_TIMEOUT, false, false),
        (with_profile(1, |profile| profile.is_quarantined = true), second, false, false),
        (ProbeResult::DOWN, second, false, false),
    ] {
        let mut routing = started(&config(2));
        let now = Instant::now() + elapsed;
        routing.record_probe(1, probe.clone(), now);
        if has_missed {
            let missed = require(&routing, ReadScope::Chain);
            routing.record_miss(1, Some(0), missed, PositionMiss::Behind, now);
        }
        assert_eq!(routing.is_in_sync(1, ReadScope::Chain, now), expected, "{probe:?}");
    }
}
