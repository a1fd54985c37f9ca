//! Index runs: immutable files of sorted postings. A posting records that a block contains a key.
//!
//! ```text
//! leaf pages    postings
//! fence pages   the first posting of each leaf
//! trailer       the first posting of each fence page
//! page          count (2), postings, zeros, checksum (4); 4,096 bytes
//! posting       two varints: key minus the previous key; block minus the previous block if the
//!               key is the same, otherwise minus the base
//! ```
//! The trailer is held in memory, so a lookup reads two pages in a run of any size.

use super::{
    block_location_catalog::BlockFileCatalogEntry,
    immutable_file::{ImmutableFileReader, ImmutableFileWriter},
    index_keys::BlockSearchKey,
};
use crate::{
    BlockSearchOrder, StorageError,
    mdbx::checksum::{self, CHECKSUM_BYTES},
};
use serde::{Deserialize, Serialize};
use std::{ops::Range, path::PathBuf, sync::Arc};

const PAGE_BYTES: usize = 4096;
const POSTING_COUNT_BYTES: usize = 2;
/// The maximum encoded size of a (key, block number) posting: two varints of 48 and 64 bits.
const POSTING_BYTES_MAX: usize = 7 + 10;
/// The number of postings in a fence page (which lists the first posting of each leaf page), which
/// is the number that always fits into a page.
const FENCES_PER_PAGE: usize =
    (PAGE_BYTES - POSTING_COUNT_BYTES - CHECKSUM_BYTES) / POSTING_BYTES_MAX;
/// The format identifier of a block index file, which is included in the trailer's checksum.
const RUN_FORMAT_ID: &[u8] = b"run 1";

/// An index key and the number of a block that contains it.
pub(super) type SearchIndexPosting = (BlockSearchKey, u64);

/// A callback that returns the (key, block) postings in one page of a block index file, given the
/// page number.
type IndexPageReader<'a> = dyn Fn(u64) -> Result<Arc<Vec<SearchIndexPosting>>, StorageError> + 'a;

/// The trailer of an index run: an immutable, sorted file of the block index.
#[derive(Debug, Default, Serialize, Deserialize)]
struct SearchIndexFileTrailer {
    /// A lower bound on the block numbers of all postings.
    base: u64,
    /// The number of leaf pages.
    leaves: u64,
    /// The top level of the file's search tree: the first posting of each fence (inner) page.
    top: Vec<SearchIndexPosting>,
}

/// Writes an index run (an immutable file of the block index) from (key, block) postings in
/// ascending order.
#[derive(Debug)]
pub(super) struct SearchIndexFileWriter {
    file: ImmutableFileWriter,
    base_block: u64,
    page: Vec<u8>,
    page_posting_count: u16,
    previous: Option<SearchIndexPosting>,
    fences: Vec<SearchIndexPosting>,
    posting_count: u64,
}

impl SearchIndexFileWriter {
    /// Creates a block index file whose postings refer to no block below `base_block`.
    pub(super) fn create(path: PathBuf, base_block: u64) -> Result<Self, StorageError> {
        let file = ImmutableFileWriter::create(path)?;
        let page = vec![0; POSTING_COUNT_BYTES];
        Ok(Self {
            file,
            base_block,
            page,
            page_posting_count: 0,
            previous: None,
            fences: vec![],
            posting_count: 0,
        })
    }

    pub(super) fn push(&mut self, posting: SearchIndexPosting) -> Result<(), StorageError> {
        if self.page.len() + POSTING_BYTES_MAX + CHECKSUM_BYTES > PAGE_BYTES {
            self.finish_page()?;
        }
        if self.page_posting_count == 0 {
            self.fences.push(posting);
        }
        self.encode(posting);
        self.posting_count += 1;
        Ok(())
    }

    /// Completes the file and syncs it. Returns the number of its postings and its size.
    pub(super) fn finish(mut self) -> Result<(u64, u64), StorageError> {
        self.finish_page()?;
        let fences = std::mem::take(&mut self.fences);
        let mut trailer = SearchIndexFileTrailer {
            base: self.base_block,
            leaves: fences.len() as u64,
            top: Vec::new(),
        };
        for page in fences.chunks(FENCES_PER_PAGE) {
            trailer.top.push(page[0]);
            page.iter().for_each(|fence| self.encode(*fence));
            self.finish_page()?;
        }
        Ok((self.posting_count, self.file.finish(RUN_FORMAT_ID, &trailer)?))
    }

