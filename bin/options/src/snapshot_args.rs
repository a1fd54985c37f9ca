//! The arguments of `blockraft snapshot`.

use crate::{
    BucketUrl, ClusterMemberArg, DEFAULT_CLUSTER_NAME, RestoreTargetArgs, RunningNodeArgs,
    backup_args::BucketUrlParser, parse_member,
};
use blockraft_host::datadir::resolve_running_member_dir;
use clap::{
    Args, Subcommand,
    builder::{PathBufValueParser, TypedValueParser},
};
use std::{num::NonZeroU32, path::PathBuf};

/// `blockraft snapshot`
#[derive(Debug, Subcommand)]
pub enum SnapshotCommand {
    /// Back up a running node's blocks, state, state history and transaction pool to a file, or
    /// incrementally to a directory or an S3 bucket.
    Save(SnapshotSaveArgs),
    /// The commands that work only on a bucket.
    #[command(flatten)]
    Bucket(BucketCommand),
    /// Check that a backup can be restored, by verifying its checksums, blocks and state root.
    /// With `--to-block` or `--to-time`, show what such a restore drops. Nothing is written.
    Verify {
        /// Backup file or directory written by `snapshot save`, an `s3://` or `https://` URL, or
        /// `-` for standard input.
        file: PathBuf,
        /// A genesis file that the backup must match.
        #[arg(long)]
        genesis: Option<PathBuf>,
        /// The last block of the restore to check.
        #[command(flatten)]
        target: RestoreTargetArgs,
    },
    /// Show the keys, the public groups and the allowlists of a running or a stopped member. With
    /// `--output json`, print the file for `snapshot restore --protection`.
    Protection {
        /// Data directory of a member on this machine, or of a devnet.
        #[arg(long, env = "BLOCKRAFT_DATADIR", default_value = crate::SYSTEM_SERVICE_DATADIR)]
        #[arg(value_parser = PathBufValueParser::new().map(resolve_running_member_dir))]
        datadir: PathBuf,
    },
    /// Create a data directory from a backup. The restored node is the only member of a new
    /// cluster, which other nodes can then join.
    Restore(SnapshotRestoreArgs),
}

/// `blockraft snapshot restore`
#[derive(Debug, Args)]
pub struct SnapshotRestoreArgs {
    /// Backup file or directory written by `snapshot save`, an `s3://` or `https://` URL, or `-`
    /// for standard input. The prefix of a bucket stands for its newest backup.
    pub file: PathBuf,
    /// A genesis file that the backup must match. Needed only for a backup that contains no
    /// genesis.
    #[arg(long, env = "BLOCKRAFT_GENESIS")]
    pub genesis: Option<PathBuf>,
    /// Data directory to create.
    #[arg(long, env = "BLOCKRAFT_DATADIR")]
    pub datadir: PathBuf,
    /// Id and addresses of the restored node, as `id=raft-host:port/rpc-host:port`.
    #[arg(long, value_parser = parse_member)]
    pub member: ClusterMemberArg,
    /// Name that the members of the new cluster will have. It may be the old one.
    #[arg(long, env = "BLOCKRAFT_CLUSTER_NAME", default_value = DEFAULT_CLUSTER_NAME)]
    pub cluster_name: String,
    /// The last block to restore.
    #[command(flatten)]
    pub target: RestoreTargetArgs,
    /// File from `snapshot protection --output json`, whose keys, public groups and allowlists
    /// replace those of the backup.
    #[arg(long, value_name = "FILE")]
    pub protection: Option<PathBuf>,
    /// Revoke the clients' keys that the backup has, because some may have been revoked since.
    #[arg(long)]
    pub drop_keys: bool,
}

/// `blockraft snapshot save`
#[derive(Debug, Args)]
pub struct SnapshotSaveArgs {
    /// Destination: a new file, a directory for incremental backups, `s3://BUCKET/PREFIX`, or
    /// `-` for standard output.
    pub file: PathBuf,
    /// Save an incremental backup, and create its directory if it does not exist.
    #[arg(long)]
    pub incremental: bool,
    /// Number of this cluster's backups to keep in the bucket, scheduled ones included. By default
    /// none is deleted.
    #[arg(long, value_name = "COUNT")]
    pub keep: Option<NonZeroU32>,
    /// Save for a member's schedule, whose `--keep` covers only scheduled backups.
    #[arg(long, hide = true, requires = "keep")]
    pub scheduled: bool,
    /// The member that receives the request.
    #[command(flatten)]
    pub node: RunningNodeArgs,
}

/// The commands of `blockraft snapshot` that work only on a bucket.
#[derive(Debug, Subcommand)]
pub enum BucketCommand {
    /// List the backups in an S3 bucket, oldest first.
    List {
        /// The bucket, as `s3://BUCKET/PREFIX`. The `AWS_*` variables hold the credentials and the
        /// endpoint.
        #[arg(value_parser = BucketUrlParser)]
        url: BucketUrl,
    },
    /// Check that an S3 bucket can hold backups, by creating and deleting a small object.
    Check {
        /// The bucket, as `s3://BUCKET/PREFIX`.
        #[arg(value_parser = BucketUrlParser)]
        url: BucketUrl,
        /// Data directory of a running member. The check then also fails if the prefix belongs to
        /// another cluster.
        #[arg(long, env = "BLOCKRAFT_DATADIR")]
        #[arg(value_parser = PathBufValueParser::new().map(resolve_running_member_dir))]
        datadir: Option<PathBuf>,
    },
    /// Make a restored or moved cluster the only one that saves to a prefix. Earlier backups stay,
    /// and the cluster that saved them is refused from now on.
    TakeOver {
        /// The bucket, as `s3://BUCKET/PREFIX`.
        #[arg(value_parser = BucketUrlParser)]
        url: BucketUrl,
        /// The backup below the prefix from which this cluster was restored. It stands for the
        /// prefix until the cluster has saved. Defaults to the newest.
        #[arg(long, value_name = "URL", value_parser = BucketUrlParser)]
        from: Option<BucketUrl>,
        /// The member that receives the request.
        #[command(flatten)]
        node: RunningNodeArgs,
    },
    /// Delete one backup from an S3 bucket.
    Delete {
        /// The backup's own URL, from `snapshot list`.
        #[arg(value_parser = BucketUrlParser)]
        url: BucketUrl,
    },
}
