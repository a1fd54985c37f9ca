//! Explicit scenarios for bugs that long simulations have found. A seed cannot preserve them,
//! because every code change alters its run.

use super::{cluster::RaftSimCluster, network, rng, run_simulation, state_transfer};
use crate::{RaftConfig, runtime_abstraction::sleep};
use bytes::Bytes;
use std::{rc::Rc, time::Duration};

fn check<F: Future<Output = ()> + 'static>(scenario: fn() -> F) {
    for seed in 0..20 {
        let outcome = run_simulation(seed, scenario);
        assert_eq!(outcome.violation, None, "seed {seed}:\n{}", outcome.trace.join("\n"));
    }
}

/// A cluster with a short log, whose member 3 has begun to pull the state.
async fn cluster_in_state_transfer(check_time: Duration) -> Rc<RaftSimCluster> {
    network::set_latency(1);
    state_transfer::set_verification_time(check_time);
    let config = RaftConfig {
        snapshot_entry_interval: 5,
        log_entries_retained: 0,
        log_retention_lease_ms: 1500,
        ..RaftConfig::default()
    };
    let cluster = RaftSimCluster::bootstrap(3, config, None).await;
    cluster.restart(3, Duration::from_secs(6));
    cluster
        .wait_until("a transfer begins", || cluster.machine(3).state_machine.donor().is_some())
        .await;
    cluster
}

#[test]
fn power_loss_during_snapshot_install_triggers_a_new_transfer() {
    check(|| async {
        let cluster = cluster_in_state_transfer(Duration::ZERO).await;
        sleep(rng::millis(0..=250)).await;
        cluster.cut_power(3, Duration::from_millis(100));
        cluster.wait_for_convergence().await;
    });
}

#[test]
fn long_snapshot_transfer_survives_sender_receiver_and_leader_failures() {
    check(|| async {
        let cluster = cluster_in_state_transfer(Duration::from_secs(4)).await;
        let donor = cluster.machine(3).state_machine.donor().unwrap();
        for victim in [Some(donor), Some(3), None] {
            sleep(rng::millis(0..=1500)).await;
            cluster.restart(victim.unwrap_or_else(|| cluster.leader()), rng::millis(0..=300));
        }
        cluster.wait_for_convergence().await;
    });
}

#[test]
fn delayed_append_responses_do_not_confirm_leadership() {
    check(|| async {
        network::set_latency(1);
        let cluster = RaftSimCluster::bootstrap(3, RaftConfig::default(), None).await;
        let raft = cluster.raft(1).unwrap();
        // The responses to two appends are held back. The first one will commit, which sends a
        // request without entries.
        (2..=3).for_each(|other| network::partition(other, 1, Duration::from_millis(20)));
        for write in 0..2_u64 {
            drop(raft.submit_proposal(Bytes::copy_from_slice(&write.to_be_bytes())).await.unwrap());
            sleep(Duration::from_millis(8)).await;
            (2..=3).for_each(|other| network::partition(other, 1, Duration::from_millis(20)));
        }
        // No member receives a message from the leader after the barrier starts, so none can
        // confirm it.
        (2..=3).for_each(|other| network::partition(1, other, Duration::from_secs(60)));
        assert!(raft.read_barrier().await.is_err(), "a barrier passes without a quorum");
    });
}
