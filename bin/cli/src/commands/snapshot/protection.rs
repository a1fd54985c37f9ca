//! `blockraft snapshot protection`: shows the keys, the public groups and the allowlists of a
//! member, in the form that a restore installs.

use anyhow::Context;
use blockraft_host::{runtimes::create_runtime, text_file::read_text_file};
use blockraft_node::{
    backup::LiveBackupSource,
    offline::{ChainProtection, MaintenanceStore, StoreOptions},
    operator_api,
};
use blockraft_primitives::Allowlist;
use blockraft_storage::{read_stored_rules, state_transfer::StateTransferSource};
use blockraft_terminal::terminal_output::shell_quote;
use serde_json::{Value, json};
use std::path::Path;

pub(super) fn run(datadir: &Path) -> anyhow::Result<(Value, String)> {
    let protection = if operator_api::is_node_running(datadir) {
        read_running_member(datadir)
    } else {
        read_stopped_member(datadir)
    };
    let protection = protection
        .with_context(|| format!("cannot read the keys and allowlists of {}", datadir.display()))?;

    let mut text = describe(&protection);
    if !protection.is_current {
        text += "\nno leader has confirmed this, so another member may know of later changes";
    }
    text += &format!(
        "\n\nto keep these through a restore, write them to a file for `snapshot restore --protection FILE`:\n  \
         blockraft snapshot protection --datadir {} --output json > FILE",
        shell_quote(datadir)
    );
    Ok((json!(protection), text))
}

/// Reads a file with the JSON output of this command.
pub(super) fn read_file(path: &Path) -> anyhow::Result<ChainProtection> {
    let text = read_text_file(path).with_context(|| format!("cannot read {}", path.display()))?;
    blockraft_input::parse_json(&text).with_context(|| {
        format!("{} is not the output of `snapshot protection --output json`", path.display())
    })
}

/// Describes the keys, the public groups and the allowlists, each on a line.
pub(super) fn describe(protection: &ChainProtection) -> String {
    let names = key_names(protection);
    let public = protection.key_table.public;
    let accounts = |list: &Option<Allowlist>| match list {
        Some(list) => format!("{} listed", list.len()),
        None => "any account".to_owned(),
    };
    format!(
        "keys:        {}\nwithout one: {}\nsenders:     {}\ndeployers:   {}",
        if names.is_empty() { "none".to_owned() } else { names.join(", ") },
        public.map_or_else(|| "each member's default".to_owned(), |groups| groups.to_string()),
        accounts(&protection.allowlists.senders),
        accounts(&protection.allowlists.deployers),
    )
}

pub(super) fn key_names(protection: &ChainProtection) -> Vec<&str> {
    protection.key_table.keys.iter().map(|key| key.name.as_str()).collect()
}

fn read_running_member(datadir: &Path) -> anyhow::Result<ChainProtection> {
    // Listing the keys waits until the member has applied every committed entry.
    let listed = create_runtime()?.block_on(operator_api::send_key_command(datadir, None))?;
    let position = LiveBackupSource::connect(datadir)?.fetch_position()?;

    let genesis = read_stored_rules(datadir)?.context("the directory has no genesis")?;
    let settings = genesis.settings(position.decode_settings()?)?;
    let protection = ChainProtection::new(genesis.hash(), &settings, position.applied.position);
    Ok(ChainProtection { is_current: listed.is_current, ..protection })
}

fn read_stopped_member(datadir: &Path) -> anyhow::Result<ChainProtection> {
    let (maintenance, _) = MaintenanceStore::open_for_recovery(datadir, StoreOptions::default())?;
    Ok(ChainProtection::read_stopped_member(&maintenance)?)
}
