//! The block index, which maps hashes, log addresses, topics and accounts to the blocks that
//! contain them.
//!
//! Sealed blocks are indexed in runs, which cover disjoint block ranges. The postings of the blocks
//! in the table are held in memory and rebuilt from their rows at startup. The index therefore
//! causes no random page writes.

use super::{
    cache::Cache,
    catalog::{Extent, Listed},
    keys::{self, Key, UNINDEXED},
    run::{Posting, Run},
};
use crate::{Order, StorageError};
use alloy_primitives::B256;
use blockraft_primitives::limits::INDEX_CACHE_BYTES_MAX;
use parking_lot::RwLock;
use std::{
    collections::{BTreeSet, VecDeque},
    ops::Range,
    path::PathBuf,
    sync::{Arc, OnceLock},
};

/// The maximum number of blocks that one query of the in-memory postings returns.
const BATCH_BLOCKS: usize = 256;
/// The maximum number of postings that are removed from memory under one lock.
const REMOVED_AT_ONCE: usize = 4096;
/// The number of steps after which a search yields a false positive, so that its caller can check
/// for cancellation.
const SEARCH_STEPS_MAX: usize = 1 << 16;

/// An index run: a sorted file of postings for a block range, together with its catalog entry.
#[derive(Clone, Debug)]
pub(super) struct IndexRun {
    pub(super) listed: Listed,
    file: Arc<RunFile>,
}

/// The open file of an index run, and what is known about its damage.
#[derive(Debug)]
struct RunFile {
    run: Option<Run>,
    /// The blocks that were unreadable when the run was written, in ascending order.
    unindexed: Vec<u64>,
    /// The first read error. A damaged run is dropped and rebuilt from its segments.
    damage: OnceLock<String>,
}

impl IndexRun {
    pub(super) fn open(catalog_entry: Listed, path: PathBuf) -> Self {
        let opened = Run::open(path).and_then(|run| {
            run.check_listing(&catalog_entry)?;
            Ok((run.find_all(UNINDEXED)?, run))
        });
        let file = match opened {
            Ok((unindexed, run)) => RunFile { run: Some(run), unindexed, damage: OnceLock::new() },
            Err(error) => {
                RunFile { run: None, unindexed: Vec::new(), damage: error.to_string().into() }
            }
        };
        Self { listed: catalog_entry, file: Arc::new(file) }
    }

    pub(super) fn damage(&self) -> Option<&String> {
        self.file.damage.get()
    }

    /// Returns the blocks in the run's range whose keys the run lacks.
    pub(super) fn unindexed(&self) -> impl Iterator<Item = u64> + '_ {
        self.file.unindexed.iter().copied().filter(|number| self.listed.blocks.contains(number))
    }

    /// Marks the run as damaged unless it lists an intact block under the block's hash.
    pub(super) fn check_block(&self, number: u64, hash: &B256) {
        // The result is recorded in `damage`.
        let _ = self.read(|run| {
            let found =
                run.find(keys::block_hash(hash), &(number..number + 1), Order::Ascending)?;
            if found.is_empty() { Err(run.lacks(number)) } else { Ok(()) }
        });
    }

    /// Reads from the run, and marks it as damaged if that fails. All later reads of a damaged run
    /// fail.
    pub(super) fn read<T>(
        &self,
        read: impl FnOnce(&Run) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        let run = self.file.run.as_ref().filter(|_| self.damage().is_none());
        read(run.ok_or(StorageError::IndexIncomplete)?).map_err(|error| {
            self.file.damage.get_or_init(|| error.to_string());
            StorageError::IndexIncomplete
        })
    }
}

/// The location of the postings of a block range.
#[derive(Clone, Debug)]
enum Source {
    Run(IndexRun),
    /// The run was damaged and has not been rebuilt yet.
    Missing,
    Memory,
}

/// Disjoint block ranges in ascending order, each with the location of its postings.
type Spans = Arc<[(Range<u64>, Source)]>;

/// Maps index keys to the blocks of one chain that contain them.
#[derive(Debug)]
pub(super) struct Index {
    state: RwLock<State>,
    /// Cache of decoded pages, keyed by run and page. Scrubs and merges bypass it.
    pub(super) pages: Cache<(u64, u64), Vec<Posting>>,
}

