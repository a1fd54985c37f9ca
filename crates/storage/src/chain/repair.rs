//! Finding damage in stored blocks and in their index, and replacing damaged blocks with another
//! member's.

use super::{
    block_index::SearchIndexRun,
    block_location_catalog::{self, StoredBlockRanges},
    block_record::{self, EncodedBlockRecord, StoredBlockPart},
    blocks::{self, BlockLocation, BlockStore},
    index_keys::UNINDEXED_KEY,
    maintenance::put_access_lists,
    segment_file::SegmentReader,
};
use crate::{
    DataCorruptionReport, StorageError, TableStats,
    datadir::MDBX_DATA_FILE,
    tables::{BLOCKS, SEGMENTS},
};
use std::{collections::VecDeque, ops::Range, sync::atomic::Ordering};

/// Maximum number of blocks that one step of the background integrity check (scrub) reads.
const SCRUB_STEP_BLOCKS_MAX: u64 = 1024;
/// The number of block bytes after which one step of the background integrity check (scrub) stops.
const SCRUB_STEP_BYTES_MAX: usize = 4 << 20;
/// Maximum number of index pages that one step of the background integrity check (scrub) reads.
const SCRUB_STEP_PAGES_MAX: u64 = 1024;
/// The name of the block index in reports of damage and of sizes.
const INDEX_TABLE_NAME: &str = "index";

/// The position of a background integrity check (scrub) in the stored blocks and their index. The
/// default value starts a new scrub.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlockScrubCursor {
    /// The number of the next block to verify.
    pub next_block: u64,
    /// The position in the index, once all blocks are verified: a block in the range of the current
    /// run, and that run's next page.
    next_index_page: Option<(u64, u64)>,
}

/// A callback that requests consecutive blocks from other members, from the start of a range. It
/// returns an empty list if no member has them.
pub type BlockRecordFetcher<'a> = dyn FnMut(Range<u64>) -> Vec<EncodedBlockRecord> + 'a;

impl BlockStore {
    /// Verifies the next stored blocks or index pages. See [`crate::Store::scrub_blocks`].
    pub(crate) fn scrub_step(
        &self,
        cursor: &mut BlockScrubCursor,
        damage: &mut Vec<DataCorruptionReport>,
    ) -> Result<bool, StorageError> {
        let Some((block, page)) = cursor.next_index_page else {
            let genesis = self.genesis_number()?;
            let stored = self.stored_range()?;
            let start = if cursor.next_block <= genesis {
                genesis
            } else {
                cursor.next_block.max(stored.start)
            };
            let end = if start == genesis {
                start + 1
            } else {
                stored.end.min(start + SCRUB_STEP_BLOCKS_MAX)
            };
            cursor.next_block = self.scrub_blocks(start..end, damage);
            if cursor.next_block >= stored.end {
                cursor.next_index_page = Some((0, 0));
            }
            return Ok(true);
        };
        let runs = self.index.runs();
        let Some(run) = runs.iter().find(|run| run.catalog_entry.blocks.end > block) else {
            damage.extend(
                self.index
                    .last_missing_range()
                    .map(|blocks| index_damage(&blocks, "it is missing")),
            );
            return Ok(false);
        };
        let is_done = run.read(|run| {
            (page..run.page_count().min(page + SCRUB_STEP_PAGES_MAX))
                .try_for_each(|page| run.read_page(page).map(drop))?;
            Ok(page + SCRUB_STEP_PAGES_MAX >= run.page_count())
        });
        damage.extend(run.damage().map(|problem| index_damage(&run.catalog_entry.blocks, problem)));
        cursor.next_index_page = Some(match is_done {
            Ok(false) if run.damage().is_none() => (block, page + SCRUB_STEP_PAGES_MAX),
            _ => (run.catalog_entry.blocks.end, 0),
        });
        Ok(true)
    }

