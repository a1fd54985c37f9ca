//! The store's operations on ranges of blocks: retention, searches, backfill from other members,
//! repair, and background maintenance.

use super::{
    Store,
    database::GenerationDatabase,
    state_transfer::{StateTransferPart, backup::BackupPartSequence},
};
use crate::{
    BlockRecordFetcher, BlockScrubCursor, BlockSearchOrder, DataCorruptionReport,
    EncodedBlockRecord, EventLogMatcher, EventLogQuery, MaintenanceStore, MatchingBlockIterator,
    MatchingBlockLogs, PartialBlock, SegmentSealPolicy, StorageError, TransactionSelector,
    chain::block_search::BlockSearchCriteria,
};
use alloy_primitives::{Address, B256};
use blockraft_primitives::SealedBlock;
use std::{
    collections::BTreeMap,
    ops::Range,
    path::Path,
    sync::{Arc, atomic::Ordering},
};

/// Number of ancestor blocks whose hashes the EVM can read.
const BLOCK_HASH_WINDOW: u64 = 256;

impl Store {
    /// Returns the first block of the contiguous range that is served to clients. It is the genesis
    /// block if no block is missing. The genesis block itself is always retained.
    pub fn first_available_block(&self) -> Result<u64, StorageError> {
        let database = self.database();
        let first =
            database.chain.blocks.stored_range()?.start.max(database.first_retained_block());
        Ok(if first > database.genesis.header.number + 1 {
            first
        } else {
            database.genesis.header.number
        })
    }

    /// Returns the configured number of most recent blocks to retain; `u64::MAX` means all.
    pub fn retained_block_count(&self) -> u64 {
        self.database().options.retained_blocks
    }

    /// Returns the header and the selected transactions of a block; `None` above the head. For a
    /// block in a segment file, the cost follows the selection and not the size of the block.
    ///
    /// # Errors
    /// [`StorageError::BlockPruned`] below [`Self::first_available_block`].
    pub fn partial_block(
        &self,
        number: u64,
        selector: TransactionSelector<'_>,
    ) -> Result<Option<PartialBlock>, StorageError> {
        let database = self.database();
        database.ensure_block_retained(number)?;
        if !database.is_visible(number) {
            return Ok(None);
        }
        let recent = database.recent_blocks.read().block(number).cloned();
        match recent {
            Some(block) => Ok(Some(PartialBlock::from_block(&block, selector))),
            None => database.chain.blocks.excerpt(number, selector),
        }
    }

    /// Returns the header and the matching logs of a block; `None` above the head.
    ///
    /// # Errors
    /// [`StorageError::BlockPruned`] below [`Self::first_available_block`].
    pub fn matching_logs(
        &self,
        number: u64,
        matcher: &EventLogMatcher,
    ) -> Result<Option<MatchingBlockLogs>, StorageError> {
        let database = self.database();
        database.ensure_block_retained(number)?;
        if !database.is_visible(number) {
            return Ok(None);
        }
        let recent = database.recent_blocks.read().block(number).cloned();
        match recent {
            Some(block) => Ok(Some(matcher.logs_in_block(&block))),
            None => database.chain.blocks.matching_logs(number, matcher),
        }
    }

    /// Counts the matching logs of a block up to `count_max`, to estimate the cost of a search. It
    /// decodes and hashes nothing, and may not notice a damaged block.
    pub fn count_matching_logs(
        &self,
        number: u64,
        matcher: &EventLogMatcher,
        count_max: usize,
    ) -> Result<usize, StorageError> {
        let database = self.database();
        let recent = database.recent_blocks.read().block(number).cloned();
        match recent {
            Some(block) => Ok(matcher.matches_in_block(&block).take(count_max).count()),
            None => database.chain.blocks.count_matching_logs(number, matcher, count_max),
        }
    }

    /// Returns the block and the index of a transaction if that block is in memory. It never reads
    /// the disk.
    pub fn recent_transaction(&self, hash: &B256) -> Option<(Arc<SealedBlock>, usize)> {
        let database = self.database();
        let recent = database.recent_blocks.read();
        let location = recent.transaction_location(hash)?;
        let block = recent.block(location.block)?.clone();
        drop(recent);
        database.is_visible(location.block).then_some((block, location.index))
    }

    /// Returns whether the applied data that is not on disk yet consists only of empty blocks, of
    /// which there is at least one.
    pub fn has_only_empty_blocks_queued(&self) -> bool {
        let database = self.database();
        let live = database.live_state.read();
        !live.unpersisted_steps.is_empty()
            && live.unpersisted_steps.iter().all(|step| {
                step.block.as_ref().is_some_and(|committed| committed.block.transactions.is_empty())
                    && step.pool_changes.is_empty()
                    && step.settings.is_none()
                    && step.dev_chain_state.is_none()
            })
    }

