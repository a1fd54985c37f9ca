//! `blockraft snapshot verify`: checks a backup, and shows the chain that a restore of it gives.

use super::{
    choose_genesis, describe_block_range, open_backup, protection,
    restore::{block_json, dropped_json, extend_json},
};
use anyhow::Context;
use blockraft_bucket::is_url;
use blockraft_host::restore_report::describe_cut;
use blockraft_node::offline::{self, ChainProtection};
use blockraft_primitives::Allowlist;
use blockraft_storage::state_transfer::backup::{
    RestorePreview, RestoreTarget, VerifiedBackup, format_utc_time,
};
use blockraft_terminal::progress_bar::copy_progress_printer;
use serde_json::{Value, json};
use std::path::Path;

pub(super) fn run(
    file: &Path,
    genesis: Option<&Path>,
    target: Option<RestoreTarget>,
) -> anyhow::Result<(Value, String)> {
    let workspace = blockraft_storage::backup_check_workspace(file);
    let (backup, name) = open_backup(file, workspace.clone())?;
    let has_genesis = backup.genesis().is_some();
    let genesis = choose_genesis(&backup, genesis, workspace)?;
    let (verified, preview) = backup
        .verify_restore(genesis.as_ref(), target, &mut copy_progress_printer("verified"))
        .with_context(|| format!("the verification of {} failed", name.display()))?;
    let VerifiedBackup {
        genesis_hash,
        first_block,
        head: (block, hash),
        applied_position,
        last_verified_root_block,
    } = verified;

    let mut result = json!({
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
    let cut = preview.as_ref().and_then(|preview| preview.cut.as_ref());
    let root = match (last_verified_root_block, cut) {
        (_, Some(cut)) if cut.needs_execution => {
            "its checksums are valid; it has no state of the chosen block, so a restore executes the \
             chain up to it, which takes about as long as an import"
        }
        (_, Some(_)) => "its checksums and the state root of the chosen block are valid",
        (Some(_), None) => "its checksums and its state root are valid",
        (None, None) => "its checksums are valid; only a restore checks its state root",
    };
    let mut text = format!("{} has {content}\n{root}", name.display());
    if !has_genesis {
        text +=
            "\nit was saved by an earlier release and has no genesis: a restore needs --genesis";
    }

    if let Some(preview) = &preview {
        let protection = ChainProtection::new(genesis_hash, &preview.settings, applied_position);
        extend_json(&mut result, preview_json(preview, &protection, block)?);
        text += &format!(
            "\nit ends at {}, and can be restored to any block from {} on\n",
            format_utc_time(preview.last_block_time),
            preview.earliest_block
        );
        if let Some(cut) = cut {
            text += &format!("\n{}", describe_cut(cut, None));
        }
        text += &format!("\n{}", protection::describe(&protection));
    }
    Ok((result, text))
}

/// Returns the keys that describe the chain which a restore of a backup gives.
fn preview_json(
    preview: &RestorePreview,
    protection: &ChainProtection,
    last_block: u64,
) -> anyhow::Result<Value> {
    let target = preview.cut.as_ref().map(|cut| {
        let mut target = block_json(&cut.header);
        extend_json(&mut target, dropped_json(Some(cut)));
        target["needsExecution"] = json!(cut.needs_execution);
        target
    });
    let head = preview.cut.as_ref().map_or(last_block, |cut| cut.header.number);
    let options = preview.settings.options_at(head + 1);

    Ok(json!({
        "blockTime": preview.last_block_time,
        "earliestBlock": preview.earliest_block,
        "poolTransactions": preview.pool_transaction_count,
        "members": offline::raft_addresses(&preview.applied)?,
        "target": target,
        "keys": protection::key_names(protection),
        "public": protection.key_table.public,
        "senders": protection.allowlists.senders.as_ref().map(Allowlist::len),
        "deployers": protection.allowlists.deployers.as_ref().map(Allowlist::len),
        "protection": protection,
        "settings": {
            "gasLimit": options.gas_limit,
            "blockTimeMs": options.block_time_ms,
            "emptyBlockTimeMs": options.empty_block_time_ms,
            "minPriorityFee": options.min_priority_fee,
            "feeRecipient": options.fee_recipient,
            "codeSizeLimit": options.code_size_limit,
            "freeGas": options.gasless,
            "forks": preview.settings.hardfork_activations(),
        },
    }))
}
