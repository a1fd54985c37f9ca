//! The options of each member and forwarder. They follow from the description, and an edit of a
//! generated `node.toml` or `forward.env` is moved there.

use super::{
    description::{ClusterDescription, flatten_options},
    inventory::ClusterInventory,
};
use crate::{
    bundle::{
        CONFIG_DIR, FORWARDER_FILE, HTTPS_CERT_FILE, HTTPS_KEY_FILE, NODE_FILE, RAFT_PORT, RPC_PORT,
    },
    variables::{format_variables, parse_variables},
};
use anyhow::ensure;
use blockraft_host::{network_names::HostName, text_file::parse_toml};
use blockraft_options::SYSTEM_SERVICE_DATADIR;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};
use toml::{Table, Value};

const VARIABLE_PREFIX: &str = "BLOCKRAFT_";
/// The groups of methods that wallets need.
const PUBLIC_GROUPS: [&str; 2] = ["read", "send"];
const VHOSTS_KEY: &str = "http-vhosts";
/// The option of a forwarder that serves HTTPS.
pub(super) const TLS_CERT_KEY: &str = "http-tls-cert";

/// A generated file of options.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OptionsFile {
    Node,
    Forwarder,
}

impl OptionsFile {
    pub(super) const ALL: [Self; 2] = [Self::Node, Self::Forwarder];

    /// Returns the path in the cluster's folder.
    pub(super) fn path(self, host: &HostName) -> String {
        format!("{host}/{}", if self == Self::Node { NODE_FILE } else { FORWARDER_FILE })
    }

    /// Returns a member's options: the generated ones, then those of all members, then its own.
    /// An empty value removes an option.
    pub(super) fn options(self, inventory: &ClusterInventory, host: &HostName) -> Table {
        let mut options = match self {
            Self::Node => generated_node_options(inventory),
            Self::Forwarder => generated_forwarder_options(inventory),
        };
        let names = options.get(VHOSTS_KEY).cloned();
        options.extend(self.described(&inventory.description, host));
        options.retain(|_, value| value.as_str() != Some(""));

        // Further host names add to those of the description.
        if let (Some(names), Some(value)) = (names, options.get_mut(VHOSTS_KEY)) {
            let given = variable_value(value);
            let is_missing =
                |name: &&Value| !given.split(',').any(|it| Some(it.trim()) == name.as_str());
            let missing: Vec<_> =
                names.as_array().into_iter().flatten().filter(is_missing).cloned().collect();
            if !missing.is_empty() {
                let given = given.split(',').filter(|name| !name.is_empty()).map(Value::from);
                *value = Value::Array(given.chain(missing).collect());
            }
        }
        options
    }

    pub(super) fn to_text(self, options: &Table) -> anyhow::Result<String> {
        let heading = "# Generated from cluster.toml. The next `blockraft cluster` command moves an edit there.";
        if self == Self::Node {
            return Ok(format!("{heading}\n{}", toml::to_string(options)?));
        }
        let variables =
            options.iter().map(|(key, value)| (variable_name(key), variable_value(value)));
        Ok(format!("{heading}\n{}", format_variables(&variables.collect())))
    }

    pub(super) fn parse(self, text: &str) -> anyhow::Result<Table> {
        let mut options = match self {
            Self::Node => flatten_options(&parse_toml(text)?),
            Self::Forwarder => parse_variables(text)
                .into_iter()
                .map(|(name, it)| (option_key(&name), it.into()))
                .collect(),
        };
        options.retain(|_, value| value.as_str() != Some(""));
        Ok(options)
    }

    /// Moves the differences between the members' `edited` files and their generated content into
    /// the description. An option that all members then agree on is set for all. Returns the keys.
    pub(super) fn adopt(
        self,
        inventory: &mut ClusterInventory,
        edited: &BTreeMap<HostName, Table>,
    ) -> anyhow::Result<Vec<String>> {
        let mut edits = BTreeMap::<String, BTreeMap<&HostName, Option<&Value>>>::new();
        for (host, found) in edited {
            let path = self.path(host);
            let Some(generated) = inventory.state.generated_options.get(&path) else { continue };
            let described = self.described(&inventory.description, host);
            let current = self.options(inventory, host);

            for key in found.keys().chain(generated.keys()).collect::<BTreeSet<_>>() {
                let value = found.get(key);
                if value != generated.get(key) && value != current.get(key) {
                    ensure!(
                        !described.contains_key(key) || current.get(key) == generated.get(key),
                        "`{key}` has been changed both in cluster.toml and in {path}: delete the latter"
                    );
                    edits.entry(key.clone()).or_default().insert(host, value);
                }
            }
        }

        let members = inventory.state.members().map(|(_, machine)| machine.host.clone());
        let members: Vec<_> =
            members.filter(|host| inventory.description.machines.contains_key(host)).collect();
        for (key, values) in &edits {
            let value_of = |host| match values.get(host) {
                Some(value) => value.cloned(),
                None => self.options(inventory, host).remove(key),
            };
            let wanted: Vec<_> = members.iter().map(value_of).collect();
            if wanted.iter().all(|value| *value == wanted[0]) {
                for host in &members {
                    self.table(&mut inventory.description, Some(host)).remove(key);
                }
                self.set(inventory, None, &members[0], key, wanted[0].as_ref());
            } else {
                for (host, value) in values {
                    self.set(inventory, Some(host), host, key, *value);
                }
            }
        }
        Ok(edits.into_keys().collect())
    }

