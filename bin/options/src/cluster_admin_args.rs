//! Arguments of the commands for operators: status, members, recovery.

use crate::{
    ClusterAddArgs, ClusterApplyArgs, ClusterFolderArgs, ClusterInitArgs, ClusterMachineCommand,
    ClusterMemberArg, ClusterRemoveArgs, ClusterRenewArgs, ClusterRestoreArgs, ClusterRunArgs,
    DEFAULT_CLUSTER_NAME, MEMBER_CERT_DAYS_DEFAULT, list_items::list_of, parse_member,
};
use anyhow::{Context, bail};
use blockraft_host::datadir::resolve_running_member_dir;
use blockraft_node::{PeerTlsOptions, TransportSecurity};
use blockraft_primitives::NodeId;
use clap::{
    Args, Subcommand,
    builder::{PathBufValueParser, TypedValueParser},
};
use std::{net::SocketAddr, path::PathBuf};

/// `blockraft status`
#[derive(Debug, Args)]
pub struct ClusterStatusArgs {
    /// RPC URL of any node. If nothing listens at the default URL, a devnet's cluster address on
    /// port 8544 is tried, except with `--ready`.
    #[arg(long, env = "BLOCKRAFT_RPC", default_value = "http://127.0.0.1:8545")]
    #[arg(short, visible_alias = "rpc-url")]
    pub rpc: String,
    /// PEM file with the CA certificate that verifies the node's HTTPS certificate. By default, the
    /// system's CAs are used, and any certificate is accepted from a loopback address.
    #[arg(long, env = "BLOCKRAFT_CACERT", value_name = "FILE")]
    pub cacert: Option<PathBuf>,
    /// Exit with code 5 unless the node is ready (`GET /readyz`). Useful for health checks in
    /// containers that have no shell.
    #[arg(long)]
    pub ready: bool,
    /// With `--ready`, wait up to this many seconds for the node to respond and to be ready.
    /// Without a value, 60.
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "60")]
    #[arg(requires = "ready")]
    pub wait: Option<u32>,
}

/// `blockraft cluster`
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Describe a new cluster in `cluster.toml` of its folder, and create its certificates. Repeat
    /// the command to change the names, the networks or the addresses.
    Init(ClusterInitArgs),
    /// Make the machines match the description, through `ssh`: install, change, upgrade, add and
    /// remove them, while the cluster keeps its majority.
    Apply(ClusterApplyArgs),
    /// Show every machine, and the age of the newest backup. The exit code is 5 unless all match
    /// the description, clients are served, and scheduled backups succeed.
    Status(ClusterFolderArgs),
    /// Add a machine to the description: a further member, a replacement, or a balancer.
    Add(ClusterAddArgs),
    /// Remove a machine from the description.
    Remove(ClusterRemoveArgs),
    /// Issue a new key and certificate for every member. `apply` does that by itself for those
    /// that are near their end.
    Renew(ClusterRenewArgs),
    /// Write the machines' folders after an edit of the description, for a tool that copies them
    /// and runs their `install`. `cluster apply` does this by itself.
    Generate(ClusterFolderArgs),
    /// Start the cluster again from a backup, or from its surviving members.
    Restore(ClusterRestoreArgs),
    /// Run a command of `member`, `settings`, `key` or `snapshot` on a live member's machine.
    Run(ClusterRunArgs),
    /// Take a step on one of the cluster's machines. `apply` and `install` run this command.
    #[command(subcommand, hide = true)]
    Machine(ClusterMachineCommand),
    /// Create the certificate authority (CA) that signs the certificates of a cluster's members.
    Ca(CertificateAuthorityArgs),
    /// Issue or renew certificates for members. A running member reloads its certificate when the
    /// files change.
    Cert(MemberCertificateArgs),
}

/// `blockraft cluster ca`
#[derive(Debug, Args)]
pub struct CertificateAuthorityArgs {
    /// Directory to write the CA's certificate and private key to.
    #[arg(long)]
    pub dir: PathBuf,
    /// Name of the cluster, which is included in its certificates.
    #[arg(long, env = "BLOCKRAFT_CLUSTER_NAME", default_value = DEFAULT_CLUSTER_NAME)]
    pub cluster_name: String,
    /// Number of days for which the CA certificate is valid.
    #[arg(long, default_value_t = 3650, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    pub days: u32,
}

/// `blockraft cluster cert`
#[derive(Debug, Args)]
pub struct MemberCertificateArgs {
    /// Directory with the CA's certificate and key. The members' certificates and keys are written
    /// there too.
    #[arg(long)]
    pub dir: PathBuf,
    /// Node ids of the members, comma separated.
    #[arg(long, env = "BLOCKRAFT_NODE_ID", value_delimiter = ',', required = true)]
    #[arg(value_parser = list_of::<NodeId>())]
    pub node_id: Vec<NodeId>,
    /// Create only the files that do not exist yet, including the CA's, so that a container can run
    /// this command at every start.
    #[arg(long)]
    pub missing: bool,
    /// Number of days for which the certificates are valid.
    #[arg(long, default_value_t = MEMBER_CERT_DAYS_DEFAULT, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    pub days: u32,
}

