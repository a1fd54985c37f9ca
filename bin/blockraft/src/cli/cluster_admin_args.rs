//! Arguments of the commands for operators: status, members, snapshots, recovery.

use super::{ClusterMemberArg, DEFAULT_CLUSTER_NAME, parse_member};
use crate::system::datadir::resolve_running_member_dir;
use anyhow::{Context, bail};
use blockraft_node::{PeerTlsOptions, TransportSecurity};
use blockraft_primitives::NodeId;
use clap::{
    Args, Subcommand,
    builder::{PathBufValueParser, TypedValueParser},
};
use std::{net::SocketAddr, path::PathBuf};

/// `blockraft status`
#[derive(Debug, Args)]
pub(crate) struct ClusterStatusArgs {
    /// RPC address of any node. If the default refuses, the cluster address at port 8544 is tried,
    /// except with `--ready`.
    #[arg(long, env = "BLOCKRAFT_RPC", default_value = "http://127.0.0.1:8545")]
    #[arg(short, visible_alias = "rpc-url")]
    pub(crate) rpc: String,
    /// PEM file with the authority of the node's HTTPS certificate. When absent, the system's
    /// authorities; on loopback, any.
    #[arg(long, env = "BLOCKRAFT_CACERT", value_name = "FILE")]
    pub(crate) cacert: Option<PathBuf>,
    /// Exit with code 5 unless the node is ready (`GET /readyz`): for health checks without a
    /// shell.
    #[arg(long)]
    pub(crate) ready: bool,
}

/// `blockraft cluster`
#[derive(Debug, Subcommand)]
pub(crate) enum CertificateCommand {
    /// Make the authority that signs the certificates of a cluster's members.
    Ca(CertificateAuthorityArgs),
    /// Make certificates for members, or renew them: a member that runs takes up its new files by
    /// itself.
    Cert(MemberCertificateArgs),
}

/// `blockraft cluster ca`
#[derive(Debug, Args)]
pub(crate) struct CertificateAuthorityArgs {
    /// Folder for the authority's files.
    #[arg(long)]
    pub(crate) dir: PathBuf,
    /// Name of the cluster, which its certificates show.
    #[arg(long, env = "BLOCKRAFT_CLUSTER_NAME", default_value = DEFAULT_CLUSTER_NAME)]
    pub(crate) cluster_name: String,
    /// Days until it ends.
    #[arg(long, default_value_t = 3650, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    pub(crate) days: u32,
}

/// `blockraft cluster cert`
#[derive(Debug, Args)]
pub(crate) struct MemberCertificateArgs {
    /// Folder with the authority's files; the members' are written beside them.
    #[arg(long)]
    pub(crate) dir: PathBuf,
    /// Node ids of the members, comma separated.
    #[arg(long, env = "BLOCKRAFT_NODE_ID", value_delimiter = ',', required = true)]
    pub(crate) node_id: Vec<NodeId>,
    /// Create only missing files, including the authority: for containers, which run this at every
    /// start.
    #[arg(long)]
    pub(crate) missing: bool,
    /// Days until they end.
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    pub(crate) days: u32,
}

/// Certificates for connections between members; without them these are not encrypted.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct RaftTlsArgs {
    /// Certificate of the cluster's authority, PEM. `blockraft cluster ca` makes one.
    #[arg(long, env = "BLOCKRAFT_RAFT_TLS_CA", value_name = "FILE")]
    raft_tls_ca: Option<PathBuf>,
    /// This member's certificate, PEM: connections to other members are encrypted.
    /// `blockraft cluster cert` makes one.
    #[arg(long, env = "BLOCKRAFT_RAFT_TLS_CERT", value_name = "FILE")]
    raft_tls_cert: Option<PathBuf>,
    /// The private key of that certificate, PEM.
    #[arg(long, env = "BLOCKRAFT_RAFT_TLS_KEY", value_name = "FILE")]
    raft_tls_key: Option<PathBuf>,
    /// Also talk to members without certificates, unencrypted: while a running cluster changes over
    /// to certificates.
    #[arg(
        long,
        env = "BLOCKRAFT_RAFT_TLS_OPTIONAL",
        num_args = 0..=1,
        default_missing_value = "true"
    )]
    raft_tls_optional: Option<bool>,
}

impl RaftTlsArgs {
    /// Merges these flags with the values of a configuration file. The flags take precedence.
    pub(crate) fn merge_with_file(self, file: Self) -> Self {
        Self {
            raft_tls_ca: self.raft_tls_ca.or(file.raft_tls_ca),
            raft_tls_cert: self.raft_tls_cert.or(file.raft_tls_cert),
            raft_tls_key: self.raft_tls_key.or(file.raft_tls_key),
            raft_tls_optional: self.raft_tls_optional.or(file.raft_tls_optional),
        }
    }

