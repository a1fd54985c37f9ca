//! Waits until the nodes of a devnet serve clients.

use super::plan::Plan;
use crate::{
    commands::status,
    development::reopen,
    system::{client::Endpoint, output, ports::reachable},
};
use anyhow::ensure;
use blockraft_api::{BlockraftApiClient, ClusterStatus};
use blockraft_node::Distribution;
use blockraft_primitives::NodeId;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How long the banner waits for every node to own partitions.
const OWNERS_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Waits until every member is ready and reports the same leader, and returns that leader. Until
/// then, `unready_reason` holds the reason for waiting.
pub(super) async fn ready(plan: &Plan, unready_reason: &mut String) -> anyhow::Result<NodeId> {
    let (leader, members) = loop {
        let mut statuses = Vec::new();
        for node in &plan.nodes {
            // Catching up with a followed chain may take much longer than a start.
            let status = status::fetch(&node.url()).await.ok();
            statuses.extend(status.map(|status| ClusterStatus { follow: None, ..status.cluster }));
        }
        check_majority(plan, &statuses)?;
        match agreement(plan, &statuses) {
            Ok(agreed) => break agreed,
            Err(reason) => *unready_reason = reason,
        }
        sleep(POLL_INTERVAL).await;
    };
    for node in plan.nodes.iter().filter(|node| !members.contains(&node.id)) {
        // `--nodes` leaves out the highest ids, so lowering it helps only if this id is above those
        // of all members.
        let is_above_members = members.iter().all(|id| *id < node.id);
        output::warning(&format!(
            "node {0} is not a member of the cluster and serves no current chain: {1}add it with \
             `blockraft member add {0}={2}/{3} --datadir {4}`",
            node.id,
            if is_above_members { "lower --nodes, or " } else { "stop it, or " },
            node.raft_addr,
            reachable(node.rpc_addr),
            output::shell_word(&plan.root)
        ));
    }
    // The leader may have probed a node before it was up. The cluster serves either way.
    let _ = timeout(OWNERS_TIMEOUT, inspect(plan, &members)).await;
    Ok(leader)
}

/// Fails if `--nodes` leaves out so many voters that no leader can be elected.
fn check_majority(plan: &Plan, statuses: &[ClusterStatus]) -> anyhow::Result<()> {
    let count = plan.nodes.len();
    if plan.run.node_count.is_some_and(|recorded_count| count < recorded_count.into())
        && statuses.len() == count
        && let Some(newest) = statuses.iter().max_by_key(|status| status.last_log_index)
    {
        let voters = newest.voters();
        let started = plan.nodes.iter().filter(|node| voters.contains(&node.id)).count();
        ensure!(
            voters.is_empty() || started > voters.len() / 2 || newest.leader.is_some(),
            "only {started} of {} voters were started, so they cannot elect a leader",
            voters.len()
        );
    }
    Ok(())
}

/// Returns the leader and the nodes that are members, or the reason why one of them is not ready.
fn agreement(plan: &Plan, statuses: &[ClusterStatus]) -> Result<(NodeId, Vec<NodeId>), String> {
    let with_leader = statuses.iter().find_map(|status| Some((status.leader?, &status.members)));
    let (leader, members) = with_leader.ok_or("no leader is known")?;
    let mut ids: Vec<_> = plan.nodes.iter().map(|node| node.id).collect();
    ids.retain(|id| members.iter().any(|member| member.id == *id));
    for id in &ids {
        let status = statuses.iter().find(|status| status.node_id == *id);
        let status = status.ok_or_else(|| format!("node {id} does not respond"))?;
        if let Some(reason) = status.unready_reasons().first() {
            return Err(format!("node {id}: {reason}"));
        }
        if status.leader != Some(leader) {
            return Err(format!("node {id} reports a different leader"));
        }
    }
    Ok((leader, ids))
}

/// Checks the block time, and completes once the leader's partition map, if it dispatches by one,
/// includes all `members`.
async fn inspect(plan: &Plan, members: &[NodeId]) -> anyhow::Result<()> {
    let Some(node) = plan.nodes.iter().find(|node| members.contains(&node.id)) else {
        return Ok(());
    };
    let client = Endpoint::new(&node.url(), None)?.client(OWNERS_TIMEOUT)?;
    if let Some(given_ms) = plan.block_time_ms.filter(|_| plan.checks_block_time) {
        reopen::check_block_time(given_ms, client.cluster_report(None).await?.block_time_ms);
    }
    while plan.distribution == Distribution::Always
        && let Some(map) = client.cluster_report(None).await?.partition_map
        && !members.iter().all(|id| map.owners.contains(id))
    {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
