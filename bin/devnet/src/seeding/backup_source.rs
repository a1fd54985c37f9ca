//! Opens the backup of `--restore`, and compares the flags with those of its original.

use super::{member_marks, work_directory::SeedWorkDirectory};
use crate::devnet_backup::DevnetAccess;
use alloy_primitives::B64;
use anyhow::{Context, ensure};
use blockraft_bucket::{RemoteBackup, is_url};
use blockraft_genesis::ClusterGenesis;
use blockraft_host::datadir::DEVNET_NODE_COUNT_MAX;
use blockraft_member::init;
use blockraft_node::offline;
use blockraft_options::{
    DevnetArgs,
    accounts::{self, DEV_DERIVATION_PATH, DEV_MNEMONIC},
};
use blockraft_storage::{
    AtomicFileWriter, StagingDataDir,
    state_transfer::{
        BackupAttachment,
        backup::{BackupOverview, BackupReader},
    },
};
use blockraft_terminal::terminal_output;
use std::{
    fs::File,
    io::{self, IsTerminal},
    path::{Path, PathBuf},
};

/// Reads a backup, and returns a path at which it can be read again, with its attachments. Node 1
/// gets the genesis, so that all other flags apply as to an existing chain.
pub(super) fn open(
    path: &Path,
    args: &mut DevnetArgs,
    work: &SeedWorkDirectory,
) -> anyhow::Result<(PathBuf, Vec<BackupAttachment>)> {
    let path = if is_url(path) {
        download(path, work)?
    } else {
        terminal_output::print_progress(&format!("restoring {} ...", path.display()));
        spool_if_stream(path, work)?
    };
    let workspace = blockraft_storage::genesis_workspace(work.root());
    let BackupOverview { genesis, applied, attachments } =
        BackupReader::open_in(&path, workspace)?.into_overview_for_target(args.restore_target.target())?.context(
            "an earlier release saved it without its genesis: use `blockraft snapshot restore --genesis`",
        )?;
    ensure!(
        genesis.options.development,
        "it is not the backup of a development chain: use `blockraft snapshot restore`"
    );

    let access = match DevnetAccess::from_attachments(&attachments)? {
        Some(access) => access,
        None => infer_access(&genesis)?,
    };
    warn_of_flags(args, &access, &genesis);
    if access.has_own_mnemonic == args.chain.mnemonic.is_some() {
        args.chain.accounts = args.chain.accounts.or(access.account_count);
    }
    let member_count = offline::count_members(&applied)?.clamp(1, DEVNET_NODE_COUNT_MAX.into());
    args.nodes.get_or_insert(member_count as u16);

    // With a name of its own, the cluster refuses the members of its original and of other copies.
    let name = format!("restored-{:x}", B64::random());
    let first = work.root().join("node-1");
    member_marks::discard_unfinished(work.root())?;
    let identity = init::member_identity(&genesis, 1, &name)?;
    member_marks::install_marked(StagingDataDir::create(&first, &genesis, &identity)?, &first)?;
    init::record_cluster_name(&first, &name)?;
    Ok((path, attachments))
}

/// Copies a backup from another machine, because each member reads it.
fn download(url: &Path, work: &SeedWorkDirectory) -> anyhow::Result<PathBuf> {
    let backup = RemoteBackup::find(url)?;
    terminal_output::print_progress(&format!("restoring {} ...", backup.name.display()));
    let copy = work.scratch().join("download");
    backup.download(&copy)?;
    Ok(copy)
}

/// Copies standard input or a pipe to a file, because each member reads the backup.
fn spool_if_stream(path: &Path, work: &SeedWorkDirectory) -> anyhow::Result<PathBuf> {
    let is_standard_input = path == Path::new("-") || path == Path::new("/dev/stdin");
    if !is_standard_input && (path.is_file() || path.is_dir()) {
        return Ok(path.to_owned());
    }

    let copy = work.scratch().join("input.snap");
    let mut output = AtomicFileWriter::create(&copy)?;
    if is_standard_input {
        ensure!(
            !io::stdin().is_terminal(),
            "standard input is a terminal: redirect it from a backup"
        );
        io::copy(&mut io::stdin(), &mut output)?;
    } else {
        io::copy(&mut File::open(path)?, &mut output)?;
    }
    output.publish()?;
    Ok(copy)
}

/// Returns what a genesis shows of a chain's secrets, for a backup that does not record them.
fn infer_access(genesis: &ClusterGenesis) -> anyhow::Result<DevnetAccess> {
    let public = accounts::derive_accounts(DEV_MNEMONIC, DEV_DERIVATION_PATH, 1)?;
    let has_own_mnemonic = genesis.accounts.get(public[0].address).is_none();
    Ok(DevnetAccess { has_own_mnemonic, ..DevnetAccess::default() })
}

fn warn_of_flags(args: &DevnetArgs, access: &DevnetAccess, genesis: &ClusterGenesis) {
    for (applies, warning) in [
        (args.chain.load_state.is_some(), "--load-state is ignored with --restore"),
        (
            access.has_own_mnemonic && args.chain.mnemonic.is_none(),
            "the original had accounts of its own phrase, which no backup holds: give --mnemonic \
             to unlock them",
        ),
        (
            access.has_test_key && args.shared.key.test_key.is_none(),
            "the original had a test key, which the copy does not get: without --test-key, every \
             client on this machine can call test methods (such as anvil_*)",
        ),
        (
            genesis.options.fork.is_some() && !args.fork.upstream.has_url(),
            "the original is a fork, and no backup holds its URL: without --fork-url, only the \
             values that it has already read are available",
        ),
    ] {
        if applies {
            terminal_output::print_warning(warning);
        }
    }
}
