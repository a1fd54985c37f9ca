//! Tests of machines with hanging disks, one-way connectivity or high latency, with the default
//! timers.

use super::{
    SimHostId,
    cluster::RaftSimCluster,
    disk::{self, RaftWorkerKind},
    history, network, rng, run_simulation,
};
use crate::{LeadershipTransferError, RaftConfig, StalledRaftWorker, runtime_abstraction::sleep};
use std::{rc::Rc, time::Duration};

const LONG_FAULT_DURATION: Duration = Duration::from_secs(60);

/// Runs a scenario with a working cluster of three or five, its leader, and a follower.
fn check<F: Future<Output = ()> + 'static>(
    scenario: fn(Rc<RaftSimCluster>, SimHostId, SimHostId) -> F,
) {
    for seed in 0..6 {
        let outcome = run_simulation(seed, || async move {
            network::set_latency(2);
            let cluster =
                RaftSimCluster::bootstrap(rng::pick(&[3, 5]), RaftConfig::default(), None).await;
            sleep(rng::millis(600..=1100)).await;
            let leader = cluster.leader();
            scenario(cluster, leader, leader % 3 + 1).await;
        });
        assert_eq!(outcome.violation, None, "seed {seed}:\n{}", outcome.trace.join("\n"));
    }
}

async fn check_writes_continue() {
    let before = history::acked_len();
    sleep(Duration::from_secs(2)).await;
    assert!(history::acked_len() > before, "no write is acknowledged");
}

async fn check_replaced_within(cluster: &RaftSimCluster, leader: SimHostId, seconds: u64) {
    sleep(Duration::from_secs(seconds)).await;
    let successor = history::last_leader();
    assert_ne!(cluster.leader(), leader);
    check_writes_continue().await;
    assert_eq!(history::last_leader(), successor);
}

fn reported_stall(cluster: &RaftSimCluster, host: SimHostId) -> Option<StalledRaftWorker> {
    cluster.raft(host).unwrap().status().borrow().stalled_worker
}

#[test]
fn leader_with_hung_log_io_transfers_leadership() {
    check(|cluster, leader, _| async move {
        disk::hang(leader, RaftWorkerKind::LogWriter, LONG_FAULT_DURATION);
        check_replaced_within(&cluster, leader, 5).await;
        assert_eq!(reported_stall(&cluster, leader), Some(StalledRaftWorker::LogWriter));
    });
}

#[test]
fn leader_with_a_hung_state_machine_transfers_leadership() {
    check(|cluster, leader, _| async move {
        disk::hang(leader, RaftWorkerKind::StateMachine, LONG_FAULT_DURATION);
        check_replaced_within(&cluster, leader, 7).await;
        assert_eq!(reported_stall(&cluster, leader), Some(StalledRaftWorker::StateMachine));
    });
}

#[test]
fn leader_keeps_leadership_when_all_members_apply_slowly() {
    check(|cluster, _, _| async move {
        let before = history::last_leader();
        let hang = |host| disk::hang(host, RaftWorkerKind::StateMachine, Duration::from_secs(8));
        cluster.hosts().into_iter().for_each(hang);
        sleep(Duration::from_secs(8)).await;
        check_writes_continue().await;
        assert_eq!(history::last_leader(), before);
    });
}

#[test]
fn follower_with_a_hung_disk_reports_it_and_is_not_made_leader() {
    check(|cluster, leader, follower| async move {
        let before = history::last_leader();
        disk::hang(follower, RaftWorkerKind::LogWriter, Duration::from_secs(6));
        sleep(Duration::from_secs(5)).await;
        assert_eq!(reported_stall(&cluster, follower), Some(StalledRaftWorker::LogWriter));
        let id = cluster.machine(follower).id.unwrap();
        let refused = cluster.raft(leader).unwrap().transfer_leadership(Some(id)).await;
        assert_eq!(refused, Err(LeadershipTransferError::Unresponsive(id)));
        sleep(Duration::from_secs(3)).await;
        assert_eq!((reported_stall(&cluster, follower), history::last_leader()), (None, before));
    });
}