    fn encode(&mut self, posting: SearchIndexPosting) {
        let (key, block) = posting;
        assert!(self.previous < Some(posting), "postings are written in ascending order");
        let (previous_key, previous_block) = self.previous.unwrap_or((0, self.base_block));
        let from = if key == previous_key { previous_block } else { self.base_block };
        for mut number in [key - previous_key, block - from] {
            while number >= 0x80 {
                self.page.push(number as u8 | 0x80);
                number >>= 7;
            }
            self.page.push(number as u8);
        }
        self.page_posting_count += 1;
        self.previous = Some(posting);
    }

    fn finish_page(&mut self) -> Result<(), StorageError> {
        if self.page_posting_count == 0 {
            return Ok(());
        }
        let mut page = std::mem::replace(&mut self.page, vec![0; POSTING_COUNT_BYTES]);
        page[..POSTING_COUNT_BYTES].copy_from_slice(&self.page_posting_count.to_be_bytes());
        page.resize(PAGE_BYTES - CHECKSUM_BYTES, 0);
        self.page_posting_count = 0;
        self.previous = None;
        self.file.write(&checksum::append_checksum(&self.file.len().to_be_bytes(), page))
    }
}

/// Reads an index run: an immutable, sorted file of the block index.
#[derive(Debug)]
pub(super) struct SearchIndexFileReader {
    file: ImmutableFileReader,
    trailer: SearchIndexFileTrailer,
}

impl SearchIndexFileReader {
    pub(super) fn open(path: PathBuf) -> Result<Self, StorageError> {
        let (file, trailer) = ImmutableFileReader::open(path, &[RUN_FORMAT_ID])?;
        Ok(Self { file, trailer })
    }

    /// Checks that the file matches its catalog entry: it has the listed size, and its base is not
    /// above the first listed block.
    pub(super) fn verify_catalog_entry(
        &self,
        catalog_entry: &BlockFileCatalogEntry,
    ) -> Result<(), StorageError> {
        self.file.verify_size(catalog_entry.bytes)?;
        if self.trailer.base > catalog_entry.blocks.start {
            return Err(self.missing_block_error(catalog_entry.blocks.start));
        }
        Ok(())
    }

    /// Returns the error for a block that this index file should list and does not.
    pub(super) fn missing_block_error(&self, number: u64) -> StorageError {
        self.file.corruption_error(format!("it does not index block {number}"))
    }

    /// Returns all blocks that have a key, in ascending order.
    pub(super) fn find_all(&self, key: BlockSearchKey) -> Result<Vec<u64>, StorageError> {
        let mut all = Vec::new();
        loop {
            let from = all.last().map_or(0, |last| last + 1);
            let found = self.find(key, &(from..u64::MAX), BlockSearchOrder::Ascending)?;
            if found.is_empty() {
                return Ok(all);
            }
            all.extend(found);
        }
    }

    /// Returns the number of leaf pages, which come first in the file.
    pub(super) fn leaf_count(&self) -> u64 {
        self.trailer.leaves
    }

    pub(super) fn page_count(&self) -> u64 {
        self.trailer.leaves + self.trailer.top.len() as u64
    }

    /// Returns the first blocks of a range, in `order`, that contain a key. It returns the hits of
    /// one page, and is empty only if no such block exists.
    pub(super) fn find(
        &self,
        key: BlockSearchKey,
        blocks: &Range<u64>,
        order: BlockSearchOrder,
    ) -> Result<Vec<u64>, StorageError> {
        self.find_with_reader(key, blocks, order, &|page| self.read_page(page).map(Arc::new))
    }

    /// Like [`Self::find`], but gets pages from `read_page`.
    pub(super) fn find_with_reader(
        &self,
        key: BlockSearchKey,
        blocks: &Range<u64>,
        order: BlockSearchOrder,
        read_page: &IndexPageReader<'_>,
    ) -> Result<Vec<u64>, StorageError> {
        let posting_range = (key, blocks.start)..(key, blocks.end);
        let postings = match order {
            BlockSearchOrder::Descending => {
                match self.last_leaf_before(posting_range.end, read_page)? {
                    Some(leaf) => read_page(leaf)?,
                    None => Arc::default(),
                }
            }
            BlockSearchOrder::Ascending => {
                let leaf = self.last_leaf_before(posting_range.start, read_page)?.unwrap_or(0);
                let mut postings = Arc::<Vec<SearchIndexPosting>>::default();
                for leaf in leaf..self.leaf_count().min(leaf + 2) {
                    postings = read_page(leaf)?;
                    if postings.last() >= Some(&posting_range.start) {
                        break;
                    }
                }
                postings
            }
        };
        let found = &postings[postings.partition_point(|posting| *posting < posting_range.start)..];
        let found = &found[..found.partition_point(|posting| *posting < posting_range.end)];
        Ok(order.take(found.iter().map(|(_, block)| *block), usize::MAX))
    }

