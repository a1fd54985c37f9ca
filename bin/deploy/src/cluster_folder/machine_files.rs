//! Derives the files of every machine from the inventory.
//!
//! A member's identity, the lists of members and the rules of access are in `machine.env`, so they
//! also hold beside settings that were edited on a machine.

use super::{
    balancer_file::{self, BALANCER_METRICS_PATH},
    generated_files::{
        ALERTS_FILE, GeneratedContent, GeneratedFile, GeneratedFileKind, PROMETHEUS_FILE,
    },
    genesis_file::GenesisFile,
    inventory::ClusterInventory,
    service_options::{OptionsFile, TLS_CERT_KEY, variable_name},
    state::KnownMachine,
};
use crate::{
    bucket_access::BucketAccess,
    bundle::{
        BACKUP_FILE, BUCKET_AUTHORITY_FILE, CONFIG_DIR, FIREWALL_FILE, GENESIS_FILE, HAPROXY_FILE,
        HTTPS_CERT_FILE, HTTPS_KEY_FILE, IDENTITY_FILE, NAMES_VARIABLE, RAFT_PORT, RPC_PORT,
    },
    certificates::CertifiedKey,
    variables::{format_variables, parse_variables},
};
use anyhow::{Context, ensure};
use blockraft_options::CLUSTER_PORT_DEFAULT;
use blockraft_primitives::{IpNetwork, NodeId};
use std::{collections::BTreeMap, env, fs, net::IpAddr, os::unix::fs::symlink, path::Path};

/// The list of all machines, in the order in which they are installed.
pub(super) const HOSTS_FILE: &str = "hosts";
pub(super) const INSTALL_FILE: &str = "install";

const INSTALL_SCRIPT: &str = include_str!("install.sh");
const ALERTS: &str = include_str!("../../../../etc/monitoring/alerts.yml");
const MEMBER_PORTS: [u16; 3] = [CLUSTER_PORT_DEFAULT, RPC_PORT, RAFT_PORT];
const LOOPBACK_RULE: &str = "    iif lo accept\n";
/// The variables for mutual TLS between forwarders and members. An installation fills the two
/// directories on a machine that has run without it.
const FORWARDER_TLS_VARIABLES: &str = "\
BLOCKRAFT_FORWARDER_TLS=true
BLOCKRAFT_PLAIN_FORWARDERS=/var/lib/blockraft-plain/forwarders
BLOCKRAFT_PLAIN_MEMBERS=/var/lib/blockraft-plain/members
BLOCKRAFT_MEMBER_TLS_CA=/etc/blockraft/ca.pem
BLOCKRAFT_MEMBER_TLS_CERT=/etc/blockraft/node.pem
BLOCKRAFT_MEMBER_TLS_KEY=/etc/blockraft/node.key
";

/// The content of the files from which the machines' are derived.
pub(super) struct FolderInputs<'a> {
    pub(super) ca: &'a str,
    /// Has an entry for each member.
    pub(super) credentials: BTreeMap<NodeId, CertifiedKey>,
    pub(super) https: Option<CertifiedKey>,
    pub(super) bucket: Option<BucketAccess>,
}

