//! Tests of mutual TLS between forwarders and members, and of the change to it. A member admits its
//! own machine, so `tests/production/` tests the refusal of others.

use super::{Workplace, init_line};
use crate::cluster::{harness::reserve_ports, upgrade::previous_release};
use blockraft_test_support::{NodeProcess, RpcClient, http_get, wait_until};
use serde_json::json;
use std::{fs, path::Path, process::Command};

/// A cluster of one member, whose certificates are in `keys`.
struct SingleMember {
    place: Workplace,
    port: u16,
}

impl SingleMember {
    fn new() -> Self {
        let place = Workplace::new();
        place.succeed("cluster cert --dir keys --node-id 1 --missing");
        Self { place, port: reserve_ports(2) }
    }

    fn spawn(&self, program: &Path, line: &str) -> NodeProcess {
        let mut command = Command::new(program);
        command.args(line.split_whitespace()).current_dir(&self.place.0);
        NodeProcess::spawn_graceful(&mut command)
    }

    fn start_member(&self, program: &Path, options: &str) -> NodeProcess {
        let rpc = format!("127.0.0.1:{}", self.port);
        let raft = format!("127.0.0.1:{}", self.port + 1);
        let line = format!(
            "node --genesis genesis.json --datadir data --node-id 1 --drain 0 --rpc-addr {rpc} \
             --raft-addr {raft} --members 1={raft}/{rpc} --raft-tls-ca keys/ca.pem \
             --raft-tls-cert keys/node-1.pem --raft-tls-key keys/node-1.key {options}"
        );
        let mut member = self.spawn(program, &line);
        member.wait_for_rpc(self.port);
        member
    }

    fn start_forwarder(&self, program: &Path, options: &str) -> (NodeProcess, u16) {
        let port = reserve_ports(1);
        let line = format!("forward --drain 0 --port {port} {options} 127.0.0.1:{}", self.port);
        (self.spawn(program, &line), port)
    }
}

fn tls_options(folder: &str) -> String {
    format!(
        "--member-tls-ca keys/ca.pem --member-tls-cert {folder}/node-1.pem \
         --member-tls-key {folder}/node-1.key --member-tls-id 1"
    )
}

fn wait_until_served(port: u16) {
    let ready = || http_get(&format!("127.0.0.1:{port}/readyz")).ok().filter(|page| page.0 == 200);
    wait_until("the forwarder is ready", ready);
    assert_eq!(RpcClient::localhost(port).call("eth_chainId", json!([])), json!("0x1267"));
}

fn wait_for_log(process: &NodeProcess, text: &str) {
    wait_until(text, || process.output().contains(text).then_some(()));
}

#[test]
fn member_serves_only_forwarders_with_a_certificate_of_its_authority() {
    let cluster = SingleMember::new();
    let program = Path::new(crate::binary_path());
    cluster.place.succeed("cluster cert --dir other --node-id 1 --missing");
    let member = cluster.start_member(program, "--forwarder-tls");

    let (_foreign, foreign_port) = cluster.start_forwarder(program, &tls_options("other"));
    wait_for_log(&member, "the RPC port has refused a connection");
    assert_eq!(http_get(&format!("127.0.0.1:{foreign_port}/readyz")).unwrap().0, 503);

    let (forwarder, port) = cluster.start_forwarder(program, &tls_options("keys"));
    wait_until_served(port);
    cluster.place.succeed("cluster cert --dir keys --node-id 1");
    wait_for_log(&forwarder, "a renewed certificate is used");
}

#[test]
fn clients_of_a_balancer_get_no_metrics_and_no_addresses() {
    let cluster = SingleMember::new();
    let program = Path::new(crate::binary_path());
    let _member = cluster.start_member(program, "--forwarder-tls --http.api eth,blockraft");

    for (options, is_operator) in [("", true), ("--balancers 127.0.0.1", false)] {
        let options = format!("{} {options}", tls_options("keys"));
        let (_forwarder, port) = cluster.start_forwarder(program, &options);
        wait_until_served(port);
        for path in ["metrics", "forwarder/metrics", "forwarder/status"] {
            let (status, _) = http_get(&format!("127.0.0.1:{port}/{path}")).unwrap();
            assert_eq!(status == 200, is_operator, "{options} {path}: {status}");
        }
        let status = RpcClient::localhost(port).try_call("blockraft_status", json!([]));
        assert_eq!(status.is_ok(), is_operator, "{options}: {status:?}");
    }
}

#[test]
fn cluster_of_the_previous_release_changes_to_tls_and_never_back() {
    let Some(previous) = previous_release() else { return };
    let program = Path::new(crate::binary_path());
    let cluster = SingleMember::new();
    let markers = ["members/127.0.0.1", "forwarders/127.0.0.1"].map(|it| cluster.place.path(it));
    for marker in &markers {
        fs::create_dir(marker.parent().unwrap()).unwrap();
        fs::write(marker, "").unwrap();
    }

    let old_member = cluster.start_member(&previous, "");
    let (_old_forwarder, old_port) = cluster.start_forwarder(&previous, "");
    let options = format!("{} --plain-members members", tls_options("keys"));
    let (forwarder, port) = cluster.start_forwarder(program, &options);
    wait_until_served(old_port);
    wait_until_served(port);
    assert!(markers.iter().all(|marker| marker.exists()));
    drop(old_member);

    let member = cluster.start_member(program, "--forwarder-tls --plain-forwarders forwarders");
    wait_until_served(old_port);
    wait_until_served(port);
    wait_until("the end of plain HTTP", || markers.iter().all(|it| !it.exists()).then_some(()));
    drop((member, forwarder));

    let _plain_member = cluster.start_member(program, "");
    let (restarted, port) = cluster.start_forwarder(program, &options);
    wait_for_log(&restarted, "the TLS handshake has failed");
    assert_eq!(http_get(&format!("127.0.0.1:{port}/readyz")).unwrap().0, 503);
}

#[test]
fn converted_folder_gets_the_new_defaults() {
    let place = Workplace::with_unconverted_folder("operators-and-a-balancer");
    let line = init_line("--operators 192.0.2.0/24");
    place.append("prod/node2/node.toml", "history = 5\n");
    let revision = || place.variable("node1", "MACHINE_REVISION").unwrap().parse::<u64>().unwrap();
    let former_revision = revision();

    place.succeed(&line);
    assert_eq!(revision(), former_revision + 1);
    assert!(!place.read("prod/node1/node.toml").contains("http-api"));
    assert!(place.read("prod/node2/node.toml").contains("history = 5"));
    for (name, value) in [
        ("BLOCKRAFT_FORWARDER_TLS", "true"),
        ("BLOCKRAFT_OPERATOR_NETWORKS", "192.0.2.0/24"),
        ("BLOCKRAFT_BALANCERS", "192.0.2.9"),
    ] {
        assert_eq!(place.variable("node2", name).unwrap(), value);
    }
    assert_eq!(place.changes_of(&line), [""; 0]);
}