    /// Reads and verifies a page, and decodes its postings.
    pub(super) fn read_page(&self, page: u64) -> Result<Vec<SearchIndexPosting>, StorageError> {
        let bytes = self.file.read_verified(page * PAGE_BYTES as u64, PAGE_BYTES)?;
        let count = u16::from_be_bytes([bytes[0], bytes[1]]);
        let mut rest = bytes[POSTING_COUNT_BYTES..].iter();
        let mut varint = || {
            let mut number = 0;
            for (shift, byte) in (0..u64::BITS).step_by(7).zip(&mut rest) {
                number |= u64::from(byte & 0x7f) << shift;
                if byte & 0x80 == 0 {
                    break;
                }
            }
            number
        };
        let mut key = 0;
        let mut block = self.trailer.base;
        let next = |_| {
            let step = varint();
            key += step;
            block = if step == 0 { block } else { self.trailer.base } + varint();
            (key, block)
        };
        Ok((0..count).map(next).collect())
    }

    /// Returns the last leaf whose first posting is below `target`.
    fn last_leaf_before(
        &self,
        target: SearchIndexPosting,
        read_page: &IndexPageReader<'_>,
    ) -> Result<Option<u64>, StorageError> {
        let last_before = |fences: &[SearchIndexPosting]| {
            fences.partition_point(|fence| *fence < target).checked_sub(1).map(|index| index as u64)
        };
        let Some(page) = last_before(&self.trailer.top) else { return Ok(None) };
        let within = last_before(&read_page(self.leaf_count() + page)?);
        Ok(within.map(|within| page * FENCES_PER_PAGE as u64 + within))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{RngExt, SeedableRng, rngs::SmallRng};
    use std::collections::BTreeSet;

    #[test]
    fn sorted_index_file_encoding_is_stable() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("run");
        let mut writer = SearchIndexFileWriter::create(path.clone(), 10).unwrap();
        [(5, 12), (5, 13), (300, 10)].into_iter().for_each(|posting| writer.push(posting).unwrap());
        writer.finish().unwrap();
        let file = alloy_primitives::hex::encode(std::fs::read(path).unwrap());
        let page = |postings: &str, checksum: &str| format!("{postings:0<8184}{checksum}");
        let expected = page("000305020001a70200", "6d8e7cd7")
            + &page("00010502", "012623e1")
            + "0a0101050c1668973100000009";
        assert_eq!(file, expected);
    }

    #[test]
    fn sorted_index_file_lookups_match_an_in_memory_set() {
        let mut rng = SmallRng::seed_from_u64(1);
        let dir = tempfile::tempdir().unwrap();
        // The largest has more than one fence page.
        for count in [0, 1, 700, 130_000] {
            let frequent: [BlockSearchKey; 3] = [0, 1 << 47, (1 << 48) - 1];
            let mut postings = BTreeSet::new();
            for _ in 0..count {
                let key = if rng.random_ratio(1, 20) {
                    frequent[rng.random_range(0..3)]
                } else {
                    rng.random::<u64>() >> 16
                };
                postings.insert((key, rng.random_range(500..1 << 30)));
            }
            let path = dir.path().join(count.to_string());
            let mut writer = SearchIndexFileWriter::create(path.clone(), 500).unwrap();
            postings.iter().for_each(|posting| writer.push(*posting).unwrap());
            writer.finish().unwrap();
            let run = SearchIndexFileReader::open(path).unwrap();
            assert_eq!(run.trailer.top.len() > 1, count == 130_000);
            let leaves: Vec<_> =
                (0..run.leaf_count()).map(|leaf| run.read_page(leaf).unwrap()).collect();
            assert!(leaves.iter().flatten().eq(&postings));
            let edges = leaves.iter().flat_map(|leaf| [leaf[0], leaf[leaf.len() - 1]]);
            for (key, block) in edges.chain(frequent.map(|key| (key, 1 << 29))) {
                for blocks in [0..block, 0..block + 1, block..u64::MAX, block + 1..u64::MAX] {
                    for order in [BlockSearchOrder::Ascending, BlockSearchOrder::Descending] {
                        let found = run.find(key, &blocks, order).unwrap();
                        let all = postings.range((key, blocks.start)..(key, blocks.end));
                        let expected = order.take(all.map(|p| p.1), found.len().max(1));
                        assert_eq!(found, expected, "{key} {blocks:?} {order:?}");
                    }
                }
            }
        }
    }
}