/// Returns every generated file of the cluster's folder.
pub(super) fn render<'a>(
    inventory: &ClusterInventory,
    genesis: &'a GenesisFile,
    inputs: &FolderInputs<'_>,
) -> anyhow::Result<Vec<GeneratedFile<'a>>> {
    use GeneratedFileKind::{Data, Key, Rules, Script, Settings};

    let mut files = Vec::new();
    for machine in &inventory.state.machines {
        let mut own = Vec::new();
        if let Some(CertifiedKey { cert, key }) = &inputs.https {
            own.extend([(HTTPS_CERT_FILE, Data, cert.clone()), (HTTPS_KEY_FILE, Key, key.clone())]);
        }
        if let Some(bucket) = inputs.bucket.as_ref().filter(|_| machine.id.is_some()) {
            let path = format!("{CONFIG_DIR}/{BUCKET_AUTHORITY_FILE}");
            own.push((
                BACKUP_FILE,
                Key,
                format_variables(&bucket.variables_with_authority_at(&path)),
            ));
            own.extend(bucket.authority.clone().map(|pem| (BUCKET_AUTHORITY_FILE, Data, pem)));
        }
        let optional: Vec<_> = own.iter().map(|(name, ..)| *name).collect();
        let identity = identity_variables(inventory, machine)
            + &format!("MACHINE_FILES={}\n", optional.join(","))
            + &names_variable(inventory, machine);
        own.push((INSTALL_FILE, Script, INSTALL_SCRIPT.to_owned()));

        if let Some(id) = machine.id {
            let CertifiedKey { cert, key } = &inputs.credentials[&id];
            own.extend([
                (IDENTITY_FILE, Rules, identity + &member_variables(inventory, id, machine)),
                (FIREWALL_FILE, Rules, member_firewall(inventory)),
                ("ca.pem", Data, inputs.ca.to_owned()),
                ("node.pem", Data, cert.clone()),
                ("node.key", Key, key.clone()),
            ]);
            let path = format!("{}/{GENESIS_FILE}", machine.host);
            files.push(GeneratedFile {
                path,
                content: GeneratedContent::Genesis(genesis),
                kind: Data,
            });
            for file in OptionsFile::ALL {
                let text = file.to_text(&file.options(inventory, &machine.host))?;
                files.push(GeneratedFile::text(file.path(&machine.host), Settings, text));
            }
        } else {
            own.extend([
                (IDENTITY_FILE, Rules, identity),
                (FIREWALL_FILE, Rules, balancer_firewall(inventory)),
                (HAPROXY_FILE, Settings, balancer_file::haproxy_config(inventory, machine)),
            ]);
        }
        for (name, kind, text) in own {
            files.push(GeneratedFile::text(format!("{}/{name}", machine.host), kind, text));
        }
    }

    let hosts =
        inventory.state.machines.iter().map(|machine| format!("{}\n", machine.host)).collect();
    files.extend([
        GeneratedFile::text(HOSTS_FILE.to_owned(), Rules, hosts),
        GeneratedFile::text(PROMETHEUS_FILE.to_owned(), Settings, prometheus_config(inventory)),
        GeneratedFile::text(ALERTS_FILE.to_owned(), Settings, ALERTS.to_owned()),
    ]);
    Ok(files)
}

/// Fails if a balancer could not reach a forwarder, because only one of them has HTTPS.
pub(super) fn ensure_one_scheme(inventory: &ClusterInventory) -> anyhow::Result<()> {
    let has_balancer = inventory.state.balancers().next().is_some();
    for (_, member) in inventory.state.members().filter(|_| has_balancer) {
        ensure!(
            forwarder_serves_https(inventory, member) == inventory.description.https.is_some(),
            "the balancers could not reach the forwarder of {}: set HTTPS for all of them under \
             [https] in cluster.toml, and remove `{TLS_CERT_KEY}` and its key from the forwarders' \
             options and from forward.env",
            member.host
        );
    }
    Ok(())
}

/// Fails for an option that would have no effect, because `machine.env` takes precedence.
pub(super) fn ensure_no_overridden_option(inventory: &ClusterInventory) -> anyhow::Result<()> {
    for (id, member) in inventory.state.members() {
        let variables = parse_variables(&member_variables(inventory, id, member));
        for file in OptionsFile::ALL {
            for key in file.options(inventory, &member.host).keys() {
                ensure!(
                    !variables.contains_key(&variable_name(key)),
                    "the option `{key}` of {} follows from the machines and networks of \
                     cluster.toml: remove it from the options there, and from {}",
                    member.host,
                    file.path(&member.host)
                );
            }
        }
    }
    Ok(())
}

/// Gives each balancer's folder a link to this program, which `scp -r` copies, so that its
/// `install` needs no package. Removes those of former balancers.
pub(super) fn link_program(folder: &Path, inventory: &ClusterInventory) -> anyhow::Result<()> {
    let program = env::current_exe().ok().filter(|_| cfg!(target_os = "linux"));
    for machine in inventory.state.machines.iter().chain(&inventory.state.former) {
        let dir = folder.join(machine.host.as_str());
        let link = dir.join("blockraft");
        let is_balancer = inventory.state.balancers().any(|balancer| balancer.host == machine.host);
        let wanted = program.as_ref().filter(|_| is_balancer);
        if fs::read_link(&link).ok().as_ref() == wanted {
            continue;
        }

        let _ = fs::remove_file(&link);
        match wanted {
            Some(program) => symlink(program, &link)
                .with_context(|| format!("cannot write {}", link.display()))?,
            // This fails while the folder has other files.
            None => drop(fs::remove_dir(dir)),
        }
    }
    Ok(())
}

