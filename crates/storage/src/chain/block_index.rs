//! The block index, which maps hashes, log addresses, topics and accounts to the blocks that
//! contain them.
//!
//! Sealed blocks are indexed in runs, which cover disjoint block ranges. The postings of the blocks
//! in the table are held in memory and rebuilt from their rows at startup. The index therefore
//! causes no random page writes.

use super::{
    block_location_catalog::{BlockFileCatalogEntry, StoredBlockRanges},
    index_keys::{self, BlockSearchKey, UNINDEXED_KEY},
    size_bounded_cache::BoundedCache,
    sorted_index_file::{SearchIndexFileReader, SearchIndexPosting},
};
use crate::{BlockSearchOrder, StorageError};
use alloy_primitives::B256;
use blockraft_primitives::limits::BLOCK_INDEX_CACHE_BYTES_MAX;
use parking_lot::{RwLock, RwLockWriteGuard};
use std::{
    collections::{BTreeSet, VecDeque},
    ops::Range,
    path::PathBuf,
    sync::{Arc, OnceLock},
};

/// The maximum number of blocks that one query of the block index's in-memory part returns.
const QUERY_BLOCK_COUNT_MAX: usize = 256;
/// The maximum number of block index entries that are removed from memory under one lock.
const REMOVAL_BATCH_LEN: usize = 4096;
/// The number of steps after which a search yields a false positive, so that its caller can check
/// for cancellation.
const SEARCH_STEPS_MAX: usize = 1 << 16;

/// An index run: a sorted file of postings for a block range, together with its catalog entry.
#[derive(Clone, Debug)]
pub(super) struct SearchIndexRun {
    pub(super) catalog_entry: BlockFileCatalogEntry,
    file: Arc<SearchIndexRunFile>,
}

/// An open file of the block index (a run), and what is known about its damage.
#[derive(Debug)]
struct SearchIndexRunFile {
    run: Option<SearchIndexFileReader>,
    /// The blocks that were unreadable when this index file was written, in ascending order.
    unindexed_blocks: Vec<u64>,
    /// The first read error. A damaged run is dropped and rebuilt from its segments.
    damage: OnceLock<String>,
}

impl SearchIndexRun {
    pub(super) fn open(catalog_entry: BlockFileCatalogEntry, path: PathBuf) -> Self {
        let opened = SearchIndexFileReader::open(path).and_then(|run| {
            run.verify_catalog_entry(&catalog_entry)?;
            Ok((run.find_all(UNINDEXED_KEY)?, run))
        });
        let file = match opened {
            Ok((unindexed_blocks, run)) => {
                SearchIndexRunFile { run: Some(run), unindexed_blocks, damage: OnceLock::new() }
            }
            Err(error) => SearchIndexRunFile {
                run: None,
                unindexed_blocks: Vec::new(),
                damage: error.to_string().into(),
            },
        };
        Self { catalog_entry, file: Arc::new(file) }
    }

    pub(super) fn damage(&self) -> Option<&String> {
        self.file.damage.get()
    }

    /// Returns the blocks in this index file's range that it does not index, because they were
    /// unreadable.
    pub(super) fn unindexed_blocks(&self) -> impl Iterator<Item = u64> + '_ {
        self.file
            .unindexed_blocks
            .iter()
            .copied()
            .filter(|number| self.catalog_entry.blocks.contains(number))
    }

    /// Marks this index file as damaged unless it lists an intact block under the block's hash.
    pub(super) fn verify_block_indexed(&self, number: u64, hash: &B256) {
        // The result is recorded in `damage`.
        let _ = self.read(|run| {
            let found = run.find(
                index_keys::block_hash_key(hash),
                &(number..number + 1),
                BlockSearchOrder::Ascending,
            )?;
            if found.is_empty() { Err(run.missing_block_error(number)) } else { Ok(()) }
        });
    }

    /// Reads from this index file (a run), and marks it as damaged if that fails. All later reads
    /// of a damaged run fail.
    pub(super) fn read<T>(
        &self,
        read: impl FnOnce(&SearchIndexFileReader) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        let run = self.file.run.as_ref().filter(|_| self.damage().is_none());
        read(run.ok_or(StorageError::IndexIncomplete)?).map_err(|error| {
            self.file.damage.get_or_init(|| error.to_string());
            StorageError::IndexIncomplete
        })
    }
}

