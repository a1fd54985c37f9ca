//! Block storage: reading blocks from the table or from segments, appending, and unwinding.
//!
//! Every read verifies checksums. A block that fails is marked as damaged for `repair.rs`, and the
//! reader gets an error.

use super::{
    cache::Cache,
    catalog::{self, Extent, HEAD},
    index::{Index, IndexRun},
    keys::{self, Key},
    maintenance_state::MaintenanceState,
    record::{self, BlockRecord, Part, Values},
    run::Posting,
    segment::SegmentReader,
    slices::SlicedBlock,
};
use crate::{
    StorageError,
    datadir::sync_dir,
    mdbx::env::{Env, ReadTx, WriteTx},
    tables::{ACCESS_LISTS, BLOCK_META, BLOCKS, SEGMENTS},
};
use alloy_consensus::{Header, Sealed};
use alloy_primitives::{B256, Bytes};
use blockraft_primitives::{
    CommittedBlock, SealedBlock,
    limits::{
        ACCESS_LIST_BLOCK_COUNT, BLOCK_CACHE_BYTES_MAX, DAMAGED_BLOCK_COUNT_MAX,
        INDEX_CACHE_BYTES_MAX,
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
const FOLDER: &str = "segments";
/// Memory of a decoded block, as a multiple of its stored size.
const DECODED_FACTOR: usize = 4;

/// The blocks of one chain environment, with their index.
#[derive(Debug)]
pub(crate) struct Blocks {
    pub(super) env: Arc<Env>,
    pub(super) segments: SegmentReader,
    pub(super) index: Index,
    /// The lock for adding a file to the catalog or deleting one. It is taken before the
    /// environment's write transaction.
    pub(super) maintenance: Mutex<MaintenanceState>,
    /// Blocks that a read or a scrub has found damaged.
    pub(super) damaged: Mutex<BTreeSet<u64>>,
    /// The number of unwinds so far. A block that was read before an unwind may no longer be
    /// canonical.
    pub(super) unwinds: AtomicU64,
    /// Whether the missing older blocks were requested from the other members, and none has them.
    pub(crate) are_older_unavailable: AtomicBool,
    /// Cache of decoded blocks, keyed by unwind count and block number.
    decoded: Cache<(u64, u64), SealedBlock>,
    /// Cache of the slices of blocks that are stored whole, keyed by unwind count and block number.
    pub(super) sliced: Cache<(u64, u64), SlicedBlock>,
    /// Cache of the index keys of blocks that are not on disk yet, keyed by hash and by whether
    /// they are only those of logs.
    pub(super) queued_keys: Cache<(B256, bool), Vec<Key>>,
}

/// The storage location of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// The MDBX table of unsealed blocks.
    Table,
    /// A segment file, given by its id and its size in bytes.
    Segment(u64, u64),
}

impl Blocks {
    /// Opens the blocks of a chain environment, and loads their index.
    pub(super) fn open(env: Arc<Env>) -> Result<Self, StorageError> {
        let folder = env.path().join(FOLDER);
        if !folder.exists() {
            fs::create_dir(&folder).map_err(|error| StorageError::io(&folder, error))?;
            sync_dir(env.path())?;
        }
        let extent = Extent::read(&env.read()?)?;
        let blocks = Self {
            env,
            segments: SegmentReader::new(&folder),
            index: Index::new(),
            maintenance: Mutex::new(MaintenanceState::new(extent.next_file)),
            damaged: Mutex::default(),
            are_older_unavailable: AtomicBool::new(false),
            unwinds: AtomicU64::new(0),
            decoded: Cache::new(BLOCK_CACHE_BYTES_MAX),
            sliced: Cache::new(BLOCK_CACHE_BYTES_MAX),
            queued_keys: Cache::new(INDEX_CACHE_BYTES_MAX),
        };
        // A damaged list of runs is treated as empty, so the index is rebuilt.
        let runs = catalog::runs(&blocks.env.read()?)?.unwrap_or_default();
        let runs = runs.into_iter().map(|run| IndexRun::open(run.clone(), blocks.run_path(run.id)));
        blocks.index.publish(extent, runs.collect());
        blocks.index.runs().iter().for_each(|run| blocks.check_run(run));
        blocks.index.load(blocks.postings_in_table(extent.table..extent.end)?);
        Ok(blocks)
    }

    /// Returns the number of the genesis block, which is 0 unless the chain continues another.
    pub(crate) fn genesis(&self) -> Result<u64, StorageError> {
        Ok(Extent::read(&self.env.read()?)?.genesis)
    }

    /// Returns the range of stored blocks, excluding the genesis block.
    pub(crate) fn range(&self) -> Result<Range<u64>, StorageError> {
        let extent = Extent::read(&self.env.read()?)?;
        Ok(extent.first..extent.end)
    }

    /// Returns the first block after the genesis block that is not in a segment.
    pub(crate) fn sealed_end(&self) -> Result<u64, StorageError> {
        Ok(Extent::read(&self.env.read()?)?.sealed)
    }

    /// Returns a block's header, or `None` if the number is above the head or below the genesis
    /// block.
    ///
    /// # Errors
    /// [`StorageError::BlockPruned`] if the block is below the first stored one. The other block
    /// reads fail in the same way.
    pub(crate) fn header(&self, number: u64) -> Result<Option<Sealed<Header>>, StorageError> {
        self.read_header(number, record::decode_header)
    }

    /// Returns a block's hash, without decoding its header.
    pub(crate) fn hash(&self, number: u64) -> Result<Option<B256>, StorageError> {
        self.read_header(number, record::decode_hash)
    }

    pub(crate) fn block(&self, number: u64) -> Result<Option<Arc<SealedBlock>>, StorageError> {
        let key = (self.unwinds.load(Ordering::Acquire), number);
        if let Some(block) = self.decoded.get(&key) {
            return Ok(Some(block));
        }
        self.read(number, |tx, location| {
            let values = self.values(tx, &self.segments, location, number)?;
            let bytes: usize = values.iter().map(|value| value.len()).sum();
            let block = Arc::new(record::decode(number, &values)?.0);
            self.decoded.insert(key, block.clone(), DECODED_FACTOR * bytes);
            Ok(block)
        })
    }

    /// Returns the RLP-encoded block access list of a block.
    pub(crate) fn access_list(&self, number: u64) -> Result<Option<Bytes>, StorageError> {
        let list = self.read(number, |tx, location| {
            let Some(list) = stored_access_list(tx, number)? else { return Ok(None) };
            let header = self.value(tx, &self.segments, location, number, Part::Header)?;
            record::verify_access_list(record::decode_header(number, &header)?.inner(), &list)?;
            Ok(Some(list))
        });
        list.map(Option::flatten)
    }

    /// See [`crate::Store::block_records`].
    pub(crate) fn records(
        &self,
        blocks: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<BlockRecord>, StorageError> {
        let mut records = Vec::<BlockRecord>::new();
        let mut bytes = 0;
        for number in blocks {
            let record = match self.record(&self.segments, number) {
                Ok(Some(record)) => record,
                Err(error) if records.is_empty() => return Err(error),
                Ok(None) | Err(_) => break,
            };
            bytes += record.size_bytes();
            // A parent mismatch means that the chain was unwound between two reads.
            let ends_batch =
                |last: &BlockRecord| bytes > bytes_max || last.hash() != record.parent_hash();
            if records.last().is_some_and(ends_batch) {
                break;
            }
            records.push(record);
        }
        Ok(records)
    }

    pub(crate) fn number_of(&self, hash: &B256) -> Result<Option<u64>, StorageError> {
        let verify_candidate = |number| {
            let found = unless_pruned(self.hash(number))?;
            Ok::<_, StorageError>((found == Some(*hash)).then_some(number))
        };
        if let Some(genesis) = verify_candidate(self.genesis()?)? {
            return Ok(Some(genesis));
        }
        self.index.lookup(keys::block_hash(hash), verify_candidate)
    }

    /// Returns the name and the estimated bytes of each cache.
    pub(crate) fn cache_sizes(&self) -> Vec<(&'static str, usize)> {
        vec![
            ("decoded_blocks", self.decoded.bytes()),
            ("sliced_blocks", self.sliced.bytes()),
            ("segment_frames", self.segments.frames.bytes()),
            ("segment_outlines", self.segments.outlines.bytes()),
            ("index_pages", self.index.pages.bytes()),
            ("unsealed_index", self.index.memory_bytes()),
            ("unwritten_index", self.queued_keys.bytes()),
        ]
    }

    /// Appends blocks after the current head.
    pub(super) fn append(
        &self,
        tx: &WriteTx<'_>,
        blocks: &[&CommittedBlock],
    ) -> Result<(), StorageError> {
        blocks.first().map_or(Ok(()), |first| set_genesis_if_empty(tx, first.block.number()))?;
        for (index, CommittedBlock { block, diff, access_list }) in blocks.iter().enumerate() {
            let (values, keys) = record::encode(block, diff);
            self.put(tx, block.number(), &values, &keys, access_list.as_ref())?;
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
        write_more: impl FnOnce(&WriteTx<'_>) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let mut state = self.maintenance.lock();
        let end = head + 1;
        let (old_extent, segments) = {
            let tx = self.env.read()?;
            (Extent::read(&tx)?, catalog::segments(&tx, end)?)
        };
        let header = self.read_header(head, |number, value| {
            Part::Header.verify(number, value).map(|_| value.to_vec())
        })?;
        let header = header.ok_or_else(|| StorageError::corrupt("blocks", "a block is missing"))?;
        let postings = self.postings_in_table(old_extent.table.max(end)..old_extent.end)?;
        let mut runs = self.index.runs();
        runs.iter_mut().for_each(|run| run.listed.blocks.end = run.listed.blocks.end.min(end));
        let (obsolete_segments, truncated_segments): (Vec<_>, Vec<_>) =
            segments.into_iter().partition(|segment| segment.blocks.start >= end);

        let tx = self.env.write()?;
        write_more(&tx)?;
        for table in [BLOCKS, ACCESS_LISTS, SEGMENTS] {
            catalog::delete_rows(&tx, table, end..u64::MAX)?;
        }
        for mut segment in truncated_segments {
            segment.blocks.end = end;
            catalog::list_segment(&tx, &segment)?;
        }
        set_head(&tx, head, &header)?;
        if end < old_extent.sealed {
            state.abandon_merge();
        }
        self.commit(&state, tx, runs, &obsolete_segments, |extent| {
            for bound in [&mut extent.first, &mut extent.sealed, &mut extent.table] {
                *bound = end.min(*bound);
            }
        })?;
        self.unwinds.fetch_add(1, Ordering::AcqRel);
        self.index.remove(&postings);
        Ok(())
    }

    /// Writes the rows of one block. Its postings become visible before the commit, which is safe
    /// because searches verify each hit.
    pub(super) fn put(
        &self,
        tx: &WriteTx<'_>,
        number: u64,
        values: &Values,
        keys: &[Key],
        access_list: Option<&Bytes>,
    ) -> Result<(), StorageError> {
        put_values(tx, number, values)?;
        let mut encoded = Vec::new();
        keys::encode(keys, &mut encoded);
        tx.put(BLOCKS, &Part::Keys.key(number), &Part::Keys.with_checksum(number, encoded))?;
        if let Some(list) = access_list {
            tx.put(ACCESS_LISTS, &number.to_be_bytes(), list)?;
            let expired = (number + 1).saturating_sub(ACCESS_LIST_BLOCK_COUNT);
            catalog::delete_rows(tx, ACCESS_LISTS, 0..expired)?;
        }
        self.index.insert(number, keys);
        Ok(())
    }

    pub(super) fn record(
        &self,
        segments: &SegmentReader,
        number: u64,
    ) -> Result<Option<BlockRecord>, StorageError> {
        self.read(number, |tx, location| {
            let values = self.values(tx, segments, location, number)?;
            BlockRecord::new(number, values, stored_access_list(tx, number)?)
        })
    }

    /// Returns the stored header, body and receipts of a block, unverified. A missing row gives an
    /// empty value.
    pub(super) fn values(
        &self,
        tx: &ReadTx<'_>,
        segments: &SegmentReader,
        location: Place,
        number: u64,
    ) -> Result<Values, StorageError> {
        if let Place::Segment(id, bytes) = location {
            return segments.check(id, bytes).and_then(|()| segments.values(id, number));
        }
        let [header, body, receipts] =
            Part::STORED.map(|part| self.value(tx, segments, location, number, part));
        Ok([header?, body?, receipts?])
    }

    /// Returns the index keys of a block in the table, from their row if that is intact.
    pub(super) fn keys_in_table(
        &self,
        tx: &ReadTx<'_>,
        number: u64,
    ) -> Result<Vec<Key>, StorageError> {
        let row = self.value(tx, &self.segments, Place::Table, number, Part::Keys)?;
        if let Ok(bytes) = Part::Keys.verify(number, &row) {
            return Ok(keys::decode(bytes));
        }
        self.note_damage(number);
        Ok(record::derive_keys(number, &self.values(tx, &self.segments, Place::Table, number)?))
    }

    pub(super) fn note_damage(&self, number: u64) {
        let mut damaged = self.damaged.lock();
        if damaged.len() < DAMAGED_BLOCK_COUNT_MAX {
            damaged.insert(number);
        }
    }

    pub(super) fn run_path(&self, id: u64) -> PathBuf {
        self.segments.folder().join(format!("{id:010}.index"))
    }

    /// Runs `read` on a stored block, and marks the block as damaged if that fails.
    pub(super) fn read<T>(
        &self,
        number: u64,
        read: impl Fn(&ReadTx<'_>, Place) -> Result<T, StorageError>,
    ) -> Result<Option<T>, StorageError> {
        let attempt = || {
            let tx = self.env.read()?;
            place(&tx, number)?.map(|location| read(&tx, location)).transpose()
        };
        let result = match attempt() {
            // The segment may have been deleted or replaced since the MDBX transaction started.
            Err(StorageError::Io { .. }) => attempt(),
            result => result,
        };
        if matches!(result, Err(StorageError::Corrupt { .. } | StorageError::Io { .. })) {
            self.note_damage(number);
        }
        result
    }

    pub(super) fn value(
        &self,
        tx: &ReadTx<'_>,
        segments: &SegmentReader,
        location: Place,
        number: u64,
        part: Part,
    ) -> Result<Bytes, StorageError> {
        match location {
            Place::Table => {
                let row = tx.get(BLOCKS, &part.key(number))?;
                Ok(row.map(|row| Bytes::copy_from_slice(&row)).unwrap_or_default())
            }
            Place::Segment(id, bytes) => {
                segments.check(id, bytes).and_then(|()| segments.value(id, number, part))
            }
        }
    }

    fn read_header<T>(
        &self,
        number: u64,
        decode: impl Fn(u64, &[u8]) -> Result<T, StorageError>,
    ) -> Result<Option<T>, StorageError> {
        let read = self.read(number, |tx, location| {
            decode(number, &self.value(tx, &self.segments, location, number, Part::Header)?)
        });
        read.or_else(|error| {
            // The checksum covers the block number, so the head's copy decodes only if `number` is
            // the head.
            let tx = self.env.read()?;
            let copy = tx.get(BLOCK_META, HEAD)?.and_then(|copy| decode(number, &copy).ok());
            copy.map(Some).ok_or(error)
        })
    }

    fn postings_in_table(&self, blocks: Range<u64>) -> Result<Vec<Posting>, StorageError> {
        let tx = self.env.read()?;
        let mut postings = Vec::new();
        for number in blocks {
            postings.extend(self.keys_in_table(&tx, number)?.into_iter().map(|key| (key, number)));
        }
        Ok(postings)
    }
}

/// Returns the location of a block, or `None` if the chain has no such block.
pub(super) fn place(tx: &ReadTx<'_>, number: u64) -> Result<Option<Place>, StorageError> {
    let extent = Extent::read(tx)?;
    if number >= extent.end || number < extent.genesis {
        Ok(None)
    } else if number == extent.genesis || number >= extent.sealed {
        Ok(Some(Place::Table))
    } else if number >= extent.first {
        let segment = catalog::segment_of(tx, number)?;
        Ok(Some(Place::Segment(segment.id, segment.bytes)))
    } else {
        Err(StorageError::BlockPruned { number, first: extent.first })
    }
}

pub(crate) fn put_values(
    tx: &WriteTx<'_>,
    number: u64,
    values: &Values,
) -> Result<(), StorageError> {
    let mut table = tx.cursor(BLOCKS)?;
    Part::STORED
        .iter()
        .zip(values)
        .try_for_each(|(part, value)| table.put(&part.key(number), value))
}

/// Records `number` as the genesis block if the chain is empty.
pub(super) fn set_genesis_if_empty(tx: &WriteTx<'_>, number: u64) -> Result<(), StorageError> {
    let set = |extent: &mut Extent| {
        if extent.end == 0 {
            extent.genesis = number;
            extent.begin_at(number + 1);
        }
    };
    Extent::update(tx, set).map(drop)
}

/// Records block `number` as the head, and stores a second copy of its header.
pub(crate) fn set_head(tx: &WriteTx<'_>, number: u64, header: &[u8]) -> Result<(), StorageError> {
    Extent::update(tx, |extent| extent.end = number + 1)?;
    tx.put(BLOCK_META, HEAD, header)
}

fn stored_access_list(tx: &ReadTx<'_>, number: u64) -> Result<Option<Bytes>, StorageError> {
    Ok(tx.get(ACCESS_LISTS, &number.to_be_bytes())?.map(|list| Bytes::copy_from_slice(&list)))
}

/// Treats a pruned block as a missing one.
pub(super) fn unless_pruned<T>(
    read: Result<Option<T>, StorageError>,
) -> Result<Option<T>, StorageError> {
    match read {
        Err(StorageError::BlockPruned { .. }) => Ok(None),
        read => read,
    }
}
