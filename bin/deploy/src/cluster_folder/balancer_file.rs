//! Derives a balancer's `haproxy.cfg` from the shipped one.

use super::{inventory::ClusterInventory, state::KnownMachine};
use crate::bundle::{CONFIG_DIR, HTTPS_CERT_FILE};
use blockraft_options::CLUSTER_PORT_DEFAULT;
use std::net::SocketAddr;

/// The path at which a balancer gives HAProxy's metrics to the operators' networks.
pub(super) const BALANCER_METRICS_PATH: &str = "/balancer/metrics";
const HAPROXY_TEMPLATE: &str = include_str!("../../../../etc/balancers/haproxy.cfg");

/// Repeats each line about the template's first server for every forwarder. HAProxy listens on the
/// forwarders' port, so that clients keep their URL. A server's `id` decides which clients it gets,
/// so it is the node id, which outlasts changes of the others. Its name, which logs and alerts
/// show, is the machine's.
pub(super) fn haproxy_config(inventory: &ClusterInventory, balancer: &KnownMachine) -> String {
    let description = &inventory.description;
    let mut text =
        "# HAProxy before the forwarders: a client stays at one while that is ready.\n".to_owned();
    for line in HAPROXY_TEMPLATE.lines().skip_while(|line| line.starts_with('#')) {
        if line == "global" {
            text += "global\n  user haproxy\n  group haproxy\n";
        } else if line == "  bind 127.0.0.1:9545" {
            text += &bind_line(inventory, balancer);
        } else if line.starts_with("  use_backend last_ones") {
            let networks: String =
                description.operators.iter().map(|it| format!(" {it}")).collect();
            text += &format!(
                "  http-request use-service prometheus-exporter if {{ path {BALANCER_METRICS_PATH} }} \
                 {{ src 127.0.0.1{networks} }}\n{line}\n"
            );
        } else if line.starts_with("  default-server ") && description.https.is_some() {
            // The certificate is for the clients' name, and its authority may be unknown here.
            text += &line.replacen("default-server", "default-server ssl verify none", 1);
            text += "\n";
        } else if line.contains("node1") {
            for (id, member) in inventory.state.members() {
                // HAProxy does not start while a name cannot be looked up.
                let address = SocketAddr::new(member.addresses[0], CLUSTER_PORT_DEFAULT);
                text += &line
                    .replace("node1", member.host.as_str())
                    .replace(" eq 1 ", &format!(" eq {id} "))
                    .replace("127.0.0.1:8545 id 1", &format!("{address} id {id}"));
                text += "\n";
            }
        } else if !line.contains("node2") && !line.contains("node3") {
            text += &format!("{line}\n");
        }
    }
    text
}

/// Returns whether a balancer serves HTTPS.
pub(super) fn serves_https(inventory: &ClusterInventory, balancer: &KnownMachine) -> bool {
    bind_line(inventory, balancer).contains(" ssl")
}

fn bind_line(inventory: &ClusterInventory, balancer: &KnownMachine) -> String {
    let description = &inventory.description;
    let mut line = if inventory.uses_ipv6() {
        format!("  bind :::{CLUSTER_PORT_DEFAULT} v4v6")
    } else {
        format!("  bind :{CLUSTER_PORT_DEFAULT}")
    };
    if description.https.is_some() {
        line += &format!(" ssl crt {CONFIG_DIR}/{HTTPS_CERT_FILE}");
    }
    if let Some(options) = &description.machines[&balancer.host].bind_options {
        line += &format!(" {options}");
    }
    line + "\n"
}
