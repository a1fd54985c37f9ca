//! Waits until the nodes of a devnet serve clients.

use super::{
    cluster_config::DevnetLaunchPlan,
    member_failure::NO_MAJORITY_REMEDY,
    supervisor::{DevnetSupervisor, StartupFailure},
};
use crate::{datadir::DevDatadirGuard, open_chain};
use anyhow::{anyhow, ensure};
use blockraft_api::{BlockraftApiClient, ClusterStatus, MemberStatus};
use blockraft_host::{
    ports::locally_reachable_address,
    rpc_client::{self, RpcEndpoint},
};
use blockraft_node::ExecutionDistributionPolicy;
use blockraft_primitives::NodeId;
use blockraft_terminal::terminal_output;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// How long the cluster may take to become ready.
const CLUSTER_READY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long an existing devnet that could serve clients waits for its remaining members.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the startup banner is delayed until every node has been assigned account partitions for
/// execution.
const PARTITION_ASSIGNMENT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a devnet that has restarted on other ports waits for its membership to have them.
const RELOCATION_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The nodes of a devnet whose leader is confirmed by a majority.
struct ObservedCluster {
    leader: NodeId,
    /// The nodes that are members.
    members: Vec<NodeId>,
    /// The members that are ready, and report that leader.
    ready: Vec<NodeId>,
    /// A line for each other member that has not failed.
    unready_reasons: Vec<String>,
}

/// Waits until the devnet serves clients, and returns its leader. Nodes that exit meanwhile are
/// added to `failures`. A new or growing devnet needs all its nodes, and any other a majority.
pub(super) async fn wait_for_start<'a>(
    plan: &DevnetLaunchPlan,
    directory: &DevDatadirGuard,
    supervisor: &mut DevnetSupervisor<'a>,
    failures: &mut Vec<StartupFailure<'a>>,
) -> anyhow::Result<NodeId> {
    let deadline = Instant::now() + CLUSTER_READY_TIMEOUT;
    let recorded_count = usize::from(plan.last_run.node_count.unwrap_or(0));
    let needs_all_nodes = plan.is_new || plan.nodes.len() > recorded_count;
    let mut unready_reason = String::new();
    let outcome = loop {
        if needs_all_nodes && !failures.is_empty() {
            return Err(failures.swap_remove(0).error);
        }
        let failed: Vec<_> = failures.iter().map(|failure| failure.node.id).collect();
        tokio::select! {
            leader = wait_for_cluster_ready(plan, &failed, &mut unready_reason) => break leader,
            failure = supervisor.wait_for_startup_failure() => failures.push(failure),
            () = sleep_until(deadline) => {
                directory.retain_on_exit();
                let logs = plan.log_paths();
                break Err(anyhow!("the cluster did not become ready ({unready_reason}); its logs: {logs}"));
            }
        }
    };

    match outcome {
        Err(error) if !failures.is_empty() => {
            let causes: Vec<_> = failures.iter().map(|it| format!("{:#}", it.error)).collect();
            Err(anyhow!("{}\n{error}; {NO_MAJORITY_REMEDY}", causes.join("\n")))
        }
        outcome => outcome,
    }
}

/// Waits until the members that have not failed are ready and report the same leader, and returns
/// that leader. Until then, `unready_reason` holds the reason for waiting.
async fn wait_for_cluster_ready(
    plan: &DevnetLaunchPlan,
    failed: &[NodeId],
    unready_reason: &mut String,
) -> anyhow::Result<NodeId> {
    let mut serving_since = None;
    let cluster = loop {
        let mut statuses = Vec::new();
        for node in plan.nodes.iter().filter(|node| !failed.contains(&node.id)) {
            // Catching up with a followed chain may take much longer than a start, and the remedy
            // of stopped writes may need a running cluster.
            let status = rpc_client::fetch_status_by_url(&node.rpc_url()).await.ok();
            statuses.extend(status.map(|it| ClusterStatus {
                follow: None,
                write_stop: None,
                ..it.cluster
            }));
        }
        ensure_majority_started(plan, &statuses)?;
        ensure_majority_survives(plan, failed, &statuses)?;

        if let Some(cluster) = observe_cluster(plan, failed, &statuses) {
            let is_overdue = !plan.is_new
                && !cluster.ready.is_empty()
                && serving_since.get_or_insert_with(Instant::now).elapsed() >= STRAGGLER_TIMEOUT;
            match cluster.unready_reasons.first() {
                Some(reason) if !is_overdue => unready_reason.clone_from(reason),
                _ => break cluster,
            }
        } else {
            *unready_reason = "no leader is known".to_owned();
        }
        sleep(POLL_INTERVAL).await;
    };

    let ObservedCluster { leader, members, ready, unready_reasons } = cluster;
    for reason in unready_reasons {
        terminal_output::print_warning(&format!("starting without a member: {reason}"));
    }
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
    if timeout(RELOCATION_TIMEOUT, wait_for_relocation(plan, &ready)).await.is_err() {
        terminal_output::print_warning(
            "the members have not recorded their new ports yet, so the first requests may fail",
        );
    }
    // The leader may have probed a node before it was up. The cluster serves either way.
    let _ =
        timeout(PARTITION_ASSIGNMENT_TIMEOUT, check_block_time_and_await_partitions(plan, &ready))
            .await;
    Ok(leader)
}

