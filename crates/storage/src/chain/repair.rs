//! Finding damage in stored blocks and in their index, and replacing damaged blocks with another
//! member's.

use super::{
    blocks::{self, Blocks, Place},
    catalog::{self, Extent},
    index::IndexRun,
    keys::UNINDEXED,
    maintenance::put_access_lists,
    record::{self, BlockRecord, Part},
    segment::SegmentReader,
};
use crate::{
    Damage, StorageError, TableSizes,
    datadir::DATA_FILE,
    tables::{BLOCKS, SEGMENTS},
};
use std::{collections::VecDeque, ops::Range, sync::atomic::Ordering};

/// Maximum number of blocks that one scrub step reads.
const STEP_BLOCKS: u64 = 1024;
/// The number of block bytes after which a scrub step stops.
const STEP_BYTES: usize = 4 << 20;
/// Maximum number of index pages that one scrub step reads.
const STEP_PAGES: u64 = 1024;
/// The name of the block index in reports of damage and of sizes.
const INDEX: &str = "index";

/// The position of a scrub in the stored blocks and their index. The default value starts a new
/// scrub.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlockScrub {
    /// The number of the next block to verify.
    pub block: u64,
    /// The position in the index, once all blocks are verified: a block in the range of the current
    /// run, and that run's next page.
    page: Option<(u64, u64)>,
}

/// A callback that requests consecutive blocks from other members, from the start of a range. It
/// returns an empty list if no member has them.
pub type BlockSource<'a> = dyn FnMut(Range<u64>) -> Vec<BlockRecord> + 'a;

impl Blocks {
    /// See [`crate::Store::scrub_blocks`].
    pub(crate) fn scrub(
        &self,
        cursor: &mut BlockScrub,
        damage: &mut Vec<Damage>,
    ) -> Result<bool, StorageError> {
        let Some((block, page)) = cursor.page else {
            let genesis = self.genesis()?;
            let stored = self.range()?;
            let start =
                if cursor.block <= genesis { genesis } else { cursor.block.max(stored.start) };
            let end =
                if start == genesis { start + 1 } else { stored.end.min(start + STEP_BLOCKS) };
            cursor.block = self.scrub_blocks(start..end, damage);
            if cursor.block >= stored.end {
                cursor.page = Some((0, 0));
            }
            return Ok(true);
        };
        let runs = self.index.runs();
        let Some(run) = runs.iter().find(|run| run.listed.blocks.end > block) else {
            damage
                .extend(self.index.missing().map(|blocks| index_damage(&blocks, "it is missing")));
            return Ok(false);
        };
        let is_done = run.read(|run| {
            (page..run.pages().min(page + STEP_PAGES))
                .try_for_each(|page| run.page(page).map(drop))?;
            Ok(page + STEP_PAGES >= run.pages())
        });
        damage.extend(run.damage().map(|problem| index_damage(&run.listed.blocks, problem)));
        cursor.page = Some(match is_done {
            Ok(false) if run.damage().is_none() => (block, page + STEP_PAGES),
            _ => (run.listed.blocks.end, 0),
        });
        Ok(true)
    }

    /// Runs a quick integrity check. It verifies the blocks in the table and at least the last
    /// thousand blocks, and that every file opens.
    pub(crate) fn check(&self) -> Result<Vec<Damage>, StorageError> {
        let extent = Extent::read(&self.env.read()?)?;
        let mut damage = Vec::new();
        let reader = SegmentReader::new(self.segments.folder());
        let mut next = extent.sealed.min(extent.end.saturating_sub(STEP_BLOCKS)).max(extent.first);
        for segment in catalog::segments(&self.env.read()?, 0)? {
            if let Err(error) = reader.check(segment.id, segment.bytes) {
                self.note_damage(segment.blocks.start);
                damage.push(block_damage(SEGMENTS.name, segment.blocks.start, error.to_string()));
            }
        }
        while next < extent.end {
            next = self.scrub_blocks(next..extent.end, &mut damage);
        }
        for run in self.index.runs() {
            damage.extend(run.damage().map(|problem| index_damage(&run.listed.blocks, problem)));
        }
        damage.extend(self.index.missing().map(|blocks| index_damage(&blocks, "it is missing")));
        Ok(damage)
    }

