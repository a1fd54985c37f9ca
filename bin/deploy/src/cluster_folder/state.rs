//! `state.toml`, in which the program keeps what a description cannot say: the cluster's identity,
//! its history, and the addresses that were found.

use super::genesis_file::backup_argument;
use crate::bundle::{BALANCER_ROLE, RAFT_PORT, RPC_PORT};
use alloy_primitives::B256;
use blockraft_host::network_names::HostName;
use blockraft_primitives::NodeId;
use blockraft_rollout::FolderRevision;
use serde::{Deserialize, Deserializer, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    ops::Not,
    path::Path,
};

/// The content of `state.toml`.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct FolderState {
    /// Distinguishes this folder from those of other clusters, also with the same genesis.
    pub(crate) id: B256,
    pub(crate) genesis_hash: B256,
    /// The hashes of the certificates in `ca.pem`, which has two while the authority is replaced.
    pub(crate) authorities: BTreeSet<B256>,
    /// The number of members that `cluster init` was given. They have the first node ids.
    pub(crate) founder_count: u64,
    /// The members that may found a chain. There are none once a chain has been seen, or after a
    /// change of members, since `install` may have been used instead of `apply`.
    pub(crate) founders: BTreeSet<NodeId>,
    /// Whether `cluster apply` has seen the chain, or must assume it, as for a converted folder.
    pub(crate) is_founded: bool,
    /// The highest node id that the logs of all members are known to have.
    pub(crate) settled_id: NodeId,
    /// The number of restores so far.
    pub(crate) generation: u64,
    /// The hash of what the machines get. The revision advances whenever it changes.
    pub(crate) content_hash: B256,
    pub(crate) revision: FolderRevision,
    /// The members' `--cluster-name` since the last restore.
    pub(crate) cluster_name: Option<String>,
    pub(crate) restore: Option<PendingRestore>,
    /// The restore that has begun this generation, until the members have its chain.
    #[serde(default, deserialize_with = "read_unfinished_restore")]
    pub(crate) unfinished_restore: Option<UnfinishedRestore>,
    /// The described members in the order of their ids, and then the balancers.
    pub(crate) machines: Vec<KnownMachine>,
    /// The machines that were described earlier. Their ids are never used again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) former: Vec<KnownMachine>,
    /// The options that each `node.toml` and `forward.env` was generated with, by path.
    pub(crate) generated_options: BTreeMap<String, toml::Table>,
}

/// A restore whose first member does not have the chain yet.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "source")]
pub(crate) enum PendingRestore {
    Survivors,
    /// The chain is staged on this member's machine.
    Backup {
        member: NodeId,
    },
}

/// The facts that a repeated `cluster restore` needs in order to finish an earlier one.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct UnfinishedRestore {
    /// The arguments that decide the result, as they may be printed.
    pub(crate) arguments: String,
    /// A value that differs for another backup with the same argument.
    pub(crate) backup_stamp: Option<String>,
    /// The URL of exactly the restored backup, if that is in a bucket.
    pub(crate) backup_url: Option<String>,
    /// The last block of the restored chain.
    pub(crate) block: Option<u64>,
    /// The last block of the chain whose loss the operator has accepted.
    pub(crate) earlier_head: Option<u64>,
    /// The highest node id at the time of the restore. Release 0.9.0 did not record it.
    pub(crate) last_member: Option<NodeId>,
    /// Whether the cluster has yet to become the writer of its backups' prefix.
    pub(crate) needs_take_over: bool,
    pub(crate) protection: Option<KeptProtection>,
}

/// The keys, the public's groups and the allowlists that a restore keeps.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct KeptProtection {
    /// The machine that had them.
    pub(crate) host: HostName,
    pub(crate) generation: u64,
    /// Whether they are known to have every committed change.
    pub(crate) is_complete: bool,
    /// The output of `snapshot protection`, which has only hashes of the keys.
    pub(crate) json: String,
}

