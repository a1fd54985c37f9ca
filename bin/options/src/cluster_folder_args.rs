//! Arguments of the commands that describe a cluster in its folder, and operate its machines.

use crate::{list_items::list_of, restore_target::RestoreTargetArgs};
use blockraft_host::network_names::HostName;
use blockraft_primitives::{IpNetwork, NodeId};
use clap::{Args, Subcommand};
use std::{fmt, net::IpAddr, path::PathBuf, str::FromStr};

/// The validity of a member's certificate in days, unless `--days` is given.
pub const MEMBER_CERT_DAYS_DEFAULT: u32 = 365;

/// `blockraft cluster init`
#[derive(Debug, Args)]
pub struct ClusterInitArgs {
    /// The members' machines, usually three or five. Each is a host name, which the machines must
    /// resolve as this one does, or NAME=ADDRESS with its IP addresses, comma separated.
    #[arg(value_name = "HOST", required = true, value_parser = parse_machine)]
    pub machines: Vec<MachineArg>,
    /// The cluster's folder, which is created if it does not exist.
    #[arg(long)]
    pub dir: PathBuf,
    /// Genesis file of the chain, as written by `blockraft genesis`. To restore a chain, give one
    /// of its backups instead: a file, a folder, or an `s3://` or `https://` URL.
    #[arg(long, alias = "backup")]
    pub genesis: PathBuf,
    /// Host names under which clients reach the cluster, comma separated. IP addresses and names
    /// without a dot always work.
    #[arg(long, value_delimiter = ',')]
    #[arg(value_parser = list_of::<HostName>())]
    pub name: Vec<HostName>,
    /// Networks that may reach the forwarders, comma separated, such as `198.51.100.0/24`. To admit
    /// everyone, give `0.0.0.0/0,::/0`.
    #[arg(long, value_name = "NETWORK", value_delimiter = ',', required = true)]
    #[arg(value_parser = list_of::<IpNetwork>())]
    pub clients: Vec<IpNetwork>,
    /// Networks of the operators and of Prometheus, comma separated. Only they get the cluster's
    /// status and metrics, and reach each member's RPC port.
    #[arg(long, value_name = "NETWORK", value_delimiter = ',')]
    #[arg(value_parser = list_of::<IpNetwork>())]
    pub operators: Vec<IpNetwork>,
    /// Accept a genesis of a development chain, or with accounts whose keys are published. Nothing
    /// on such a chain can have value.
    #[arg(long)]
    pub development: bool,
}

/// `blockraft cluster add`
#[derive(Debug, Args)]
pub struct ClusterAddArgs {
    /// The new machine: a host name, or NAME=ADDRESS with its IP addresses, comma separated.
    #[arg(value_name = "HOST", value_parser = parse_machine)]
    pub machine: MachineArg,
    /// The cluster's folder, as written by `blockraft cluster init`.
    #[arg(long)]
    pub dir: PathBuf,
    /// Node id or host name of the member whose place the machine takes. The machine gets a new id,
    /// and may have the former member's name or address.
    #[arg(long, value_name = "MEMBER", conflicts_with = "balancer")]
    pub replace: Option<MachineReference>,
    /// The machine runs no member, but HAProxy in front of all forwarders.
    #[arg(long)]
    pub balancer: bool,
    /// The member holds the chain and serves clients, but does not vote.
    #[arg(long, conflicts_with_all = ["balancer", "replace"])]
    pub replica: bool,
}

/// `blockraft cluster status` and `generate`
#[derive(Debug, Args)]
pub struct ClusterFolderArgs {
    /// The cluster's folder, as written by `blockraft cluster init`.
    #[arg(long)]
    pub dir: PathBuf,
}

/// `blockraft cluster apply`
#[derive(Debug, Args)]
pub struct ClusterApplyArgs {
    /// The cluster's folder, as written by `blockraft cluster init`.
    #[arg(long)]
    pub dir: PathBuf,
    /// Debian package to install where it is missing, and to upgrade to where the program differs.
    #[arg(long, value_name = "FILE")]
    pub package: Option<PathBuf>,
    /// Upgrade only these machines, comma separated.
    #[arg(long, value_name = "HOST", value_delimiter = ',', requires = "package")]
    #[arg(value_parser = list_of::<HostName>())]
    pub only: Vec<HostName>,
    /// Upgrade without first saving a backup into the folder's `backups`.
    #[arg(long, requires = "package")]
    pub no_backup: bool,
    /// Check every machine and show the plan, but write nothing.
    #[arg(long)]
    pub dry_run: bool,
    /// Shorten a retention of states, blocks or backups without a question.
    #[arg(long)]
    pub yes: bool,
    /// Accept that a cluster of one or two voters takes no transactions while one restarts.
    #[arg(long)]
    pub allow_pause: bool,
    /// Use this folder although the machines have changes from another copy, which is lost.
    #[arg(long)]
    pub overwrite: bool,
}

