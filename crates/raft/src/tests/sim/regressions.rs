//! Faults that long runs have found, as scenarios of their own: a seed means another run after each change of the code.

use super::{cluster::Cluster, network, rng, run};
use crate::{RaftConfig, runtime::sleep};
use bytes::Bytes;
use std::time::Duration;

fn check<F: Future<Output = ()> + 'static>(scenario: fn() -> F) {
    for seed in 0..20 {
        let outcome = run(seed, scenario);
        assert_eq!(outcome.violation, None, "seed {seed}:\n{}", outcome.trace.join("\n"));
    }
}

#[test]
fn a_member_that_loses_power_while_it_installs_a_snapshot_gets_another() {
    check(|| async {
        network::set_latency(1);
        let config =
            RaftConfig { snapshot_entry_interval: 5, log_entries_kept: 0, ..RaftConfig::default() };
        let cluster = Cluster::found(3, config, None).await;
        cluster.restart(3, Duration::from_secs(2));
        cluster.until("a snapshot arrives", || cluster.machine(3).ledger.is_receiving()).await;
        sleep(rng::millis(0..=10)).await;
        cluster.cut_power(3, Duration::from_millis(100));
        cluster.settle().await;
    });
}

#[test]
fn late_answers_to_appends_do_not_confirm_a_leader() {
    check(|| async {
        network::set_latency(1);
        let cluster = Cluster::found(3, RaftConfig::default(), None).await;
        let raft = cluster.raft(1).unwrap();
        // Answers to two appends are held back. The first one will commit, which sends a request without entries.
        (2..=3).for_each(|other| network::partition(other, 1, Duration::from_millis(20)));
        for write in 0..2_u64 {
            drop(raft.propose_ff(Bytes::copy_from_slice(&write.to_be_bytes())).await.unwrap());
            sleep(Duration::from_millis(8)).await;
            (2..=3).for_each(|other| network::partition(other, 1, Duration::from_millis(20)));
        }
        // No member hears of the leader after the barrier begins, so none can confirm it.
        (2..=3).for_each(|other| network::partition(1, other, Duration::from_secs(60)));
        assert!(raft.barrier().await.is_err(), "a barrier passes without a quorum");
    });
}
