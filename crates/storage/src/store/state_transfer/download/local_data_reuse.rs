//! Seeds a download from the member's local database, so that it fetches only missing data and
//! retains its history.
//!
//! The tables are copied locally and the segments are linked. The generation in use stays untouched
//! until the new one is verified.

use super::{StateDownload, StateDownloadCheckpoint, TransferStore};
use crate::{
    datadir::{self, disk_space},
    store::{
        compact::{copy_tables, total_table_bytes},
        state_transfer::{
            BLOCK_HASH_WINDOW, BlockNumberAndHash, DonorChainSummary, StateKeyCursor,
            StateTransferError, StateTransferPlan, StateTransferSource,
        },
    },
    tables::{ALL_SHARD_TABLES, CHAIN_TABLES},
};
use blockraft_primitives::{AppliedLogPosition, limits::LEADER_FREE_DISK_BYTES_MIN};

/// How much of its local database a member reuses in a state transfer, from least to most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StateTransferReuseLevel {
    /// No local data is reused: state and blocks come from the state transfer's source.
    Nothing,
    /// The local blocks are reused, and the state comes from the source.
    Blocks,
    /// The local blocks, state and history are reused. Only later blocks and their diffs come from
    /// the source.
    State,
}

/// The data that a download fetches, and the local data that it reuses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateDownloadPlan {
    /// How much of the local database is reused.
    pub local_data_reuse: StateTransferReuseLevel,
    /// Whether this store retains all blocks, and the source cannot supply the oldest of them.
    pub loses_oldest_blocks: bool,
    plan: StateTransferPlan,
    /// The last local block that is reused.
    last_reused: BlockNumberAndHash,
}

