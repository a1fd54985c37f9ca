//! Seeds a download from the member's local database, so that it fetches only missing data and
//! retains its history.
//!
//! The tables are copied locally and the segments are linked. The generation in use stays untouched
//! until the new one is verified.

use super::{Cursor, Download};
use crate::{
    Store,
    datadir::{self, disk},
    store::{
        compact::{copy_tables, table_bytes},
        transfer::{BLOCK_HASH_WINDOW, BlockId, Plan, Source, StateCursor, Summary, TransferError},
    },
    tables::{ALL_SHARD_TABLES, CHAIN_TABLES},
};
use blockraft_primitives::{AppliedPosition, limits::LEADER_DISK_BYTES_MIN};

/// How much of its local database a member reuses in a state transfer, from least to most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reuse {
    /// State and blocks come from the source.
    Nothing,
    /// The local blocks are reused, and the state comes from the source.
    Blocks,
    /// The local blocks, state and history are reused. Only later blocks and their diffs come from
    /// the source.
    State,
}

/// The data that a download fetches, and the local data that it reuses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DownloadPlan {
    /// How much of the local database is reused.
    pub reuse: Reuse,
    /// Whether this store retains all blocks, and the source cannot supply the oldest of them.
    pub shortens_chain: bool,
    plan: Plan,
    /// The last local block that is reused.
    kept: BlockId,
}

impl Store {
    /// Plans a download that reuses as much of this store as `source` can continue, up to `limit`.
    /// If the state cannot be reused, it is fetched at block `base`, or at the source's oldest one
    /// above that.
    pub fn plan_download(
        &self,
        source: &mut dyn Source,
        base: u64,
        limit: Reuse,
    ) -> Result<DownloadPlan, TransferError> {
        let summary = source.summary()?;
        let genesis = self.genesis();
        let genesis = (genesis.header.number, genesis.hash());
        let base = source.block_id(base.max(summary.oldest_state))?;
        // Older blocks are fetched after the transfer.
        let first_block = base.0.saturating_sub(BLOCK_HASH_WINDOW).max(genesis.0 + 1);
        let plan = Plan { first_block, ..Plan::new(&summary, base) };
        let mut full_download =
            DownloadPlan { reuse: Reuse::Nothing, shortens_chain: false, plan, kept: genesis };
        let stored = self.database().chain.blocks.range()?;
        let has_blocks = self.head_number() > genesis.0;
        // A store that retains all blocks is deleted only for a copy that reaches as far back.
        if self.blocks_kept() == u64::MAX && has_blocks && stored.start < first_block {
            if source.block_hash(stored.start)?.is_some() {
                full_download.plan.first_block = stored.start;
            } else {
                full_download.shortens_chain = true;
            }
        }
        if limit == Reuse::Nothing {
            return Ok(full_download);
        }
        let Some(common) = self.last_common_block(source, &summary)? else {
            return Ok(full_download);
        };
        let is_in_both_histories = common.0 >= self.oldest_state().max(summary.oldest_state);
        // A new member skips the diffs below its history.
        if limit == Reuse::State && is_in_both_histories && (common != genesis || base == genesis) {
            let plan = Plan { base: common, first_block: common.0 + 1, keys: 0, ..plan };
            return Ok(DownloadPlan {
                reuse: Reuse::State,
                shortens_chain: false,
                plan,
                kept: common,
            });
        }
        let kept = common.min(base);
        let is_retained = kept.0.saturating_add(self.blocks_kept()) >= first_block;
        if !is_retained || !stored.contains(&kept.0) || stored.start > first_block {
            return Ok(full_download);
        }
        let plan = Plan { first_block: kept.0 + 1, ..plan };
        Ok(DownloadPlan { reuse: Reuse::Blocks, shortens_chain: false, plan, kept })
    }

    /// Starts a planned download, discarding any earlier one. An error from `check_cancelled`
    /// aborts the local copy.
    pub fn begin_planned_download(
        &self,
        download_plan: DownloadPlan,
        check_cancelled: &dyn Fn() -> Result<(), TransferError>,
    ) -> Result<Download, TransferError> {
        let DownloadPlan { reuse, plan, kept, .. } = download_plan;
        if reuse == Reuse::Nothing {
            return Ok(self.begin_download(plan)?);
        }
        self.discard_download()?;
        if let Err(error) = self.copy_to_next_generation(reuse, kept, check_cancelled) {
            // A partial copy would take the disk space that the log needs.
            self.discard_download()?;
            return Err(error);
        }
        let state = (reuse == Reuse::Blocks).then_some(StateCursor::START);
        let download = self.open_download(Cursor { plan, state, keys: 0 })?;
        if download.last_block()? != kept {
            download.chain.truncate(&[], None, &download.meta(kept, AppliedPosition::default()))?;
        }
        download.unwind_shards(kept)?;
        download.save_cursor()?;
        datadir::sync_dir(self.dir().root())?;
        Ok(download)
    }

    /// Bisects for the last block on this disk that the source has too. `None` if either side has
    /// pruned it.
    fn last_common_block(
        &self,
        source: &mut dyn Source,
        summary: &Summary,
    ) -> Result<Option<BlockId>, TransferError> {
        let database = self.database();
        let mut hashes = |number| {
            // A damaged block counts as pruned.
            let local = database.chain.hash(number).ok().flatten();
            Ok::<_, TransferError>(local.zip(source.block_hash(number)?))
        };
        let mut low = database.genesis.header.number;
        let mut high = self.persisted_head().min(summary.head);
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

    /// Copies the chain, and for [`Reuse::State`] the shards, from one consistent snapshot of the
    /// disk.
    fn copy_to_next_generation(
        &self,
        reuse: Reuse,
        last_reused: BlockId,
        check_cancelled: &dyn Fn() -> Result<(), TransferError>,
    ) -> Result<(), TransferError> {
        let (number, hash) = last_reused;
        let database = self.database();
        let next = self.next_generation();
        let writer = database.writer.lock();
        let has_states = reuse == Reuse::State;
        if database.chain.hash(number)? != Some(hash)
            || (has_states && number < database.oldest_state())
        {
            return Err(TransferError::Unavailable(
                "this member's chain changed during the state transfer".to_owned(),
            ));
        }
        next.create()?;
        let chain = database.chain.blocks.link_files(&next.chain())?;
        let mut copies = vec![(chain, next.chain(), CHAIN_TABLES)];
        for (index, shard) in database.shards.iter().enumerate().filter(|_| has_states) {
            copies.push((shard.env().read()?, next.shard(index), ALL_SHARD_TABLES));
        }
        drop(writer);
        let sizes = copies.iter().map(|(read_tx, _, tables)| table_bytes(read_tx, tables));
        disk::require(&next.root, sizes.sum::<Result<u64, _>>()? + 2 * LEADER_DISK_BYTES_MIN)?;
        for (read_tx, path, tables) in copies {
            copy_tables(&read_tx, &path, tables, database.options, check_cancelled)?;
        }
        Ok(datadir::sync_dir(&next.root)?)
    }
}
