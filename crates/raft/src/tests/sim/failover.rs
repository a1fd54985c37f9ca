//! Tests of how soon a leader is replaced, and when it is not, with the default timers.

use super::{
    HOSTS, SimHostId,
    cluster::RaftSimCluster,
    executor::{self, now},
    history, network, rng, run_simulation,
};
use crate::{RaftConfig, runtime_abstraction::sleep};
use std::{rc::Rc, time::Duration};

const LONG_FAULT_DURATION: Duration = Duration::from_secs(60);

/// Injects a fault into the leader. A new one must be elected within `limit_ms`; with `None`, the
/// leader must not change.
fn check_failover(limit_ms: Option<u64>, fault: fn(&Rc<RaftSimCluster>, SimHostId)) {
    for seed in 0..10 {
        let outcome = run_simulation(seed, || async move {
            network::set_latency(1);
            let cluster =
                RaftSimCluster::bootstrap(rng::pick(&[3, 5]), RaftConfig::default(), None).await;
            sleep(rng::millis(100..=300)).await;
            let before = history::last_leader();
            fault(&cluster, cluster.leader());
            sleep(Duration::from_millis(limit_ms.unwrap_or(2000))).await;
            for raft in HOSTS.filter_map(|host| cluster.raft(host)) {
                history::record_event("status", format_args!("{raft:?}"));
            }
            assert_eq!(history::last_leader() != before, limit_ms.is_some(), "at {:?}", now());
        });
        assert_eq!(outcome.violation, None, "seed {seed}:\n{}", outcome.trace.join("\n"));
    }
}

#[test]
fn a_leader_that_is_killed_is_replaced_within_four_heartbeats() {
    check_failover(Some(200), |cluster, leader| cluster.restart(leader, LONG_FAULT_DURATION));
}

#[test]
fn crashed_leader_with_an_unreachable_address_is_replaced_before_its_lease_expires() {
    check_failover(Some(500), |cluster, leader| {
        cluster.restart(leader, LONG_FAULT_DURATION);
        HOSTS.for_each(|other| network::partition(other, leader, LONG_FAULT_DURATION));
    });
}

#[test]
fn powered_off_leader_is_replaced_after_the_election_timeout() {
    check_failover(Some(2000), |cluster, leader| cluster.cut_power(leader, LONG_FAULT_DURATION));
}

#[test]
fn briefly_stalled_leader_keeps_leadership() {
    check_failover(None, |_, leader| executor::pause(leader, Duration::from_millis(750)));
}

#[test]
fn leader_keeps_leadership_after_connection_resets() {
    check_failover(None, |_, leader| {
        HOSTS.for_each(|other| network::reject(leader, other, Duration::ZERO))
    });
}

#[test]
fn leader_suspected_by_a_minority_keeps_leadership() {
    check_failover(None, |_, leader| network::reject(leader, leader % 3 + 1, LONG_FAULT_DURATION));
}