/// Where the block index stores the (key, block) postings of a block range.
#[derive(Clone, Debug)]
enum PostingListLocation {
    Run(SearchIndexRun),
    /// The range's index file was damaged and has not been rebuilt yet.
    Missing,
    Memory,
}

/// Disjoint block ranges in ascending order, each with the location of its postings.
type IndexedBlockRanges = Arc<[(Range<u64>, PostingListLocation)]>;

/// The search index that maps fingerprints of hashes, addresses and topics to the blocks of one
/// chain that contain them.
#[derive(Debug)]
pub(super) struct BlockSearchIndex {
    state: RwLock<BlockSearchIndexState>,
    /// Cache of decoded pages, keyed by index file and page. Scrubs and merges bypass it.
    pub(super) page_cache: BoundedCache<(u64, u64), Vec<SearchIndexPosting>>,
}

/// The part of the block index that changes when blocks are appended or moved into segment files.
#[derive(Debug, Default)]
struct BlockSearchIndexState {
    /// The indexed block ranges, in ascending order.
    spans: IndexedBlockRanges,
    unsealed_postings: BTreeSet<SearchIndexPosting>,
}

impl BlockSearchIndex {
    pub(super) fn new() -> Self {
        Self {
            state: RwLock::default(),
            page_cache: BoundedCache::within_budget(BLOCK_INDEX_CACHE_BYTES_MAX),
        }
    }

    /// Returns the estimated memory of the index entries of the blocks that are not in segment
    /// files yet, in bytes. Their tree is about two thirds full.
    pub(super) fn memory_bytes(&self) -> usize {
        self.state.read().unsealed_postings.len() * size_of::<SearchIndexPosting>() * 3 / 2
    }

    /// Replaces the list of index files (runs) that searches use.
    pub(super) fn publish(&self, extent: StoredBlockRanges, runs: Vec<SearchIndexRun>) {
        let mut spans = Vec::new();
        let mut next = extent.first;
        for run in runs {
            let blocks = run.catalog_entry.blocks.clone();
            spans.push((next..blocks.start, PostingListLocation::Missing));
            next = blocks.end;
            spans.push((blocks, PostingListLocation::Run(run)));
        }
        spans.push((next..extent.sealed, PostingListLocation::Missing));
        spans.push((extent.sealed..u64::MAX, PostingListLocation::Memory));
        spans.retain(|(blocks, _)| !blocks.is_empty());
        self.state.write().spans = spans.into();
    }

    pub(super) fn runs(&self) -> Vec<SearchIndexRun> {
        let run = |(_, source): &(_, PostingListLocation)| match source {
            PostingListLocation::Run(run) => Some(run.clone()),
            _ => None,
        };
        self.state.read().spans.iter().filter_map(run).collect()
    }

    /// Returns the highest range of blocks in segment files that no index file covers.
    pub(super) fn last_missing_range(&self) -> Option<Range<u64>> {
        let state = self.state.read();
        let span =
            state.spans.iter().rfind(|(_, source)| matches!(source, PostingListLocation::Missing));
        span.map(|(blocks, _)| blocks.clone())
    }

    /// Replaces the in-memory index entries, which cover the blocks that are not in segment files
    /// yet.
    pub(super) fn load_unsealed_postings(&self, postings: Vec<SearchIndexPosting>) {
        self.state.write().unsealed_postings = postings.into_iter().collect();
    }

    pub(super) fn insert(&self, number: u64, keys: &[BlockSearchKey]) {
        self.state.write().unsealed_postings.extend(keys.iter().map(|key| (*key, number)));
    }