/// The part of the block index that changes when blocks are appended or sealed.
#[derive(Debug, Default)]
struct State {
    /// The indexed block ranges, in ascending order.
    spans: Spans,
    memory: BTreeSet<Posting>,
}

impl Index {
    pub(super) fn new() -> Self {
        Self { state: RwLock::default(), pages: Cache::new(INDEX_CACHE_BYTES_MAX) }
    }

    /// Returns the estimated memory of the postings of unsealed blocks, in bytes. Their tree is
    /// about two thirds full.
    pub(super) fn memory_bytes(&self) -> usize {
        self.state.read().memory.len() * size_of::<Posting>() * 3 / 2
    }

    /// Replaces the list of index runs that searches use.
    pub(super) fn publish(&self, extent: Extent, runs: Vec<IndexRun>) {
        let mut spans = Vec::new();
        let mut next = extent.first;
        for run in runs {
            let blocks = run.listed.blocks.clone();
            spans.push((next..blocks.start, Source::Missing));
            next = blocks.end;
            spans.push((blocks, Source::Run(run)));
        }
        spans.push((next..extent.sealed, Source::Missing));
        spans.push((extent.sealed..u64::MAX, Source::Memory));
        spans.retain(|(blocks, _)| !blocks.is_empty());
        self.state.write().spans = spans.into();
    }

    pub(super) fn runs(&self) -> Vec<IndexRun> {
        let run = |(_, source): &(_, Source)| match source {
            Source::Run(run) => Some(run.clone()),
            _ => None,
        };
        self.state.read().spans.iter().filter_map(run).collect()
    }

    /// Returns the highest range of sealed blocks that no run covers.
    pub(super) fn missing(&self) -> Option<Range<u64>> {
        let state = self.state.read();
        let span = state.spans.iter().rfind(|(_, source)| matches!(source, Source::Missing));
        span.map(|(blocks, _)| blocks.clone())
    }

    /// Replaces the postings in memory.
    pub(super) fn load(&self, postings: Vec<Posting>) {
        self.state.write().memory = postings.into_iter().collect();
    }

    pub(super) fn insert(&self, number: u64, keys: &[Key]) {
        self.state.write().memory.extend(keys.iter().map(|key| (*key, number)));
    }

    pub(super) fn remove(&self, postings: &[Posting]) {
        for postings in postings.chunks(REMOVED_AT_ONCE) {
            let mut state = self.state.write();
            for posting in postings {
                state.memory.remove(posting);
            }
        }
    }

