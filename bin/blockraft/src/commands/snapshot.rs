//! `blockraft snapshot save|restore`: a running chain in a file, and a cluster that begins with it.

use crate::{
    cli::{MemberArg, SnapshotCommand, SnapshotRestoreArgs},
    commands::{init, node::runtime},
    system::output::{self, OutputFormat},
};
use anyhow::Context;
use blockraft_node::{Member, maintenance, operator};
use std::{
    fs::{self, File},
    io,
    path::Path,
    process::ExitCode,
};

pub(crate) fn run(command: SnapshotCommand, format: OutputFormat) -> anyhow::Result<ExitCode> {
    let (done, text) = match command {
        SnapshotCommand::Save { file, node } => save(&file, &node.datadir)?,
        SnapshotCommand::Restore(args) => restore(args)?,
    };
    match format {
        OutputFormat::Json => output::print_json(&done),
        OutputFormat::Text => output::print(&text),
    }
    Ok(ExitCode::SUCCESS)
}

fn save(file: &Path, datadir: &Path) -> anyhow::Result<(serde_json::Value, String)> {
    let saved = runtime()?.block_on(operator::save_snapshot(datadir))?;
    let bytes =
        copy(&saved.path, file).with_context(|| format!("cannot write {}", file.display()))?;
    let done = serde_json::json!({ "file": file, "block": saved.block, "bytes": bytes });
    let text = format!(
        "{} has everything up to block {}, {bytes} bytes\n\n\
         to begin a cluster with it:\n  \
         blockraft snapshot restore {} --genesis {}/genesis.json --datadir NEW-DATADIR \\\n    \
         --cluster-name NEW-NAME --member 1=127.0.0.1:8645/127.0.0.1:8545",
        file.display(),
        saved.block,
        file.display(),
        datadir.display(),
    );
    Ok((done, text))
}

/// Copies to a new file, durably. One that was not finished, on a full disk say, is removed.
fn copy(from: &Path, to: &Path) -> io::Result<u64> {
    let mut source = File::open(from)?;
    let mut target = File::create_new(to)?;
    let copied = io::copy(&mut source, &mut target);
    let copied = copied.and_then(|bytes| target.sync_all().map(|()| bytes));
    if copied.is_err() {
        // Why the copy failed says more than why it stays.
        let _ = fs::remove_file(to);
    }
    copied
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
    let member = Member { raft_addr, rpc_addr };
    let block = maintenance::restore(&datadir, &genesis, &identity, &file, member)
        .with_context(|| format!("cannot restore {}", file.display()))?;
    let done = serde_json::json!({ "datadir": datadir, "block": block });
    let datadir = datadir.display();
    let text = format!(
        "{datadir} has everything up to block {block}\n\n\
         next: blockraft node --datadir {datadir} {addresses}\n\
         with certificates, add: --raft-tls-ca, --raft-tls-cert and --raft-tls-key\n\
         then, for others: blockraft member add --help"
    );
    Ok((done, text))
}