/// `blockraft cluster restore`
#[derive(Debug, Args)]
pub struct ClusterRestoreArgs {
    /// A backup file or folder on this computer, or an `s3://` or `https://` URL. Without one, the
    /// source is the members' own chain, and without a block or a time too, the chain continues
    /// from the surviving member with the most advanced log.
    pub backup: Option<String>,
    /// The last block of the restored chain.
    #[command(flatten)]
    pub target: RestoreTargetArgs,
    /// Revoke all clients' keys in the restored chain.
    #[arg(long)]
    pub drop_keys: bool,
    /// Take the prefix of the scheduled backups over even from a cluster that still runs on other
    /// machines, which can then save no more backups there.
    #[arg(long)]
    pub take_over: bool,
    /// Give up an interrupted restore, and start the members again with their chain.
    #[arg(long, conflicts_with_all = ["backup", "to_block", "to_time", "drop_keys", "take_over"])]
    pub abandon: bool,
    /// The cluster's folder, as written by `blockraft cluster init`.
    #[arg(long)]
    pub dir: PathBuf,
    /// Debian package to install where it is missing, and to upgrade to where the program differs.
    #[arg(long, value_name = "FILE")]
    pub package: Option<PathBuf>,
    /// Go on without a question.
    #[arg(long)]
    pub yes: bool,
    /// Use this folder although the machines have changes from another copy, which is lost.
    #[arg(long)]
    pub overwrite: bool,
}

/// `blockraft cluster run`
#[derive(Debug, Args)]
pub struct ClusterRunArgs {
    /// The cluster's folder, as written by `blockraft cluster init`.
    #[arg(long)]
    pub dir: PathBuf,
    /// A command of `member`, `settings`, `key` or `snapshot`, with its arguments. The files that
    /// it names are on this computer.
    #[arg(required = true, trailing_var_arg = true)]
    pub command: Vec<String>,
}

/// `blockraft cluster machine`
#[derive(Debug, Subcommand)]
pub enum ClusterMachineCommand {
    /// Install a machine's folder on this machine. The folder's `install` runs this command.
    Install {
        /// The machine's folder.
        folder: PathBuf,
        /// Accept that a cluster of one or two voters takes no transactions while this one
        /// restarts.
        #[arg(long)]
        allow_pause: bool,
    },
    /// Carry out the requests of `cluster apply` on standard input.
    Serve,
    /// Check a member's options, or without a file, those of a forwarder.
    Check {
        /// The member's `node.toml`.
        config: Option<PathBuf>,
    },
    /// Read a stopped member's chain for `cluster restore`, and print the result as JSON.
    StoredChain {
        /// The member's data directory.
        #[arg(long)]
        datadir: PathBuf,
        /// The subject to read.
        #[command(subcommand)]
        command: StoredChainCommand,
    },
}

/// `blockraft cluster machine stored-chain`
#[derive(Debug, Subcommand)]
pub enum StoredChainCommand {
    /// Count the transactions of the pool, and of the blocks after one.
    Count {
        /// The last block that is not counted. The default is the head.
        after: Option<u64>,
    },
    /// Save a backup.
    SaveBackup {
        /// The new file.
        file: PathBuf,
    },
    /// Save the transactions of the pool, and of the blocks after one.
    SaveTransactions {
        /// The last block that is not saved.
        after: u64,
        /// The folder of the new file.
        folder: PathBuf,
    },
    /// Find the last block that the chain shares with another.
    CommonBlock {
        /// The other chain's data directory.
        other: PathBuf,
    },
}

/// `blockraft cluster remove`
#[derive(Debug, Args)]
pub struct ClusterRemoveArgs {
    /// Host name of the member or balancer, or the member's node id.
    pub machine: MachineReference,
    /// The cluster's folder, as written by `blockraft cluster init`.
    #[arg(long)]
    pub dir: PathBuf,
}

/// `blockraft cluster renew`
#[derive(Debug, Args)]
pub struct ClusterRenewArgs {
    /// The cluster's folder, as written by `blockraft cluster init`.
    #[arg(long)]
    pub dir: PathBuf,
    /// Number of days for which the certificates are valid.
    #[arg(long, default_value_t = MEMBER_CERT_DAYS_DEFAULT)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=36_500))]
    pub days: u32,
}

/// A machine as the operator names it.
#[derive(Clone, Debug)]
pub struct MachineArg {
    /// The name by which the other machines reach it.
    pub host: HostName,
    /// The addresses that were given. If there are none, the name is looked up.
    pub addresses: Vec<IpAddr>,
}

/// A described machine. No host name is a number, so the two forms never clash.
#[derive(Clone, Debug)]
pub enum MachineReference {
    /// A member's node id.
    Id(NodeId),
    /// The machine's name.
    Host(HostName),
}

impl FromStr for MachineReference {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        text.parse().map(Self::Id).or_else(|_| text.parse().map(Self::Host))
    }
}

impl fmt::Display for MachineReference {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Id(id) => write!(formatter, "node {id}"),
            Self::Host(host) => write!(formatter, "{host}"),
        }
    }
}

fn parse_machine(text: &str) -> Result<MachineArg, String> {
    let Some((host, list)) = text.split_once('=') else {
        return Ok(MachineArg { host: text.parse()?, addresses: Vec::new() });
    };

    let mut addresses = Vec::new();
    for text in list.split(',').map(str::trim) {
        let address: IpAddr =
            text.parse().map_err(|_| format!("`{}` is not an IP address", text.escape_debug()))?;
        addresses.push(address.to_canonical());
    }
    Ok(MachineArg { host: host.parse()?, addresses })
}