    /// Runs a quick integrity check. It verifies the blocks in the table and at least the last
    /// thousand blocks, and that every file opens.
    pub(crate) fn quick_check(&self) -> Result<Vec<DataCorruptionReport>, StorageError> {
        let extent = StoredBlockRanges::read(&self.env.begin_read()?)?;
        let mut damage = Vec::new();
        let reader = SegmentReader::new(self.segments.folder());
        let mut next =
            extent.sealed.min(extent.end.saturating_sub(SCRUB_STEP_BLOCKS_MAX)).max(extent.first);
        for segment in block_location_catalog::read_segment_entries(&self.env.begin_read()?, 0)? {
            if let Err(error) = reader.verify_size(segment.id, segment.bytes) {
                self.mark_damaged(segment.blocks.start);
                damage.push(block_damage(SEGMENTS.name, segment.blocks.start, error.to_string()));
            }
        }
        while next < extent.end {
            next = self.scrub_blocks(next..extent.end, &mut damage);
        }
        for run in self.index.runs() {
            damage.extend(
                run.damage().map(|problem| index_damage(&run.catalog_entry.blocks, problem)),
            );
        }
        damage.extend(
            self.index.last_missing_range().map(|blocks| index_damage(&blocks, "it is missing")),
        );
        Ok(damage)
    }

    /// Marks a run (a file of the block index) as damaged if it does not match its block range, or
    /// lacks blocks that have become readable.
    ///
    /// A run lists each block under its hash. The hashes of its first and last block therefore bind
    /// it to its range and its chain.
    pub(super) fn verify_run(&self, run: &SearchIndexRun) {
        let Range { start, end } = run.catalog_entry.blocks;
        let unindexed: Vec<u64> = run.unindexed_blocks().collect();
        for number in [start, end - 1].into_iter().filter(|number| !unindexed.contains(number)) {
            if let Ok(Some(hash)) = self.block_hash(number) {
                run.verify_block_indexed(number, &hash);
            }
        }
        // Only the first and last unindexed blocks are checked here; the scrub covers the others.
        for &number in unindexed.first().into_iter().chain(unindexed.last()) {
            if let Ok(Some(record)) = self.read_record(&self.segments, number) {
                run.verify_block_indexed(number, &record.hash());
            }
        }
    }

    /// Returns the total sizes of the segment files and of the index runs, reported as a table of
    /// blocks and a table of postings.
    pub(crate) fn file_sizes(&self) -> Result<Vec<TableStats>, StorageError> {
        let segments = block_location_catalog::read_segment_entries(&self.env.begin_read()?, 0)?;
        let runs = self.index.runs();
        Ok(vec![
            TableStats {
                name: "segments",
                entries: segments.iter().map(|s| s.blocks.end - s.blocks.start).sum(),
                bytes: segments.iter().map(|segment| segment.bytes).sum(),
            },
            TableStats {
                name: INDEX_TABLE_NAME,
                entries: runs.iter().map(|run| run.catalog_entry.postings).sum(),
                bytes: runs.iter().map(|run| run.catalog_entry.bytes).sum(),
            },
        ])
    }

    /// The number of blocks that are known to be damaged.
    pub(crate) fn damaged_count(&self) -> usize {
        self.damaged_blocks.lock().len()
    }

    pub(crate) fn is_damaged(&self, number: u64) -> bool {
        self.damaged_blocks.lock().contains(&number)
    }

    /// Replaces damaged blocks with intact copies. See [`crate::Store::repair_blocks`].
    pub(crate) fn repair_damaged(
        &self,
        fetcher: &mut BlockRecordFetcher<'_>,
    ) -> Result<u64, StorageError> {
        let mut below = u64::MAX;
        let mut repaired_count = 0;
        let mut failure = None;
        // Newest first: a block is checked against its child.
        loop {
            let Some(number) = self.damaged_blocks.lock().range(..below).next_back().copied()
            else {
                return failure.map_or(Ok(repaired_count), Err);
            };
            let blocks = self.repair_range(number)?;
            below = blocks.as_ref().map_or(number, |blocks| blocks.start);
            match blocks
                .as_ref()
                .map_or(Ok(true), |blocks| self.rewrite_blocks(blocks.clone(), fetcher))
            {
                Ok(true) => {
                    let mut damaged = self.damaged_blocks.lock();
                    let before = damaged.len();
                    damaged.retain(|block| !(below..=number).contains(block));
                    repaired_count += blocks.map_or(0, |_| (before - damaged.len()) as u64);
                }
                Ok(false) => {}
                Err(error) => failure = Some(error),
            }
        }
    }

