//! `blockraft snapshot save|list|verify|restore`: saves, lists and verifies backups of a chain, and
//! starts a new cluster from one.

use anyhow::Context;
use blockraft_bucket::{RemoteBackup, SavedBucketBackup, is_url};
use blockraft_devnet::devnet_backup;
use blockraft_genesis::{ClusterGenesis, GenesisWorkspace};
use blockraft_host::{
    genesis_reader,
    output_file::{self, is_standard_output},
    signal_cleanup,
};
use blockraft_member::init;
use blockraft_node::{
    MemberAddresses,
    backup::LiveBackupSource,
    offline::{self, BackupRestoreOptions, RestoredKeyPolicy, RunningClusterPolicy},
};
use blockraft_options::{
    BucketUrl, ClusterMemberArg, DEFAULT_CLUSTER_NAME, SnapshotCommand, SnapshotRestoreArgs,
};
use blockraft_primitives::node_number_from_raft_id;
use blockraft_storage::state_transfer::backup::{self, BackupReader, SavedBackup, VerifiedBackup};
use blockraft_terminal::{
    progress_bar::{copy_progress_printer, format_duration},
    terminal_output::{self, OutputFormat, shell_quote},
};
use serde_json::{Value, json};
use std::{
    io::{self, BufWriter, IsTerminal},
    num::NonZeroU32,
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
};

const STANDARD_INPUT: &str = "standard input";
const STANDARD_OUTPUT: &str = "standard output";

pub(crate) fn run(command: SnapshotCommand, format: OutputFormat) -> anyhow::Result<ExitCode> {
    let mut print: fn(&str) = terminal_output::print_result;
    let (result, text) = match command {
        SnapshotCommand::Save { file, incremental, keep, node } => {
            if is_standard_output(&file) {
                print = terminal_output::print_progress;
            }
            run_save(&file, incremental, keep, &node.datadir)?
        }
        SnapshotCommand::List { url } => run_list(&url)?,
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

fn run_save(
    file: &Path,
    is_incremental: bool,
    keep: Option<NonZeroU32>,
    datadir: &Path,
) -> anyhow::Result<(Value, String)> {
    let bucket = is_url(file).then(|| file.to_string_lossy().parse::<BucketUrl>());
    let bucket = bucket.transpose().map_err(anyhow::Error::msg)?;
    anyhow::ensure!(
        keep.is_none() || bucket.is_some(),
        "only a bucket holds several backups: specify an s3:// URL, or remove --keep"
    );
    let is_stream = is_standard_output(file);
    let is_folder = is_incremental || (!is_stream && file.is_dir());
    anyhow::ensure!(
        !(is_stream && is_folder),
        "an incremental backup needs a folder: specify one, or remove --incremental"
    );
    anyhow::ensure!(
        !(is_stream && io::stdout().is_terminal()),
        "standard output is a terminal, which would garble the backup: redirect it to a file, and run `docker exec` or \
         `kubectl exec` without -t"
    );
    signal_cleanup::discard_pending_files_on_signal()?;
    let name = if is_stream { Path::new(STANDARD_OUTPUT) } else { file };
    let mut progress = copy_progress_printer("saved");
    let mut node = LiveBackupSource::connect(datadir)?;
    let development_root = devnet_backup::development_root(datadir);
    if let Some(root) = &development_root {
        node = node.with_attachments(devnet_backup::collect_attachments(root)?);
    }

    let failure = || format!("cannot write {}", name.display());
    let mut in_bucket = None;
    let saved = if let Some(bucket) = &bucket {
        let SavedBucketBackup { url, saved, warnings } =
            blockraft_bucket::save_to_bucket(&mut node, bucket, keep, &mut progress)
                .with_context(failure)?;
        in_bucket = Some((PathBuf::from(url), warnings));
        Ok(saved)
    } else if is_stream {
        let mut stdout = BufWriter::new(io::stdout().lock());
        backup::save_backup_to_stream(&mut node, &mut stdout, name, &mut progress)
    } else if is_folder {
        backup::save_backup_to_folder(&mut node, file, &mut progress)
    } else {
        backup::save_backup_to_file(&mut node, file, &mut progress)
    };
    let SavedBackup { first_block, has_all_blocks, last_block, written_bytes, kept_generation } =
        saved.with_context(failure)?;
    if is_stream {
        output_file::sync_stdout().with_context(|| format!("cannot write {STANDARD_OUTPUT}"))?;
    }

    let url = in_bucket.as_ref().map(|(url, _)| url.as_path());
    let (file, name) = (url.unwrap_or(file), url.unwrap_or(name));
    let mut result = json!({ "file": file, "block": last_block, "firstBlock": first_block, "bytes": written_bytes });
    if let Some((_, warnings)) = &in_bucket {
        for warning in warnings {
            terminal_output::print_warning(warning);
        }
        result["warnings"] = json!(warnings);
    }
    let argument = if is_stream { "FILE".to_owned() } else { shell_quote(file) };
    let mut advice = String::new();
    if let Some(generation) = kept_generation {
        let kept = backup::backup_generation_folder(file, generation);
        advice += &format!(
            "the chain was reverted or reset, so this is a new generation; the earlier backup can \
             still be restored from {}\nto delete it: rm -r {}\n\n",
            kept.display(),
            shell_quote(&kept)
        );
        result["earlierGeneration"] = json!(kept);
    }
    if development_root.is_some() {
        advice += &format!(
            "to start a devnet from it:\n  blockraft devnet --restore {argument} --datadir NEW-DATADIR\n\n"
        );
    }

    let number =
        node_number_from_raft_id(blockraft_storage::read_datadir_identity(datadir)?.node_id);
    let text = format!(
        "{} has {}, {written_bytes} bytes were written\n\n\
         {advice}to restore it on the machines of a cluster's folder:\n  \
         blockraft cluster restore --dir FOLDER {argument}\n\n\
         to start a new cluster from it by hand, on ONE machine, with the addresses at which others reach that machine:\n  \
         blockraft snapshot restore {argument} --datadir NEW-DATADIR \\\n    \
         --member {number}=RAFT-HOST:PORT/RPC-HOST:PORT",
        name.display(),
        describe_block_range((!has_all_blocks).then_some(first_block), last_block),
    );
    Ok((result, text))
}

fn run_list(url: &BucketUrl) -> anyhow::Result<(Value, String)> {
    let backups =
        blockraft_bucket::list_backups(url).with_context(|| format!("cannot list {url}"))?;
    let result = json!({ "backups": backups });
    if backups.is_empty() {
        return Ok((result, format!("{url} has no backup")));
    }

    let mut text = format!("{:>9} {:>12} {:>10}  URL", "AGE", "BLOCK", "MB");
    for backup in &backups {
        let age = format_duration(backup.age_seconds as f64);
        let megabytes = backup.bytes as f64 / 1e6;
        text += &format!("\n{age:>9} {:>12} {megabytes:>10.1}  {}", backup.block, backup.url);
    }
    Ok((result, text))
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
         if the node runs as a service, continue with step 3 of docs/operate/backup.md instead\n\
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
