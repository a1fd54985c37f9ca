//! `blockraft take-over` on a data directory that no node uses.

use crate::{
    cli::TakeOverArgs,
    commands::init::cluster_flag,
    system::output::{self, shell_word},
};
use anyhow::Context;
use blockraft_node::{offline, operator::TakeOverReport, settings_not_kept};
use blockraft_primitives::node_number;
use blockraft_storage::{StorageError, Store};

/// Takes over the directory's chain. Returns `None` if a node runs on it.
pub(super) fn run(args: &TakeOverArgs) -> anyhow::Result<Option<TakeOverReport>> {
    let store = match Store::open(&args.datadir) {
        Err(StorageError::Locked { .. }) => return Ok(None),
        opened => opened?,
    };
    let last = offline::take_over(&store, args.at)
        .with_context(|| format!("cannot take over the chain in {}", args.datadir.display()))?;
    let id = node_number(store.identity().node_id);
    output::progress(&format!(
        "next, start the first member, then add the others with `blockraft member add`:\n  \
         blockraft node --datadir {}{} --raft-addr 0.0.0.0:8645 --rpc-addr 127.0.0.1:8545 --members {id}=HOST:8645/HOST:8545",
        shell_word(&args.datadir),
        cluster_flag(&args.datadir)?,
    ));
    let number = last.number;
    let hash = last.hash;
    Ok(Some(TakeOverReport {
        number,
        hash,
        copied_transactions: 0,
        warnings: Vec::new(),
        not_carried: settings_not_kept(&store),
    }))
}
