//! Writes the state of block 0.

use crate::{
    StorageError, StoreOptions,
    datadir::DatabaseGenerationPaths,
    state::shard::{StateShard, StateShardCheckpoint},
    store::hashed_state_diffs::HashedStateDiffs,
};
use alloy_primitives::{B256, keccak256};
use blockraft_primitives::{AccountDiff, ClusterGenesis, StateDiff};
use std::cmp::Reverse;

/// Maximum number of one account's genesis slots that are written in one batch.
const GENESIS_BATCH_SLOT_COUNT: usize = 1 << 16;

/// Creates the shards at `indices` with the accounts of the genesis. The accounts are written part
/// by part, so that a large allocation is never unpacked as a whole; a shard gets its marker last.
pub(crate) fn write_genesis_state(
    generation: &DatabaseGenerationPaths,
    genesis: &ClusterGenesis,
    indices: impl Iterator<Item = usize>,
    options: StoreOptions,
) -> Result<(), StorageError> {
    let count = usize::from(genesis.options.shards);
    let open = |index| {
        Ok((index, StateShard::open(&generation.shard_folder(index), index, count, options)?))
    };
    let shards = indices.map(open).collect::<Result<Vec<_>, StorageError>>()?;
    for part in genesis.accounts.state_diff_chunks().flat_map(split_large_storage) {
        let hashed = HashedStateDiffs::new(vec![(0, &part)]);
        let mut work = hashed.split_by_shard(count);
        for (index, shard) in &shards {
            let work = &mut work[*index];
            work.sort();
            shard.write_genesis_part(&work.changes, &work.codes)?;
        }
    }
    for (_, shard) in shards {
        let number = genesis.header.number;
        shard.write_changes(
            &[],
            &[],
            StateShardCheckpoint { number, hash: genesis.hash(), oldest_block: number },
        )?;
        shard.env().sync()?;
    }
    Ok(())
}

/// Splits the storage of large contracts off a diff, into separate diffs. These follow the table's
/// key order, so that no page is rewritten repeatedly.
fn split_large_storage(mut diff: StateDiff) -> impl Iterator<Item = StateDiff> {
    for large in
        diff.accounts.iter_mut().filter(|account| account.storage.len() > GENESIS_BATCH_SLOT_COUNT)
    {
        large.storage.sort_by_cached_key(|change| Reverse(keccak256(B256::from(change.slot))));
    }
    let mut rest = Some(diff);
    std::iter::from_fn(move || {
        let mut accounts = rest.as_mut()?.accounts.iter_mut();
        let Some(large) = accounts.find(|account| account.storage.len() > GENESIS_BATCH_SLOT_COUNT)
        else {
            return rest.take();
        };
        let storage = large.storage.split_off(large.storage.len() - GENESIS_BATCH_SLOT_COUNT);
        let address = large.address;
        let change = large.change;
        let account = AccountDiff { address, change, storage_wiped: false, storage };
        Some(StateDiff { accounts: vec![account], codes: Vec::new() })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{NodeIdentity, Store};
    use alloy_primitives::{Address, U256};
    use std::collections::BTreeMap;

    #[test]
    fn large_genesis_contract_is_fully_written_in_small_batches() {
        let word = |number: usize| B256::from(U256::from(number));
        let slots: BTreeMap<_, _> =
            (1..=2 * GENESIS_BATCH_SLOT_COUNT + 1).map(|n| (word(n), word(n))).collect();
        let alloc = serde_json::json!({ Address::ZERO.to_string(): { "balance": "0x1", "storage": slots } });
        let file = serde_json::json!({ "config": { "chainId": 1 }, "gasLimit": "0x100000", "alloc": alloc });
        let genesis = ClusterGenesis::from_file(file.to_string().as_bytes()).unwrap();
        let sizes =
            split_large_storage(genesis.to_state_diff()).map(|part| part.accounts[0].storage.len());
        assert_eq!(
            sizes.collect::<Vec<_>>(),
            [GENESIS_BATCH_SLOT_COUNT, GENESIS_BATCH_SLOT_COUNT, 1]
        );

        let dir = tempfile::tempdir().unwrap();
        let identity = NodeIdentity { cluster_id: B256::ZERO, node_id: 1 };
        crate::init_datadir(dir.path(), &genesis, &identity).unwrap();
        let written = Store::open(dir.path()).unwrap().dump_state().unwrap();
        assert_eq!(written.storage[&Address::ZERO].len(), slots.len());
    }
}
