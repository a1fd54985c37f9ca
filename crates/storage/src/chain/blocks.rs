//! Block storage: reading blocks from the table or from segments, appending, and unwinding.
//!
//! Every read verifies checksums. A block that fails is marked as damaged for `repair.rs`, and the
//! reader gets an error.

use super::{
    block_chunks::{self, SlicedBlock},
    block_index::{BlockSearchIndex, SearchIndexRun},
    block_location_catalog::{self, HEAD_HEADER_KEY, StoredBlockRanges},
    block_record::{self, EncodedBlockParts, EncodedBlockRecord, StoredBlockPart},
    index_keys::{self, BlockSearchKey},
    maintenance_state::BlockMaintenanceState,
    segment_file::{SegmentReader, is_stored_in_slices},
    size_bounded_cache::BoundedCache,
    sorted_index_file::SearchIndexPosting,
};
use crate::{
    StorageError,
    datadir::sync_dir,
    mdbx::env::{MdbxEnv, MdbxReadTx, MdbxWriteTx},
    tables::{ACCESS_LISTS, BLOCK_META, BLOCKS, SEGMENTS},
};
use alloy_consensus::{Header, Sealed};
use alloy_primitives::{B256, Bytes};
use blockraft_primitives::{
    CommittedBlock, SealedBlock,
    limits::{
        BAL_RETENTION_BLOCK_COUNT, BLOCK_CACHE_BYTES_MAX, BLOCK_INDEX_CACHE_BYTES_MAX,
        DAMAGED_BLOCK_COUNT_MAX,
    },
};
use parking_lot::Mutex;
use std::{
    collections::BTreeSet,
    fs,
    ops::Range,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

/// The subfolder of the chain's folder that holds segment files and index runs.
const SEGMENTS_FOLDER: &str = "segments";
/// Memory of a decoded block, as a multiple of its stored size.
const DECODED_SIZE_FACTOR: usize = 4;

/// The stored blocks of one chain database, with their search index.
#[derive(Debug)]
pub(crate) struct BlockStore {
    pub(super) env: Arc<MdbxEnv>,
    pub(super) segments: SegmentReader,
    pub(super) index: BlockSearchIndex,
    /// The lock for adding a file to the catalog of block and index files, or deleting one. It is
    /// taken before the environment's write transaction.
    pub(super) maintenance: Mutex<BlockMaintenanceState>,
    /// Blocks that a read or a background integrity check has found damaged.
    pub(super) damaged_blocks: Mutex<BTreeSet<u64>>,
    /// The number of unwinds so far. A block that was read before an unwind may no longer be
    /// canonical.
    pub(super) unwind_count: AtomicU64,
    /// Whether the missing older blocks were requested from the other members, and none has them.
    pub(crate) are_older_blocks_unavailable: AtomicBool,
    /// Cache of decoded blocks, keyed by unwind count and block number.
    decoded_blocks: BoundedCache<(u64, u64), SealedBlock>,
    /// Cache of blocks that are stored whole, split into separately readable groups of
    /// transactions, keyed by unwind count and block number.
    pub(super) sliced_blocks: BoundedCache<(u64, u64), SlicedBlock>,
    /// Cache of the index keys of blocks that are not on disk yet, keyed by hash and by whether
    /// they are only those of logs.
    pub(super) unpersisted_keys: BoundedCache<(B256, bool), Vec<BlockSearchKey>>,
    /// Cache of the tags of the transaction hashes of large blocks in the table, keyed by block
    /// hash. Sealing would otherwise hash every transaction again.
    pub(super) unsealed_hash_tags: BoundedCache<B256, Bytes>,
}

/// The storage location of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BlockLocation {
    /// The MDBX table of recent blocks, which have not been moved into a segment file yet.
    Table,
    /// A segment file, given by its id and its size in bytes.
    Segment(u64, u64),
}