    /// Calls `check` for the blocks with a key, newest first, until it returns a value.
    ///
    /// # Errors
    /// Fails if no value was found and a part of the index, a block with the key or an unindexed
    /// block cannot be read.
    pub(super) fn lookup<T>(
        &self,
        key: Key,
        mut check: impl FnMut(u64) -> Result<Option<T>, StorageError>,
    ) -> Result<Option<T>, StorageError> {
        let (spans, unsealed_hits) = self.view(key, &(0..u64::MAX), Order::Descending);
        let mut failure = None;
        for (blocks, source) in spans.iter().rev() {
            let found = self.find_in(source, key, blocks, Order::Descending, &unsealed_hits);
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
        for number in self.unindexed(&spans) {
            if let Some(found) = check(number).map_err(|_| StorageError::IndexIncomplete)? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Returns the blocks whose keys are unknown, because they could not be read when they were
    /// indexed.
    fn unindexed(&self, spans: &Spans) -> Vec<u64> {
        let state = self.state.read();
        let in_memory = state.memory.range((UNINDEXED, 0)..(UNINDEXED + 1, 0));
        let mut blocks: Vec<u64> = in_memory.map(|(_, number)| *number).collect();
        // Include the current spans, which cover the blocks that were sealed after `spans` was
        // read.
        let sealed_since =
            if Arc::ptr_eq(spans, &state.spans) { &[][..] } else { &state.spans[..] };
        for (_, source) in spans.iter().chain(sealed_since) {
            if let Source::Run(run) = source {
                blocks.extend(run.unindexed());
            }
        }
        blocks
    }

    /// Returns the first blocks of a range, in `order`, that may contain a key. The result is empty
    /// only if no such block exists.
    pub(super) fn find(
        &self,
        key: Key,
        blocks: &Range<u64>,
        order: Order,
    ) -> Result<Vec<u64>, StorageError> {
        let (spans, unsealed_hits) = self.view(key, blocks, order);
        for (span, source) in order.take(spans.iter(), usize::MAX) {
            let part = span.start.max(blocks.start)..span.end.min(blocks.end);
            if !part.is_empty() {
                let found = self.find_in(source, key, &part, order, &unsealed_hits)?;
                if !found.is_empty() {
                    return Ok(found);
                }
            }
        }
        Ok(Vec::new())
    }

    /// Reads the spans and the postings in memory under one lock: sealing moves postings from one
    /// to the other.
    fn view(&self, key: Key, blocks: &Range<u64>, order: Order) -> (Spans, Vec<u64>) {
        let state = self.state.read();
        let table = state.spans.last().map_or(0, |(blocks, _)| blocks.start);
        let start = blocks.start.max(table).min(blocks.end);
        let postings = state.memory.range((key, start)..(key, blocks.end));
        (state.spans.clone(), order.take(postings.map(|(_, block)| *block), BATCH_BLOCKS))
    }

    fn find_in(
        &self,
        source: &Source,
        key: Key,
        blocks: &Range<u64>,
        order: Order,
        unsealed_hits: &[u64],
    ) -> Result<Vec<u64>, StorageError> {
        match source {
            Source::Run(file) => file.read(|run| {
                run.find_with(key, blocks, order, &|page| {
                    self.pages.get_or_load((file.listed.id, page), || {
                        let postings = run.page(page)?;
                        let bytes = size_of_val(&postings[..]);
                        Ok((postings, bytes))
                    })
                })
            }),
            Source::Missing => Err(StorageError::IndexIncomplete),
            Source::Memory => Ok(unsealed_hits.to_vec()),
        }
    }
}

/// An intersection of posting lists, which finds the blocks that contain at least one key of every
/// constraint. It is a leapfrog join, so its cost is proportional to the shortest list.
#[derive(Debug)]
pub(super) struct Search {
    constraints: Vec<Vec<KeyCursor>>,
    /// The block range that remains to be searched.
    blocks: Range<u64>,
    order: Order,
}

/// A cursor over the blocks that contain one index key.
#[derive(Debug)]
struct KeyCursor {
    key: Key,
    /// The next blocks with the key; `None` after the last.
    ahead: Option<VecDeque<u64>>,
}

impl Search {
    pub(super) fn new(constraints: &[Vec<Key>], blocks: Range<u64>, order: Order) -> Self {
        let cursor = |key: &Key| KeyCursor { key: *key, ahead: Some(VecDeque::new()) };
        let cursors = |keys: &Vec<Key>| keys.iter().chain(&[UNINDEXED]).map(cursor).collect();
        Self { constraints: constraints.iter().map(cursors).collect(), blocks, order }
    }

    pub(super) fn next(&mut self, index: &Index) -> Result<Option<u64>, StorageError> {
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
                        (Some(block), Order::Ascending) => block..self.blocks.end,
                        (Some(block), Order::Descending) => self.blocks.start..block + 1,
                    };
                if candidate_range.end - candidate_range.start > remaining.end - remaining.start {
                    remaining = candidate_range;
                }
            }
            matching_count = if remaining == self.blocks { matching_count + 1 } else { 1 };
            self.blocks = remaining;
        }
        Ok(match self.order {
            Order::Ascending => self.blocks.next(),
            Order::Descending => self.blocks.next_back(),
        })
    }
}

impl KeyCursor {
    /// Returns the first block of the range with the key. The range only shrinks from call to call.
    fn peek(
        &mut self,
        index: &Index,
        blocks: &Range<u64>,
        order: Order,
    ) -> Result<Option<u64>, StorageError> {
        let Some(next_blocks) = &mut self.ahead else { return Ok(None) };
        while next_blocks.front().is_some_and(|block| !blocks.contains(block)) {
            next_blocks.pop_front();
        }
        if next_blocks.is_empty() {
            *next_blocks = index.find(self.key, blocks, order)?.into();
        }
        let next = next_blocks.front().copied();
        if next.is_none() {
            self.ahead = None;
        }
        Ok(next)
    }
}
