//! Rebuilds shards from the genesis by re-executing the stored blocks, for a member that has
//! neither a peer nor a backup.

use super::MaintenanceStore;
use crate::{
    StorageError,
    state::shard::{StateShard, StateShardCheckpoint, hash_address, hash_slot, shard_index_of},
    store::hashed_state_diffs::HashedStateDiffs,
};
use alloy_primitives::{Address, B256, Bytes, KECCAK256_EMPTY, U256, map::U256Set};
use blockraft_primitives::{
    Account, ReplicatedSettings, SealedBlock, StateDiff, StateReadError, StateReader,
};

/// Executes a block on the state of its parent.
type ExecuteBlockFn<'a, E> =
    dyn FnMut(&ReplicatedSettings, &SealedBlock, &dyn StateReader) -> Result<StateDiff, E> + 'a;

impl MaintenanceStore {
    /// Rebuilds `shards` like [`Self::rebuild_shards`], by re-executing all blocks up to the
    /// chain's head. It needs disk space for the whole state, regardless of which `shards` are
    /// requested.
    pub fn rebuild_by_execution<E: From<StorageError>>(
        &mut self,
        shards: &[usize],
        execute: &mut ExecuteBlockFn<'_, E>,
    ) -> Result<(), E> {
        let first = self.genesis.header.number + 1;
        if first <= self.head.number {
            // Fail early if old blocks are pruned.
            self.chain.header(first)?;
        }
        let settings = self.genesis.settings(self.chain.read_settings()?);
        let settings =
            settings.map_err(|error| StorageError::corrupt("settings", error.to_string()))?;
        let oldest = self.oldest_state_block();
        self.rebuild_shards(&(0..self.shards.len()).collect::<Vec<_>>(), None)?;
        for number in first..=self.head.number {
            let missing = || StorageError::corrupt(format!("block {number}"), "missing");
            let block = self.chain.blocks.block(number)?.ok_or_else(missing)?;
            let diff = execute(
                &settings,
                &block,
                &RebuiltStateReader { maintenance: self, number: number - 1 },
            )?;
            let hashed = HashedStateDiffs::new(vec![(number, &diff)]);
            let marker = StateShardCheckpoint {
                number,
                hash: block.hash(),
                oldest_block: oldest.min(number - 1),
            };
            for (shard, mut work) in
                self.rebuilt_shards.iter().flatten().zip(hashed.split_by_shard(self.shards.len()))
            {
                work.sort();
                shard.write_changes(&work.changes, &work.codes, marker)?;
            }
        }
        for (_, shard) in
            self.rebuilt_shards.iter_mut().enumerate().filter(|(index, _)| !shards.contains(index))
        {
            *shard = None;
        }
        Ok(())
    }

    /// Returns whether the directory retains all states.
    pub fn is_archive(&self) -> bool {
        let first = self.genesis.header.number;
        let oldest = self.oldest_state_block();
        self.dir.implied_state_retention(first, oldest, self.head.number) == u64::MAX
    }

    /// Returns the oldest block whose state every readable shard has.
    fn oldest_state_block(&self) -> u64 {
        let markers = self.shards.iter().flatten().filter_map(|shard| shard.marker().ok()?);
        markers.map(|marker| marker.oldest_block).max().unwrap_or(0)
    }
}

/// The state in the rebuilt shards, which are all at block `number`.
struct RebuiltStateReader<'a> {
    maintenance: &'a MaintenanceStore,
    number: u64,
}

impl RebuiltStateReader<'_> {
    fn shard(&self, hashed: &B256) -> &StateShard {
        let shards = &self.maintenance.rebuilt_shards;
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
        Ok(self.maintenance.chain.block_hash(number)?.unwrap_or_default())
    }
}