/// Returns the variables by which an installation recognises the machine and the cluster.
pub(super) fn identity_variables(inventory: &ClusterInventory, machine: &KnownMachine) -> String {
    let state = &inventory.state;
    // These ports are probed. A probe of the Raft port would be logged as a failed handshake.
    let port = if machine.id.is_some() { RPC_PORT } else { CLUSTER_PORT_DEFAULT };
    let others = state.members().filter(|(id, _)| Some(*id) != machine.id);
    let probed: Vec<_> = others.map(|(_, member)| member.endpoint(port)).collect();
    format!(
        "# The identity of this machine. Change it only with `blockraft cluster`.\n\
         MACHINE_CLUSTER={}\n\
         MACHINE_GENERATION={}\n\
         MACHINE_REVISION={}\n\
         MACHINE_HISTORY={}\n\
         MACHINE_ROLE={}\n\
         MACHINE_HOST={}\n\
         MACHINE_ADDRESSES={}\n\
         MACHINE_PROBES={}\n",
        state.id,
        state.generation,
        state.revision.number,
        state.revision.marks.join(","),
        machine.role_name(),
        machine.host,
        machine.address_list(),
        probed.join(",")
    )
}

pub(super) fn member_firewall(inventory: &ClusterInventory) -> String {
    let mut rules: String = inventory.state.machines.iter().map(machine_rules).collect();
    for network in &inventory.description.operators {
        rules += &accept_rule(*network, &[CLUSTER_PORT_DEFAULT, RPC_PORT], "operators");
    }
    firewall_table(&(rules + &client_rules(inventory)), &MEMBER_PORTS)
}

/// Returns a member's firewall that also admits the leaving members, since they may still vote.
pub(super) fn admit_leaving(inventory: &ClusterInventory, firewall: &str) -> String {
    let rules: String = inventory.state.leaving().map(machine_rules).collect();
    firewall.replacen(LOOPBACK_RULE, &format!("{LOOPBACK_RULE}{rules}"), 1)
}

/// Returns the line with the names that a machine's certificate for HTTPS must have.
fn names_variable(inventory: &ClusterInventory, machine: &KnownMachine) -> String {
    let serves_https = match machine.id {
        Some(_) => forwarder_serves_https(inventory, machine),
        None => balancer_file::serves_https(inventory, machine),
    };
    if !serves_https {
        return String::new();
    }
    format!("{NAMES_VARIABLE}={}\n", inventory.description.host_names().join(","))
}

fn member_variables(inventory: &ClusterInventory, id: NodeId, member: &KnownMachine) -> String {
    let state = &inventory.state;
    let is_founder = state.founders.contains(&id);
    let mut text = format!("BLOCKRAFT_NODE_ID={id}\nBLOCKRAFT_BOOTSTRAP={is_founder}\n");
    // Afterwards the log names the members, and a list with a node that it lacks would be refused.
    let listed = state.members().filter(|(other, _)| {
        if is_founder { state.founders.contains(other) } else { Some(*other) <= member.moved_among }
    });
    let listed: Vec<_> = listed.map(|(_, machine)| machine.to_argument()).collect();
    if !listed.is_empty() {
        text += &format!("BLOCKRAFT_MEMBERS={}\n", listed.join(","));
    }

    text += &format!("BLOCKRAFT_FORWARD_MEMBERS={}\n", endpoints(inventory, RPC_PORT).join(","));
    text += &format!("MACHINE_CLUSTER_URL={}\n", cluster_url(inventory, member));
    if state.balancers().next().is_some() {
        let scheme = scheme(inventory.description.https.is_some());
        text += &format!("MACHINE_BALANCER_SCHEME={scheme}\n");
    }
    text + &access_variables(inventory, id)
}

/// Returns the clients' URL: that of a public name, a balancer, or else this member's forwarder.
fn cluster_url(inventory: &ClusterInventory, member: &KnownMachine) -> String {
    let balancer = inventory.state.balancers().next();
    let is_https = match balancer {
        Some(balancer) => balancer_file::serves_https(inventory, balancer),
        None => forwarder_serves_https(inventory, member),
    };
    let endpoint = match inventory.description.names.first() {
        Some(name) => format!("{name}:{CLUSTER_PORT_DEFAULT}"),
        None => balancer.unwrap_or(member).endpoint(CLUSTER_PORT_DEFAULT),
    };
    format!("{}://{endpoint}", scheme(is_https))
}

