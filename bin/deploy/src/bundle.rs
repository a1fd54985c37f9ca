//! The content of a machine's folder, and the identity that it gives to the machine.

use crate::variables::{Variables, parse_variables};
use alloy_primitives::B256;
use anyhow::{Context, ensure};
use blockraft_host::text_file::{parse_toml, read_text_file};
use blockraft_options::{BucketUrl, SYSTEM_SERVICE_DATADIR};
use blockraft_primitives::NodeId;
use blockraft_rollout::FolderRevision;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

/// The file that exists on a machine once its folder has been installed.
pub const INSTALLED_MACHINE_FILE: &str = "/etc/blockraft/machine.env";
pub(crate) const CONFIG_DIR: &str = "/etc/blockraft";
pub(crate) const RPC_PORT: u16 = 8545;
pub(crate) const RAFT_PORT: u16 = 8645;
pub(crate) const BALANCER_ROLE: &str = "balancer";
/// The variable of `machine.env` that has the clients' host names. Only a machine that serves HTTPS
/// has it.
pub(crate) const NAMES_VARIABLE: &str = "MACHINE_NAMES";

pub(crate) const IDENTITY_FILE: &str = "machine.env";
pub(crate) const FIREWALL_FILE: &str = "firewall.nft";
pub(crate) const GENESIS_FILE: &str = "genesis.json";
pub(crate) const NODE_FILE: &str = "node.toml";
pub(crate) const FORWARDER_FILE: &str = "forward.env";
pub(crate) const HAPROXY_FILE: &str = "haproxy.cfg";
pub(crate) const BACKUP_FILE: &str = "backup.env";
pub(crate) const BUCKET_AUTHORITY_FILE: &str = "bucket-ca.pem";
pub(crate) const HTTPS_CERT_FILE: &str = "https.pem";
/// HAProxy finds the key under this name.
pub(crate) const HTTPS_KEY_FILE: &str = "https.pem.key";

const MEMBER_FILES: [&str; 5] = [NODE_FILE, FORWARDER_FILE, "ca.pem", "node.key", "node.pem"];
pub(crate) const OPTIONAL_FILES: [&str; 4] =
    [BACKUP_FILE, BUCKET_AUTHORITY_FILE, HTTPS_KEY_FILE, HTTPS_CERT_FILE];

/// The desired state of a machine. It holds keys, and so has no `Debug`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MachineBundle {
    /// The text of the folder's files, by name. The genesis may have any size, and is not here.
    pub(crate) files: BTreeMap<String, String>,
    pub(crate) genesis_hash: B256,
    /// The cluster's former members, whose data may be set aside.
    pub(crate) former_ids: BTreeSet<NodeId>,
    /// Whether the member is leaving, so that only its firewall is maintained.
    pub(crate) is_leaving: bool,
    /// Whether the machine is to install the package from which the program runs.
    pub(crate) installs_package: bool,
    /// Whether the command is a restore, which no state of the bucket may prevent.
    #[serde(default)]
    pub(crate) is_for_restore: bool,
}

/// The variables of a `machine.env`.
#[derive(Clone)]
pub(crate) struct MachineIdentity(Variables);

impl MachineBundle {
    /// Reads a machine's folder.
    pub(crate) fn read(folder: &Path) -> anyhow::Result<Self> {
        let mut bundle = Self::default();
        bundle.read_file(folder, IDENTITY_FILE)?;
        bundle.read_file(folder, FIREWALL_FILE)?;

        let is_member = bundle.identity().node_id().is_some();
        for name in if is_member { &MEMBER_FILES[..] } else { &[HAPROXY_FILE][..] } {
            bundle.read_file(folder, name)?;
        }
        // A repeated `scp -r` leaves files behind, so the identity lists those that count.
        for name in OPTIONAL_FILES {
            if bundle.identity().list("MACHINE_FILES").contains(&name) {
                bundle.read_file(folder, name)?;
            }
        }
        Ok(bundle)
    }

    pub(crate) fn identity(&self) -> MachineIdentity {
        MachineIdentity::parse(self.text(IDENTITY_FILE))
    }

    pub(crate) fn datadir(&self) -> PathBuf {
        configured_datadir(self.text(NODE_FILE))
    }

    /// Returns the text of a file, which is empty if the folder has none.
    pub(crate) fn text(&self, name: &str) -> &str {
        self.files.get(name).map_or("", String::as_str)
    }

    fn read_file(&mut self, folder: &Path, name: &str) -> anyhow::Result<()> {
        let lacks = || format!("the folder lacks {name}: copy all of it to the machine");
        let text = read_text_file(&folder.join(name)).with_context(lacks)?;
        ensure!(!text.is_empty(), lacks());
        self.files.insert(name.to_owned(), text);
        Ok(())
    }
}