    /// Gives `member` this value, through the table of `owner`, or that of all members. The table
    /// gets no entry if the member has the value without one.
    fn set(
        self,
        inventory: &mut ClusterInventory,
        owner: Option<&HostName>,
        member: &HostName,
        key: &str,
        value: Option<&Value>,
    ) {
        self.table(&mut inventory.description, owner).remove(key);
        if self.options(inventory, member).get(key) != value {
            let value = value.cloned().unwrap_or_else(|| "".into());
            self.table(&mut inventory.description, owner).insert(key.to_owned(), value);
        }
    }

    /// Returns a described member's table, or that of all members, with plain keys.
    fn table<'a>(
        self,
        description: &'a mut ClusterDescription,
        owner: Option<&HostName>,
    ) -> &'a mut Table {
        let machine = owner.and_then(|host| description.machines.get_mut(host));
        let table = match (machine, self) {
            (Some(machine), Self::Node) => &mut machine.options,
            (Some(machine), Self::Forwarder) => &mut machine.forwarder,
            (None, Self::Node) => &mut description.options,
            (None, Self::Forwarder) => &mut description.forwarder,
        };
        *table = flatten_options(table);
        table
    }

    /// Returns the options that the description gives to a member. A forwarder's are text.
    fn described(self, description: &ClusterDescription, host: &HostName) -> Table {
        let own = description.machines.get(host);
        if self == Self::Node {
            let tables = [Some(&description.options), own.map(|machine| &machine.options)];
            return tables.into_iter().flatten().flat_map(flatten_options).collect();
        }
        let tables = [Some(&description.forwarder), own.map(|machine| &machine.forwarder)];
        let options = tables.into_iter().flatten().flat_map(flatten_options);
        options.map(|(key, value)| (option_key(&key), variable_value(&value).into())).collect()
    }
}

/// Returns a warning for each value of `[backup]` and `[https]` that an option of all members
/// hides.
pub(super) fn hidden_value_warnings(inventory: &ClusterInventory) -> Vec<String> {
    let description = &inventory.description;
    let mut warnings = Vec::new();
    for (table, prefix, generated, hiding_table, options) in [
        ("backup", "backup-", generated_node_options(inventory), "options", &description.options),
        (
            "https",
            "http-tls-",
            generated_forwarder_options(inventory),
            "forwarder",
            &description.forwarder,
        ),
    ] {
        for (key, value) in flatten_options(options) {
            if key.starts_with(prefix) && generated.get(&key).is_some_and(|own| *own != value) {
                warnings.push(format!(
                    "a value of [{table}] has no effect, because `{key}` of [{hiding_table}] takes \
                     precedence: remove one of them"
                ));
            }
        }
    }
    warnings
}

/// Returns a member's data directory.
pub(crate) fn datadir(inventory: &ClusterInventory, host: &HostName) -> String {
    let options = OptionsFile::Node.options(inventory, host);
    options.get("datadir").map_or_else(|| SYSTEM_SERVICE_DATADIR.to_owned(), variable_value)
}

fn generated_node_options(inventory: &ClusterInventory) -> Table {
    let description = &inventory.description;
    let listen = |port| SocketAddr::new(listen_address(inventory), port).to_string();
    let texts = [
        ("datadir", SYSTEM_SERVICE_DATADIR.to_owned()),
        ("genesis", format!("{CONFIG_DIR}/genesis.json")),
        ("raft-addr", listen(RAFT_PORT)),
        ("raft-tls-ca", format!("{CONFIG_DIR}/ca.pem")),
        ("raft-tls-cert", format!("{CONFIG_DIR}/node.pem")),
        ("raft-tls-key", format!("{CONFIG_DIR}/node.key")),
        ("rpc-addr", listen(RPC_PORT)),
    ];
    let mut options = Table::from_iter(texts.map(|(key, text)| (key.to_owned(), text.into())));
    options.insert("public-groups".into(), PUBLIC_GROUPS.to_vec().into());
    options.extend(
        inventory.state.cluster_name.clone().map(|name| ("cluster-name".into(), name.into())),
    );
    let names: Vec<_> =
        description.names.iter().map(|name| name.as_str().to_ascii_lowercase()).collect();
    options.insert(VHOSTS_KEY.into(), names.into());

    if let Some(backup) = &description.backup {
        options.insert("backup-url".into(), backup.url.as_str().into());
        options.extend(backup.interval.clone().map(|value| ("backup-interval".into(), value)));
        options.extend(backup.keep.clone().map(|value| ("backup-keep".into(), value)));
    }
    options
}

fn generated_forwarder_options(inventory: &ClusterInventory) -> Table {
    let mut options = Table::new();
    options.insert("host".into(), listen_address(inventory).to_string().into());
    options.insert("discover".into(), "true".into());
    if inventory.description.https.is_some() {
        options.insert(TLS_CERT_KEY.into(), format!("{CONFIG_DIR}/{HTTPS_CERT_FILE}").into());
        options.insert("http-tls-key".into(), format!("{CONFIG_DIR}/{HTTPS_KEY_FILE}").into());
    }
    options
}

/// Returns the wildcard address. That of IPv6 also accepts IPv4, but not every machine has IPv6.
fn listen_address(inventory: &ClusterInventory) -> IpAddr {
    if inventory.uses_ipv6() { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() }
}

/// Returns the variable of an option. A key in capitals, such as `RUST_LOG`, is one.
pub(crate) fn variable_name(key: &str) -> String {
    let name = key.to_ascii_uppercase().replace('-', "_");
    if name == key { name } else { format!("{VARIABLE_PREFIX}{name}") }
}

/// Returns the option of a variable, or the name itself if it is not one of this program.
pub(crate) fn option_key(variable: &str) -> String {
    let option = variable.strip_prefix(VARIABLE_PREFIX);
    option.map_or_else(|| variable.to_owned(), |name| name.to_ascii_lowercase().replace('_', "-"))
}

fn variable_value(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(items) => items.iter().map(variable_value).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}