    /// Verifies blocks on disk, bypassing the caches, up to the byte limit of one scrub step.
    /// Returns the number of the next block.
    fn scrub_blocks(&self, blocks: Range<u64>, damage: &mut Vec<DataCorruptionReport>) -> u64 {
        let reader = SegmentReader::new(self.segments.folder());
        let mut bytes = 0;
        let mut previous_problem = None;
        let unwind_count = self.unwind_count.load(Ordering::Acquire);
        let runs = self.index.runs();
        let mut parent = blocks.start.checked_sub(1).and_then(|number| {
            self.read_header(&reader, number, block_record::decode_block_hash).ok()?
        });
        for number in blocks.clone() {
            if bytes >= SCRUB_STEP_BYTES_MAX {
                return number;
            }
            let location = self
                .env
                .begin_read()
                .and_then(|tx| blocks::locate_block(&tx, number))
                .ok()
                .flatten();
            let keys = || {
                self.read_block_with(number, |tx, location| {
                    if location != BlockLocation::Table {
                        return Ok(());
                    }
                    let row =
                        self.read_part(tx, &reader, location, number, StoredBlockPart::IndexKeys)?;
                    StoredBlockPart::IndexKeys.verify_checksum(number, &row).map(drop)
                })
            };
            let read = self.read_record(&reader, number).and_then(|record| keys().map(|_| record));
            let hash = read.as_ref().ok().and_then(|record| Some(record.as_ref()?.hash()));
            let parent = std::mem::replace(&mut parent, hash);
            match read {
                Ok(Some(record)) => {
                    bytes += record.size_bytes();
                    // An unwind holds the lock until it has incremented the unwind count.
                    let is_settled = || {
                        let _guard = self.maintenance.lock();
                        self.unwind_count.load(Ordering::Acquire) == unwind_count
                    };
                    if parent.is_some_and(|parent| parent != record.parent_hash()) && is_settled() {
                        let problem = format!(
                            "{}: the block is not a child of the block before it, so it belongs to \
                             another chain",
                            self.block_file_path(number)
                        );
                        damage.push(block_damage(SEGMENTS.name, number, problem));
                    }
                    if let Some(run) =
                        runs.iter().find(|run| run.catalog_entry.blocks.contains(&number))
                        && self.unwind_count.load(Ordering::Acquire) == unwind_count
                    {
                        run.verify_block_indexed(number, &record.hash());
                    }
                }
                Ok(None) | Err(StorageError::BlockPruned { .. }) => {}
                Err(error) => {
                    let table =
                        if location == Some(BlockLocation::Table) { BLOCKS } else { SEGMENTS };
                    // A damaged frame or file fails for each of its blocks.
                    let problem = error.to_string();
                    if previous_problem.as_ref() != Some(&problem) {
                        damage.push(block_damage(table.name, number, problem.clone()));
                    }
                    previous_problem = Some(problem);
                }
            }
        }
        blocks.end.max(blocks.start)
    }

    /// Returns the path of the file that holds a block.
    fn block_file_path(&self, number: u64) -> String {
        let path = match self.env.begin_read().and_then(|tx| blocks::locate_block(&tx, number)) {
            Ok(Some(BlockLocation::Segment(id, _))) => self.segments.path(id),
            _ => self.env.path().join(MDBX_DATA_FILE),
        };
        path.display().to_string()
    }

    /// Returns the range that must be rewritten to repair a block: its whole segment, or only that
    /// block. Returns `None` if it is no longer stored.
    fn repair_range(&self, number: u64) -> Result<Option<Range<u64>>, StorageError> {
        let extent = StoredBlockRanges::read(&self.env.begin_read()?)?;
        if (extent.first..extent.sealed).contains(&number) {
            return Ok(Some(self.segment_containing(number)?.0));
        }
        let is_stored = number == extent.genesis || (extent.sealed..extent.end).contains(&number);
        Ok(is_stored.then_some(number..number + 1))
    }