    /// Writes a backlog of empty blocks, which the node would postpone for many seconds. After a
    /// failure the blocks stay queued, and the next regular write reports the error.
    pub fn persist_queued_empty_blocks(&self) {
        if self.has_only_empty_blocks_queued() {
            let _ = self.persist_blocks();
        }
    }

    /// Returns the name and the estimated bytes of each cache of blocks and of their index, and of
    /// the state's buffered rows.
    pub fn cache_sizes(&self) -> Vec<(&'static str, usize)> {
        let database = self.database();
        let mut sizes = database.chain.blocks.cache_sizes();
        sizes.push(("recent_blocks", database.recent_blocks.read().memory_bytes()));
        let buffers = database.buffer_usage();
        sizes.push(("state_rows", buffers.row_bytes + buffers.held_bytes));
        sizes
    }

    /// Searches for the blocks with logs that match `query`, in ascending order. The result may
    /// include blocks in which different logs match different parts of the query.
    ///
    /// # Errors
    /// [`StorageError::BlockPruned`] if the range has pruned blocks.
    pub fn blocks_with_logs(
        &self,
        query: &EventLogQuery,
    ) -> Result<MatchingBlockIterator, StorageError> {
        let number = query.from_block.max(self.genesis().header.number + 1);
        let first = self.first_available_block()?;
        if number < first && number <= query.to_block {
            return Err(StorageError::BlockPruned { number, first });
        }
        self.search_blocks(
            BlockSearchCriteria::Logs(query),
            query.from_block..query.to_block.saturating_add(1),
            BlockSearchOrder::Ascending,
        )
    }

    /// Searches the retained blocks of a range for those in which an account sends or receives a
    /// transaction, is created, emits a log, or is changed by code.
    pub fn blocks_with_account(
        &self,
        address: Address,
        blocks: Range<u64>,
        order: BlockSearchOrder,
    ) -> Result<MatchingBlockIterator, StorageError> {
        self.search_blocks(BlockSearchCriteria::Account(address), blocks, order)
    }

    /// Searches the retained blocks of a range for those with a transaction from an account, in
    /// ascending order.
    pub fn blocks_with_sender(
        &self,
        address: Address,
        blocks: Range<u64>,
    ) -> Result<MatchingBlockIterator, StorageError> {
        self.search_blocks(
            BlockSearchCriteria::Sender(address),
            blocks,
            BlockSearchOrder::Ascending,
        )
    }

    /// Returns consecutive blocks on disk from the start of a range: as many as fit into
    /// `bytes_max`, but at least one. The result ends early at the last block on disk and before a
    /// damaged one.
    ///
    /// # Errors
    /// The first block is pruned or damaged.
    pub fn block_records(
        &self,
        blocks: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<EncodedBlockRecord>, StorageError> {
        self.database().chain.blocks.read_records(blocks, bytes_max)
    }

    /// Returns the range of old blocks that this store should retain but lacks, because it joined
    /// the cluster without them or used to have a shorter retention.
    pub fn missing_blocks(&self) -> Result<Range<u64>, StorageError> {
        self.database().missing_blocks()
    }

    /// Returns whether old blocks are missing that other members may still supply.
    pub fn is_backfill_pending(&self) -> bool {
        self.database().is_backfill_pending()
    }

    /// Records that no member supplies [`Self::missing_blocks`]: until a restart they count as
    /// pruned.
    pub fn abandon_backfill(&self) {
        self.database().chain.blocks.are_older_blocks_unavailable.store(true, Ordering::Relaxed);
    }

    /// Writes consecutive blocks that end where [`Self::missing_blocks`] ends, as one segment.
    ///
    /// # Errors
    /// [`StorageError::Corrupt`] unless they are the ancestors of the first stored block.
    pub fn backfill_blocks(&self, records: &[EncodedBlockRecord]) -> Result<(), StorageError> {
        self.database().chain.blocks.prepend_records(records)
    }

    /// Performs one step of background maintenance on the stored blocks: it prunes, seals, indexes
    /// or merges for a fraction of a second. Returns whether there was any work. After an error
    /// nothing is lost, and the call may be repeated.
    pub fn maintain_blocks(&self, sealing: SegmentSealPolicy) -> Result<bool, StorageError> {
        let database = self.database();
        // A state transfer or a backup may be reading the oldest blocks.
        let is_held = database.history_hold_count.load(Ordering::Acquire) > 0;
        database
            .chain
            .blocks
            .maintenance_step(sealing, if is_held { 0 } else { database.first_block_to_store() })
    }

    /// Verifies the next few megabytes of blocks or index on disk and appends any corruption to
    /// `damage`. Returns `false` at the end. [`Self::repair_blocks`] repairs damaged blocks, and
    /// [`Self::maintain_blocks`] rebuilds the index.
    pub fn scrub_blocks(
        &self,
        cursor: &mut BlockScrubCursor,
        damage: &mut Vec<DataCorruptionReport>,
    ) -> Result<bool, StorageError> {
        self.database().chain.blocks.scrub_step(cursor, damage)
    }

    /// Returns the number of blocks that reads and background integrity checks have found damaged
    /// and that are not repaired yet.
    pub fn damaged_block_count(&self) -> usize {
        self.database().chain.blocks.damaged_count()
    }

    /// Replaces the damaged blocks that `source` has intact copies of, and returns their number. A
    /// copy must have the hash that this chain has for it.
    pub fn repair_blocks(&self, source: &mut BlockRecordFetcher<'_>) -> Result<u64, StorageError> {
        self.database().chain.blocks.repair_damaged(source)
    }

    fn search_blocks(
        &self,
        wanted: BlockSearchCriteria<'_>,
        blocks: Range<u64>,
        order: BlockSearchOrder,
    ) -> Result<MatchingBlockIterator, StorageError> {
        let database = self.database();
        // Read memory first: a block is evicted only after it is on disk, so none is missed.
        let (head, queued) = {
            let live = database.live_state.read();
            (
                live.head.number,
                live.unpersisted_steps.iter().filter_map(|step| step.block.clone()).collect(),
            )
        };
        let blocks = blocks.start.max(self.first_available_block()?)..blocks.end.min(head + 1);
        Ok(MatchingBlockIterator::new(database.chain.blocks.clone(), wanted, blocks, order, queued))
    }
}

impl MaintenanceStore {
    /// Verifies all blocks and the whole index, and returns the corruption found. `progress`
    /// receives the next block number.
    pub fn scrub_blocks(
        &self,
        progress: impl Fn(u64),
    ) -> Result<Vec<DataCorruptionReport>, StorageError> {
        let mut cursor = BlockScrubCursor::default();
        let mut damage = Vec::new();
        while self.chain.blocks.scrub_step(&mut cursor, &mut damage)? {
            progress(cursor.next_block);
        }
        Ok(damage)
    }

