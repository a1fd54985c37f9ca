//! Restores a data directory from a backup, as the first member of a new cluster.

use crate::{NodeError, chain::trie, cluster::bootstrap::give_new_id};
use alloy_consensus::Transaction as _;
use blockraft_primitives::ClusterGenesis;
use blockraft_raft::{Member, go_alone};
use blockraft_storage::{
    Identity, Staging, StorageError, Store, has_chain,
    transfer::{
        Progress,
        backup::{BackupReader, check_rules},
    },
};
use std::{ops::RangeInclusive, path::Path};

/// The last blocks of a backup without a genesis that are searched for a chain id.
const CHAIN_ID_BLOCK_COUNT_MAX: usize = 10_000;

/// Makes a data directory from a backup. Its member is then the only one of a cluster. Returns the restored blocks, which begin
/// with the genesis block if none is missing.
///
/// # Errors
/// The directory holds a chain already, or the backup is damaged or does not match `genesis`. Nothing has changed then, and there
/// is no directory where there was none.
pub fn restore(
    datadir: &Path,
    genesis: &ClusterGenesis,
    identity: &Identity,
    backup: BackupReader,
    member: Member,
    progress: &mut dyn FnMut(Progress),
) -> Result<RangeInclusive<u64>, NodeError> {
    let has_rules = backup.genesis().map(|own| check_rules(own, genesis)).transpose()?.is_some();
    if has_chain(datadir) {
        // A directory that was initialised for this restore and never used may be replaced.
        blockraft_storage::init(datadir, genesis, identity)?;
        let store = Store::open(datadir)?;
        if store.head().number > 0 || store.raft_log().bounds()?.last.is_some() {
            return Err(NodeError::InUse(datadir.to_owned()));
        }
    }
    let staging = Staging::begin(datadir, genesis, identity)?;
    let blocks = {
        let mut store = Store::open(staging.path())?;
        give_new_id(&mut store)?;
        let staged = store.stage_from(backup, progress)?;
        if !has_rules {
            check_chain_id(staged.store())?;
        }
        trie::build_table(staged.store())?;
        let applied = staged.store().applied();
        store.install(staged)?;
        go_alone(&store.raft_log(), &applied, store.identity().node_id, member)?;
        store.first_block()?..=store.head_number()
    };
    staging.adopt()?;
    Ok(blocks)
}

/// Compares the chain id of the genesis with that of the newest transaction: a backup of an earlier release has no other record of
/// it. A development chain may have changed its id.
fn check_chain_id(store: &Store) -> Result<(), StorageError> {
    let genesis = store.genesis();
    if genesis.options.development {
        return Ok(());
    }
    for number in (store.first_block()?..=store.head_number()).rev().take(CHAIN_ID_BLOCK_COUNT_MAX)
    {
        let Some(block) = store.block(number)? else { continue };
        let Some(got) = block.transactions.iter().find_map(|tx| tx.chain_id()) else { continue };
        if got == genesis.spec.chain_id {
            break;
        }
        let differences = format!("config.chainId: {got}, not {}", genesis.spec.chain_id);
        return Err(StorageError::AnotherBackupRules { differences });
    }
    Ok(())
}
