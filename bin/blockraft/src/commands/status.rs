//! `blockraft status`: prints members, leader, term, heights and lag, as one node sees them.

use crate::{
    cli::StatusArgs,
    commands::node::runtime,
    system::{
        client::{Endpoint, RESPONSE_TIMEOUT, request_error},
        output::{self, OutputFormat, alarm, bold, dim, printable, styled},
    },
};
use blockraft_api::{BlockraftApiClient, ClusterStatus, NodeStatus};
use std::{fmt::Write as _, process::ExitCode};
use tokio::time::timeout;

/// Exit code if the node cannot be reached, as in etcdctl.
const EXIT_UNREACHABLE: u8 = 2;
/// Exit code if the cluster is unhealthy, as in etcdctl.
const EXIT_UNHEALTHY: u8 = 5;

pub(crate) fn run(args: StatusArgs, format: OutputFormat) -> anyhow::Result<ExitCode> {
    let runtime = runtime()?;
    let outcome = Endpoint::new(&args.rpc, args.cacert.as_deref()).and_then(|node| {
        let outcome = runtime.block_on(report(node, &args, format));
        outcome.map_err(|error| request_error(error, &args.rpc))
    });
    Ok(match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(EXIT_UNHEALTHY),
        Err(error) => {
            output::error(&error, format);
            ExitCode::from(EXIT_UNREACHABLE)
        }
    })
}

/// Prints the node's status and returns whether it is healthy.
async fn report(
    mut node: Endpoint,
    args: &StatusArgs,
    format: OutputFormat,
) -> anyhow::Result<bool> {
    let readiness = if args.ready {
        node.readiness().await?
    } else {
        timeout(RESPONSE_TIMEOUT, node.detect_tls()).await.map(|()| None)?
    };
    let mut status = match (request(&node).await, &readiness) {
        (Ok(status), _) => status,
        (Err(error), None) => return Err(error),
        // `--http.api` may leave the method out.
        (Err(_), Some(readiness)) => {
            match format {
                OutputFormat::Json => output::print_json(readiness),
                OutputFormat::Text if readiness.ready => output::print("ready"),
                OutputFormat::Text => {
                    output::print(&format!(
                        "not ready: {}",
                        printable(&readiness.reasons.join("; "))
                    ));
                }
            }
            return Ok(readiness.ready);
        }
    };
    // A health check does not wait for other members.
    if !args.ready {
        add_liveness(&node, &mut status.cluster).await;
    }
    match format {
        OutputFormat::Json => output::print_json(&status),
        OutputFormat::Text => output::print(&table(&status)),
    }
    Ok(match readiness {
        Some(readiness) => readiness.ready,
        None if args.ready => status.cluster.unready_reasons().is_empty(),
        None => status.cluster.leader.is_some(),
    })
}

/// Marks the members that the node cannot reach. Only a leader's status already includes this.
async fn add_liveness(node: &Endpoint, cluster: &mut ClusterStatus) {
    if cluster.members.iter().all(|member| member.answers.is_some() || member.id == cluster.node_id)
    {
        return;
    }
    let Ok(client) = node.client(RESPONSE_TIMEOUT) else { return };
    let Ok(report) = client.cluster_report(None).await else { return };
    for member in &mut cluster.members {
        let reported = report.members.iter().find(|reported| reported.id == member.id);
        member.answers = member.answers.or_else(|| reported.map(|it| it.node.is_some()));
    }
}

/// Returns the status of the node at a plain HTTP address.
pub(crate) async fn fetch(url: &str) -> anyhow::Result<NodeStatus> {
    request(&Endpoint::new(url, None)?).await
}

pub(super) async fn request(node: &Endpoint) -> anyhow::Result<NodeStatus> {
    Ok(node.client(RESPONSE_TIMEOUT)?.status().await?)
}

fn table(status: &NodeStatus) -> String {
    let mut out = String::new();
    write_table(&mut out, status).expect("writing to a string does not fail");
    out
}