impl BlockStore {
    /// Opens the blocks of a chain environment, and loads their index.
    pub(super) fn open(env: Arc<MdbxEnv>) -> Result<Self, StorageError> {
        let folder = env.path().join(SEGMENTS_FOLDER);
        if !folder.exists() {
            fs::create_dir(&folder).map_err(|error| StorageError::io(&folder, error))?;
            sync_dir(env.path())?;
        }
        let extent = StoredBlockRanges::read(&env.begin_read()?)?;
        let blocks = Self {
            env,
            segments: SegmentReader::new(&folder),
            index: BlockSearchIndex::new(),
            maintenance: Mutex::new(BlockMaintenanceState::new(extent.next_file)),
            damaged_blocks: Mutex::default(),
            are_older_blocks_unavailable: AtomicBool::new(false),
            unwind_count: AtomicU64::new(0),
            decoded_blocks: BoundedCache::within_budget(BLOCK_CACHE_BYTES_MAX),
            sliced_blocks: BoundedCache::within_budget(BLOCK_CACHE_BYTES_MAX),
            unpersisted_keys: BoundedCache::within_budget(BLOCK_INDEX_CACHE_BYTES_MAX),
            unsealed_hash_tags: BoundedCache::within_budget(BLOCK_INDEX_CACHE_BYTES_MAX),
        };
        // A damaged list of runs is treated as empty, so the index is rebuilt.
        let runs = block_location_catalog::read_run_entries(&blocks.env.begin_read()?)?
            .unwrap_or_default();
        let runs =
            runs.into_iter().map(|run| SearchIndexRun::open(run.clone(), blocks.run_path(run.id)));
        blocks.index.publish(extent, runs.collect());
        blocks.index.runs().iter().for_each(|run| blocks.verify_run(run));
        blocks.index.load_unsealed_postings(blocks.postings_in_table(extent.table..extent.end)?);
        Ok(blocks)
    }

    /// Returns the number of the genesis block, which is 0 unless the chain continues another.
    pub(crate) fn genesis_number(&self) -> Result<u64, StorageError> {
        Ok(StoredBlockRanges::read(&self.env.begin_read()?)?.genesis)
    }

    /// Returns the range of stored blocks, excluding the genesis block.
    pub(crate) fn stored_range(&self) -> Result<Range<u64>, StorageError> {
        let extent = StoredBlockRanges::read(&self.env.begin_read()?)?;
        Ok(extent.first..extent.end)
    }

    /// Returns the first block after the genesis block that has not been moved into an immutable
    /// segment file.
    pub(crate) fn sealed_end(&self) -> Result<u64, StorageError> {
        Ok(StoredBlockRanges::read(&self.env.begin_read()?)?.sealed)
    }

    /// Returns a block's header, or `None` if the number is above the head or below the genesis
    /// block.
    ///
    /// # Errors
    /// [`StorageError::BlockPruned`] if the block is below the first stored one. The other block
    /// reads fail in the same way.
    pub(crate) fn header(&self, number: u64) -> Result<Option<Sealed<Header>>, StorageError> {
        self.read_header(&self.segments, number, block_record::decode_header)
    }

    /// Returns a block's hash, without decoding its header.
    pub(crate) fn block_hash(&self, number: u64) -> Result<Option<B256>, StorageError> {
        self.read_header(&self.segments, number, block_record::decode_block_hash)
    }

    pub(crate) fn block(&self, number: u64) -> Result<Option<Arc<SealedBlock>>, StorageError> {
        let key = (self.unwind_count.load(Ordering::Acquire), number);
        if let Some(block) = self.decoded_blocks.get(&key) {
            return Ok(Some(block));
        }
        self.read_block_with(number, |tx, location| {
            let values = self.read_parts(tx, &self.segments, location, number)?;
            let bytes: usize = values.iter().map(|value| value.len()).sum();
            let block = Arc::new(block_record::decode_block_parts(number, &values)?.0);
            self.decoded_blocks.insert(key, block.clone(), DECODED_SIZE_FACTOR * bytes);
            Ok(block)
        })
    }

    /// Returns the RLP-encoded block access list of a block.
    pub(crate) fn access_list(&self, number: u64) -> Result<Option<Bytes>, StorageError> {
        let list = self.read_block_with(number, |tx, location| {
            let Some(list) = stored_access_list(tx, number)? else { return Ok(None) };
            let header =
                self.read_part(tx, &self.segments, location, number, StoredBlockPart::Header)?;
            block_record::verify_access_list(
                block_record::decode_header(number, &header)?.inner(),
                &list,
            )?;
            Ok(Some(list))
        });
        list.map(Option::flatten)
    }