    /// Repairs the damage that [`Self::scrub_blocks`] found: fetches blocks from `source` and
    /// rebuilds the index from the blocks. Returns the number of repaired blocks.
    pub fn repair_blocks(&self, source: &mut BlockRecordFetcher<'_>) -> Result<u64, StorageError> {
        let repaired = self.chain.blocks.repair_damaged(source)?;
        while self.chain.blocks.maintenance_step(SegmentSealPolicy::FullSegments, 0)? {}
        Ok(repaired)
    }

    /// Repairs damaged blocks like [`Self::repair_blocks`], with the copies in a backup. A snapshot
    /// file of an earlier release supplies no blocks.
    pub fn repair_blocks_from_backup(&self, backup: &Path) -> Result<u64, StorageError> {
        let mut backup = BackupPartSequence::open(backup)?;
        let mut copies = BTreeMap::new();
        while let Some(part) =
            backup.as_mut().map(BackupPartSequence::read_part).transpose()?.flatten()
        {
            if let StateTransferPart::Blocks(range) = part {
                let records = EncodedBlockRecord::decode_all(&range.records)?.into_iter();
                let needed = records.filter(|record| self.chain.blocks.is_damaged(record.number()));
                copies.extend(needed.map(|record| (record.number(), record)));
            }
        }
        self.repair_blocks(&mut |blocks: Range<u64>| {
            copies.remove(&blocks.start).into_iter().collect()
        })
    }
}

impl GenerationDatabase {
    pub(super) fn is_backfill_pending(&self) -> bool {
        !self.chain.blocks.are_older_blocks_unavailable.load(Ordering::Relaxed)
            && self.missing_blocks().is_ok_and(|missing| !missing.is_empty())
    }

    fn missing_blocks(&self) -> Result<Range<u64>, StorageError> {
        let end = self.chain.blocks.stored_range()?.start;
        Ok(self.first_block_to_store().clamp(self.genesis.header.number + 1, end)..end)
    }

    /// Fails for a block that is older than the configured retention. Its segment may still be on
    /// disk, but clients should see one consistent limit.
    pub(super) fn ensure_block_retained(&self, number: u64) -> Result<(), StorageError> {
        let first = self.first_retained_block();
        if (self.genesis.header.number + 1..first).contains(&number) {
            return Err(StorageError::BlockPruned { number, first });
        }
        Ok(())
    }

    /// Returns the lowest block within the configured retention. A block whose state is retained is
    /// always included, because the chain can be unwound to it.
    fn first_retained_block(&self) -> u64 {
        if self.options.retained_blocks == u64::MAX {
            return 0;
        }
        let end = self.live_state.read().head.number + 1;
        end.saturating_sub(self.options.retained_blocks).min(self.oldest_state_block())
    }

    /// Returns the lowest block that must stay on disk, including the ancestors that `BLOCKHASH`
    /// can read.
    fn first_block_to_store(&self) -> u64 {
        self.first_retained_block().saturating_sub(BLOCK_HASH_WINDOW)
    }
}