#[test]
fn leader_unreachable_by_peers_transfers_leadership() {
    check(|cluster, leader, _| async move {
        network::refuse_inbound_connections(leader, LONG_FAULT_DURATION);
        check_replaced_within(&cluster, leader, 6).await;
    });
}

#[test]
fn unreachable_leader_keeps_leadership_if_no_successor_is_electable() {
    check(|cluster, leader, _| async move {
        let before = history::last_leader();
        let hosts = cluster.hosts();
        let others = hosts.iter().filter(|host| **host != leader);
        others.take(hosts.len() / 2).for_each(|host| cluster.restart(*host, LONG_FAULT_DURATION));
        network::refuse_inbound_connections(leader, LONG_FAULT_DURATION);
        sleep(Duration::from_secs(5)).await;
        check_writes_continue().await;
        assert_eq!(history::last_leader(), before);
    });
}

#[test]
fn members_that_cannot_dial_do_not_unseat_a_leader_that_the_others_reach() {
    // The numbers of voters, of dead ones, and of those that cannot dial.
    for (voter_count, dead_count, mute_count) in
        [(3, 0, 1), (3, 1, 1), (4, 0, 1), (4, 1, 1), (4, 0, 2), (5, 1, 1), (5, 2, 1), (5, 1, 2)]
    {
        for dials_followers in [false, true] {
            if dials_followers && mute_count > 1 {
                continue;
            }
            let outcome = run_simulation(0, || async move {
                network::set_latency(2);
                let cluster =
                    RaftSimCluster::bootstrap(voter_count, RaftConfig::default(), None).await;
                sleep(Duration::from_secs(1)).await;
                let leader = cluster.leader();
                let before = history::last_leader();

                let mut followers = cluster.hosts().into_iter().filter(|host| *host != leader);
                for dead in followers.by_ref().take(dead_count) {
                    cluster.restart(dead, LONG_FAULT_DURATION);
                }
                for mute in followers.take(mute_count) {
                    for host in cluster.hosts() {
                        if host == leader || (!dials_followers && host != mute) {
                            network::forbid_dialling(mute, host, LONG_FAULT_DURATION);
                        }
                    }
                }
                sleep(Duration::from_secs(8)).await;
                check_writes_continue().await;
                assert_eq!(history::last_leader(), before);
            });
            let case = format!("{voter_count}, {dead_count}, {mute_count}, {dials_followers}");
            assert_eq!(outcome.violation, None, "{case}");
        }
    }
}

#[test]
fn leadership_transfer_skips_a_member_that_cannot_dial() {
    check(|cluster, leader, follower| async move {
        for host in cluster.hosts().into_iter().filter(|host| *host != follower) {
            network::forbid_dialling(follower, host, LONG_FAULT_DURATION);
        }
        sleep(Duration::from_secs(4)).await;
        let raft = cluster.raft(leader).unwrap();
        let started_at = super::executor::now();
        assert!(raft.transfer_leadership(None).await.is_ok());
        assert!(super::executor::now() - started_at < Duration::from_millis(150));
    });
}

#[test]
fn leadership_transfer_skips_a_member_that_just_crashed() {
    check(|cluster, leader, follower| async move {
        cluster.cut_power(follower, LONG_FAULT_DURATION);
        let raft = cluster.raft(leader).unwrap();
        let started_at = super::executor::now();
        assert!(raft.transfer_leadership(None).await.is_ok());
        assert!(super::executor::now() - started_at < Duration::from_millis(150));
    });
}

#[test]
fn round_trips_of_150_ms_cause_no_election_or_rejected_request() {
    check(|cluster, leader, _| async move {
        let before = history::last_leader();
        network::add_latency(Duration::from_millis(75), LONG_FAULT_DURATION);
        let raft = cluster.raft(leader).unwrap();
        for write in 0..20_u64 {
            assert_eq!(raft.read_barrier().await.err(), None);
            assert_eq!(raft.propose(write.to_be_bytes().to_vec().into()).await.err(), None);
        }
        assert_eq!(history::last_leader(), before);
        assert!(raft.transfer_leadership(None).await.is_ok());
        check_writes_continue().await;
        let leader = cluster.leader();
        cluster.restart(leader, LONG_FAULT_DURATION);
        check_replaced_within(&cluster, leader, 2).await;
    });
}
