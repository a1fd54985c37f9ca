//! `cluster.toml`, in which the operator describes the cluster.

use crate::variables::is_variable_name;
use anyhow::{bail, ensure};
use blockraft_host::{network_names::HostName, text_file::parse_toml};
use blockraft_primitives::{IpNetwork, NodeId};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::PathBuf,
};
use toml::{Table, Value};

/// The comments of a new description.
const TEMPLATE: &str = r#"# The description of the cluster. After an edit, run `blockraft cluster apply`.

# Options of `blockraft node` for all members, and of `blockraft forward`, without their dashes.
# A machine's section takes exceptions, such as: options = { history = "full" }
#[options]
#history = 100000
#[forwarder]
#no-balance = true

# Files on this computer, relative to this folder. Forwarders and balancers then serve HTTPS.
#[https]
#certificate = "fullchain.pem"
#key = "privkey.pem"

# Scheduled backups. The file has the bucket's AWS_* variables, one on each line.
#[backup]
#url = "s3://backups/chain"
#credentials = "bucket.env"
#interval = "1h"
#keep = 24
"#;

/// The content of `cluster.toml`. Options may hold secrets, so it has no `Debug`.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(crate) struct ClusterDescription {
    #[serde(default)]
    pub(crate) names: BTreeSet<HostName>,
    pub(crate) clients: BTreeSet<IpNetwork>,
    #[serde(default)]
    pub(crate) operators: BTreeSet<IpNetwork>,
    #[serde(default, skip_serializing_if = "Table::is_empty")]
    pub(crate) options: Table,
    #[serde(default, skip_serializing_if = "Table::is_empty")]
    pub(crate) forwarder: Table,
    pub(crate) https: Option<HttpsFiles>,
    pub(crate) backup: Option<BackupSchedule>,
    pub(crate) machines: BTreeMap<HostName, MachineDescription>,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct HttpsFiles {
    pub(crate) certificate: PathBuf,
    pub(crate) key: PathBuf,
}

