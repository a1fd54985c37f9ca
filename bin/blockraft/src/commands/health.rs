//! `blockraft health`: the health check of a container, which has no shell to find the node's
//! address.

use crate::{
    cli::{self, Cli, Command, HealthArgs, config_file},
    commands::node::runtime,
    system::{
        client::{Endpoint, Readiness},
        output::{self, OutputFormat},
        ports::reachable,
    },
};
use anyhow::Context;
use clap::FromArgMatches;
use futures::{FutureExt, future::select_ok};
use std::{
    ffi::{OsStr, OsString},
    fs,
    net::SocketAddr,
    os::unix::ffi::OsStrExt,
    process::ExitCode,
};

/// Succeeds if the node is ready. A devnet is healthy while any of its members is.
pub(crate) fn run(args: HealthArgs, format: OutputFormat) -> anyhow::Result<ExitCode> {
    let urls = match args.rpc {
        Some(url) => vec![url],
        None => local_addresses()?.iter().map(|address| format!("http://{address}")).collect(),
    };
    let probes = urls.iter().map(|url| require_ready(url).boxed());
    let (readiness, _) = runtime()?.block_on(select_ok(probes))?;
    match format {
        OutputFormat::Text => output::print("ready"),
        OutputFormat::Json => output::print_json(&readiness),
    }
    Ok(ExitCode::SUCCESS)
}

async fn require_ready(url: &str) -> anyhow::Result<Readiness> {
    let mut node = Endpoint::unverified(url)?;
    let readiness = node.readiness().await;
    let readiness = readiness.with_context(|| format!("no response from {}", node.authority()))?;
    let readiness = readiness
        .with_context(|| format!("{} did not respond like a BlockRaFT node", node.authority()))?;
    anyhow::ensure!(readiness.ready, "not ready: {}", readiness.reasons.join("; "));
    Ok(readiness)
}

/// Returns the RPC addresses of the first server that runs from this executable. If none is
/// visible, returns the addresses that environment variables configure for `node` and `dev`.
fn local_addresses() -> anyhow::Result<Vec<SocketAddr>> {
    for command_line in command_lines() {
        let addresses = rpc_addresses(command_line)?;
        if !addresses.is_empty() {
            return Ok(addresses);
        }
    }
    let mut addresses = Vec::new();
    for command in ["node", "dev"] {
        addresses.extend(rpc_addresses(vec!["blockraft".into(), command.into()])?);
    }
    anyhow::ensure!(
        !addresses.is_empty(),
        "no node was found in the local processes or environment variables: specify its address with --rpc"
    );
    Ok(addresses)
}

/// Returns the command lines of the processes that run this executable, ordered by process id. The
/// list is empty on a system without `/proc`.
pub(super) fn command_lines() -> Vec<Vec<OsString>> {
    let current_exe = std::env::current_exe().ok();
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut ids: Vec<u32> =
        entries.filter_map(|it| it.file_name().to_str()?.parse().ok()).collect();
    ids.sort_unstable();
    ids.retain(|id| {
        fs::read_link(format!("/proc/{id}/exe")).is_ok_and(|exe| Some(exe) == current_exe)
    });
    let split = |line: Vec<u8>| {
        let words = line.strip_suffix(b"\0").unwrap_or(&line).split(|byte| *byte == 0);
        words.map(|word| OsStr::from_bytes(word).to_owned()).collect()
    };
    ids.iter().filter_map(|id| fs::read(format!("/proc/{id}/cmdline")).ok()).map(split).collect()
}

/// Returns the addresses at which a command serves RPC; none if it is not a server.
fn rpc_addresses(command_line: Vec<OsString>) -> anyhow::Result<Vec<SocketAddr>> {
    let cli =
        cli::parse_command_line(command_line).and_then(|matches| Cli::from_arg_matches(&matches));
    let listening = match cli.map(|cli| cli.command) {
        Ok(Command::Node(args)) => vec![config_file::merged(*args)?.rpc_addr()],
        Ok(Command::Dev(args)) => vec![(args.host, args.port).into()],
        Ok(Command::Forward(args)) => vec![(args.host, args.cluster_port).into()],
        Ok(Command::Anvil(args)) => {
            args.host.iter().map(|host| (*host, args.port).into()).collect()
        }
        Ok(Command::Devnet(args)) => {
            let count = args.nodes.unwrap_or(cli::DevnetArgs::NODE_COUNT_DEFAULT);
            let ports = (args.first_port()..=u16::MAX).take(count.into());
            ports.map(|port| (args.host, port).into()).collect()
        }
        _ => Vec::new(),
    };
    Ok(listening.into_iter().map(reachable).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_check_address_comes_from_flags_and_config_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "rpc-addr = \"0.0.0.0:7000\"").unwrap();
        let with_file = format!("blockraft node --config {}", file.path().display());
        for (line, expected) in [
            ("blockraft node", "127.0.0.1:8545"),
            ("blockraft node --host 192.0.2.7", "192.0.2.7:8545"),
            ("blockraft node --host 192.0.2.7 --rpc-addr 0.0.0.0:9", "127.0.0.1:9"),
            (&with_file, "127.0.0.1:7000"),
            ("blockraft dev --host 0.0.0.0 --port 9000", "127.0.0.1:9000"),
            ("/bin/anvil -p 9001", "127.0.0.1:9001"),
            ("blockraft devnet --port 9002 --nodes 2", "127.0.0.1:9002 127.0.0.1:9003"),
            ("blockraft health", ""),
            ("blockraft --no-such-flag", ""),
        ] {
            let found = rpc_addresses(line.split(' ').map(OsString::from).collect()).unwrap();
            let found: Vec<_> = found.iter().map(ToString::to_string).collect();
            assert_eq!(found.join(" "), expected, "{line}");
        }
    }
}
