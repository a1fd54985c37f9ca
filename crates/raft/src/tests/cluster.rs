//! Tests of whole clusters over loopback: elections, replication, leader loss, catching up and
//! leadership transfer.

use super::harness::{
    EchoHandler, RaftTestNode, membership_of, start_cluster, test_config, test_item,
    wait_for_leader, wait_until_applied,
};
use crate::{
    PeerTrafficClass, ProposeError, RaftConfig, RaftRole, RaftStatus,
    message_kinds::APPEND_REQUEST_KIND,
    network::encode_append_request,
    types::{CommittedLeaderId, EntryPayload, LogId, RaftEntry, Vote},
};
use blockraft_primitives::NodeId;
use bytes::Bytes;
use openraft::raft::AppendEntriesRequest;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
};

/// Proposes the items in `range` concurrently on one node, and checks the responses.
async fn propose_all(node: &RaftTestNode, range: std::ops::Range<u64>) {
    let mut proposals = Vec::new();
    for n in range.clone() {
        proposals.push(node.raft.submit_proposal(test_item(n)).await.unwrap());
    }
    for (n, proposal) in range.zip(proposals) {
        assert_eq!(proposal.await.unwrap().downcast(), Some(test_item(n)));
    }
}

fn items(range: std::ops::Range<u64>) -> Vec<Bytes> {
    range.map(test_item).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn single_member_leads_alone_and_survives_a_restart() {
    let mut nodes = start_cluster(1, test_config()).await;
    assert_eq!(wait_for_leader(&nodes).await, 1);
    propose_all(&nodes[&1], 0..100).await;

    let node = nodes.remove(&1).unwrap().crash().await.restart().await;
    nodes.insert(1, node);
    assert_eq!(wait_for_leader(&nodes).await, 1);
    assert_eq!(nodes[&1].application.items(), items(0..100));
    // Forming the cluster again changes nothing.
    let members = BTreeMap::from([(1, nodes[&1].member())]);
    nodes[&1].raft.initialize(members).await.unwrap();
    propose_all(&nodes[&1], 100..110).await;
    assert_eq!(nodes[&1].application.items(), items(0..110));
}

#[tokio::test(flavor = "multi_thread")]
async fn members_converge_after_the_leader_crashes_and_restarts() {
    let mut nodes = start_cluster(3, test_config()).await;
    let first = wait_for_leader(&nodes).await;
    propose_all(&nodes[&first], 0..1000).await;

    let dead = nodes.remove(&first).unwrap().crash().await;
    let second = wait_for_leader(&nodes).await;
    assert_ne!(second, first);
    propose_all(&nodes[&second], 1000..1500).await;

    let node = dead.restart().await;
    nodes.insert(node.id, node);
    let last = nodes[&second].raft.read_barrier().await.unwrap();
    wait_until_applied(&nodes, last).await;
    for node in nodes.values() {
        assert_eq!(node.application.items(), items(0..1500), "node {}", node.id);
    }
    let states: Vec<_> = nodes.values().map(|node| node.application.state()).collect();
    assert!(states.windows(2).all(|pair| pair[0] == pair[1]), "applied markers differ");
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_whose_process_ends_is_replaced_without_an_election_timeout() {
    let config = RaftConfig {
        election_timeout_min_ms: 600_000,
        election_timeout_max_ms: 1_200_000,
        heartbeat_interval_ms: 500,
        ..test_config()
    };
    let mut nodes = start_cluster(3, config).await;
    let first = wait_for_leader(&nodes).await;
    propose_all(&nodes[&first], 0..10).await;
    wait_until_applied(&nodes, nodes[&first].raft.read_barrier().await.unwrap()).await;

    nodes.remove(&first).unwrap().crash().await;
    let second = wait_for_leader(&nodes).await;
    assert_eq!(nodes[&second].application.items(), items(0..10));
}

#[tokio::test(flavor = "multi_thread")]
async fn survivor_of_quorum_loss_recovers_alone_and_adds_new_members() {
    let mut nodes = start_cluster(3, test_config()).await;
    let members = membership_of(&nodes);
    let first = wait_for_leader(&nodes).await;
    propose_all(&nodes[&first], 0..50).await;
    let last = nodes[&first].raft.read_barrier().await.unwrap();
    wait_until_applied(&nodes, last).await;
    let left = nodes.remove(&first).unwrap().crash().await;
    while let Some((_, lost)) = nodes.pop_first() {
        lost.crash().await;
    }
    let survivor = left.force_single_member();
    assert_eq!(survivor.cluster_members, members);
    assert!(survivor.last_position.index >= last, "{survivor:?}");

    nodes.insert(first, left.restart().await);
    assert_eq!(wait_for_leader(&nodes).await, first);
    propose_all(&nodes[&first], 50..60).await;
    let new = RaftTestNode::start(9, test_config()).await;
    nodes[&first].raft.add_learner(9, new.member(), BTreeSet::new()).await.unwrap();
    let last = nodes[&first].raft.read_barrier().await.unwrap();
    new.wait_for_status(|status| status.applied_index >= Some(last)).await;
    assert_eq!(new.application.items(), items(0..60));
    let ids = |status: &RaftStatus| status.members.iter().map(|m| m.id).collect::<Vec<_>>();
    assert_eq!(ids(&new.raft.status().borrow()), [first, 9]);
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_member_cannot_help_elect_a_leader_that_lacks_entries() {
    let mut nodes = start_cluster(3, test_config()).await;
    let first = wait_for_leader(&nodes).await;
    let mut others = nodes.keys().copied().filter(|id| *id != first).collect::<Vec<_>>();
    let late = others.remove(0);
    let wiped = others.remove(0);
    propose_all(&nodes[&first], 0..10).await;
    let late = nodes.remove(&late).unwrap().crash().await;
    propose_all(&nodes[&first], 10..20).await;

    // The lagging and the wiped member would form a majority, and neither has the last ten entries.
    let dead = nodes.remove(&first).unwrap().crash().await;
    let wiped = nodes.remove(&wiped).unwrap().crash().await.with_empty_disk().restart().await;
    for node in [late.restart().await, dead.restart().await] {
        nodes.insert(node.id, node);
    }
    let leader = wait_for_leader(&nodes).await;
    let last = nodes[&leader].raft.read_barrier().await.unwrap();
    wait_until_applied(&nodes, last).await;
    for node in nodes.values() {
        assert_eq!(node.application.items(), items(0..20), "node {}", node.id);
    }
    assert_eq!(wiped.raft.status().borrow().last_log_index, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_bootstrap_member_never_leads_while_catching_up() {
    let mut nodes = start_cluster(1, test_config()).await;
    wait_for_leader(&nodes).await;
    propose_all(&nodes[&1], 0..500).await;
    for id in [2, 3] {
        let new = RaftTestNode::start(id, test_config()).await;
        nodes[&1].raft.add_learner(id, new.member(), BTreeSet::new()).await.unwrap();
        nodes[&1].raft.promote_learner(id, BTreeSet::new()).await.unwrap();
        nodes.insert(id, new);
    }
    let initial_member = nodes.remove(&1).unwrap().crash().await.with_empty_disk().restart().await;
    let second = wait_for_leader(&nodes).await;
    // The log starts with entries of the single-member cluster.
    let lead = &nodes[&second].raft;
    lead.add_learner(initial_member.id, initial_member.member(), BTreeSet::new()).await.unwrap();
    let last = lead.read_barrier().await.unwrap();
    let has_all = |status: &RaftStatus| {
        assert!(!matches!(status.role, RaftRole::Leader | RaftRole::Candidate), "{status:?}");
        status.applied_index >= Some(last)
    };
    initial_member.wait_for_status(has_all).await;
    assert_eq!(initial_member.application.items(), items(0..500));
    lead.promote_learner(initial_member.id, BTreeSet::from([1])).await.unwrap();
    let voters = |status: &RaftStatus| {
        status.members.iter().filter(|m| m.is_voter).map(|m| m.id).collect::<Vec<_>>()
    };
    initial_member.wait_for_status(|status| voters(status) == [2, 3, initial_member.id]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_membership_change_is_completed_by_the_next_leader() {
    let mut nodes = start_cluster(3, test_config()).await;
    let first = wait_for_leader(&nodes).await;
    let new = RaftTestNode::start(4, test_config()).await;
    nodes[&first].raft.add_learner(4, new.member(), BTreeSet::new()).await.unwrap();
    nodes.insert(4, new);
    nodes[&first].raft.start_promotion(4).await;
    nodes[&first].wait_for_status(|status| status.is_membership_changing).await;

    let dead = nodes.remove(&first).unwrap().crash().await;
    let second = wait_for_leader(&nodes).await;
    assert!(nodes[&second].raft.status().borrow().is_membership_changing);
    nodes[&second].raft.complete_membership_change().await.unwrap();
    nodes.insert(first, dead.restart().await);
    for node in nodes.values() {
        let status = node
            .wait_for_status(|status| !status.is_membership_changing && status.members.len() == 4)
            .await;
        assert!(status.members.iter().all(|member| member.is_voter), "{status:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_tracks_which_followers_respond() {
    let mut nodes = start_cluster(3, test_config()).await;
    let first = wait_for_leader(&nodes).await;
    assert!(!nodes[&first].raft.status().borrow().is_isolated);
    let isolated = nodes.remove(&first).unwrap();
    let mut dead = Vec::new();
    let silent = |status: &RaftStatus| -> Vec<NodeId> {
        let silent = status.members.iter().filter(|member| member.is_responsive == Some(false));
        silent.map(|member| member.id).collect()
    };
    isolated.wait_for_status(|status| silent(status).is_empty()).await;
    while let Some((_, node)) = nodes.pop_first() {
        dead.push(node.crash().await);
        isolated.wait_for_status(|status| silent(status).len() == dead.len()).await;
        assert!(
            dead.iter().all(|node| silent(&isolated.raft.status().borrow()).contains(&node.id))
        );
    }
    isolated.wait_for_status(|status| status.is_isolated).await;
    for node in dead {
        nodes.insert(node.id, node.restart().await);
    }
    isolated.wait_for_status(|status| !status.is_isolated).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_detects_loss_of_leader_contact() {
    let mut nodes = start_cluster(3, test_config()).await;
    let first = wait_for_leader(&nodes).await;
    let follower = *nodes.keys().find(|id| **id != first).unwrap();
    let isolated = nodes.remove(&follower).unwrap();
    isolated.wait_for_status(|status| !status.is_isolated).await;
    let mut dead = Vec::new();
    while let Some((_, node)) = nodes.pop_first() {
        dead.push(node.crash().await);
    }
    isolated.wait_for_status(|status| status.is_isolated).await;
    for node in dead {
        nodes.insert(node.id, node.restart().await);
    }
    isolated.wait_for_status(|status| status.leader.is_some() && !status.is_isolated).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_members_restart_and_nothing_acknowledged_is_lost() {
    let mut nodes = start_cluster(3, test_config()).await;
    let first = wait_for_leader(&nodes).await;
    propose_all(&nodes[&first], 0..300).await;
    let mut crashed = Vec::new();
    while let Some((_, node)) = nodes.pop_first() {
        crashed.push(node.crash().await);
    }
    for crashed in crashed {
        let node = crashed.restart().await;
        nodes.insert(node.id, node);
    }
    let again = wait_for_leader(&nodes).await;
    let last = nodes[&again].raft.read_barrier().await.unwrap();
    wait_until_applied(&nodes, last).await;
    for node in nodes.values() {
        assert_eq!(node.application.items(), items(0..300), "node {}", node.id);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_rejects_proposals_with_a_leader_hint() {
    let nodes = start_cluster(3, test_config()).await;
    let leader = wait_for_leader(&nodes).await;
    let follower = nodes.values().find(|node| node.id != leader).unwrap();
    // A heartbeat can arrive before the membership entry, and openraft's hint needs both.
    follower.wait_for_status(|status| status.members.len() == 3).await;
    let refused = follower.raft.propose(test_item(0)).await;
    assert_eq!(refused.map(drop), Err(ProposeError::NotLeader { leader: Some(leader) }));
}

#[tokio::test(flavor = "multi_thread")]
async fn large_entries_are_replicated_within_the_byte_limit() {
    let nodes = start_cluster(3, test_config()).await;
    let leader = wait_for_leader(&nodes).await;
    let large = Bytes::from(vec![7; 3 * 1024 * 1024]);
    let mut proposals = Vec::new();
    for _ in 0..8 {
        proposals.push(nodes[&leader].raft.submit_proposal(large.clone()).await.unwrap());
    }
    for proposal in proposals {
        assert_eq!(proposal.await.unwrap().downcast(), Some(large.clone()));
    }
    let last = nodes[&leader].raft.read_barrier().await.unwrap();
    wait_until_applied(&nodes, last).await;
    for node in nodes.values() {
        assert_eq!(node.application.items().len(), 8);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_is_transferred_on_request() {
    let nodes = start_cluster(3, test_config()).await;
    let first = wait_for_leader(&nodes).await;
    propose_all(&nodes[&first], 0..50).await;
    let target = nodes.keys().copied().find(|id| *id != first).unwrap();
    assert_eq!(nodes[&first].raft.transfer_leadership(Some(target)).await, Ok(target));
    assert_eq!(wait_for_leader(&nodes).await, target);
    propose_all(&nodes[&target], 50..60).await;

    let chosen = nodes[&target].raft.transfer_leadership(None).await.unwrap();
    assert_ne!(chosen, target);
    assert_eq!(wait_for_leader(&nodes).await, chosen);
}

#[tokio::test(flavor = "multi_thread")]
async fn any_two_of_three_members_elect_a_leader() {
    let mut nodes = start_cluster(3, test_config()).await;
    let first = wait_for_leader(&nodes).await;
    propose_all(&nodes[&first], 0..50).await;
    let dead = nodes.keys().copied().find(|id| *id != first).unwrap();
    let _dead = nodes.remove(&dead).unwrap().crash().await;
    // Each of the two needs the other's vote.
    for _ in 0..2 {
        let before = wait_for_leader(&nodes).await;
        let next = nodes.keys().copied().find(|id| *id != before).unwrap();
        assert_eq!(nodes[&before].raft.transfer_leadership(Some(next)).await, Ok(next));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_member_catches_up_by_state_transfer_and_replaces_a_lost_member() {
    let config =
        RaftConfig { snapshot_entry_interval: 50, log_entries_retained: 10, ..test_config() };
    let mut nodes = start_cluster(3, config.clone()).await;
    let leader_id = wait_for_leader(&nodes).await;
    propose_all(&nodes[&leader_id], 0..600).await;
    // The log would be retained for a follower that lags when it is lost.
    let has_all = |status: &RaftStatus| status.members.iter().all(|m| m.matched_index >= Some(600));
    nodes[&leader_id].wait_for_status(has_all).await;

    // The disk of a follower is lost, and with it its identity.
    let lost = nodes.keys().copied().find(|id| *id != leader_id).unwrap();
    drop(nodes.remove(&lost).unwrap().crash().await);
    let lead = &nodes[&leader_id];
    lead.wait_for_status(|status| status.purged_index >= Some(500)).await;

    let fresh = RaftTestNode::start(4, config).await;
    let lead = &nodes[&leader_id];
    lead.raft.add_learner(4, fresh.member(), BTreeSet::new()).await.unwrap();
    let caught_up = fresh.wait_for_status(|status| status.applied_index >= Some(600)).await;
    assert_eq!(caught_up.role, RaftRole::Learner);
    assert_eq!(fresh.application.install_count.load(Ordering::Relaxed), 1);
    lead.raft.promote_learner(4, BTreeSet::from([lost])).await.unwrap();
    nodes.insert(4, fresh);

    let lead = &nodes[&leader_id];
    propose_all(lead, 600..650).await;
    let last = lead.raft.read_barrier().await.unwrap();
    wait_until_applied(&nodes, last).await;
    for node in nodes.values() {
        assert_eq!(node.application.items(), items(0..650), "node {}", node.id);
        let members = node.raft.status().borrow().members.clone();
        let voters: Vec<u64> = members.iter().filter(|m| m.is_voter).map(|m| m.id).collect();
        assert_eq!(voters, nodes.keys().copied().collect::<Vec<_>>(), "node {}", node.id);
    }

    // A member restarts from pulled state as from any other state.
    let node = nodes.remove(&4).unwrap().crash().await.restart().await;
    node.wait_for_status(|status| status.applied_index >= Some(last)).await;
    assert_eq!(node.application.items(), items(0..650));
}

#[tokio::test(flavor = "multi_thread")]
async fn state_machine_failure_stops_only_the_affected_node() {
    let mut nodes = start_cluster(3, test_config()).await;
    let first = wait_for_leader(&nodes).await;
    propose_all(&nodes[&first], 0..10).await;
    let node = nodes.remove(&first).unwrap();
    node.application.is_broken.store(true, Ordering::Relaxed);
    let outcome = node.raft.propose(test_item(10)).await;
    assert!(
        matches!(outcome, Err(ProposeError::OutcomeUnknown | ProposeError::Fatal)),
        "{outcome:?}"
    );
    let failure = node.raft.wait_for_failure().await;
    assert_eq!(failure.to_string(), "state machine failed to apply");
    let second = wait_for_leader(&nodes).await;
    assert_ne!(second, first);
    propose_all(&nodes[&second], 11..20).await;
}

/// A majority whose disks were rolled back elects a leader that lacks committed entries.
#[tokio::test(flavor = "multi_thread")]
async fn leader_with_a_diverged_log_cannot_truncate_committed_entries() {
    let id = |index| LogId::new(CommittedLeaderId::new(100), index);
    // The previous entry, the last one and the leader's committed one. The member has committed the
    // entries up to 11.
    for (prev, last, commit) in [(5, 7, 5), (7, 7, 5), (5, 5, 7), (9, 13, 13), (20, 20, 7)] {
        let nodes = start_cluster(1, test_config()).await;
        let node = &nodes[&wait_for_leader(&nodes).await];
        propose_all(node, 0..10).await;
        let blank = |index| RaftEntry { log_id: id(index), payload: EntryPayload::Blank };
        let request = AppendEntriesRequest {
            vote: Vote::new_committed(100, 2),
            prev_log_id: Some(id(prev)),
            entries: (prev + 1..=last).map(blank).collect(),
            leader_commit: Some(id(commit)),
        };
        let handler = node.raft.request_handler(Arc::new(EchoHandler));
        let response = handler
            .handle(
                2,
                PeerTrafficClass::Replication,
                APPEND_REQUEST_KIND,
                encode_append_request(&request),
            )
            .await;
        assert_eq!(response, Err(crate::diverged_log_quarantine::quarantine_error()));
        // The only voter is its own majority, so it leaves the quarantine and continues its log.
        node.wait_for_status(|status| status.term > 100 && status.is_leader()).await;
        assert_eq!(node.raft.read_barrier().await, Ok(12));
        assert_eq!(node.application.items(), items(0..10));
    }
}

/// A majority whose disks were rolled back may elect a second leader in a term.
#[tokio::test(flavor = "multi_thread")]
async fn restarted_member_commits_under_a_different_leader_of_the_same_term() {
    let mut nodes = start_cluster(3, test_config()).await;
    let first = wait_for_leader(&nodes).await;
    propose_all(&nodes[&first], 0..3).await;
    let index =
        nodes[&first].wait_for_status(|status| status.applied_index >= Some(4)).await.applied_index;
    wait_until_applied(&nodes, index.unwrap()).await;
    let mut stopped = Vec::new();
    // The leader is stopped last, so that the term does not change.
    let leading = nodes.remove(&first);
    for node in nodes.into_values().chain(leading) {
        stopped.push(node.crash().await);
    }
    // The members run one at a time, so that none is elected.
    for node in stopped {
        let node = node.restart().await;
        let RaftStatus { term, last_log_index, .. } = node.wait_for_status(|_| true).await;
        let id = |index| LogId::new(CommittedLeaderId::new(term), index);
        let last = last_log_index.unwrap() + 1;
        let request = AppendEntriesRequest {
            vote: Vote::new_committed(term, 9),
            prev_log_id: Some(id(last - 1)),
            entries: vec![RaftEntry { log_id: id(last), payload: EntryPayload::Blank }],
            leader_commit: Some(id(last)),
        };
        let handler = node.raft.request_handler(Arc::new(EchoHandler));
        handler
            .handle(
                9,
                PeerTrafficClass::Replication,
                APPEND_REQUEST_KIND,
                encode_append_request(&request),
            )
            .await
            .unwrap();
        node.wait_for_status(|status| status.applied_index == Some(last)).await;
        node.crash().await;
    }
}
