//! Rebuilds shards from the genesis by re-executing the stored blocks, for a member that has
//! neither a peer nor a backup.

use super::Maintenance;
use crate::{
    StorageError,
    state::shard::{Marker, Shard, hash_address, hash_slot, shard_of},
    store::hashed_diffs::HashedDiffs,
};
use alloy_primitives::{Address, B256, Bytes, KECCAK256_EMPTY, U256};
use blockraft_primitives::{Account, SealedBlock, Settings, StateDiff, StateError, StateReader};

/// Executes a block on the state of its parent.
type Executor<'a, E> =
    dyn FnMut(&Settings, &SealedBlock, &dyn StateReader) -> Result<StateDiff, E> + 'a;

impl Maintenance {
    /// Rebuilds `shards` like [`Self::rebuild`], by re-executing all blocks up to the chain's head.
    /// It needs disk space for the whole state, regardless of which `shards` are requested.
    pub fn rebuild_by_replay<E: From<StorageError>>(
        &mut self,
        shards: &[usize],
        execute: &mut Executor<'_, E>,
    ) -> Result<(), E> {
        let first = self.genesis.header.number + 1;
        if first <= self.head.number {
            // Fail early if old blocks are pruned.
            self.chain.header(first)?;
        }
        let settings = Settings::new(&self.genesis, self.chain.settings()?);
        let settings =
            settings.map_err(|error| StorageError::corrupt("settings", error.to_string()))?;
        let markers = self.shards.iter().flatten().filter_map(|shard| shard.marker().ok()?);
        let oldest = markers.map(|marker| marker.oldest).max().unwrap_or(0);
        self.rebuild(&(0..self.shards.len()).collect::<Vec<_>>(), None)?;
        for number in first..=self.head.number {
            let missing = || StorageError::corrupt(format!("block {number}"), "missing");
            let block = self.chain.blocks.block(number)?.ok_or_else(missing)?;
            let diff =
                execute(&settings, &block, &Rebuilt { maintenance: self, number: number - 1 })?;
            let hashed = HashedDiffs::new(vec![(number, &diff)]);
            let marker = Marker { number, hash: block.hash(), oldest: oldest.min(number - 1) };
            for (shard, mut work) in
                self.rebuilt.iter().flatten().zip(hashed.divide(self.shards.len()))
            {
                work.sort();
                shard.write(&work.changes, &work.codes, marker)?;
            }
        }
        for (_, shard) in
            self.rebuilt.iter_mut().enumerate().filter(|(index, _)| !shards.contains(index))
        {
            *shard = None;
        }
        Ok(())
    }
}

/// The state in the rebuilt shards, which are all at block `number`.
struct Rebuilt<'a> {
    maintenance: &'a Maintenance,
    number: u64,
}

impl Rebuilt<'_> {
    fn shard(&self, hashed: &B256) -> &Shard {
        let shards = &self.maintenance.rebuilt;
        shards[shard_of(hashed, shards.len())].as_ref().expect("a replay rebuilds all shards")
    }
}

impl StateReader for Rebuilt<'_> {
    fn account(&self, address: Address) -> Result<Option<Account>, StateError> {
        let hashed = hash_address(&address);
        self.shard(&hashed).account_at(&hashed, self.number)
    }

    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateError> {
        let hashed = hash_address(&address);
        self.shard(&hashed).slot_at(&hashed, &hash_slot(slot), self.number)
    }

    fn has_storage(&self, address: Address) -> Result<bool, StateError> {
        let hashed = hash_address(&address);
        self.shard(&hashed).has_storage_at(&hashed, self.number)
    }

    fn code(&self, hash: B256) -> Result<Bytes, StateError> {
        if hash.is_zero() || hash == KECCAK256_EMPTY {
            return Ok(Bytes::new());
        }
        let missing = || StorageError::corrupt(format!("code {hash}"), "missing");
        Ok(self.shard(&hash).code(&hash)?.ok_or_else(missing)?)
    }

    fn block_hash(&self, number: u64) -> Result<B256, StateError> {
        if number > self.number {
            return Ok(B256::ZERO);
        }
        Ok(self.maintenance.chain.hash(number)?.unwrap_or_default())
    }
}
