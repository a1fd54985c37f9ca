//! Faults that long runs have found, as scenarios of their own: a seed means another run after each change of the code.

use super::{cluster::Cluster, network, rng, run};
use crate::{RaftConfig, runtime::sleep};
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