/// Returns the variables by which a member and its forwarder recognise forwarders and operators.
fn access_variables(inventory: &ClusterInventory, id: NodeId) -> String {
    let networks = &inventory.description.operators;
    let operators: Vec<_> = networks.iter().map(IpNetwork::to_string).collect();
    // Other balancers need no entry, which spares the forwarders a restart.
    let balancers: Vec<_> = inventory
        .state
        .balancers()
        .flat_map(KnownMachine::sources)
        .filter(|address| networks.iter().any(|network| network.contains(**address)))
        .map(IpAddr::to_string)
        .collect();
    let members: Vec<_> =
        inventory.state.members().map(|(id, it)| format!("{id}={}", it.address_list())).collect();
    format!(
        "{FORWARDER_TLS_VARIABLES}\
         BLOCKRAFT_MEMBER_TLS_ID={id}\n\
         BLOCKRAFT_OPERATOR_NETWORKS={}\n\
         BLOCKRAFT_BALANCERS={}\n\
         MACHINE_MEMBERS={}\n",
        operators.join(","),
        balancers.join(","),
        members.join("/")
    )
}

/// Returns the firewall of a balancer. The forwarders admit whatever it relays.
fn balancer_firewall(inventory: &ClusterInventory) -> String {
    let networks = inventory.description.operators.iter();
    let operators: String =
        networks.map(|it| accept_rule(*it, &[CLUSTER_PORT_DEFAULT], "operators")).collect();
    firewall_table(&(operators + &client_rules(inventory)), &[CLUSTER_PORT_DEFAULT])
}

/// Returns the rules by which a member admits another machine.
fn machine_rules(machine: &KnownMachine) -> String {
    let ports = if machine.id.is_some() { &MEMBER_PORTS[..] } else { &MEMBER_PORTS[..1] };
    machine
        .sources()
        .map(|address| accept_rule((*address).into(), ports, machine.host.as_str()))
        .collect()
}

fn client_rules(inventory: &ClusterInventory) -> String {
    let networks = inventory.description.clients.iter();
    networks.map(|network| accept_rule(*network, &[CLUSTER_PORT_DEFAULT], "clients")).collect()
}

fn accept_rule(source: IpNetwork, ports: &[u16], comment: &str) -> String {
    let family = if source.is_ipv6() { "ip6" } else { "ip" };
    format!("    {family} saddr {source} tcp dport {} accept # {comment}\n", port_set(ports))
}

fn firewall_table(accept_rules: &str, ports: &[u16]) -> String {
    format!(
        "# Loading this file replaces the table in one step, and leaves other tables and ports alone.
table inet blockraft
delete table inet blockraft
table inet blockraft {{
  chain input {{
    type filter hook input priority 0; policy accept;
{LOOPBACK_RULE}{accept_rules}    tcp dport {} drop
  }}
}}
",
        port_set(ports)
    )
}

fn port_set(ports: &[u16]) -> String {
    format!("{{ {} }}", ports.iter().map(u16::to_string).collect::<Vec<_>>().join(", "))
}

fn prometheus_config(inventory: &ClusterInventory) -> String {
    let state = &inventory.state;
    let job = |name: &str, path: &str, is_https: bool, targets: Vec<String>| {
        let mut text = format!("\n  - job_name: {name}\n    metrics_path: {path}\n");
        if is_https {
            text += "    scheme: https\n";
        }
        // The certificate has the clients' name, and not the machine's.
        if let Some(name) = inventory.description.names.first().filter(|_| is_https) {
            text += &format!("    tls_config:\n      server_name: \"{name}\"\n");
        }
        text + &format!(
            "    static_configs:\n      - targets: {}\n",
            serde_json::Value::from(targets)
        )
    };

    let mut text = "# Prometheus' machine must be in `operators`. Keep alerts.yml beside this file.
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files: [alerts.yml]

scrape_configs:"
        .to_owned();
    text += &job("blockraft", "/metrics", false, endpoints(inventory, RPC_PORT));
    let is_https = state.members().any(|(_, member)| forwarder_serves_https(inventory, member));
    text += &job(
        "blockraft-forwarder",
        "/forwarder/metrics",
        is_https,
        endpoints(inventory, CLUSTER_PORT_DEFAULT),
    );
    if let Some(first) = state.balancers().next() {
        let targets =
            state.balancers().map(|machine| machine.endpoint(CLUSTER_PORT_DEFAULT)).collect();
        let is_https = balancer_file::serves_https(inventory, first);
        text += &job("blockraft-balancer", BALANCER_METRICS_PATH, is_https, targets);
    }
    text
}

fn forwarder_serves_https(inventory: &ClusterInventory, member: &KnownMachine) -> bool {
    OptionsFile::Forwarder.options(inventory, &member.host).contains_key(TLS_CERT_KEY)
}

const fn scheme(is_https: bool) -> &'static str {
    if is_https { "https" } else { "http" }
}

fn endpoints(inventory: &ClusterInventory, port: u16) -> Vec<String> {
    inventory.state.members().map(|(_, member)| member.endpoint(port)).collect()
}