    /// Marks a run as damaged if it does not match its block range, or lacks blocks that have
    /// become readable.
    ///
    /// A run lists each block under its hash. The hashes of its first and last block therefore bind
    /// it to its range and its chain.
    pub(super) fn check_run(&self, run: &IndexRun) {
        let Range { start, end } = run.listed.blocks;
        let unindexed: Vec<u64> = run.unindexed().collect();
        for number in [start, end - 1].into_iter().filter(|number| !unindexed.contains(number)) {
            if let Ok(Some(hash)) = self.hash(number) {
                run.check_block(number, &hash);
            }
        }
        // Only the first and last unindexed blocks are checked here; the scrub covers the others.
        for &number in unindexed.first().into_iter().chain(unindexed.last()) {
            if let Ok(Some(record)) = self.record(&self.segments, number) {
                run.check_block(number, &record.hash());
            }
        }
    }

    /// Returns the total sizes of the segment files and of the index runs, reported as a table of
    /// blocks and a table of postings.
    pub(crate) fn file_sizes(&self) -> Result<Vec<TableSizes>, StorageError> {
        let segments = catalog::segments(&self.env.read()?, 0)?;
        let runs = self.index.runs();
        Ok(vec![
            TableSizes {
                name: "segments",
                entries: segments.iter().map(|s| s.blocks.end - s.blocks.start).sum(),
                bytes: segments.iter().map(|segment| segment.bytes).sum(),
            },
            TableSizes {
                name: INDEX,
                entries: runs.iter().map(|run| run.listed.postings).sum(),
                bytes: runs.iter().map(|run| run.listed.bytes).sum(),
            },
        ])
    }

    /// The number of blocks that are known to be damaged.
    pub(crate) fn damaged_count(&self) -> usize {
        self.damaged.lock().len()
    }

    pub(crate) fn is_damaged(&self, number: u64) -> bool {
        self.damaged.lock().contains(&number)
    }

