//! `blockraft snapshot restore`: creates the first member of a new cluster from a backup.

use super::{choose_genesis, describe_block_range, open_backup};
use alloy_consensus::{Header, Sealed};
use anyhow::Context;
use blockraft_host::restore_report;
use blockraft_member::init;
use blockraft_node::{
    MemberAddresses,
    offline::{
        self, BackupRestoreOptions, BackupRestoreReport, RestoredKeyPolicy, RunningClusterPolicy,
    },
};
use blockraft_options::{ClusterMemberArg, DEFAULT_CLUSTER_NAME, SnapshotRestoreArgs};
use blockraft_storage::state_transfer::backup::ChainCut;
use blockraft_terminal::terminal_output::shell_quote;
use serde_json::{Value, json};

pub(super) fn run(args: SnapshotRestoreArgs) -> anyhow::Result<(Value, String)> {
    let SnapshotRestoreArgs {
        file,
        genesis,
        datadir,
        member,
        cluster_name,
        target,
        protection,
        drop_keys,
    } = args;
    let options = BackupRestoreOptions {
        running_cluster: if cluster_name == DEFAULT_CLUSTER_NAME {
            RunningClusterPolicy::Refuse
        } else {
            RunningClusterPolicy::Allow
        },
        target: target.target(),
        protection: protection.as_deref().map(super::protection::read_file).transpose()?,
        keys: if drop_keys { RestoredKeyPolicy::Revoke } else { RestoredKeyPolicy::Keep },
    };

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

    let mut progress = restore_report::progress_printer();
    let BackupRestoreReport {
        blocks,
        head,
        cut,
        dropped_transactions_file,
        was_already_restored,
        key_names,
    } = offline::restore_from_backup(
        &datadir,
        &genesis,
        &identity,
        backup,
        member,
        &options,
        &mut progress,
    )
    .with_context(|| format!("cannot restore {}", name.display()))?;
    init::record_cluster_name(&datadir, &cluster_name)?;

    let (first_block, block) = blocks.into_inner();
    let lacks_blocks = first_block > genesis.header.number;
    let first_block = first_block.max(genesis.header.number + 1);
    let mut result = json!({
        "datadir": datadir,
        "firstBlock": first_block,
        "wasComplete": was_already_restored,
        "droppedTransactionsFile": dropped_transactions_file,
    });
    extend_json(&mut result, block_json(&head));
    extend_json(&mut result, dropped_json(cut.as_ref()));
    result[if drop_keys { "droppedKeys" } else { "keys" }] = json!(key_names);

    let dropped =
        cut.map(|cut| restore_report::describe_cut(&cut, dropped_transactions_file.as_deref()));
    let text = format!(
        "{} {} {}{}{}\n\n\
         next: blockraft node --datadir {} {addresses}\n\
         beyond loopback, add its certificates: --raft-tls-ca, --raft-tls-cert and --raft-tls-key\n\
         if the node runs as a service, continue with step 3 of docs/operate/restore.md instead\n\
         add the other machines as new members instead of restoring on them: blockraft member add --help",
        datadir.display(),
        if was_already_restored { "was already restored from this backup, and has" } else { "has" },
        describe_block_range(lacks_blocks.then_some(first_block), block),
        dropped.map(|lines| format!("\n{lines}")).unwrap_or_default(),
        describe_restored_keys(&key_names, &options),
        shell_quote(&datadir),
    );
    Ok((result, text))
}

/// Returns the keys that identify the last block of a restored chain.
pub(super) fn block_json(header: &Sealed<Header>) -> Value {
    json!({
        "block": header.number,
        "blockHash": header.hash(),
        "stateRoot": header.state_root,
        "blockTime": header.timestamp,
    })
}

/// Returns the keys that say what a restore drops. Without a target, that is nothing.
pub(super) fn dropped_json(cut: Option<&ChainCut>) -> Value {
    json!({
        "droppedBlocks": cut.map_or(0, |cut| cut.dropped_block_count),
        "droppedTransactions": cut.map_or(0, |cut| cut.dropped_transaction_count),
        "droppedPoolTransactions": cut.map_or(0, |cut| cut.dropped_pool_transaction_count),
        "droppedSettings": cut.map(|cut| &cut.dropped_settings[..]).unwrap_or_default(),
    })
}

/// Adds the keys of one JSON object to another.
pub(super) fn extend_json(object: &mut Value, added: Value) {
    if let (Value::Object(object), Value::Object(added)) = (object, added) {
        object.extend(added);
    }
}

/// Returns the lines about the keys of a restored chain; empty if there is nothing to say.
fn describe_restored_keys(names: &[String], options: &BackupRestoreOptions) -> String {
    let mut text = String::new();
    if options.protection.is_some() {
        text += "\nits keys, public groups and allowlists are those of --protection";
    }
    match (names.join(", "), options.keys) {
        (names, _) if names.is_empty() => {}
        (names, RestoredKeyPolicy::Revoke) => {
            text += &format!("\nthese keys were revoked: {names}")
        }
        (names, _) if options.protection.is_some() => {
            text += &format!("\nthese keys work: {names}")
        }
        (names, _) => {
            text += &format!(
                "\nthese keys work again: {names}; if one was revoked since the backup, repeat this command \
                 with --protection or --drop-keys, or run `blockraft key revoke`"
            );
        }
    }
    text
}
