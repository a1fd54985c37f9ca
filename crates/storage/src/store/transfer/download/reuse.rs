//! Seeds a download from the member's own database, so that it fetches only missing data and keeps
//! its history.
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

/// The part of its own database that a member keeps in a download, from least to most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reuse {
    /// State and blocks come from the source.
    Nothing,
    /// The blocks are kept, and the state comes from the source.
    Blocks,
    /// Blocks, state and history are kept. Only later blocks and their diffs come from the source.
    State,
}

/// The extent of a download, and the part of this store that it starts from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DownloadPlan {
    /// The part that is kept.
    pub reuse: Reuse,
    /// Whether this store keeps all blocks, and the source cannot supply the oldest of them.
    pub shortens_chain: bool,
    plan: Plan,
    /// The last block that is kept.
    kept: BlockId,
}

impl Store {
    /// Plans a download that keeps as much of this store as `source` can continue, up to `limit`.
    /// If the state cannot be kept, it is fetched at block `base`, or at the source's oldest one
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
        let mut whole =
            DownloadPlan { reuse: Reuse::Nothing, shortens_chain: false, plan, kept: genesis };
        let stored = self.database().chain.blocks.range()?;
        let has_blocks = self.head_number() > genesis.0;
        // A store that keeps all blocks is deleted only for a copy that reaches as far back.
        if self.blocks_kept() == u64::MAX && has_blocks && stored.start < first_block {
            if source.block_hash(stored.start)?.is_some() {
                whole.plan.first_block = stored.start;
            } else {
                whole.shortens_chain = true;
            }
        }
        if limit == Reuse::Nothing {
            return Ok(whole);
        }
        let Some(common) = self.last_common_block(source, &summary)? else { return Ok(whole) };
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
            return Ok(whole);
        }
        let plan = Plan { first_block: kept.0 + 1, ..plan };
        Ok(DownloadPlan { reuse: Reuse::Blocks, shortens_chain: false, plan, kept })
    }

    /// Begins a planned download, in the place of an earlier one. An error of `proceed` interrupts
    /// the local copy.
    pub fn begin_planned_download(
        &self,
        DownloadPlan { reuse, plan, kept, .. }: DownloadPlan,
        proceed: &dyn Fn() -> Result<(), TransferError>,
    ) -> Result<Download, TransferError> {
        if reuse == Reuse::Nothing {
            return Ok(self.begin_download(plan)?);
        }
        self.discard_download()?;
        if let Err(error) = self.copy_to_next_generation(reuse, kept, proceed) {
            // A partial copy would take the room that the log needs.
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
            let own = database.chain.hash(number).ok().flatten();
            Ok::<_, TransferError>(own.zip(source.block_hash(number)?))
        };
        let mut low = database.genesis.header.number;
        let mut high = self.persisted_head().min(summary.head);
        // The last block is tried first, because it is usually common. Pruned blocks lie below
        // common ones.
        let mut probe = high;
        while low < high {
            match hashes(probe)? {
                Some((own, theirs)) if own != theirs => high = probe - 1,
                _ => low = probe,
            }
            probe = high - (high - low) / 2;
        }
        Ok(hashes(low)?.filter(|(own, theirs)| own == theirs).map(|(hash, _)| (low, hash)))
    }

    /// Copies the chain, and for [`Reuse::State`] the shards, as they are on disk at one moment.
    fn copy_to_next_generation(
        &self,
        reuse: Reuse,
        (number, hash): BlockId,
        proceed: &dyn Fn() -> Result<(), TransferError>,
    ) -> Result<(), TransferError> {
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
        let sizes = copies.iter().map(|(read, _, tables)| table_bytes(read, tables));
        disk::require(&next.root, sizes.sum::<Result<u64, _>>()? + 2 * LEADER_DISK_BYTES_MIN)?;
        for (read, path, tables) in copies {
            copy_tables(&read, &path, tables, database.options, proceed)?;
        }
        Ok(datadir::sync_dir(&next.root)?)
    }
}
