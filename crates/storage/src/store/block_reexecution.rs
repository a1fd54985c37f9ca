//! Executes stored blocks again on new shards, for a repair or a restore that lacks their diffs.

use crate::{
    StorageError,
    chain::ChainDatabase,
    state::shard::{StateShard, StateShardCheckpoint, hash_address, hash_slot, shard_index_of},
    store::hashed_state_diffs::HashedStateDiffs,
};
use alloy_primitives::{Address, B256, Bytes, KECCAK256_EMPTY, U256, map::U256Set};
use blockraft_primitives::{Account, SealedBlock, StateDiff, StateReadError, StateReader};
use std::ops::RangeInclusive;

/// Executes a block on the state of its parent.
pub(crate) type ReexecuteBlockFn<'a, E> =
    dyn FnMut(&SealedBlock, &dyn StateReader) -> Result<StateDiff, E> + 'a;

/// Executes `blocks`, and writes their diffs without a sync. All shards must be present, and at the
/// parent of the first block. They retain the states from block `oldest_state` on.
pub(crate) fn reexecute_blocks<E: From<StorageError>>(
    chain: &ChainDatabase,
    shards: &[Option<StateShard>],
    blocks: RangeInclusive<u64>,
    oldest_state: u64,
    execute: &mut ReexecuteBlockFn<'_, E>,
) -> Result<(), E> {
    for number in blocks {
        let missing = || StorageError::corrupt(format!("block {number}"), "missing");
        let block = chain.blocks.block(number)?.ok_or_else(missing)?;
        let diff = execute(&block, &RebuiltStateReader { chain, shards, number: number - 1 })?;

        let hashed = HashedStateDiffs::new(vec![(number, &diff)]);
        let oldest_block = oldest_state.min(number - 1);
        let marker = StateShardCheckpoint { number, hash: block.hash(), oldest_block };
        for (shard, mut work) in shards.iter().flatten().zip(hashed.split_by_shard(shards.len())) {
            work.sort();
            shard.write_changes(&work.changes, &work.codes, marker)?;
        }
    }
    Ok(())
}

/// The state in the rebuilt shards, which are all at block `number`.
struct RebuiltStateReader<'a> {
    chain: &'a ChainDatabase,
    shards: &'a [Option<StateShard>],
    number: u64,
}

impl RebuiltStateReader<'_> {
    fn shard(&self, hashed: &B256) -> &StateShard {
        let shards = self.shards;
        shards[shard_index_of(hashed, shards.len())].as_ref().expect("a replay rebuilds all shards")
    }
}

impl StateReader for RebuiltStateReader<'_> {
    fn account(&self, address: Address) -> Result<Option<Account>, StateReadError> {
        let hashed = hash_address(&address);
        self.shard(&hashed).account_at(&hashed, self.number)
    }

    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateReadError> {
        let hashed = hash_address(&address);
        Ok(self.shard(&hashed).slot_at(&hashed, &hash_slot(slot), self.number)?.value)
    }

    fn has_storage_except(
        &self,
        address: Address,
        cleared: &U256Set,
    ) -> Result<bool, StateReadError> {
        let hashed = hash_address(&address);
        self.shard(&hashed).has_storage_at(&hashed, cleared, self.number)
    }

    fn code(&self, hash: B256) -> Result<Bytes, StateReadError> {
        if hash.is_zero() || hash == KECCAK256_EMPTY {
            return Ok(Bytes::new());
        }
        let missing = || StorageError::corrupt(format!("code {hash}"), "missing");
        Ok(self.shard(&hash).code(&hash)?.ok_or_else(missing)?)
    }

    fn block_hash(&self, number: u64) -> Result<B256, StateReadError> {
        if number > self.number {
            return Ok(B256::ZERO);
        }
        Ok(self.chain.block_hash(number)?.unwrap_or_default())
    }
}
