//! `blockraft snapshot save|list|verify|restore`: saves, lists and verifies backups of a chain, and
//! starts a new cluster from one.

mod bucket;
mod save;

use anyhow::Context;
use blockraft_bucket::{RemoteBackup, is_url};
use blockraft_genesis::{ClusterGenesis, GenesisWorkspace};
use blockraft_host::{genesis_reader, output_file::is_standard_output};
use blockraft_member::init;
use blockraft_node::{
    MemberAddresses,
    offline::{self, BackupRestoreOptions, RestoredKeyPolicy, RunningClusterPolicy},
};
use blockraft_options::{
    ClusterMemberArg, DEFAULT_CLUSTER_NAME, SnapshotCommand, SnapshotRestoreArgs,
};
use blockraft_storage::state_transfer::backup::{self, BackupReader, VerifiedBackup};
use blockraft_terminal::{
    progress_bar::copy_progress_printer,
    terminal_output::{self, OutputFormat, shell_quote},
};
use serde_json::{Value, json};
use std::{
    io::{self, IsTerminal},
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
};

const STANDARD_INPUT: &str = "standard input";

pub(crate) fn run(command: SnapshotCommand, format: OutputFormat) -> anyhow::Result<ExitCode> {
    let mut print: fn(&str) = terminal_output::print_result;
    let (result, text) = match command {
        SnapshotCommand::Save(args) => {
            if is_standard_output(&args.file) {
                print = terminal_output::print_progress;
            }
            save::run(&args)?
        }
        SnapshotCommand::Bucket(command) => bucket::run(command)?,
        SnapshotCommand::Verify { file, genesis } => run_verify(&file, genesis.as_deref())?,
        SnapshotCommand::Restore(args) => run_restore(args)?,
    };
    match format {
        OutputFormat::Json => print(&serde_json::to_string_pretty(&result)?),
        OutputFormat::Text => print(&text),
    }
    Ok(ExitCode::SUCCESS)
}

fn is_standard_input(file: &Path) -> bool {
    file == Path::new("-") || file == Path::new("/dev/stdin")
}

fn run_verify(file: &Path, genesis: Option<&Path>) -> anyhow::Result<(Value, String)> {
    let workspace = blockraft_storage::backup_check_workspace(file);
    let (backup, name) = open_backup(file, workspace.clone())?;
    let has_genesis = backup.genesis().is_some();
    let genesis = choose_genesis(&backup, genesis, workspace)?;
    let verified = backup.verify(genesis.as_ref(), &mut copy_progress_printer("verified"));
    let VerifiedBackup {
        genesis_hash,
        first_block,
        head: (block, hash),
        last_verified_root_block,
        ..
    } = verified.with_context(|| format!("the verification of {} failed", name.display()))?;
    let result = json!({
        "file": if is_url(file) { name.as_path() } else { file },
        "block": block,
        "blockHash": hash,
        "firstBlock": first_block,
        "genesisHash": genesis_hash,
        "chainId": genesis.as_ref().map(|genesis| genesis.spec.chain_id),
        "hasGenesis": has_genesis,
        "stateRootBlock": last_verified_root_block,
    });
    let lacks_blocks = first_block > genesis.map_or(0, |genesis| genesis.header.number) + 1;
    let content = describe_block_range(lacks_blocks.then_some(first_block), block);
    let root = match last_verified_root_block {
        Some(_) => "its checksums and its state root are valid",
        None => "its checksums are valid; only a restore checks its state root",
    };
    let mut text = format!("{} has {content}\n{root}", name.display());
    if !has_genesis {
        text +=
            "\nit was saved by an earlier release and has no genesis: a restore needs --genesis";
    }
    Ok((result, text))
}

