//! Builds the state of a download whose blocks end before its base, by executing them.

use super::StateDownload;
use crate::{
    StorageError,
    datadir::{DataFolderKind, clear_folder},
    state::shard::StateShard,
    store::{
        block_reexecution::{ReexecuteBlockFn, reexecute_blocks},
        genesis::write_genesis_state,
    },
};

impl StateDownload {
    /// Replaces the downloaded state with that of the last block. The download must have every
    /// block since the genesis, and cannot be resumed afterwards.
    pub(crate) fn replace_state_by_execution<E: From<StorageError>>(
        &mut self,
        execute: &mut ReexecuteBlockFn<'_, E>,
    ) -> Result<(), E> {
        let options = self.store.inner.options;
        let count = self.shards.len();
        self.shards.clear();
        for index in 0..count {
            clear_folder(&self.generation.shard_folder(index), DataFolderKind::MdbxEnv)?;
        }

        let (genesis, _) = self.store.dir().read_verified_genesis(self.checkpoint.plan.genesis)?;
        write_genesis_state(&self.generation, &genesis, 0..count, options)?;
        for index in 0..count {
            let folder = self.generation.shard_folder(index);
            self.shards.push(Some(StateShard::open(&folder, index, count, options)?));
        }

        let first = genesis.header.number;
        let last = self.last_block()?.0;
        let oldest_state = last.saturating_sub(options.state_history_blocks).max(first);
        reexecute_blocks(&self.chain, &self.shards, first + 1..=last, oldest_state, execute)?;
        Ok(self.shards.iter().flatten().try_for_each(|shard| shard.env().sync())?)
    }
}