    pub(super) fn remove(&self, postings: &[SearchIndexPosting]) {
        for postings in postings.chunks(REMOVAL_BATCH_LEN) {
            let mut state = self.state.write();
            for posting in postings {
                state.unsealed_postings.remove(posting);
            }
            // After a plain unlock, the next batch could take the lock before a waiting reader.
            RwLockWriteGuard::unlock_fair(state);
        }
    }

    /// Calls `check` for the blocks with a key, newest first, until it returns a value.
    ///
    /// # Errors
    /// Fails if no value was found and a part of the index, a block with the key or an unindexed
    /// block cannot be read.
    pub(super) fn lookup<T>(
        &self,
        key: BlockSearchKey,
        mut check: impl FnMut(u64) -> Result<Option<T>, StorageError>,
    ) -> Result<Option<T>, StorageError> {
        let (spans, unsealed_hits) =
            self.snapshot(key, &(0..u64::MAX), BlockSearchOrder::Descending);
        let mut failure = None;
        for (blocks, source) in spans.iter().rev() {
            let found = self.find_in_source(
                source,
                key,
                blocks,
                BlockSearchOrder::Descending,
                &unsealed_hits,
            );
            for number in found.map_err(|error| failure = Some(error)).unwrap_or_default() {
                match check(number) {
                    Ok(None) => {}
                    Ok(found) => return Ok(found),
                    Err(error) => failure = Some(error),
                }
            }
        }
        if let Some(failure) = failure {
            return Err(failure);
        }
        for number in self.unindexed_blocks(&spans) {
            if let Some(found) = check(number).map_err(|_| StorageError::IndexIncomplete)? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Returns the blocks whose keys are unknown, because they could not be read when they were
    /// indexed.
    fn unindexed_blocks(&self, spans: &IndexedBlockRanges) -> Vec<u64> {
        let state = self.state.read();
        let in_memory = state.unsealed_postings.range((UNINDEXED_KEY, 0)..(UNINDEXED_KEY + 1, 0));
        let mut blocks: Vec<u64> = in_memory.map(|(_, number)| *number).collect();
        // Include the current spans, which cover the blocks that were sealed after `spans` was
        // read.
        let sealed_since =
            if Arc::ptr_eq(spans, &state.spans) { &[][..] } else { &state.spans[..] };
        for (_, source) in spans.iter().chain(sealed_since) {
            if let PostingListLocation::Run(run) = source {
                blocks.extend(run.unindexed_blocks());
            }
        }
        blocks
    }

    /// Returns the first blocks of a range, in `order`, that may contain a key. The result is empty
    /// only if no such block exists.
    pub(super) fn find_blocks(
        &self,
        key: BlockSearchKey,
        blocks: &Range<u64>,
        order: BlockSearchOrder,
    ) -> Result<Vec<u64>, StorageError> {
        let (spans, unsealed_hits) = self.snapshot(key, blocks, order);
        for (span, source) in order.take(spans.iter(), usize::MAX) {
            let part = span.start.max(blocks.start)..span.end.min(blocks.end);
            if !part.is_empty() {
                let found = self.find_in_source(source, key, &part, order, &unsealed_hits)?;
                if !found.is_empty() {
                    return Ok(found);
                }
            }
        }
        Ok(Vec::new())
    }

    /// Reads the indexed block ranges and the in-memory postings under one lock, because sealing
    /// blocks moves postings from memory into files.
    fn snapshot(
        &self,
        key: BlockSearchKey,
        blocks: &Range<u64>,
        order: BlockSearchOrder,
    ) -> (IndexedBlockRanges, Vec<u64>) {
        let state = self.state.read();
        let table = state.spans.last().map_or(0, |(blocks, _)| blocks.start);
        let start = blocks.start.max(table).min(blocks.end);
        let postings = state.unsealed_postings.range((key, start)..(key, blocks.end));
        (state.spans.clone(), order.take(postings.map(|(_, block)| *block), QUERY_BLOCK_COUNT_MAX))
    }

    fn find_in_source(
        &self,
        source: &PostingListLocation,
        key: BlockSearchKey,
        blocks: &Range<u64>,
        order: BlockSearchOrder,
        unsealed_hits: &[u64],
    ) -> Result<Vec<u64>, StorageError> {
        match source {
            PostingListLocation::Run(file) => file.read(|run| {
                run.find_with_reader(key, blocks, order, &|page| {
                    self.page_cache.get_or_load((file.catalog_entry.id, page), || {
                        let postings = run.read_page(page)?;
                        let bytes = size_of_val(&postings[..]);
                        Ok((postings, bytes))
                    })
                })
            }),
            PostingListLocation::Missing => Err(StorageError::IndexIncomplete),
            PostingListLocation::Memory => Ok(unsealed_hits.to_vec()),
        }
    }
}

/// An intersection of posting lists, which finds the blocks that contain at least one key of every
/// constraint. It is a leapfrog join, so its cost is proportional to the shortest list.
#[derive(Debug)]
pub(super) struct PostingIntersection {
    constraints: Vec<Vec<PostingListCursor>>,
    /// The block range that remains to be searched.
    blocks: Range<u64>,
    order: BlockSearchOrder,
}

/// A cursor over the blocks that contain one index key.
#[derive(Debug)]
struct PostingListCursor {
    key: BlockSearchKey,
    /// The next blocks with the key; `None` after the last.
    next_blocks: Option<VecDeque<u64>>,
}

impl PostingIntersection {
    pub(super) fn new(
        constraints: &[Vec<BlockSearchKey>],
        blocks: Range<u64>,
        order: BlockSearchOrder,
    ) -> Self {
        let cursor = |key: &BlockSearchKey| PostingListCursor {
            key: *key,
            next_blocks: Some(VecDeque::new()),
        };
        let cursors =
            |keys: &Vec<BlockSearchKey>| keys.iter().chain(&[UNINDEXED_KEY]).map(cursor).collect();
        Self { constraints: constraints.iter().map(cursors).collect(), blocks, order }
    }

    pub(super) fn next(&mut self, index: &BlockSearchIndex) -> Result<Option<u64>, StorageError> {
        let mut matching_count = 0;
        for constraint_index in (0..self.constraints.len()).cycle().take(SEARCH_STEPS_MAX) {
            if self.blocks.is_empty() || matching_count == self.constraints.len() {
                break;
            }
            // The part of the range from this list's next block on.
            let mut remaining = 0..0;
            for cursor in &mut self.constraints[constraint_index] {
                let candidate_range =
                    match (cursor.peek(index, &self.blocks, self.order)?, self.order) {
                        (None, _) => continue,
                        (Some(block), BlockSearchOrder::Ascending) => block..self.blocks.end,
                        (Some(block), BlockSearchOrder::Descending) => self.blocks.start..block + 1,
                    };
                if candidate_range.end - candidate_range.start > remaining.end - remaining.start {
                    remaining = candidate_range;
                }
            }
            matching_count = if remaining == self.blocks { matching_count + 1 } else { 1 };
            self.blocks = remaining;
        }
        Ok(match self.order {
            BlockSearchOrder::Ascending => self.blocks.next(),
            BlockSearchOrder::Descending => self.blocks.next_back(),
        })
    }
}

impl PostingListCursor {
    /// Returns the first block of the range with the key. The range only shrinks from call to call.
    fn peek(
        &mut self,
        index: &BlockSearchIndex,
        blocks: &Range<u64>,
        order: BlockSearchOrder,
    ) -> Result<Option<u64>, StorageError> {
        let Some(next_blocks) = &mut self.next_blocks else { return Ok(None) };
        while next_blocks.front().is_some_and(|block| !blocks.contains(block)) {
            next_blocks.pop_front();
        }
        if next_blocks.is_empty() {
            *next_blocks = index.find_blocks(self.key, blocks, order)?.into();
        }
        let next = next_blocks.front().copied();
        if next.is_none() {
            self.next_blocks = None;
        }
        Ok(next)
    }
}
