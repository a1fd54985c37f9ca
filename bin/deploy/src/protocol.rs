//! The messages between `cluster apply` and a machine. Each is one line of JSON on the standard
//! input or output of `ssh`. An empty line tells the machine that the operator is still there.

mod restore_messages;

pub(crate) use restore_messages::{
    LaterBlocks, PresentChain, RestoreRequest, SavedTransactions, StagedChain, StagingOrder,
};

use crate::{bucket_access::BucketAccess, bundle::MachineBundle};
use blockraft_node::membership::MembershipCommand;
use blockraft_rollout::{FolderRevision, ObservedMembership, ObservedState};
use serde::{Deserialize, Serialize};
use std::{fmt, time::Duration};

/// Changes whenever a program of the earlier version would misread a message.
pub(crate) const PROTOCOL_VERSION: u32 = 1;
pub(crate) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// The directory of a machine that has an unpacked package in a folder named by its hash.
pub(crate) const CACHE_DIR: &str = "/var/cache/blockraft";
pub(crate) const PACKAGE_FILE: &str = "blockraft.deb";
/// The place of an uploaded genesis, until it is installed.
pub(crate) const UPLOADED_GENESIS: &str = "/var/cache/blockraft/genesis.json";
/// The place of an uploaded backup in the data directory, which has the most room.
pub(crate) const UPLOADED_BACKUP_DIR: &str = "set-aside-upload";
/// The place in the data directory of a restored chain, until it replaces the member's.
pub(crate) const STAGED_CHAINS_DIR: &str = "set-aside-restored";
/// The file with the arguments of the restore that has stopped this machine's member.
pub(crate) const RESTORE_MARK_FILE: &str = "/etc/blockraft/.installed/stopped-by-restore";

#[derive(Serialize, Deserialize)]
pub(crate) enum MachineRequest {
    /// Takes the machine's lock for the rest of the session.
    Lock,
    /// Responds with a [`MachineReport`].
    Observe {
        bundle: MachineBundle,
        reads_log: bool,
    },
    InstallPackage(MachineBundle),
    UpdateFirewall(MachineBundle),
    StopServices,
    SetAside(MachineBundle),
    /// Responds with a [`DataDiskUsage`].
    MeasureDisk,
    Restore(RestoreRequest),
    Install {
        bundle: MachineBundle,
        allows_pause: bool,
    },
    Members(MembershipCommand),
}

/// A backup that a machine can read.
#[derive(Serialize, Deserialize)]
pub(crate) struct BackupSource {
    /// A URL, or a path on the machine.
    pub(crate) location: String,
    #[serde(flatten)]
    pub(crate) access: BucketAccess,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum MachineResponse {
    /// The first line, with the [`PROTOCOL_VERSION`].
    Hello(u32),
    /// The first and only line of a machine that has no suitable program.
    NoProgram,
    Progress(String),
    Done(serde_json::Value),
    Failed(String),
}

/// A machine's report of its own state.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct MachineReport {
    pub(crate) state: ObservedState,
    /// The reason for [`ObservedState::refuses`].
    pub(crate) refusal: Option<String>,
    /// The newest revision of this cluster's folder that the machine has seen.
    pub(crate) revision: Option<FolderRevision>,
    pub(crate) membership: Option<ObservedMembership>,
    /// The names of the files that an installation replaces.
    pub(crate) changed_files: Vec<String>,
    /// Whether the rules of the firewall differ, and not only the record of the revision.
    pub(crate) changes_firewall: bool,
    pub(crate) restarts_forwarder: bool,
    pub(crate) reloads_balancer: bool,
    /// Whether a service does not run, or would not start at the next boot.
    pub(crate) starts_service: bool,
    /// The settings that were edited on the machine, and take precedence over the folder's.
    pub(crate) kept_edits: Vec<String>,
    pub(crate) lacks_genesis: bool,
    /// The reasons why the services are not ready.
    pub(crate) unready_reasons: Vec<String>,
    /// A number that grows while the member gets closer to its leader.
    pub(crate) progress: u64,
    /// The release of the running member.
    pub(crate) version: Option<String>,
    pub(crate) block: Option<u64>,
    pub(crate) backup: Option<BackupStatus>,
    /// The arguments of the restore for which [`ObservedState::is_stopped_for_restore`] is set.
    pub(crate) stopped_by_restore: Option<String>,
    /// Whether the machine's program reads a [`RestoreRequest`], which that of 0.9.0 does not.
    pub(crate) knows_restore_requests: bool,
    /// The reason why clients fail although the services are ready.
    pub(crate) client_problem: Option<String>,
    /// Whether the member's process has ended with an error.
    pub(crate) has_failed: bool,
    /// `None` from a program of release 0.9.0.
    pub(crate) review: Option<FolderReview>,
}

/// The effects of a machine's folder that the operator should know before its installation.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct FolderReview {
    pub(crate) changes: Vec<SettingChange>,
    /// The changes that delete data, as text.
    pub(crate) shortened_retentions: Vec<String>,
    /// The options that have no effect, as text.
    pub(crate) warnings: Vec<String>,
}

/// A setting with its old and its new value, as they may be shown.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SettingChange {
    pub(crate) name: String,
    pub(crate) old: String,
    pub(crate) new: String,
}

impl fmt::Display for SettingChange {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, old, new } = self;
        // The two values of a secret look the same.
        if old == new {
            write!(formatter, "{name} changes")
        } else {
            write!(formatter, "{name}: {old} -> {new}")
        }
    }
}

/// The space on the disk of a member's data directory.
#[derive(Serialize, Deserialize)]
pub(crate) struct DataDiskUsage {
    pub(crate) free_bytes: u64,
    /// The space that the member's data takes, without that which has been set aside.
    pub(crate) data_bytes: u64,
}

/// The part of a member's `backup-status.json` that `cluster status` shows.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BackupStatus {
    pub(crate) url: Option<String>,
    pub(crate) interval_seconds: Option<u64>,
    #[serde(default)]
    pub(crate) is_saving: bool,
    /// The Unix time of this cluster's newest backup.
    pub(crate) newest_saved_at: Option<u64>,
    /// The last failure of a save.
    pub(crate) error: Option<String>,
}