/// The forms of [`UnfinishedRestore`] in `state.toml`.
#[derive(Deserialize)]
#[serde(untagged)]
enum StoredUnfinishedRestore {
    /// Release 0.9.0 stored only the backup, which is empty for a recovery.
    Backup(String),
    Record(Box<UnfinishedRestore>),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct KnownMachine {
    /// The name as the operator has typed it, which `ssh` gets.
    pub(crate) host: HostName,
    /// `None` for a balancer.
    pub(crate) id: Option<NodeId>,
    /// There is at least one.
    pub(crate) addresses: Vec<IpAddr>,
    /// Whether the addresses came from the name. Otherwise the first address is dialled, because
    /// the name may be known only to the operator's `ssh`.
    pub(crate) is_dialled_by_name: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) sends_from: Vec<IpAddr>,
    /// The highest node id that the member knew when it got another address to be dialled at. It
    /// announces that through `--members`, which may list only members that its log has.
    pub(crate) moved_among: Option<NodeId>,
    /// Whether a new key and certificate are still to be issued.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(crate) needs_certificate: bool,
    /// Whether only the cluster knows if this member votes, as in a folder of release 0.8.0.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(crate) is_role_unknown: bool,
    /// Whether this former machine is known to be out of the membership.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(crate) has_left: bool,
    /// Whether this former machine's services have been stopped.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(crate) is_retired: bool,
}

impl FolderState {
    /// Returns the described members with their ids.
    pub(crate) fn members(&self) -> impl Iterator<Item = (NodeId, &KnownMachine)> + Clone {
        self.machines.iter().filter_map(|machine| Some((machine.id?, machine)))
    }

    pub(crate) fn balancers(&self) -> impl Iterator<Item = &KnownMachine> {
        self.machines.iter().filter(|machine| machine.id.is_none())
    }

    /// Returns the former members that may still be in the membership.
    pub(crate) fn leaving(&self) -> impl Iterator<Item = &KnownMachine> {
        self.former.iter().filter(|machine| machine.id.is_some() && !machine.has_left)
    }

    /// Returns whether the machines' folders found a chain.
    pub(crate) fn may_found(&self) -> bool {
        !self.founders.is_empty()
    }

    /// Notes that the chain exists, so that it is never founded again.
    pub(crate) fn record_founding(&mut self) {
        self.is_founded = true;
        self.founders.clear();
    }

    /// Begins a new history with the described members: all former ones have left, and none has
    /// an earlier address.
    pub(crate) fn forget_earlier_members(&mut self) {
        self.settled_id = 0;
        for machine in &mut self.machines {
            machine.moved_among = None;
        }
        for former in &mut self.former {
            former.has_left = true;
        }
    }

    pub(crate) fn highest_id(&self) -> NodeId {
        self.machines.iter().chain(&self.former).filter_map(|machine| machine.id).max().unwrap_or(0)
    }
}

impl KeptProtection {
    pub(crate) fn value(&self) -> serde_json::Value {
        serde_json::from_str(&self.json).unwrap_or_default()
    }
}

impl KnownMachine {
    /// Returns the `host:port` that other machines dial.
    pub(crate) fn endpoint(&self, port: u16) -> String {
        if self.is_dialled_by_name {
            format!("{}:{port}", self.host.as_str().to_ascii_lowercase())
        } else {
            SocketAddr::new(self.addresses[0], port).to_string()
        }
    }

    /// Returns the addresses that the firewalls admit.
    pub(crate) fn sources(&self) -> impl Iterator<Item = &IpAddr> {
        self.addresses.iter().chain(&self.sends_from)
    }

    /// Returns the addresses that the firewalls admit, separated by commas.
    pub(crate) fn address_list(&self) -> String {
        self.sources().map(IpAddr::to_string).collect::<Vec<_>>().join(",")
    }

    /// Returns the value of `MACHINE_ROLE`.
    pub(crate) fn role_name(&self) -> String {
        self.id.map_or_else(|| BALANCER_ROLE.to_owned(), |id| format!("node-{id}"))
    }

    /// Returns a member in the form of `--members`.
    pub(crate) fn to_argument(&self) -> String {
        let [raft, rpc] = [RAFT_PORT, RPC_PORT].map(|port| self.endpoint(port));
        format!("{}={raft}/{rpc}", self.id.unwrap_or_default())
    }
}

fn read_unfinished_restore<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<UnfinishedRestore>, D::Error> {
    Ok(Some(match StoredUnfinishedRestore::deserialize(deserializer)? {
        StoredUnfinishedRestore::Record(record) => *record,
        StoredUnfinishedRestore::Backup(backup) => UnfinishedRestore {
            arguments: if backup.is_empty() { backup } else { backup_argument(Path::new(&backup)) },
            ..UnfinishedRestore::default()
        },
    }))
}