impl MachineIdentity {
    pub(crate) fn parse(text: &str) -> Self {
        Self(parse_variables(text))
    }

    /// Returns a variable, which is empty if it is not set.
    pub(crate) fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Returns the items of a variable, which are separated by commas.
    pub(crate) fn list(&self, name: &str) -> Vec<&str> {
        self.get(name).split(',').filter(|item| !item.is_empty()).collect()
    }

    pub(crate) fn host(&self) -> &str {
        self.get("MACHINE_HOST")
    }

    /// Returns `balancer`, or `node-` and the id.
    pub(crate) fn role(&self) -> &str {
        self.get("MACHINE_ROLE")
    }

    pub(crate) fn node_id(&self) -> Option<NodeId> {
        self.role().strip_prefix("node-")?.parse().ok()
    }

    /// Returns the number of restores before this identity was given.
    pub(crate) fn generation(&self) -> u64 {
        self.get("MACHINE_GENERATION").parse().unwrap_or(0)
    }

    pub(crate) fn revision(&self) -> FolderRevision {
        FolderRevision {
            number: self.get("MACHINE_REVISION").parse().unwrap_or(0),
            marks: self.list("MACHINE_HISTORY").into_iter().map(str::to_owned).collect(),
        }
    }

    /// Returns the addresses of each member that the firewalls admit, separated by commas.
    pub(crate) fn member_addresses(&self) -> impl Iterator<Item = (NodeId, &str)> {
        let entries = self.get("MACHINE_MEMBERS").split('/').filter_map(|it| it.split_once('='));
        entries.filter_map(|(id, addresses)| Some((id.parse().ok()?, addresses)))
    }

    /// Returns whether only the folder's revision differs, of which a machine has its own record.
    pub(crate) fn is_equivalent(&self, other: &Self) -> bool {
        let is_revision = |name: &str| ["MACHINE_REVISION", "MACHINE_HISTORY"].contains(&name);
        let mut names = self.0.keys().chain(other.0.keys());
        names.all(|name| is_revision(name) || self.0.get(name) == other.0.get(name))
    }

    /// Returns the member's own entry in `--members`, with which it announces its address.
    pub(crate) fn announced_address(&self) -> Option<&str> {
        let prefix = format!("{}=", self.node_id()?);
        self.list("BLOCKRAFT_MEMBERS").into_iter().find(|entry| entry.starts_with(&prefix))
    }
}

/// Returns the cluster address, if a cluster's folder has set up the member in `datadir`.
pub fn installed_cluster_url(datadir: &Path) -> Option<String> {
    let identity = MachineIdentity::parse(&read_text_file(Path::new(INSTALLED_MACHINE_FILE)).ok()?);
    let url = identity.0.get("MACHINE_CLUSTER_URL")?;
    (datadir == installed_datadir()).then(|| url.clone())
}

/// Returns the data directory of the installed service.
pub(crate) fn installed_datadir() -> PathBuf {
    configured_datadir(&read_text_file(&Path::new(CONFIG_DIR).join(NODE_FILE)).unwrap_or_default())
}

/// Returns the data directory that a `node.toml` names.
pub(crate) fn configured_datadir(config: &str) -> PathBuf {
    let config = parse_toml(config).unwrap_or_default();
    config.get("datadir").and_then(toml::Value::as_str).unwrap_or(SYSTEM_SERVICE_DATADIR).into()
}

/// Returns the prefix for scheduled backups that a `node.toml` names, as a member reports it.
pub(crate) fn configured_backup_url(config: &str) -> Option<String> {
    let config = parse_toml(config).ok()?;
    Some(config.get("backup-url")?.as_str()?.parse::<BucketUrl>().ok()?.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_revision_alone_changes_no_identity() {
        let installed = MachineIdentity::parse("MACHINE_REVISION=1\nMACHINE_ROLE=node-1\n");
        for (text, expected) in [
            ("MACHINE_REVISION=3\nMACHINE_HISTORY=a,b\nMACHINE_ROLE=node-1\n", true),
            ("MACHINE_REVISION=1\nMACHINE_ROLE=node-2\n", false),
            ("MACHINE_REVISION=1\nMACHINE_ROLE=node-1\nBLOCKRAFT_MEMBERS=\n", false),
            ("MACHINE_REVISION=1\n", false),
        ] {
            assert_eq!(MachineIdentity::parse(text).is_equivalent(&installed), expected, "{text}");
        }
    }
}