    /// Rewrites a range of blocks, and fetches the damaged ones with `fetcher`. Returns `false` if
    /// one is unavailable, or if the blocks have moved meanwhile.
    fn rewrite_blocks(
        &self,
        blocks: Range<u64>,
        fetcher: &mut BlockRecordFetcher<'_>,
    ) -> Result<bool, StorageError> {
        let unwind_count = self.unwind_count.load(Ordering::Acquire);
        let Some(records) = self.collect_records(blocks.clone(), fetcher) else { return Ok(false) };
        let last = match self.header(blocks.end) {
            Ok(Some(child)) => Some(child.parent_hash),
            _ => self.block_hash(blocks.end - 1)?,
        };
        EncodedBlockRecord::verify_hash_chain(&records, last.unwrap_or_default())?;
        self.with_maintenance_lock(|state| {
            let has_moved = self.unwind_count.load(Ordering::Acquire) != unwind_count
                || self.repair_range(blocks.start)?.as_ref() != Some(&blocks);
            if has_moved {
                return Ok(false);
            }
            let extent = StoredBlockRanges::read(&self.env.begin_read()?)?;
            let mut runs = self.index.runs();
            let mut obsolete_segment = None;
            let is_sealed = (extent.first..extent.sealed).contains(&blocks.start);
            let segment = is_sealed.then(|| self.write_segment(state, &records)).transpose()?;
            if is_sealed {
                obsolete_segment = self.segment_containing(blocks.start)?.1;
                // A run that was built without these blocks is rebuilt.
                runs.retain(|run| {
                    run.damage().is_none()
                        && !run.unindexed_blocks().any(|number| blocks.contains(&number))
                });
                state.abandon_merge();
            }
            let tx = self.env.begin_write()?;
            let number = blocks.start;
            let values = &records[0].parts;
            if let Some(segment) = segment {
                block_location_catalog::delete_block_rows(&tx, SEGMENTS, blocks.clone())?;
                block_location_catalog::put_segment_entry(&tx, &segment)?;
            } else {
                self.put_block(
                    &tx,
                    number,
                    values,
                    &block_record::derive_index_keys(number, values),
                    None,
                )?;
                self.index.remove(&[(UNINDEXED_KEY, number)]);
            }
            put_access_lists(&tx, &records, extent.end)?;
            self.commit_catalog(state, tx, runs, obsolete_segment.as_slice(), |_| {})?;
            Ok(true)
        })
    }

    /// Returns the encoded blocks of a range that is being repaired: local ones where they are
    /// intact, and the others from `fetcher`.
    fn collect_records(
        &self,
        blocks: Range<u64>,
        fetcher: &mut BlockRecordFetcher<'_>,
    ) -> Option<Vec<EncodedBlockRecord>> {
        let reader = SegmentReader::new(self.segments.folder());
        let mut fetched = VecDeque::<EncodedBlockRecord>::new();
        let record = |number| {
            let copy = fetched.pop_front();
            if let Ok(local) = self.read_record(&reader, number) {
                return local;
            }
            let copy = copy.or_else(|| {
                fetched = fetcher(number..blocks.end).into();
                fetched.pop_front()
            });
            copy.filter(|copy| copy.number() == number)
        };
        blocks.clone().map(record).collect()
    }
}

fn block_damage(table: &'static str, number: u64, problem: String) -> DataCorruptionReport {
    DataCorruptionReport {
        table: Some(table),
        block: Some(number),
        ..DataCorruptionReport::in_chain(problem)
    }
}

fn index_damage(blocks: &Range<u64>, problem: &str) -> DataCorruptionReport {
    let problem = format!("{problem} (up to block {}; the index will be rebuilt)", blocks.end - 1);
    block_damage(INDEX_TABLE_NAME, blocks.start, problem)
}