/// Certificates for connections between members; without them these are not encrypted.
#[derive(Clone, Debug, Default, Args)]
pub struct RaftTlsArgs {
    /// PEM file with the cluster's CA certificate. Create one with `blockraft cluster ca`.
    #[arg(long, env = "BLOCKRAFT_RAFT_TLS_CA", value_name = "FILE")]
    raft_tls_ca: Option<PathBuf>,
    /// PEM file with this member's certificate, which enables TLS for connections to other members.
    /// Create one with `blockraft cluster cert`.
    #[arg(long, env = "BLOCKRAFT_RAFT_TLS_CERT", value_name = "FILE")]
    raft_tls_cert: Option<PathBuf>,
    /// PEM file with the private key for `--raft-tls-cert`.
    #[arg(long, env = "BLOCKRAFT_RAFT_TLS_KEY", value_name = "FILE")]
    raft_tls_key: Option<PathBuf>,
    /// Also allow unencrypted connections with members that have no certificate. Use this only
    /// while switching a running cluster to TLS.
    #[arg(
        long,
        env = "BLOCKRAFT_RAFT_TLS_OPTIONAL",
        num_args = 0..=1,
        default_missing_value = "true"
    )]
    raft_tls_optional: Option<bool>,
}

impl RaftTlsArgs {
    /// Returns whether any of the TLS files is named.
    pub fn has_files(&self) -> bool {
        self.raft_tls_ca.is_some() || self.raft_tls_cert.is_some() || self.raft_tls_key.is_some()
    }

    /// Reads the TLS files that these flags name and returns the security configuration.
    pub fn load_tls_config(&self) -> anyhow::Result<TransportSecurity> {
        let files = (&self.raft_tls_ca, &self.raft_tls_cert, &self.raft_tls_key);
        let (ca, cert, key) = match files {
            (None, None, None) => return Ok(TransportSecurity::default()),
            (Some(ca), Some(cert), Some(key)) => (ca.clone(), cert.clone(), key.clone()),
            _ => bail!("--raft-tls-ca, --raft-tls-cert and --raft-tls-key must be given together"),
        };
        let allows_plaintext = self.raft_tls_optional.unwrap_or(false);
        TransportSecurity::with_certificates(PeerTlsOptions { ca, cert, key, allows_plaintext })
            .context("cannot load the TLS certificates for connections to other members")
    }
}

/// `blockraft member`
#[derive(Debug, Subcommand)]
pub enum MemberCommand {
    /// Show the members of the cluster, as its leader sees them.
    List {
        /// The member that receives the request.
        #[command(flatten)]
        node: RunningNodeArgs,
    },
    /// Add a node as a non-voting member, which starts to replicate the chain.
    Add {
        /// The new member, `id=raft-host:port/rpc-host:port`.
        #[arg(value_parser = parse_new_member)]
        member: ClusterMemberArg,
        /// The member that receives the request.
        #[command(flatten)]
        node: RunningNodeArgs,
    },
    /// Promote non-voting members to voters once they have caught up with the leader.
    Promote {
        /// The node ids of the members to promote.
        #[arg(value_name = "ID", required = true, value_delimiter = ',')]
        #[arg(value_parser = list_of::<NodeId>())]
        ids: Vec<NodeId>,
        /// The member that receives the request.
        #[command(flatten)]
        node: RunningNodeArgs,
    },
    /// Remove a member from the cluster, whether or not it is running.
    Remove {
        /// The node id of the member to remove.
        id: NodeId,
        /// The member that receives the request.
        #[command(flatten)]
        node: RunningNodeArgs,
    },
    /// Transfer leadership to another member.
    MoveLeader {
        /// Node id of the new leader. Defaults to the member whose Raft log is the most up to date.
        id: Option<NodeId>,
        /// The member that receives the request.
        #[command(flatten)]
        node: RunningNodeArgs,
    },
}

/// Parses a member whose address the others must be able to dial.
fn parse_new_member(text: &str) -> Result<ClusterMemberArg, String> {
    let member = parse_member(text)?;
    for address in [&member.raft_addr, &member.rpc_addr] {
        let (host, port) = address.rsplit_once(':').unwrap_or_default();
        if host.contains(':') && !host.starts_with('[') {
            return Err(format!("an IPv6 address needs brackets: [{host}]:{port}"));
        }
        if address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_unspecified()) {
            return Err(format!(
                "{address} is a wildcard listen address: specify the host name or address at \
                 which other members can reach that machine"
            ));
        }
    }
    Ok(member)
}

/// The node that carries out an operator's command.
#[derive(Clone, Debug, Args)]
pub struct RunningNodeArgs {
    /// Data directory of any running member on this machine, or of a devnet. The default is the one
    /// that the Debian package's service uses.
    #[arg(long, env = "BLOCKRAFT_DATADIR", default_value = crate::SYSTEM_SERVICE_DATADIR)]
    #[arg(value_parser = PathBufValueParser::new().map(resolve_running_member_dir))]
    pub datadir: PathBuf,
}

/// `blockraft recover`
#[derive(Debug, Args)]
pub struct ClusterRecoveryArgs {
    /// Data directory of a stopped member.
    #[arg(long, env = "BLOCKRAFT_DATADIR")]
    pub datadir: PathBuf,
    /// Make this node the only member of a new cluster that continues the same chain. Without this
    /// flag or `--accept-log-loss`, the command only reports the node's state.
    #[arg(long)]
    pub force_new_cluster: bool,
    /// Let the cluster's only voting member continue from its database after its Raft log has lost
    /// entries. The transactions in those entries are lost.
    #[arg(long, conflicts_with = "force_new_cluster")]
    pub accept_log_loss: bool,
    /// Name of the new cluster. By default it keeps the old name.
    #[arg(long, env = "BLOCKRAFT_CLUSTER_NAME")]
    pub cluster_name: Option<String>,
}
