//! `blockraft snapshot save|list|verify|restore`: saves, lists and verifies backups of a chain, and
//! starts a new cluster from one.

mod bucket;
mod protection;
mod restore;
mod save;
mod verify;

use anyhow::Context;
use blockraft_bucket::{RemoteBackup, is_url};
use blockraft_genesis::{ClusterGenesis, GenesisWorkspace};
use blockraft_host::{genesis_reader, output_file::is_standard_output};
use blockraft_member::init;
use blockraft_options::SnapshotCommand;
use blockraft_storage::state_transfer::backup::{self, BackupReader};
use blockraft_terminal::terminal_output::{self, OutputFormat};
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
        SnapshotCommand::Verify { file, genesis, target } => {
            verify::run(&file, genesis.as_deref(), target.target())?
        }
        SnapshotCommand::Protection { datadir } => protection::run(&datadir)?,
        SnapshotCommand::Restore(args) => restore::run(args)?,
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