fn write_table(out: &mut String, status: &NodeStatus) -> std::fmt::Result {
    let cluster = &status.cluster;
    let leader = match cluster.leader {
        Some(id) => styled(&format!("node {id}"), bold),
        None => styled("none", alarm),
    };
    writeln!(
        out,
        "Node {} ({}), {}",
        cluster.node_id,
        cluster.role,
        printable(&status.client_version)
    )?;
    writeln!(out, "Leader     {leader}, term {}", cluster.term)?;
    for reason in cluster.unready_reasons() {
        writeln!(out, "Not ready  {}", styled(&printable(&reason), alarm))?;
    }
    if let Some(warning) = &cluster.warning {
        writeln!(out, "Warning    {}", styled(&printable(warning), alarm))?;
    }
    writeln!(out, "Block      {}  {}", status.block_number, status.block_hash)?;
    writeln!(
        out,
        "Log        applied {}, committed {}, last {}",
        cluster.applied_index, cluster.committed_index, cluster.last_log_index
    )?;
    if let Some(follow) = &cluster.follow {
        writeln!(out, "Upstream   {}", printable(&follow.to_string()))?;
        for problem in follow.fault.iter().chain(&follow.error) {
            writeln!(out, "           {}", styled(&printable(problem), alarm))?;
        }
    }
    if let Some(failure) = &status.upstream_failure {
        writeln!(out, "Upstream   {}", styled(&printable(failure), alarm))?;
    }
    if !status.retired_generations.is_empty() {
        let names = styled(&printable(&status.retired_generations.join(", ")), alarm);
        writeln!(out, "Retired    {names} (see `blockraft db retired`)")?;
    }
    writeln!(out, "Pool       {} pending, {} queued\n", status.pool_pending, status.pool_queued)?;
    if cluster.members.is_empty() {
        return write!(
            out,
            "This node is in no cluster yet: it is waiting for all nodes in --members to \
             start, or for `blockraft member add`."
        );
    }
    write_members(out, cluster)?;
    if cluster.role != blockraft_api::Role::Leader
        && let Some(leader) = cluster.members.iter().find(|m| Some(m.id) == cluster.leader)
    {
        write!(
            out,
            "\nTo see every member's lag, query the leader: blockraft status --rpc http://{}",
            printable(&leader.rpc_addr)
        )?;
    }
    Ok(())
}

/// Writes a table with each member's id, role, addresses and lag.
pub(crate) fn write_members(out: &mut String, cluster: &ClusterStatus) -> std::fmt::Result {
    let titles = format!("{:>4}  {:<8}  {:<21}  {:<21}  lag", "id", "role", "raft", "rpc");
    writeln!(out, "{}", styled(&titles, dim))?;
    for member in &cluster.members {
        let role = match (cluster.leader == Some(member.id), member.voter) {
            _ if member.answers == Some(false) => styled("down    ", alarm),
            (true, _) => styled("leader  ", bold),
            (false, true) => "follower".to_owned(),
            (false, false) => "learner ".to_owned(),
        };
        // Only the leader knows the other members' replication progress.
        let lag = member.matched.map_or_else(
            || "-".to_owned(),
            |matched| cluster.last_log_index.saturating_sub(matched).to_string(),
        );
        let transfer = match cluster.transfers.iter().find(|transfer| transfer.id == member.id) {
            Some(it) if it.needs_upgrade => {
                styled(", runs a release that is too old for this cluster: upgrade it", alarm)
            }
            Some(it) if it.waits_for_space => {
                styled(", has too little space for the state: free disk space", alarm)
            }
            Some(it) => format!(
                ", downloading the state: {}",
                crate::system::progress::percent_and_time(it.percent, it.seconds_left)
            ),
            None => String::new(),
        };
        let unreachable_note = match member.answers {
            Some(false) if member.voter => styled(", no answer", alarm),
            Some(false) => styled(", no answer, has no vote", alarm),
            Some(true) | None => String::new(),
        };
        writeln!(
            out,
            "{:>4}  {role}  {:<21}  {:<21}  {lag}{unreachable_note}{transfer}",
            member.id,
            printable(&member.raft_addr),
            printable(&member.rpc_addr)
        )?;
    }
    Ok(())
}