/// The members check the values, as those of their options `backup-*`.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct BackupSchedule {
    pub(crate) url: String,
    pub(crate) credentials: Option<PathBuf>,
    /// A PEM file with the private authority that has certified the bucket's server.
    pub(crate) authority: Option<PathBuf>,
    pub(crate) interval: Option<Value>,
    pub(crate) keep: Option<Value>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(crate) struct MachineDescription {
    /// A member that has none gets the next one.
    pub(crate) id: Option<NodeId>,
    #[serde(default)]
    pub(crate) role: DescribedRole,
    /// If there are none, the name is looked up.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) addresses: Vec<IpAddr>,
    /// Further addresses that the firewalls admit. Several machines may share one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) sends_from: Vec<IpAddr>,
    /// Words that follow a balancer's `bind` line.
    pub(crate) bind_options: Option<String>,
    #[serde(default, skip_serializing_if = "Table::is_empty")]
    pub(crate) options: Table,
    #[serde(default, skip_serializing_if = "Table::is_empty")]
    pub(crate) forwarder: Table,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum DescribedRole {
    #[default]
    Voter,
    Replica,
    Balancer,
}

impl ClusterDescription {
    pub(super) fn parse(text: &str) -> anyhow::Result<Self> {
        let table = parse_toml(text)?;
        let machines = table.get("machines").and_then(Value::as_table);
        let listed = machines.map_or(0, Table::len);
        for (host, machine) in machines.into_iter().flatten() {
            let mut sections =
                machine.as_table().into_iter().flatten().filter(|(_, it)| it.is_table());
            if let Some((key, _)) =
                sections.find(|(key, _)| !["options", "forwarder"].contains(&key.as_str()))
            {
                bail!(
                    "unknown field `{key}` of {host}: a name with dots needs quotes, as in \
                     [machines.\"node1.example.org\"]"
                );
            }
        }

        let description: Self = table.try_into().map_err(|error: toml::de::Error| {
            anyhow::anyhow!("{}", error.to_string().trim().replace('\n', " "))
        })?;
        ensure!(description.machines.len() == listed, "two machines differ only in capitals");

        let forwarders = description.machines.values().map(|machine| &machine.forwarder);
        for (key, value) in forwarders.chain([&description.forwarder]).flat_map(flatten_options) {
            ensure!(
                is_variable_name(&key.replace('-', "_"))
                    && !value.to_string().contains(['\n', '\r']),
                "`{key}` is not an option of the forwarder with a value of one line"
            );
        }
        for (host, machine) in &description.machines {
            let has_member_keys = machine.id.is_some()
                || !machine.options.is_empty()
                || !machine.forwarder.is_empty();
            match (machine.role, &machine.bind_options) {
                (DescribedRole::Balancer, _) if has_member_keys => {
                    bail!("{host} is a balancer, and so takes no `id`, `options` or `forwarder`")
                }
                (DescribedRole::Balancer, Some(words)) if words.contains(char::is_control) => {
                    bail!("`bind-options` of {host} must be one line")
                }
                (DescribedRole::Voter | DescribedRole::Replica, Some(_)) => {
                    bail!("{host} is no balancer, and so takes no `bind-options`")
                }
                _ => {}
            }
        }
        Ok(description)
    }

    /// Returns the host names that clients use.
    pub(super) fn host_names(&self) -> Vec<&str> {
        self.names.iter().map(HostName::as_str).collect()
    }

    /// Removes the option `cluster-name`, which would hide the name that a restore gives.
    pub(crate) fn remove_cluster_name(&mut self) {
        for options in
            self.machines.values_mut().map(|it| &mut it.options).chain([&mut self.options])
        {
            options.remove("cluster-name");
        }
    }

    /// Returns the text of the file, with the comments of its `earlier` text.
    pub(super) fn to_text(&self, earlier: Option<&str>) -> anyhow::Result<String> {
        let text = toml::to_string(self)?;
        let commented = match (earlier, TEMPLATE.split_once('\n')) {
            (Some(earlier), _) => carry_comments(earlier, &text),
            (None, Some((heading, examples))) => format!("{heading}\n{text}{examples}"),
            (None, None) => unreachable!("the template has several lines"),
        };
        // A line of a longer value may look like a comment.
        Ok(if Self::parse(&commented).is_ok_and(|parsed| parsed == *self) {
            commented
        } else {
            text
        })
    }
}

/// Returns options by their plain keys: `rpc.txfeecap` and `[rpc] txfeecap` become `rpc-txfeecap`.
pub(crate) fn flatten_options(table: &Table) -> Table {
    let mut options = Table::new();
    for (key, value) in table {
        let key = key.replace('.', "-");
        match value {
            Value::Table(inner) => options.extend(
                flatten_options(inner).into_iter().map(|(name, it)| (format!("{key}-{name}"), it)),
            ),
            value => drop(options.insert(key, value.clone())),
        }
    }
    options
}

/// Returns `text` with the comments that `earlier` has before the same keys and headers, and at
/// its end. A line that means the same is kept as it was written.
fn carry_comments(earlier: &str, text: &str) -> String {
    let mut written = BTreeMap::new();
    let mut comments = String::new();
    let mut section = String::new();
    for line in earlier.lines() {
        match anchor_of(line, &mut section) {
            Some(anchor) => drop(written.insert(anchor, (std::mem::take(&mut comments), line))),
            None if line.trim().is_empty() || line.trim().starts_with('#') => {
                comments += &format!("{line}\n")
            }
            None => {}
        }
    }

    let mut result = String::new();
    section.clear();
    for line in text.lines().filter(|line| !line.is_empty()) {
        let meaning = |line: &str| line.parse::<Table>().ok();
        result += &match anchor_of(line, &mut section).and_then(|anchor| written.get(&anchor)) {
            Some((before, old)) if meaning(old) == meaning(line) => format!("{before}{old}\n"),
            Some((before, _)) => format!("{before}{line}\n"),
            None if line.starts_with('[') => format!("\n{line}\n"),
            None => format!("{line}\n"),
        };
    }
    result + &comments
}

/// Returns the section and the key of a line that has a header or a key.
fn anchor_of(line: &str, section: &mut String) -> Option<(String, String)> {
    let statement = line.split('#').next()?.trim();
    if statement.starts_with('[') {
        statement.clone_into(section);
        return Some((section.clone(), String::new()));
    }
    let (key, _) = statement.split_once('=')?;
    Some((section.clone(), key.trim().replace('.', "-")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_outlast_a_change_by_the_program() {
        let earlier = "# top\nnames = []\nclients = [ '10.0.0.0/8' ] # office\noperators = []\n\n\
                       # the first\n[machines.a]\nid = 1\nrole = \"voter\"\n\n\
                       # the second\n[machines.b]\nid = 2\n\n# end\n";
        let mut description = ClusterDescription::parse(earlier).unwrap();
        let second = description.machines.remove(&"b".parse().unwrap()).unwrap();
        description.machines.insert("c".parse().unwrap(), second);
        assert_eq!(
            description.to_text(Some(earlier)).unwrap(),
            "# top\nnames = []\nclients = [ '10.0.0.0/8' ] # office\noperators = []\n\n\
             # the first\n[machines.a]\nid = 1\nrole = \"voter\"\n\n\
             [machines.c]\nid = 2\nrole = \"voter\"\n\n# end\n"
        );
    }
}