    /// Reads the TLS files that these flags name and returns the security configuration.
    pub(crate) fn load_tls_config(&self) -> anyhow::Result<TransportSecurity> {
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
pub(crate) enum MemberCommand {
    /// Show the members of the cluster, as its leader sees them.
    List {
        #[command(flatten)]
        node: RunningNodeArgs,
    },
    /// Add a node. It receives the chain and has no vote yet.
    Add {
        /// The new member, `id=raft-host:port/rpc-host:port`.
        #[arg(value_parser = parse_new_member)]
        member: ClusterMemberArg,
        #[command(flatten)]
        node: RunningNodeArgs,
    },
    /// Give a vote to members that have caught up.
    Promote {
        /// The node ids of the members to promote.
        #[arg(value_name = "ID", required = true, value_delimiter = ',')]
        ids: Vec<NodeId>,
        #[command(flatten)]
        node: RunningNodeArgs,
    },
    /// Remove a member, whether it runs or not.
    Remove {
        /// The node id of the member to remove.
        id: NodeId,
        #[command(flatten)]
        node: RunningNodeArgs,
    },
    /// Transfer leadership to another member.
    MoveLeader {
        /// Its id; when absent, the member with the longest log.
        id: Option<NodeId>,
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
pub(crate) struct RunningNodeArgs {
    /// Data directory of any running member on this machine, or of a devnet. The default is the
    /// packaged service's.
    #[arg(long, env = "BLOCKRAFT_DATADIR", default_value = super::SYSTEM_SERVICE_DATADIR)]
    #[arg(value_parser = PathBufValueParser::new().map(resolve_running_member_dir))]
    pub(crate) datadir: PathBuf,
}

/// `blockraft snapshot`
#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Write a running node's chain, state, history and pool to a file, or update a folder
    /// incrementally.
    Save {
        /// A file, which must not exist; a folder for incremental backups; or `-` for standard
        /// output.
        file: PathBuf,
        /// Make the folder if it is not there.
        #[arg(long)]
        incremental: bool,
        #[command(flatten)]
        node: RunningNodeArgs,
    },
    /// Check that a backup can be restored: its checksums, its blocks and its state root. Nothing
    /// is written.
    Verify {
        /// A file or folder that `snapshot save` wrote, or `-` for standard input.
        file: PathBuf,
        /// A genesis file that the backup must match.
        #[arg(long)]
        genesis: Option<PathBuf>,
    },
    /// Make a data directory from such a file or folder. Its node is the only member of a new
    /// cluster, which others can join.
    Restore(SnapshotRestoreArgs),
}

/// `blockraft snapshot restore`
#[derive(Debug, Args)]
pub(crate) struct SnapshotRestoreArgs {
    /// A file or folder that `snapshot save` wrote, or `-` for standard input.
    pub(crate) file: PathBuf,
    /// A genesis file that the backup must match. Needed only for a backup that contains no
    /// genesis.
    #[arg(long, env = "BLOCKRAFT_GENESIS")]
    pub(crate) genesis: Option<PathBuf>,
    /// Data directory to make.
    #[arg(long, env = "BLOCKRAFT_DATADIR")]
    pub(crate) datadir: PathBuf,
    /// The node, `id=raft-host:port/rpc-host:port`.
    #[arg(long, value_parser = parse_member)]
    pub(crate) member: ClusterMemberArg,
    /// Name of the cluster; use a new one if a node of the old cluster may still run.
    #[arg(long, env = "BLOCKRAFT_CLUSTER_NAME", default_value = DEFAULT_CLUSTER_NAME)]
    pub(crate) cluster_name: String,
}

/// `blockraft recover`
#[derive(Debug, Args)]
pub(crate) struct ClusterRecoveryArgs {
    /// Data directory of a member that is stopped.
    #[arg(long, env = "BLOCKRAFT_DATADIR")]
    pub(crate) datadir: PathBuf,
    /// Make it the only member of a new cluster with the same chain; without this flag nothing is
    /// changed.
    #[arg(long, requires = "cluster_name")]
    pub(crate) force_new_cluster: bool,
    /// Let the only voter continue from its database after its Raft log has lost entries; those
    /// entries are given up.
    #[arg(long, conflicts_with = "force_new_cluster")]
    pub(crate) accept_log_loss: bool,
    /// Name of the new cluster. It must be new, so that old members that come back are refused.
    #[arg(long, env = "BLOCKRAFT_CLUSTER_NAME")]
    pub(crate) cluster_name: Option<String>,
}
