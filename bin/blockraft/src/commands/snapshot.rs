//! `blockraft snapshot save|restore`: a backup of a running chain, and a cluster that begins with it.

use crate::{
    cli::{MemberArg, SnapshotCommand, SnapshotRestoreArgs},
    commands::{init, node::runtime},
    system::{
        output::{self, OutputFormat, shell_word},
        progress::copy_progress,
    },
};
use anyhow::Context;
use blockraft_node::{Member, backup::NodeSource, maintenance, operator};
use blockraft_primitives::node_number;
use blockraft_storage::transfer::backup::{self, Saved};
use std::{
    fs::{self, File},
    io,
    path::Path,
    process::ExitCode,
};

pub(crate) fn run(command: SnapshotCommand, format: OutputFormat) -> anyhow::Result<ExitCode> {
    let (done, text) = match command {
        SnapshotCommand::Save { file, incremental, node } => {
            save(&file, incremental, &node.datadir)?
        }
        SnapshotCommand::Restore(args) => restore(args)?,
    };
    match format {
        OutputFormat::Json => output::print_json(&done),
        OutputFormat::Text => output::print(&text),
    }
    Ok(ExitCode::SUCCESS)
}

fn save(
    file: &Path,
    is_incremental: bool,
    datadir: &Path,
) -> anyhow::Result<(serde_json::Value, String)> {
    let is_folder = is_incremental || file.is_dir();
    let mut progress = copy_progress("saved");
    let saved = match NodeSource::connect(datadir)? {
        Some(mut node) if is_folder => {
            backup::save_to_folder(&mut node, file, &mut progress).map_err(Into::into)
        }
        Some(mut node) => backup::save_to_file(&mut node, file, &mut progress).map_err(Into::into),
        None if is_folder => {
            anyhow::bail!("the node's release saves only to files: upgrade it first")
        }
        None => save_of_earlier_release(file, datadir),
    };
    let Saved { first_block, block, bytes } =
        saved.with_context(|| format!("cannot write {}", file.display()))?;
    let done = serde_json::json!({
        "file": file, "block": block, "firstBlock": first_block, "bytes": bytes,
    });
    let content = match first_block {
        0 | 1 => format!("everything up to block {block}"),
        first => format!("the state and blocks {first} to {block} (the node has no earlier ones)"),
    };
    let number = node_number(blockraft_storage::read_identity(datadir)?.node_id);
    let text = format!(
        "{} has {content}, {bytes} bytes were written\n\n\
         to begin a cluster with it, on ONE machine, with the addresses at which others reach that machine:\n  \
         blockraft snapshot restore {} --genesis {} --datadir NEW-DATADIR \\\n    \
         --cluster-name NEW-NAME --member {number}=RAFT-HOST:PORT/RPC-HOST:PORT",
        file.display(),
        shell_word(file),
        shell_word(datadir.join("genesis.json")),
    );
    Ok((done, text))
}

/// Has the node write a snapshot into its directory, and copies that to a new file.
fn save_of_earlier_release(file: &Path, datadir: &Path) -> anyhow::Result<Saved> {
    let saved = runtime()?.block_on(operator::save_snapshot(datadir))?;
    let mut source = File::open(&saved.path)?;
    let mut target = File::create_new(file)?;
    let copied = io::copy(&mut source, &mut target);
    let copied = copied.and_then(|bytes| target.sync_all().map(|()| bytes));
    if copied.is_err() {
        // Why the copy failed says more than why it stays.
        let _ = fs::remove_file(file);
    }
    Ok(Saved { first_block: 1, block: saved.block, bytes: copied? })
}

fn restore(args: SnapshotRestoreArgs) -> anyhow::Result<(serde_json::Value, String)> {
    let SnapshotRestoreArgs { file, genesis, datadir, member, cluster_name } = args;
    let genesis = init::read_genesis(&genesis)?;
    let identity = init::identity(&genesis, member.id, &cluster_name)?;
    let MemberArg { raft_addr, rpc_addr, .. } = member;
    let addresses = format!(
        "--raft-addr {} --rpc-addr {}",
        init::listening(&raft_addr),
        init::listening(&rpc_addr)
    );
    let (member, mut progress) = (Member { raft_addr, rpc_addr }, copy_progress("restored"));
    let block = maintenance::restore(&datadir, &genesis, &identity, &file, member, &mut progress)
        .with_context(|| format!("cannot restore {}", file.display()))?;
    init::record_cluster_name(&datadir, &cluster_name)?;
    let done = serde_json::json!({ "datadir": datadir, "block": block });
    let text = format!(
        "{} has everything up to block {block}\n\n\
         next: blockraft node --datadir {} {addresses}\n\
         with certificates, add: --raft-tls-ca, --raft-tls-cert and --raft-tls-key\n\
         other machines do not restore, they join: blockraft member add --help",
        datadir.display(),
        shell_word(&datadir),
    );
    Ok((done, text))
}
