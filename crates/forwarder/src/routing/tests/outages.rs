use super::*;
use crate::FAILOVER_TIMEOUT;

#[test]
fn reads_wait_only_at_the_start_of_their_own_outage_and_until_a_member_can_serve_them() {
    for (probes, indexes) in outages() {
        for allows_stale_reads in [false, true] {
            let mut routing = started(&RpcForwarderConfig { allows_stale_reads, ..config(3) });
            serve(&mut routing, 0, Some(VisibleLogPosition { pool: 11, ..at(10) }));
            let start = Instant::now() + UNREADY_GRACE_PERIOD;
            let end = start + FAILOVER_TIMEOUT;
            let second = Duration::from_secs(1);
            probe_all(&mut routing, &probes, start);
            probe_all(&mut routing, &probes, end - second);

            let is_stale = allows_stale_reads && !routing.are_all_down();
            let missed = Some(routing.primary);
            for (scope, index) in [(ReadScope::Chain, 10), (ReadScope::Pool, 11)] {
                let fails = !is_stale && indexes.iter().all(|own| *own < index);
                let case = format!("{scope:?}, {indexes:?}, {allows_stale_reads}");
                assert_eq!(
                    routing.read_wait_max(scope, end - second),
                    fails.then_some(second),
                    "{case}"
                );
                assert!(!routing.refuses_read(scope, missed, end - second), "{case}");
                assert_eq!(routing.refuses_read(scope, missed, end), fails, "{case}");
                assert_eq!(
                    routing.refuses_read(scope, None, end),
                    routing.are_all_down(),
                    "{case}"
                );
            }
            assert!(!routing.refuses_read(ReadScope::Member, missed, end));

            routing.record_probe(2, unready_at(2, 11), end);
            for scope in [ReadScope::Chain, ReadScope::Pool] {
                assert_eq!(routing.read_wait_max(scope, end), None, "{indexes:?}");
            }
        }
    }
}

#[test]
fn outage_that_only_requests_reveal_ends_with_a_response_or_a_leader() {
    let ends: [fn(&mut ForwarderRouting); 3] = [
        |routing| serve(routing, 0, Some(at(10))),
        |routing| probe_all(routing, &[ready(0)], Instant::now()),
        |routing| {
            probe_all(
                routing,
                &[ProbeResult { has_leader: true, ..unready_at(0, 5) }],
                Instant::now(),
            )
        },
    ];
    for end in ends {
        // The member has the index, but from another leadership.
        let mut routing = started(&config(1));
        routing.record_probe(0, unready_at(0, 12), Instant::now());
        for (scope, expected) in
            [(ReadScope::Pool, [false, true]), (ReadScope::Chain, [true, true])]
        {
            miss_at_primary(&mut routing, scope, PositionMiss::Behind);
            let later = Instant::now() + FAILOVER_TIMEOUT;
            routing.record_probe(0, unready_at(0, 12), later);
            let refused = [ReadScope::Chain, ReadScope::Pool]
                .map(|scope| routing.refuses_read(scope, Some(0), later));
            assert_eq!(refused, expected);
        }

        end(&mut routing);
        assert_eq!(routing.outage_since(ReadKind::Chain), None);
    }
}