    /// See [`crate::Store::heal_blocks`].
    pub(crate) fn heal(&self, fetcher: &mut BlockSource<'_>) -> Result<u64, StorageError> {
        let mut below = u64::MAX;
        let mut repaired_count = 0;
        let mut failure = None;
        // Newest first: a block is checked against its child.
        loop {
            let Some(number) = self.damaged.lock().range(..below).next_back().copied() else {
                return failure.map_or(Ok(repaired_count), Err);
            };
            let blocks = self.rewritten_with(number)?;
            below = blocks.as_ref().map_or(number, |blocks| blocks.start);
            match blocks.as_ref().map_or(Ok(true), |blocks| self.rewrite(blocks.clone(), fetcher)) {
                Ok(true) => {
                    let mut damaged = self.damaged.lock();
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
    fn scrub_blocks(&self, blocks: Range<u64>, damage: &mut Vec<Damage>) -> u64 {
        let reader = SegmentReader::new(self.segments.folder());
        let mut bytes = 0;
        let mut previous_problem = None;
        let unwind_count = self.unwinds.load(Ordering::Acquire);
        let runs = self.index.runs();
        let mut parent = blocks.start.checked_sub(1).and_then(|number| self.hash(number).ok()?);
        for number in blocks.clone() {
            if bytes >= STEP_BYTES {
                return number;
            }
            let location = self.env.read().and_then(|tx| blocks::place(&tx, number)).ok().flatten();
            let keys = || {
                self.read(number, |tx, location| {
                    if location != Place::Table {
                        return Ok(());
                    }
                    let row = self.value(tx, &reader, location, number, Part::Keys)?;
                    Part::Keys.verify(number, &row).map(drop)
                })
            };
            let read = self.record(&reader, number).and_then(|record| keys().map(|_| record));
            let hash = read.as_ref().ok().and_then(|record| Some(record.as_ref()?.hash()));
            let parent = std::mem::replace(&mut parent, hash);
            match read {
                Ok(Some(record)) => {
                    bytes += record.size_bytes();
                    // An unwind holds the lock until it has incremented the unwind count.
                    let is_settled = || {
                        let _guard = self.maintenance.lock();
                        self.unwinds.load(Ordering::Acquire) == unwind_count
                    };
                    if parent.is_some_and(|parent| parent != record.parent_hash()) && is_settled() {
                        let problem = format!(
                            "{}: it is of another chain than the block before it",
                            self.file_of(number)
                        );
                        damage.push(block_damage(SEGMENTS.name, number, problem));
                    }
                    if let Some(run) = runs.iter().find(|run| run.listed.blocks.contains(&number))
                        && self.unwinds.load(Ordering::Acquire) == unwind_count
                    {
                        run.check_block(number, &record.hash());
                    }
                }
                Ok(None) | Err(StorageError::BlockPruned { .. }) => {}
                Err(error) => {
                    let table = if location == Some(Place::Table) { BLOCKS } else { SEGMENTS };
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
    fn file_of(&self, number: u64) -> String {
        let path = match self.env.read().and_then(|tx| blocks::place(&tx, number)) {
            Ok(Some(Place::Segment(id, _))) => self.segments.path(id),
            _ => self.env.path().join(DATA_FILE),
        };
        path.display().to_string()
    }

    /// Returns the range that must be rewritten to repair a block: its whole segment, or only that
    /// block. Returns `None` if it is no longer stored.
    fn rewritten_with(&self, number: u64) -> Result<Option<Range<u64>>, StorageError> {
        let extent = Extent::read(&self.env.read()?)?;
        if (extent.first..extent.sealed).contains(&number) {
            return Ok(Some(self.segment_around(number)?.0));
        }
        let is_stored = number == extent.genesis || (extent.sealed..extent.end).contains(&number);
        Ok(is_stored.then_some(number..number + 1))
    }

    /// Rewrites a range of blocks, and fetches the damaged ones with `fetcher`. Returns `false` if
    /// one is unavailable, or if the blocks have moved meanwhile.
    fn rewrite(
        &self,
        blocks: Range<u64>,
        fetcher: &mut BlockSource<'_>,
    ) -> Result<bool, StorageError> {
        let unwind_count = self.unwinds.load(Ordering::Acquire);
        let Some(records) = self.collect_records(blocks.clone(), fetcher) else { return Ok(false) };
        let last = match self.header(blocks.end) {
            Ok(Some(child)) => Some(child.parent_hash),
            _ => self.hash(blocks.end - 1)?,
        };
        BlockRecord::check_chain(&records, last.unwrap_or_default())?;
        self.with_maintenance_lock(|state| {
            let has_moved = self.unwinds.load(Ordering::Acquire) != unwind_count
                || self.rewritten_with(blocks.start)?.as_ref() != Some(&blocks);
            if has_moved {
                return Ok(false);
            }
            let extent = Extent::read(&self.env.read()?)?;
            let mut runs = self.index.runs();
            let mut obsolete_segment = None;
            let is_sealed = (extent.first..extent.sealed).contains(&blocks.start);
            let segment = is_sealed.then(|| self.write_segment(state, &records)).transpose()?;
            if is_sealed {
                obsolete_segment = self.segment_around(blocks.start)?.1;
                // A run that was built without these blocks is rebuilt.
                runs.retain(|run| {
                    run.damage().is_none()
                        && !run.unindexed().any(|number| blocks.contains(&number))
                });
                state.abandon_merge();
            }
            let tx = self.env.write()?;
            let number = blocks.start;
            let values = &records[0].values;
            if let Some(segment) = segment {
                catalog::delete_rows(&tx, SEGMENTS, blocks.clone())?;
                catalog::list_segment(&tx, &segment)?;
            } else {
                self.put(&tx, number, values, &record::derive_keys(number, values), None)?;
                self.index.remove(&[(UNINDEXED, number)]);
            }
            put_access_lists(&tx, &records, extent.end)?;
            self.commit(state, tx, runs, obsolete_segment.as_slice(), |_| {})?;
            Ok(true)
        })
    }

    /// Returns the records of a range: local ones where they are intact, and the others from
    /// `fetcher`.
    fn collect_records(
        &self,
        blocks: Range<u64>,
        fetcher: &mut BlockSource<'_>,
    ) -> Option<Vec<BlockRecord>> {
        let reader = SegmentReader::new(self.segments.folder());
        let mut fetched = VecDeque::<BlockRecord>::new();
        let record = |number| {
            let copy = fetched.pop_front();
            if let Ok(local) = self.record(&reader, number) {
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

fn block_damage(table: &'static str, number: u64, problem: String) -> Damage {
    Damage { table: Some(table), block: Some(number), ..Damage::of_chain(problem) }
}

fn index_damage(blocks: &Range<u64>, problem: &str) -> Damage {
    let problem = format!("{problem} (up to block {}; it is made again)", blocks.end - 1);
    block_damage(INDEX, blocks.start, problem)
}
