//! `blockraft status`: members, leader, term, heights and lag, as one node sees them.

use crate::{
    cli::StatusArgs,
    commands::node::runtime,
    system::output::{self, OutputFormat, alarm, bold, dim, styled},
};
use anyhow::Context;
use blockraft_rpc::{ClusterStatus, NodeStatus};
use jsonrpsee::{
    core::client::ClientT,
    http_client::{HttpClientBuilder, HttpRequest},
    rpc_params,
};
use serde::{Deserialize, Serialize};
use std::{fmt::Write as _, process::ExitCode, time::Duration};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

/// Exit code if the node cannot be reached, as in etcdctl.
const EXIT_UNREACHABLE: u8 = 2;
/// Exit code if the cluster is unhealthy, as in etcdctl.
const EXIT_UNHEALTHY: u8 = 5;
/// How long a node may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes that are read of an answer of `/readyz`.
const PROBE_BYTES_MAX: u64 = 64 * 1024;

/// The verdict of `GET /readyz`.
#[derive(Deserialize, Serialize)]
struct Readiness {
    ready: bool,
    reasons: Vec<String>,
}

pub(crate) fn run(args: StatusArgs, format: OutputFormat) -> anyhow::Result<ExitCode> {
    Ok(match runtime()?.block_on(report(&args, format)) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(EXIT_UNHEALTHY),
        Err(error) => {
            let advice = format!(
                "no answer from {}: name a running node with --rpc, whose --http.api does not leave out `blockraft`",
                args.rpc
            );
            output::error(&error.context(advice), format);
            ExitCode::from(EXIT_UNREACHABLE)
        }
    })
}

/// Prints what the node says, and returns whether it is healthy.
async fn report(args: &StatusArgs, format: OutputFormat) -> anyhow::Result<bool> {
    let readiness = match args.ready {
        true => timeout(ANSWER_TIMEOUT, probe(&args.rpc)).await??,
        false => None,
    };
    let status = match (fetch(&args.rpc).await, &readiness) {
        (Ok(status), _) => status,
        (Err(error), None) => return Err(error),
        // `--http.api` may leave the method out.
        (Err(_), Some(readiness)) => {
            match format {
                OutputFormat::Json => output::print_json(readiness),
                OutputFormat::Text if readiness.ready => output::print("ready"),
                OutputFormat::Text => {
                    output::print(&format!("not ready: {}", readiness.reasons.join("; ")));
                }
            }
            return Ok(readiness.ready);
        }
    };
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

/// Asks `GET /readyz`. Returns `None` where a proxy refuses it, and for HTTPS: the only client with TLS here speaks JSON-RPC.
async fn probe(url: &str) -> anyhow::Result<Option<Readiness>> {
    let request = HttpRequest::get(url).body(()).context("not an HTTP address")?;
    let uri = request.uri();
    let (Some("http"), Some(host)) = (uri.scheme_str(), uri.host()) else { return Ok(None) };
    let address = format!("{host}:{}", uri.port_u16().unwrap_or(80));
    let path = uri.path().trim_end_matches('/');
    let mut stream = TcpStream::connect(&address).await?;
    // An answer in HTTP/1.0 has no chunks, and ends with its connection.
    let request = format!("GET {path}/readyz HTTP/1.0\r\nHost: {address}\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = Vec::new();
    stream.take(PROBE_BYTES_MAX).read_to_end(&mut answer).await?;
    let answer = String::from_utf8_lossy(&answer);
    Ok(answer.split_once("\r\n\r\n").and_then(|(_, body)| serde_json::from_str(body).ok()))
}

/// Asks one node.
pub(crate) async fn fetch(url: &str) -> anyhow::Result<NodeStatus> {
    let client = HttpClientBuilder::default()
        .request_timeout(ANSWER_TIMEOUT)
        .build(url)
        .with_context(|| format!("{url} is not an HTTP address"))?;
    Ok(client.request("blockraft_status", rpc_params![]).await?)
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
    writeln!(out, "Node {} ({}), {}", cluster.node_id, cluster.role, status.client_version)?;
    writeln!(out, "Leader     {leader}, term {}", cluster.term)?;
    writeln!(out, "Block      {}  {}", status.block_number, status.block_hash)?;
    writeln!(
        out,
        "Log        applied {}, committed {}, last {}",
        cluster.applied_index, cluster.committed_index, cluster.last_log_index
    )?;
    writeln!(out, "Pool       {} pending, {} queued\n", status.pool_pending, status.pool_queued)?;
    write_members(out, cluster)?;
    if cluster.role != blockraft_rpc::Role::Leader
        && let Some(leader) = cluster.members.iter().find(|m| Some(m.id) == cluster.leader)
    {
        write!(
            out,
            "\nThe leader knows every member's lag: blockraft status --rpc http://{}",
            leader.rpc_addr
        )?;
    }
    Ok(())
}

/// A line for each member.
pub(crate) fn write_members(out: &mut String, cluster: &ClusterStatus) -> std::fmt::Result {
    let titles = format!("{:>4}  {:<8}  {:<21}  {:<21}  lag", "id", "role", "raft", "rpc");
    writeln!(out, "{}", styled(&titles, dim))?;
    for member in &cluster.members {
        let role = match (cluster.leader == Some(member.id), member.voter) {
            (true, _) => styled("leader  ", bold),
            (false, true) => "follower".to_owned(),
            (false, false) => "learner ".to_owned(),
        };
        // Only the leader knows how far the others are.
        let lag = member.matched.map_or_else(
            || "-".to_owned(),
            |matched| cluster.last_log_index.saturating_sub(matched).to_string(),
        );
        let silence = match member.answers {
            Some(false) => styled(", no answer", alarm),
            Some(true) | None => String::new(),
        };
        writeln!(
            out,
            "{:>4}  {role}  {:<21}  {:<21}  {lag}{silence}",
            member.id, member.raft_addr, member.rpc_addr
        )?;
    }
    Ok(())
}
