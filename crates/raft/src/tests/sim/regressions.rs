//! Explicit scenarios for bugs that long simulations have found. A seed cannot preserve them,
//! because every code change alters its run.

use super::{cluster::Cluster, network, rng, run, transfer};
use crate::{RaftConfig, runtime::sleep};
use bytes::Bytes;
use std::{rc::Rc, time::Duration};

fn check<F: Future<Output = ()> + 'static>(scenario: fn() -> F) {
    for seed in 0..20 {
        let outcome = run(seed, scenario);
        assert_eq!(outcome.violation, None, "seed {seed}:\n{}", outcome.trace.join("\n"));
    }
}

/// A cluster with a short log, whose member 3 has begun to pull the state.
async fn transferring(check_time: Duration) -> Rc<Cluster> {
    network::set_latency(1);
    transfer::set_check_time(check_time);
    let config = RaftConfig {
        snapshot_entry_interval: 5,
        log_entries_kept: 0,
        hold_ms: 1500,
        ..RaftConfig::default()
    };
    let cluster = Cluster::found(3, config, None).await;
    cluster.restart(3, Duration::from_secs(6));
    cluster.until("a transfer begins", || cluster.machine(3).ledger.donor().is_some()).await;
    cluster
}

#[test]
fn power_loss_during_snapshot_install_triggers_a_new_transfer() {
    check(|| async {
        let cluster = transferring(Duration::ZERO).await;
        sleep(rng::millis(0..=250)).await;
        cluster.cut_power(3, Duration::from_millis(100));
        cluster.settle().await;
    });
}

#[test]
fn long_snapshot_transfer_survives_sender_receiver_and_leader_failures() {
    check(|| async {
        let cluster = transferring(Duration::from_secs(4)).await;
        let donor = cluster.machine(3).ledger.donor().unwrap();
        for victim in [Some(donor), Some(3), None] {
            sleep(rng::millis(0..=1500)).await;
            cluster.restart(victim.unwrap_or_else(|| cluster.leader()), rng::millis(0..=300));
        }
        cluster.settle().await;
    });
}

#[test]
fn delayed_append_responses_do_not_confirm_leadership() {
    check(|| async {
        network::set_latency(1);
        let cluster = Cluster::found(3, RaftConfig::default(), None).await;
        let raft = cluster.raft(1).unwrap();
        // The responses to two appends are held back. The first one will commit, which sends a
        // request without entries.
        (2..=3).for_each(|other| network::partition(other, 1, Duration::from_millis(20)));
        for write in 0..2_u64 {
            drop(raft.propose_ff(Bytes::copy_from_slice(&write.to_be_bytes())).await.unwrap());
            sleep(Duration::from_millis(8)).await;
            (2..=3).for_each(|other| network::partition(other, 1, Duration::from_millis(20)));
        }
        // No member receives a message from the leader after the barrier starts, so none can
        // confirm it.
        (2..=3).for_each(|other| network::partition(1, other, Duration::from_secs(60)));
        assert!(raft.barrier().await.is_err(), "a barrier passes without a quorum");
    });
}
