//! Disks that lose acknowledged entries: shortened logs and rolled-back disks.
//!
//! A rollback breaks Raft's guarantees, so the random fault schedule does not include it. Its
//! scenario checks what must still hold: no member splices two histories, the majority's history
//! continues, and the other member joins again.

use super::{
    RaftMutant, SimHostId, cluster::RaftSimCluster, history, network, rng, run_simulation,
};
use crate::{RaftConfig, RaftLogDevice, RaftStatus, runtime_abstraction::sleep};
use std::{rc::Rc, time::Duration};

const SEED_COUNT: u64 = 12;
/// The downtime of a machine that the scenario starts itself.
const UNTIL_STARTED: Duration = Duration::from_secs(3600);

/// Returns a cluster of three whose third machine is down, its leader, its running follower, and
/// that machine.
async fn cluster_with_lagging_member(
    mutant: Option<RaftMutant>,
) -> (Rc<RaftSimCluster>, [SimHostId; 3]) {
    network::set_latency(rng::pick(&[1, 4]));
    let config = RaftConfig { append_entry_count_max: rng::pick(&[2, 256]), ..Default::default() };
    let cluster = RaftSimCluster::bootstrap(3, config, mutant).await;
    let leader = cluster.leader();
    let follower = leader % 3 + 1;
    let behind = (leader + 1) % 3 + 1;
    cluster.restart(behind, UNTIL_STARTED);
    (cluster, [leader, follower, behind])
}

async fn wait_for_acked_writes(cluster: &RaftSimCluster, entry_count: u64) {
    let goal = history::acked_len() + entry_count as usize;
    cluster.wait_until("writes are acknowledged", || history::acked_len() >= goal).await;
}

fn status(cluster: &RaftSimCluster, host: SimHostId) -> RaftStatus {
    cluster.raft(host).map(|raft| raft.status().borrow().clone()).unwrap_or_default()
}

/// The only follower that has the last writes loses the end of its log, while the leader is down.
pub(super) async fn shortened_log(mutant: Option<RaftMutant>) {
    let (cluster, [leader, damaged, behind]) = cluster_with_lagging_member(mutant).await;
    wait_for_acked_writes(&cluster, 30).await;
    let persisted_len = || cluster.machine(damaged).state_machine.persisted_len();
    let is_ahead = || (1..history::acked_len()).contains(&persisted_len());
    cluster.wait_until("the database lags", is_ahead).await;
    cluster.restart(leader, UNTIL_STARTED);
    assert!(cluster.shorten_log(damaged, Duration::ZERO));
    cluster.restart(behind, Duration::ZERO);
    sleep(Duration::from_secs(4)).await;
    cluster.restart(leader, Duration::ZERO);
    cluster.wait_for_convergence().await;
}

/// A follower is rolled back and continues with a member that was behind. Then the former leader
/// returns with its own history.
pub(super) async fn rolled_back_disk(mutant: Option<RaftMutant>) {
    let (cluster, [diverged, imaged, behind]) = cluster_with_lagging_member(mutant).await;
    let image = cluster.machine(imaged).durable_copy();
    wait_for_acked_writes(&cluster, rng::within(10..=60)).await;
    // With a later term the former leader can win an election against the majority's history.
    for _ in 0..rng::pick(&[0, 6]) {
        cluster.raft(cluster.leader()).unwrap().transfer_leadership(None).await.unwrap();
        wait_for_acked_writes(&cluster, 2).await;
    }
    wait_for_acked_writes(&cluster, 5).await;
    cluster.restart(diverged, UNTIL_STARTED);
    cluster.restart(imaged, Duration::ZERO);
    *cluster.machine(imaged) = image;
    let common_len =
        [imaged, behind].map(|host| cluster.machine(host).state_machine.persisted_len());
    history::roll_back(common_len[0].max(common_len[1]), diverged);
    cluster.restart(behind, Duration::ZERO);
    wait_for_acked_writes(&cluster, rng::within(20..=120)).await;

    // For a while one of the two is the former leader's only peer.
    let absent = rng::pick(&[imaged, behind]);
    cluster.restart(absent, UNTIL_STARTED);
    cluster.restart(diverged, Duration::ZERO);
    let present = imaged + behind - absent;
    let quarantined =
        || [diverged, present].into_iter().find(|host| cluster.machine(*host).log.is_quarantined());
    cluster.wait_until("a member is in quarantine", || quarantined().is_some()).await;

    // The quarantine outlasts the member's process and its rival's.
    let quarantined = quarantined().unwrap();
    cluster.restart(diverged + present - quarantined, UNTIL_STARTED);
    cluster.restart(quarantined, Duration::ZERO);
    sleep(Duration::from_secs(2)).await;
    assert!(status(&cluster, quarantined).is_quarantined);

    for host in [diverged, imaged, behind] {
        cluster.restart(host, rng::millis(0..=3000));
    }
    cluster
        .wait_until("the stray is outvoted", || {
            status(&cluster, diverged).conflicting_voters.len() == 2
        })
        .await;
    cluster.wipe(diverged, Duration::ZERO);
    history::forget_diverged_log();
    cluster.wait_for_convergence().await;
}

fn check<F: Future<Output = ()> + 'static>(scenario: fn(Option<RaftMutant>) -> F) {
    for seed in 0..SEED_COUNT {
        let outcome = run_simulation(seed, || scenario(None));
        assert_eq!(outcome.violation, None, "seed {seed}:\n{}", outcome.trace.join("\n"));
    }
}

#[test]
fn member_with_a_truncated_log_loses_no_acknowledged_write() {
    check(shortened_log);
}

#[test]
fn majority_history_continues_after_a_disk_rollback_without_mixing_logs() {
    check(rolled_back_disk);
}
