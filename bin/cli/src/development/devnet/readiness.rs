//! Waits until the nodes of a devnet serve clients.

use super::cluster_config::DevnetLaunchPlan;
use crate::{
    commands::status,
    development::open_chain,
    system::{ports::locally_reachable_address, rpc_client::RpcEndpoint, terminal_output},
};
use anyhow::ensure;
use blockraft_api::{BlockraftApiClient, ClusterStatus};
use blockraft_node::ExecutionDistributionPolicy;
use blockraft_primitives::NodeId;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How long the startup banner is delayed until every node has been assigned account partitions for
/// execution.
const PARTITION_ASSIGNMENT_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Waits until every member is ready and reports the same leader, and returns that leader. Until
/// then, `unready_reason` holds the reason for waiting.
pub(super) async fn wait_for_cluster_ready(
    plan: &DevnetLaunchPlan,
    unready_reason: &mut String,
) -> anyhow::Result<NodeId> {
    let (leader, members) = loop {
        let mut statuses = Vec::new();
        for node in &plan.nodes {
            // Catching up with a followed chain may take much longer than a start.
            let status = status::fetch_status_by_url(&node.rpc_url()).await.ok();
            statuses.extend(status.map(|status| ClusterStatus { follow: None, ..status.cluster }));
        }
        ensure_majority_started(plan, &statuses)?;
        match agreed_leader_and_members(plan, &statuses) {
            Ok(agreed) => break agreed,
            Err(reason) => *unready_reason = reason,
        }
        sleep(POLL_INTERVAL).await;
    };
    for node in plan.nodes.iter().filter(|node| !members.contains(&node.id)) {
        // `--nodes` leaves out the highest ids, so lowering it helps only if this id is above those
        // of all members.
        let is_above_members = members.iter().all(|id| *id < node.id);
        terminal_output::print_warning(&format!(
            "node {0} is not a member of the cluster and serves no current chain: {1}add it with \
             `blockraft member add {0}={2}/{3} --datadir {4}`",
            node.id,
            if is_above_members { "lower --nodes, or " } else { "stop it, or " },
            node.raft_addr,
            locally_reachable_address(node.rpc_addr),
            terminal_output::shell_quote(&plan.root_dir)
        ));
    }
    // The leader may have probed a node before it was up. The cluster serves either way.
    let _ = timeout(
        PARTITION_ASSIGNMENT_TIMEOUT,
        check_block_time_and_await_partitions(plan, &members),
    )
    .await;
    Ok(leader)
}

/// Fails if `--nodes` leaves out so many voters that no leader can be elected.
fn ensure_majority_started(
    plan: &DevnetLaunchPlan,
    statuses: &[ClusterStatus],
) -> anyhow::Result<()> {
    let count = plan.nodes.len();
    if plan.last_run.node_count.is_some_and(|recorded_count| count < recorded_count.into())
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
fn agreed_leader_and_members(
    plan: &DevnetLaunchPlan,
    statuses: &[ClusterStatus],
) -> Result<(NodeId, Vec<NodeId>), String> {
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

/// Warns if `--block-time` is overridden. Then, if the leader distributes execution by account
/// partition, waits until each of `members` owns a partition.
async fn check_block_time_and_await_partitions(
    plan: &DevnetLaunchPlan,
    members: &[NodeId],
) -> anyhow::Result<()> {
    let Some(node) = plan.nodes.iter().find(|node| members.contains(&node.id)) else {
        return Ok(());
    };
    let client =
        RpcEndpoint::new(&node.rpc_url(), None)?.rpc_client(PARTITION_ASSIGNMENT_TIMEOUT)?;
    if let Some(given_ms) = plan.block_time_ms.filter(|_| plan.warns_if_block_time_ignored) {
        open_chain::warn_if_block_time_ignored(
            given_ms,
            client.cluster_report(None).await?.block_time_ms,
        );
    }
    while plan.distribution == ExecutionDistributionPolicy::Always
        && let Some(map) = client.cluster_report(None).await?.partition_map
        && !members.iter().all(|id| map.owners.contains(id))
    {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