/// Waits until the membership of each of `members` has one of this run's Raft addresses. The
/// forwarder takes two memberships without a common address for a cluster and its copy.
async fn wait_for_relocation(plan: &DevnetLaunchPlan, members: &[NodeId]) {
    let is_current = |member: &MemberStatus| {
        plan.node(member.id).is_some_and(|node| member.raft_addr.parse() == Ok(node.raft_addr))
    };
    for node in plan.nodes.iter().filter(|node| members.contains(&node.id)) {
        while let Ok(status) = rpc_client::fetch_status_by_url(&node.rpc_url()).await
            && !status.cluster.members.iter().any(is_current)
        {
            sleep(POLL_INTERVAL).await;
        }
    }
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

/// Fails if so many voters have failed that the others cannot elect a leader.
fn ensure_majority_survives(
    plan: &DevnetLaunchPlan,
    failed: &[NodeId],
    statuses: &[ClusterStatus],
) -> anyhow::Result<()> {
    let running_count = plan.nodes.iter().filter(|node| !failed.contains(&node.id)).count();
    ensure!(running_count > 0, "no node has started");
    if statuses.len() == running_count
        && let Some(newest) = statuses.iter().max_by_key(|status| status.last_log_index)
    {
        let voters = newest.voters();
        let left = voters.iter().filter(|id| !failed.contains(id)).count();
        ensure!(
            voters.is_empty() || left > voters.len() / 2,
            "only {left} of {} voters can run",
            voters.len()
        );
    }
    Ok(())
}

/// Sorts the members by their readiness. Returns `None` while no node reports a running leader.
fn observe_cluster(
    plan: &DevnetLaunchPlan,
    failed: &[NodeId],
    statuses: &[ClusterStatus],
) -> Option<ObservedCluster> {
    // An emptied node knows its leader before a state transfer has given it the membership.
    let mut with_members = statuses.iter().filter(|status| !status.members.is_empty());
    let with_leader = with_members.find_map(|status| Some((status.leader?, &status.members)));
    let (leader, listed) = with_leader.filter(|(leader, _)| !failed.contains(leader))?;
    let mut members: Vec<_> = plan.nodes.iter().map(|node| node.id).collect();
    members.retain(|id| listed.iter().any(|member| member.id == *id));

    let mut ready = Vec::new();
    let mut unready_reasons = Vec::new();
    for id in members.iter().filter(|id| !failed.contains(id)) {
        let Some(status) = statuses.iter().find(|status| status.node_id == *id) else {
            unready_reasons.push(format!("node {id} does not respond"));
            continue;
        };
        if let Some(reason) = status.unready_reasons().first() {
            unready_reasons.push(format!("node {id}: {reason}"));
        } else if status.leader != Some(leader) {
            unready_reasons.push(format!("node {id} reports a different leader"));
        } else {
            ready.push(*id);
        }
    }
    Some(ObservedCluster { leader, members, ready, unready_reasons })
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
    if let Some(given_ms) = plan.block_time_ms().filter(|_| plan.warns_if_block_time_ignored) {
        open_chain::warn_if_block_time_ignored(
            given_ms,
            client.cluster_report(None).await?.block_time_ms,
        );
    }
    while plan.distribution() == ExecutionDistributionPolicy::Always
        && let Some(map) = client.cluster_report(None).await?.partition_map
        && !members.iter().all(|id| map.owners.contains(id))
    {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
