//! Rebuilds shards from the genesis by re-executing the stored blocks, for a member that has
//! neither a peer nor a backup.

use super::MaintenanceStore;
use crate::{StorageError, store::block_reexecution::reexecute_blocks};
use blockraft_primitives::{ReplicatedSettings, SealedBlock, StateDiff, StateReader};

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
        reexecute_blocks(
            &self.chain,
            &self.rebuilt_shards,
            first..=self.head.number,
            oldest,
            &mut |block, state| execute(&settings, block, state),
        )?;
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
