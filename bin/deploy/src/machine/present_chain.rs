//! Reads the chain that a restore would replace: from the running member, or else from its disk.

use super::{
    inspection,
    member::{LocalMember, local_endpoint},
    own_program::{self, json_of},
    services::remove_if_exists,
    stored_chain::COUNT_WAIT,
    system::Say,
};
use crate::{
    bundle::{RPC_PORT, installed_datadir},
    deadline::Deadline,
    protocol::{LaterBlocks, PresentChain, UPLOADED_BACKUP_DIR},
};
use anyhow::Context;
use blockraft_storage::datadir_has_chain;
use jsonrpsee::{
    core::{client::ClientT, params::BatchRequestBuilder},
    http_client::HttpClient,
    rpc_params,
};
use serde_json::Value;
use std::{ffi::OsStr, fs::DirBuilder, os::unix::fs::DirBuilderExt, path::PathBuf, time::Duration};

/// The folder of the data directory with the transactions that restores have removed.
const LOST_TRANSACTIONS_DIR: &str = "set-aside-transactions";
const RESPONSE_WAIT: Duration = Duration::from_secs(10);
const COUNTED_BATCH_LEN: u64 = 100;

pub(super) fn read(member: &LocalMember, say: Say<'_>) -> anyhow::Result<PresentChain> {
    let datadir = installed_datadir();
    let installed = inspection::installed_identity()?;
    let Some(installed) = installed.filter(|_| datadir_has_chain(&datadir)) else {
        return Ok(PresentChain::default());
    };
    let mut chain = PresentChain { generation: installed.generation(), ..PresentChain::default() };

    let status = member.status();
    // A member that waits to be added has only the genesis.
    if status.as_ref().is_some_and(|status| status.members.is_empty()) {
        return Ok(chain);
    }
    if status.is_some() {
        chain.head = member.node_status().map(|node| node.block_number);
    } else {
        let counted = warn_of_failure("the chain", read_disk(&["count".as_ref()], say), say);
        chain.head = counted.and_then(|counted| counted["head"].as_u64());
    }

    let mut protection = own_program::command(&["snapshot", "protection"])?;
    let protection = json_of(protection.arg("--datadir").arg(&datadir), &|_| {});
    chain.protection = warn_of_failure("the keys and allowlists", protection, say);
    if status.is_some_and(|status| status.leader.is_some()) {
        let mut settings = own_program::command_within(RESPONSE_WAIT, &["settings", "show"])?;
        chain.settings = json_of(settings.arg("--datadir").arg(&datadir), &|_| {}).ok();
    }
    Ok(chain)
}

pub(super) fn count_later_blocks(
    member: &LocalMember,
    after: u64,
    say: Say<'_>,
) -> anyhow::Result<Value> {
    let Some(node) = member.status().and_then(|_| member.node_status()) else {
        return read_disk(&["count".as_ref(), after.to_string().as_ref()], say);
    };
    let mut later = LaterBlocks {
        head: node.block_number,
        pool_count: node.pool_pending + node.pool_queued,
        ..LaterBlocks::default()
    };
    let counted = member.within(COUNT_WAIT + RESPONSE_WAIT, count_by_rpc(after, &mut later));
    later.is_partial = counted.flatten().is_none();
    Ok(serde_json::to_value(later)?)
}

/// Saves a backup of the chain in the place of an uploaded one, and returns its path.
pub(super) fn save_backup(member: &LocalMember, say: Say<'_>) -> anyhow::Result<PathBuf> {
    let datadir = installed_datadir();
    let folder = datadir.join(UPLOADED_BACKUP_DIR);
    remove_if_exists(&folder)?;
    let created = DirBuilder::new().mode(0o700).create(&folder);
    created.with_context(|| format!("cannot create {}", folder.display()))?;

    let file = folder.join("backup");
    if member.status().is_some() {
        let mut save = own_program::command(&["snapshot", "save"])?;
        json_of(save.arg("--datadir").arg(&datadir).arg(&file), say)?;
    } else {
        read_disk(&["save-backup".as_ref(), file.as_ref()], say)?;
    }
    Ok(file)
}

pub(super) fn save_later_transactions(after: u64, say: Say<'_>) -> anyhow::Result<Value> {
    let folder = installed_datadir().join(LOST_TRANSACTIONS_DIR);
    read_disk(&["save-transactions".as_ref(), after.to_string().as_ref(), folder.as_ref()], say)
}

/// Runs a command of [`super::stored_chain`] on the stopped member's data.
pub(super) fn read_disk(arguments: &[&OsStr], say: Say<'_>) -> anyhow::Result<Value> {
    let mut command = own_program::command(&["cluster", "machine", "stored-chain"])?;
    json_of(command.arg("--datadir").arg(installed_datadir()).args(arguments), say)
}

/// Adds the member's responses to `later`. Returns `None` if one is missing.
async fn count_by_rpc(after: u64, later: &mut LaterBlocks) -> Option<()> {
    let mut endpoint = local_endpoint("http", RPC_PORT);
    endpoint.detect_tls().await;
    let client: HttpClient = endpoint.rpc_client(RESPONSE_WAIT).ok()?;
    if after <= later.head {
        let request = rpc_params![format!("{after:#x}"), false];
        let block: Value =
            client.request("eth_getBlockByNumber", request).await.unwrap_or_default();
        later.parent_hash = block["hash"].as_str().and_then(|hash| hash.parse().ok());
    }

    let deadline = Deadline::after(COUNT_WAIT);
    let mut counted = after;
    while counted < later.head && !deadline.has_passed() {
        let last = later.head.min(counted + COUNTED_BATCH_LEN);
        let mut batch = BatchRequestBuilder::new();
        for number in counted + 1..=last {
            let request = rpc_params![format!("{number:#x}")];
            batch.insert("eth_getBlockTransactionCountByNumber", request).ok()?;
        }
        for count in client.batch_request::<String>(batch).await.ok()? {
            later.transaction_count +=
                u64::from_str_radix(count.ok()?.strip_prefix("0x")?, 16).ok()?;
        }
        counted = last;
    }
    (counted >= later.head).then_some(())
}

/// A damaged directory is a reason for a restore, and must not prevent it.
fn warn_of_failure(subject: &str, result: anyhow::Result<Value>, say: Say<'_>) -> Option<Value> {
    if let Err(error) = &result {
        say(&format!("warning: {subject} cannot be read: {error:#}"));
    }
    result.ok()
}
