//! Tests of commands that dial a name whose IPv6 address drops packets, as a firewall does.

#![cfg(target_os = "linux")]

use crate::cluster::harness::{blockraft_command, reserve_ports};
use blockraft_test_support::{NodeProcess, report_skipped_test};
use std::{
    fs,
    net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream},
    path::Path,
    process::Command,
    time::Duration,
};

/// Listens at a port of IPv6's loopback address with a full queue, so that Linux drops the packets
/// of further connections.
async fn drop_connections_to(port: u16) -> Option<(TcpListener, Vec<TcpStream>)> {
    let address = SocketAddr::from((Ipv6Addr::LOCALHOST, port));
    let socket = tokio::net::TcpSocket::new_v6().ok()?;
    socket.bind(address).ok()?;
    let listener = socket.listen(1).unwrap().into_std().unwrap();

    let mut queued = Vec::new();
    while let Ok(stream) = TcpStream::connect_timeout(&address, Duration::from_millis(500)) {
        queued.push(stream);
    }
    Some((listener, queued))
}

/// Returns a command that runs with `hosts` in place of `/etc/hosts`.
fn with_hosts_file(hosts: &Path, line: &str) -> Command {
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", r#"mount --bind "$0" /etc/hosts && exec "$@""#]);
    command.arg(hosts).arg(blockraft_command(&[]).get_program()).args(line.split(' '));
    command
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_reach_the_ipv4_address_of_a_name() {
    let dir = tempfile::tempdir().unwrap();
    let hosts = dir.path().join("hosts");
    fs::write(&hosts, "::1 node\n127.0.0.1 node\n").unwrap();
    if !with_hosts_file(&hosts, "--version").output().is_ok_and(|it| it.status.success()) {
        return report_skipped_test("root, for a private /etc/hosts", None);
    }
    let port = reserve_ports(1);
    let mut dev = blockraft_command(&["dev", "--port", &port.to_string()]);
    let mut node = NodeProcess::spawn(dev.env("TMPDIR", dir.path()));
    node.wait_for_rpc(port);
    let Some(_firewall) = drop_connections_to(port).await else {
        return report_skipped_test("IPv6 on the loopback interface", None);
    };

    let unknown = format!("tx 0x{}", "11".repeat(32));
    for (command, expected) in [
        ("status --ready --wait 30", "Leader"),
        ("status", "Leader"),
        ("health", "ready"),
        (&unknown, "does not know the transaction"),
    ] {
        let line = format!("{command} --rpc http://node:{port}");
        let output = with_hosts_file(&hosts, &line).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.success(), command != unknown, "{command}: {text}");
        assert!(text.contains(expected), "{command}: {text}");
    }

    for scheme in ["http", "ws"] {
        let fork_port = reserve_ports(1);
        let line = format!(
            "anvil -p {fork_port} --no-storage-caching --timeout 5000 --retries 0 -f {scheme}://node:{port}"
        );
        NodeProcess::spawn(
            with_hosts_file(&hosts, &line).env("HOME", dir.path()).env("no_proxy", "node"),
        )
        .wait_for_rpc(fork_port);
    }
}