    /// Reads consecutive stored blocks in their encoded form. See [`crate::Store::block_records`].
    pub(crate) fn read_records(
        &self,
        blocks: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<EncodedBlockRecord>, StorageError> {
        let mut records = Vec::<EncodedBlockRecord>::new();
        let mut bytes = 0;
        for number in blocks {
            let record = match self.read_record(&self.segments, number) {
                Ok(Some(record)) => record,
                Err(error) if records.is_empty() => return Err(error),
                Ok(None) | Err(_) => break,
            };
            bytes += record.size_bytes();
            // A parent mismatch means that the chain was unwound between two reads.
            let ends_batch = |last: &EncodedBlockRecord| {
                bytes > bytes_max || last.hash() != record.parent_hash()
            };
            if records.last().is_some_and(ends_batch) {
                break;
            }
            records.push(record);
        }
        Ok(records)
    }

    pub(crate) fn block_number(&self, hash: &B256) -> Result<Option<u64>, StorageError> {
        let verify_candidate = |number| {
            let found = none_if_pruned(self.block_hash(number))?;
            Ok::<_, StorageError>((found == Some(*hash)).then_some(number))
        };
        if let Some(genesis) = verify_candidate(self.genesis_number()?)? {
            return Ok(Some(genesis));
        }
        self.index.lookup(index_keys::block_hash_key(hash), verify_candidate)
    }

    /// Returns the name and the estimated bytes of each cache.
    pub(crate) fn cache_sizes(&self) -> Vec<(&'static str, usize)> {
        vec![
            ("decoded_blocks", self.decoded_blocks.memory_bytes()),
            ("sliced_blocks", self.sliced_blocks.memory_bytes()),
            ("segment_frames", self.segments.frames.memory_bytes()),
            ("segment_outlines", self.segments.outlines.memory_bytes()),
            ("index_pages", self.index.page_cache.memory_bytes()),
            ("unsealed_index", self.index.memory_bytes() + self.unsealed_hash_tags.memory_bytes()),
            ("unwritten_index", self.unpersisted_keys.memory_bytes()),
        ]
    }

    /// Appends blocks after the current head.
    pub(super) fn append(
        &self,
        tx: &MdbxWriteTx<'_>,
        blocks: &[&CommittedBlock],
    ) -> Result<(), StorageError> {
        blocks.first().map_or(Ok(()), |first| set_genesis_if_empty(tx, first.block.number()))?;
        for (index, CommittedBlock { block, diff, access_list }) in blocks.iter().enumerate() {
            let (values, keys) = block_record::encode_block_parts(block, diff);
            self.put_block(tx, block.number(), &values, &keys, access_list.as_ref())?;
            if is_stored_in_slices(&values) {
                let tags = block_chunks::hash_tags(&block.transactions);
                let bytes = tags.len();
                self.unsealed_hash_tags.insert(block.hash(), Arc::new(tags), bytes);
            }
            if index + 1 == blocks.len() {
                set_head(tx, block.number(), &values[0])?;
            }
        }
        Ok(())
    }

    /// Deletes the blocks above `head`, and calls `write_more` in the same MDBX transaction. A
    /// segment is not rewritten; only its range in the catalog shrinks.
    pub(crate) fn truncate(
        &self,
        head: u64,
        write_more: impl FnOnce(&MdbxWriteTx<'_>) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let mut state = self.maintenance.lock();
        let end = head + 1;
        let (old_extent, segments) = {
            let tx = self.env.begin_read()?;
            (StoredBlockRanges::read(&tx)?, block_location_catalog::read_segment_entries(&tx, end)?)
        };
        let header = self.read_header(&self.segments, head, |number, value| {
            StoredBlockPart::Header.verify_checksum(number, value).map(|_| value.to_vec())
        })?;
        let header = header.ok_or_else(|| StorageError::corrupt("blocks", "a block is missing"))?;
        let postings = self.postings_in_table(old_extent.table.max(end)..old_extent.end)?;
        let mut runs = self.index.runs();
        runs.iter_mut()
            .for_each(|run| run.catalog_entry.blocks.end = run.catalog_entry.blocks.end.min(end));
        let (obsolete_segments, truncated_segments): (Vec<_>, Vec<_>) =
            segments.into_iter().partition(|segment| segment.blocks.start >= end);

        let tx = self.env.begin_write()?;
        write_more(&tx)?;
        for table in [BLOCKS, ACCESS_LISTS, SEGMENTS] {
            block_location_catalog::delete_block_rows(&tx, table, end..u64::MAX)?;
        }
        for mut segment in truncated_segments {
            segment.blocks.end = end;
            block_location_catalog::put_segment_entry(&tx, &segment)?;
        }
        set_head(&tx, head, &header)?;
        if end < old_extent.sealed {
            state.abandon_merge();
        }
        self.commit_catalog(&state, tx, runs, &obsolete_segments, |extent| {
            for bound in [&mut extent.first, &mut extent.sealed, &mut extent.table] {
                *bound = end.min(*bound);
            }
        })?;
        self.unwind_count.fetch_add(1, Ordering::AcqRel);
        self.index.remove(&postings);
        Ok(())
    }

    /// Writes the rows of one block. Its search index entries become visible before the commit,
    /// which is safe because searches verify each hit.
    pub(super) fn put_block(
        &self,
        tx: &MdbxWriteTx<'_>,
        number: u64,
        values: &EncodedBlockParts,
        keys: &[BlockSearchKey],
        access_list: Option<&Bytes>,
    ) -> Result<(), StorageError> {
        put_block_parts(tx, number, values)?;
        let mut encoded = Vec::new();
        index_keys::encode_index_keys(keys, &mut encoded);
        tx.put(
            BLOCKS,
            &StoredBlockPart::IndexKeys.table_key(number),
            &StoredBlockPart::IndexKeys.with_checksum(number, encoded),
        )?;
        if let Some(list) = access_list {
            tx.put(ACCESS_LISTS, &number.to_be_bytes(), list)?;
            let expired = (number + 1).saturating_sub(BAL_RETENTION_BLOCK_COUNT);
            block_location_catalog::delete_block_rows(tx, ACCESS_LISTS, 0..expired)?;
        }
        self.index.insert(number, keys);
        Ok(())
    }

    pub(super) fn read_record(
        &self,
        segments: &SegmentReader,
        number: u64,
    ) -> Result<Option<EncodedBlockRecord>, StorageError> {
        self.read_block_with(number, |tx, location| {
            let values = self.read_parts(tx, segments, location, number)?;
            EncodedBlockRecord::new(number, values, stored_access_list(tx, number)?)
        })
    }

    /// Returns the stored header, body and receipts of a block, unverified. A missing row gives an
    /// empty value.
    pub(super) fn read_parts(
        &self,
        tx: &MdbxReadTx<'_>,
        segments: &SegmentReader,
        location: BlockLocation,
        number: u64,
    ) -> Result<EncodedBlockParts, StorageError> {
        if let BlockLocation::Segment(id, bytes) = location {
            return segments.verify_size(id, bytes).and_then(|()| segments.read_parts(id, number));
        }
        let [header, body, receipts] = StoredBlockPart::STORED
            .map(|part| self.read_part(tx, segments, location, number, part));
        Ok([header?, body?, receipts?])
    }

    /// Returns the search index keys of a block in the MDBX table, from their row if that is
    /// intact.
    pub(super) fn keys_in_table(
        &self,
        tx: &MdbxReadTx<'_>,
        number: u64,
    ) -> Result<Vec<BlockSearchKey>, StorageError> {
        let row = self.read_part(
            tx,
            &self.segments,
            BlockLocation::Table,
            number,
            StoredBlockPart::IndexKeys,
        )?;
        if let Ok(bytes) = StoredBlockPart::IndexKeys.verify_checksum(number, &row) {
            return Ok(index_keys::decode_index_keys(bytes));
        }
        self.mark_damaged(number);
        Ok(block_record::derive_index_keys(
            number,
            &self.read_parts(tx, &self.segments, BlockLocation::Table, number)?,
        ))
    }

    pub(super) fn mark_damaged(&self, number: u64) {
        let mut damaged = self.damaged_blocks.lock();
        if damaged.len() < DAMAGED_BLOCK_COUNT_MAX {
            damaged.insert(number);
        }
    }

    pub(super) fn run_path(&self, id: u64) -> PathBuf {
        self.segments.folder().join(format!("{id:010}.index"))
    }

    /// Runs `read` on a stored block, and marks the block as damaged if that fails.
    pub(super) fn read_block_with<T>(
        &self,
        number: u64,
        read: impl Fn(&MdbxReadTx<'_>, BlockLocation) -> Result<T, StorageError>,
    ) -> Result<Option<T>, StorageError> {
        let attempt = || {
            let tx = self.env.begin_read()?;
            locate_block(&tx, number)?.map(|location| read(&tx, location)).transpose()
        };
        let result = match attempt() {
            // The segment may have been deleted or replaced since the MDBX transaction started.
            Err(StorageError::Io { .. }) => attempt(),
            result => result,
        };
        if matches!(result, Err(StorageError::Corrupt { .. } | StorageError::Io { .. })) {
            self.mark_damaged(number);
        }
        result
    }

    pub(super) fn read_part(
        &self,
        tx: &MdbxReadTx<'_>,
        segments: &SegmentReader,
        location: BlockLocation,
        number: u64,
        part: StoredBlockPart,
    ) -> Result<Bytes, StorageError> {
        match location {
            BlockLocation::Table => {
                let row = tx.get(BLOCKS, &part.table_key(number))?;
                Ok(row.map(|row| Bytes::copy_from_slice(&row)).unwrap_or_default())
            }
            BlockLocation::Segment(id, bytes) => {
                segments.verify_size(id, bytes).and_then(|()| segments.read_part(id, number, part))
            }
        }
    }

    /// Reads a block's header, through `segments` if it is sealed, and passes it to `decode`.
    pub(super) fn read_header<T>(
        &self,
        segments: &SegmentReader,
        number: u64,
        decode: impl Fn(u64, &[u8]) -> Result<T, StorageError>,
    ) -> Result<Option<T>, StorageError> {
        let read = self.read_block_with(number, |tx, location| {
            decode(
                number,
                &self.read_part(tx, segments, location, number, StoredBlockPart::Header)?,
            )
        });
        read.or_else(|error| {
            // The checksum covers the block number, so the head's copy decodes only if `number` is
            // the head.
            let tx = self.env.begin_read()?;
            let copy =
                tx.get(BLOCK_META, HEAD_HEADER_KEY)?.and_then(|copy| decode(number, &copy).ok());
            copy.map(Some).ok_or(error)
        })
    }

    fn postings_in_table(
        &self,
        blocks: Range<u64>,
    ) -> Result<Vec<SearchIndexPosting>, StorageError> {
        let tx = self.env.begin_read()?;
        let mut postings = Vec::new();
        for number in blocks {
            postings.extend(self.keys_in_table(&tx, number)?.into_iter().map(|key| (key, number)));
        }
        Ok(postings)
    }
}

/// Returns the location of a block, or `None` if the chain has no such block.
pub(super) fn locate_block(
    tx: &MdbxReadTx<'_>,
    number: u64,
) -> Result<Option<BlockLocation>, StorageError> {
    let extent = StoredBlockRanges::read(tx)?;
    if number >= extent.end || number < extent.genesis {
        Ok(None)
    } else if number == extent.genesis || number >= extent.sealed {
        Ok(Some(BlockLocation::Table))
    } else if number >= extent.first {
        let segment = block_location_catalog::find_segment(tx, number)?;
        Ok(Some(BlockLocation::Segment(segment.id, segment.bytes)))
    } else {
        Err(StorageError::BlockPruned { number, first: extent.first })
    }
}

pub(crate) fn put_block_parts(
    tx: &MdbxWriteTx<'_>,
    number: u64,
    values: &EncodedBlockParts,
) -> Result<(), StorageError> {
    let mut table = tx.cursor(BLOCKS)?;
    StoredBlockPart::STORED
        .iter()
        .zip(values)
        .try_for_each(|(part, value)| table.put(&part.table_key(number), value))
}

/// Records `number` as the genesis block if the chain is empty.
pub(super) fn set_genesis_if_empty(tx: &MdbxWriteTx<'_>, number: u64) -> Result<(), StorageError> {
    let set = |extent: &mut StoredBlockRanges| {
        if extent.end == 0 {
            extent.genesis = number;
            extent.set_first_block(number + 1);
        }
    };
    StoredBlockRanges::update(tx, set).map(drop)
}

/// Records block `number` as the head, and stores a second copy of its header.
pub(crate) fn set_head(
    tx: &MdbxWriteTx<'_>,
    number: u64,
    header: &[u8],
) -> Result<(), StorageError> {
    StoredBlockRanges::update(tx, |extent| extent.end = number + 1)?;
    tx.put(BLOCK_META, HEAD_HEADER_KEY, header)
}

fn stored_access_list(tx: &MdbxReadTx<'_>, number: u64) -> Result<Option<Bytes>, StorageError> {
    Ok(tx.get(ACCESS_LISTS, &number.to_be_bytes())?.map(|list| Bytes::copy_from_slice(&list)))
}

/// Treats a pruned block as a missing one.
pub(super) fn none_if_pruned<T>(
    read: Result<Option<T>, StorageError>,
) -> Result<Option<T>, StorageError> {
    match read {
        Err(StorageError::BlockPruned { .. }) => Ok(None),
        read => read,
    }
}