impl TransferStore<'_> {
    /// Plans a download that reuses as much of this store as `source` can continue, up to `limit`.
    /// If the state cannot be reused, it is fetched at block `base`, or at the source's oldest one
    /// above that.
    pub fn plan_download(
        &self,
        source: &mut dyn StateTransferSource,
        base: u64,
        limit: StateTransferReuseLevel,
    ) -> Result<StateDownloadPlan, StateTransferError> {
        let summary = source.fetch_summary()?;
        let genesis = self.store.genesis();
        let genesis = (genesis.header.number, genesis.hash());
        let base = source.fetch_block_id(base.max(summary.oldest_state))?;
        // Older blocks are fetched after the transfer.
        let first_block = base.0.saturating_sub(BLOCK_HASH_WINDOW).max(genesis.0 + 1);
        let plan = StateTransferPlan { first_block, ..StateTransferPlan::new(&summary, base) };
        let mut full_download = StateDownloadPlan {
            local_data_reuse: StateTransferReuseLevel::Nothing,
            loses_oldest_blocks: false,
            plan,
            last_reused: genesis,
        };
        let stored = self.store.database().chain.blocks.stored_range()?;
        let has_blocks = self.store.head_number() > genesis.0;
        // A store that retains all blocks is deleted only for a copy that reaches as far back.
        if self.store.retained_block_count() == u64::MAX && has_blocks && stored.start < first_block
        {
            if source.fetch_block_hash(stored.start)?.is_some() {
                full_download.plan.first_block = stored.start;
            } else {
                full_download.loses_oldest_blocks = true;
            }
        }
        if limit == StateTransferReuseLevel::Nothing {
            return Ok(full_download);
        }
        let Some(common) = self.last_common_block(source, &summary)? else {
            return Ok(full_download);
        };
        let is_in_both_histories =
            common.0 >= self.store.oldest_state_block().max(summary.oldest_state);
        // A new member skips the diffs below its history.
        if limit == StateTransferReuseLevel::State
            && is_in_both_histories
            && (common != genesis || base == genesis)
        {
            let plan =
                StateTransferPlan { base: common, first_block: common.0 + 1, keys: 0, ..plan };
            return Ok(StateDownloadPlan {
                local_data_reuse: StateTransferReuseLevel::State,
                loses_oldest_blocks: false,
                plan,
                last_reused: common,
            });
        }
        let last_reused = common.min(base);
        let is_retained =
            last_reused.0.saturating_add(self.store.retained_block_count()) >= first_block;
        if !is_retained || !stored.contains(&last_reused.0) || stored.start > first_block {
            return Ok(full_download);
        }
        let plan = StateTransferPlan { first_block: last_reused.0 + 1, ..plan };
        Ok(StateDownloadPlan {
            local_data_reuse: StateTransferReuseLevel::Blocks,
            loses_oldest_blocks: false,
            plan,
            last_reused,
        })
    }

    /// Starts a state download that reuses local data as planned, discarding any earlier one. An
    /// error from `check_cancelled` aborts the local copy.
    pub fn start_planned_download(
        &self,
        download_plan: StateDownloadPlan,
        check_cancelled: &dyn Fn() -> Result<(), StateTransferError>,
    ) -> Result<StateDownload, StateTransferError> {
        let StateDownloadPlan { local_data_reuse, plan, last_reused, .. } = download_plan;
        if local_data_reuse == StateTransferReuseLevel::Nothing {
            return Ok(self.start_download(plan)?);
        }
        self.discard_download()?;
        if let Err(error) =
            self.copy_to_next_generation(local_data_reuse, last_reused, check_cancelled)
        {
            // A partial copy would take the disk space that the log needs.
            self.discard_download()?;
            return Err(error);
        }
        let state =
            (local_data_reuse == StateTransferReuseLevel::Blocks).then_some(StateKeyCursor::START);
        let download = self.open_download(StateDownloadCheckpoint { plan, state, keys: 0 })?;
        if download.last_block()? != last_reused {
            download
                .chain
                .truncate(&download.chain_meta(last_reused, AppliedLogPosition::default()))?;
        }
        download.unwind_shards(last_reused)?;
        download.save_checkpoint()?;
        datadir::sync_dir(self.store.dir().root())?;
        Ok(download)
    }

    /// Bisects for the last block on this disk that the source has too. `None` if either side has
    /// pruned it.
    fn last_common_block(
        &self,
        source: &mut dyn StateTransferSource,
        summary: &DonorChainSummary,
    ) -> Result<Option<BlockNumberAndHash>, StateTransferError> {
        let database = self.store.database();
        let mut hashes = |number| {
            // A damaged block counts as pruned.
            let local = database.chain.block_hash(number).ok().flatten();
            Ok::<_, StateTransferError>(local.zip(source.fetch_block_hash(number)?))
        };
        let mut low = database.genesis.header.number;
        let mut high = self.store.persisted_head_number().min(summary.head);
        // The last block is tried first, because it is usually common. Pruned blocks lie below
        // common ones.
        let mut probe = high;
        while low < high {
            match hashes(probe)? {
                Some((local, remote)) if local != remote => high = probe - 1,
                _ => low = probe,
            }
            probe = high - (high - low) / 2;
        }
        Ok(hashes(low)?.filter(|(local, remote)| local == remote).map(|(hash, _)| (low, hash)))
    }

    /// Copies the chain, and for [`StateTransferReuseLevel::State`] the shards, from one consistent
    /// snapshot of the disk.
    fn copy_to_next_generation(
        &self,
        reuse: StateTransferReuseLevel,
        last_reused: BlockNumberAndHash,
        check_cancelled: &dyn Fn() -> Result<(), StateTransferError>,
    ) -> Result<(), StateTransferError> {
        let (number, hash) = last_reused;
        let database = self.store.database();
        let next = self.store.next_generation();
        let writer = database.lock_for_write()?;
        let has_states = reuse == StateTransferReuseLevel::State;
        if database.chain.block_hash(number)? != Some(hash)
            || (has_states && number < database.oldest_state_block())
        {
            return Err(StateTransferError::Unavailable(
                "this member's chain changed during the state transfer".to_owned(),
            ));
        }
        next.create()?;
        let chain = database.chain.blocks.link_files(&next.chain_folder())?;
        let mut copies = vec![(chain, next.chain_folder(), CHAIN_TABLES)];
        for (index, shard) in database.shards.iter().enumerate().filter(|_| has_states) {
            copies.push((shard.env().begin_read()?, next.shard_folder(index), ALL_SHARD_TABLES));
        }
        drop(writer);
        let sizes = copies.iter().map(|(read_tx, _, tables)| total_table_bytes(read_tx, tables));
        disk_space::require_free_space(
            &next.root,
            sizes.sum::<Result<u64, _>>()? + 2 * LEADER_FREE_DISK_BYTES_MIN,
        )?;
        for (read_tx, path, tables) in copies {
            copy_tables(&read_tx, &path, tables, database.options, check_cancelled)?;
        }
        Ok(datadir::sync_dir(&next.root)?)
    }
}