fn run_restore(args: SnapshotRestoreArgs) -> anyhow::Result<(Value, String)> {
    let SnapshotRestoreArgs { file, genesis, datadir, member, cluster_name, drop_keys } = args;
    let workspace = blockraft_storage::genesis_workspace(&datadir);
    let (backup, name) = open_backup(&file, workspace.clone())?;
    let genesis = choose_genesis(&backup, genesis.as_deref(), workspace)?.with_context(|| {
        let name = name.display();
        format!(
            "cannot restore {name}: the backup has no genesis, because the release that saved it did not include \
             one; specify the chain's genesis file with --genesis"
        )
    })?;
    let identity = init::member_identity(&genesis, member.id, &cluster_name)?;
    let ClusterMemberArg { raft_addr, rpc_addr, .. } = member;
    let addresses = format!(
        "--raft-addr {} --rpc-addr {}",
        init::listen_address_for(&raft_addr),
        init::listen_address_for(&rpc_addr)
    );
    let member = MemberAddresses { raft_addr, rpc_addr };
    let running_cluster = if cluster_name == DEFAULT_CLUSTER_NAME {
        RunningClusterPolicy::Refuse
    } else {
        RunningClusterPolicy::Allow
    };
    let mut progress = copy_progress_printer("restored");
    let keys = if drop_keys { RestoredKeyPolicy::Revoke } else { RestoredKeyPolicy::Keep };
    let offline::BackupRestoreReport { blocks, was_already_restored, key_names } =
        offline::restore_from_backup(
            &datadir,
            &genesis,
            &identity,
            backup,
            member,
            BackupRestoreOptions { running_cluster, keys },
            &mut progress,
        )
        .with_context(|| format!("cannot restore {}", name.display()))?;
    let (first_block, block) = blocks.into_inner();
    init::record_cluster_name(&datadir, &cluster_name)?;
    let lacks_blocks = first_block > genesis.header.number;
    let first_block = first_block.max(genesis.header.number + 1);
    let mut result = json!({ "datadir": datadir, "block": block, "firstBlock": first_block, "wasComplete": was_already_restored });
    result[if drop_keys { "droppedKeys" } else { "keys" }] = json!(key_names);

    let text = format!(
        "{} {} {}{}\n\n\
         next: blockraft node --datadir {} {addresses}\n\
         beyond loopback, add its certificates: --raft-tls-ca, --raft-tls-cert and --raft-tls-key\n\
         if the node runs as a service, continue with step 3 of docs/operate/restore.md instead\n\
         add the other machines as new members instead of restoring on them: blockraft member add --help",
        datadir.display(),
        if was_already_restored { "was already restored from this backup, and has" } else { "has" },
        describe_block_range(lacks_blocks.then_some(first_block), block),
        describe_restored_keys(&key_names, drop_keys),
        shell_quote(&datadir),
    );
    Ok((result, text))
}

/// Returns a line about the keys of a restored backup; empty if it has none.
fn describe_restored_keys(names: &[String], are_dropped: bool) -> String {
    match (names.join(", "), are_dropped) {
        (names, _) if names.is_empty() => names,
        (names, true) => format!("\nthese keys were revoked: {names}"),
        (names, false) => format!(
            "\nthese keys work again: {names}; if one was revoked since the backup, repeat this command \
             with --drop-keys, or run `blockraft key revoke`"
        ),
    }
}

/// Opens a backup, and returns it with its name for messages.
fn open_backup(
    file: &Path,
    workspace: Arc<dyn GenesisWorkspace>,
) -> anyhow::Result<(BackupReader, PathBuf)> {
    if is_url(file) {
        let backup = RemoteBackup::find(file)?;
        let name = backup.name.clone();
        terminal_output::print_progress(&format!("reading {} ...", name.display()));
        return Ok((backup.into_reader(workspace)?, name));
    }
    if !is_standard_input(file) {
        return Ok((BackupReader::open_in(file, workspace)?, file.to_owned()));
    }
    anyhow::ensure!(
        !io::stdin().is_terminal(),
        "standard input is a terminal: redirect it from a backup, and run `docker run` or `kubectl exec` with -i and without -t"
    );
    let name = Path::new(STANDARD_INPUT);
    Ok((BackupReader::from_stream(io::stdin(), name, workspace)?, name.to_owned()))
}

/// Returns the backup's genesis, with its options such as `development`. A given file must match
/// it, and is used instead if the backup has none, or if the file leads to another cluster id.
fn choose_genesis(
    backup: &BackupReader,
    file: Option<&Path>,
    workspace: Arc<dyn GenesisWorkspace>,
) -> anyhow::Result<Option<ClusterGenesis>> {
    let Some(file) = file.filter(|file| !backup.has_genesis_file(file)) else {
        return Ok(backup.genesis().cloned());
    };
    let given = genesis_reader::read_genesis(file, workspace)?;
    let Some(embedded) = backup.genesis() else { return Ok(Some(given)) };
    let given = given
        .as_built_by_first_release()
        .filter(|first| first.hash() == embedded.hash())
        .unwrap_or(given);
    let mismatch = format!(
        "{} is not the genesis of this backup (without --genesis, the backup's own is used)",
        file.display()
    );
    backup::ensure_same_chain_rules(embedded, &given).context(mismatch.clone())?;
    let got = embedded.hash();
    let expected = given.hash();
    anyhow::ensure!(
        got == expected,
        "{mismatch}: the backup has genesis hash {got}, not {expected}"
    );
    for difference in embedded.differences(&given) {
        terminal_output::print_progress(&format!(
            "warning: the backup's genesis has {difference} as in {}",
            file.display()
        ));
    }
    // New members derive the cluster id from the given file.
    let has_same_id = init::derive_cluster_id(embedded, "") == init::derive_cluster_id(&given, "");
    Ok(Some(if has_same_id { embedded.clone() } else { given }))
}

/// Formats a chain's range of blocks for a message. It ends at `last`, and begins at `first` if
/// older blocks are missing.
fn describe_block_range(first: Option<u64>, last: u64) -> String {
    match first {
        None => format!("everything up to block {last}"),
        Some(first) => format!("the state and blocks {first} to {last} (earlier ones were pruned)"),
    }
}
