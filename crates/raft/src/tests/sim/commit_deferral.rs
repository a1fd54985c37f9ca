//! Tests of when followers learn that an entry is committed.

use super::{cluster::RaftSimCluster, network, run_simulation};
use crate::{RaftConfig, runtime_abstraction::sleep};
use bytes::Bytes;
use std::time::Duration;

/// A delay that spans many round trips, but only a small part of the heartbeat interval.
const DELIVERY_DELAY: Duration = Duration::from_millis(20);
const DEFERRED_WRITE: u64 = 2;
const URGENT_WRITE: u64 = 3;

#[test]
fn deferred_commit_index_is_sent_when_a_follower_needs_it() {
    let mut deferred_count = 0;
    for seed in 0..20 {
        let outcome = run_simulation(seed, || async {
            network::set_latency(1);
            let heartbeat_interval_ms = 1000;
            let election_timeout_min_ms = 3000;
            let election_timeout_max_ms = 6000;
            let config = RaftConfig {
                heartbeat_interval_ms,
                election_timeout_min_ms,
                election_timeout_max_ms,
                ..Default::default()
            };
            let cluster = RaftSimCluster::bootstrap(3, config, None).await;
            let leader = cluster.leader();
            let follower = cluster.leader() % 3 + 1;
            let raft = cluster.raft(leader).unwrap();
            let entry_count = |host| cluster.machine(host).state_machine.entry_count();
            let commit = async |write: u64| {
                raft.propose(Bytes::copy_from_slice(&write.to_be_bytes())).await.unwrap();
                entry_count(leader)
            };

            let count = commit(URGENT_WRITE).await;
            sleep(DELIVERY_DELAY).await;
            assert!(entry_count(follower) >= count, "an urgent entry is announced at once");

            let count = commit(DEFERRED_WRITE).await;
            sleep(DELIVERY_DELAY).await;
            // Another client's write or read may have announced it.
            if entry_count(follower) < count {
                super::history::record_event("commit deferred", count);
            }
            raft.announce_commit(cluster.machine(follower).id.unwrap());
            sleep(DELIVERY_DELAY).await;
            assert!(entry_count(follower) >= count, "it is announced on request");

            let count = commit(2 * DEFERRED_WRITE).await;
            raft.read_barrier().await.unwrap();
            sleep(DELIVERY_DELAY).await;
            assert!(entry_count(follower) >= count, "a barrier announces it");

            let count = commit(3 * DEFERRED_WRITE).await;
            sleep(Duration::from_millis(heartbeat_interval_ms) + DELIVERY_DELAY).await;
            assert!(entry_count(follower) >= count, "a heartbeat carries it");
        });
        assert_eq!(outcome.violation, None, "seed {seed}:\n{}", outcome.trace.join("\n"));
        deferred_count += outcome.event_counts.get("commit deferred").copied().unwrap_or(0);
    }
    assert!(deferred_count >= 5, "only {deferred_count} of 20 commits were deferred");
}
