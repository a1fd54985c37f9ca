//! Background work on the stored blocks: sealing, indexing, merging and pruning, one bounded step
//! at a time.
//!
//! Every step writes and syncs its new files, then lists them in one MDBX transaction, then deletes
//! the files that they replace. A crash leaves at most files that are not listed, and the first
//! step after a start deletes those, except for a segment whose id will be issued again.

use super::{
    blocks::{Blocks, Place, set_genesis_if_empty, set_head},
    catalog::{self, Extent, Listed},
    index::IndexRun,
    keys::{Key, UNINDEXED},
    maintenance_state::{MaintenanceState, remove},
    merge::{self, Merge},
    record::{self, BlockRecord, Values},
    run::{Posting, RunWriter},
    segment::SegmentWriter,
};
use crate::{
    StorageError,
    datadir::{self, disk},
    mdbx::env::WriteTx,
    tables::{ACCESS_LISTS, BLOCKS, SEGMENTS},
};
use blockraft_primitives::limits::{
    ACCESS_LIST_BLOCK_COUNT, LEADER_DISK_BYTES_MIN, SEGMENT_BLOCK_COUNT_MAX, SEGMENT_BYTES,
};
use std::{collections::BTreeSet, ops::Range, path::Path};

/// Determines which blocks are moved from the MDBX table into immutable segment files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sealing {
    /// Only blocks that fill a whole segment.
    Full,
    /// All blocks, even if the last segment is small.
    All,
}

impl Blocks {
    /// Performs one step of block maintenance, which may delete blocks below `retain_from`. Returns
    /// whether there was work to do.
    pub(crate) fn maintain(&self, policy: Sealing, retain_from: u64) -> Result<bool, StorageError> {
        if self.maintenance.lock().is_frozen {
            return Ok(false);
        }
        self.with_maintenance_lock(|state| {
            if !state.is_swept {
                self.sweep(state)?;
            }
            Ok(self.prune(state, retain_from)?
                || self.drop_damaged_runs(state)?
                || self.reindex(state)?
                || self.seal(state, policy)?
                || self.merge(state)?)
        })
    }

    /// Durably appends blocks from another member or a backup. If the chain has only its genesis
    /// block, they may start at any number.
    pub(super) fn append_records(&self, records: &[BlockRecord]) -> Result<(), StorageError> {
        let (Some(first), Some(last)) = (records.first(), records.last()) else { return Ok(()) };
        BlockRecord::check_chain(records, last.hash())?;
        let end = self.range()?.end;
        let skips_blocks = end == self.genesis()? + 1 && first.number() > end;
        let parent = end.checked_sub(1).map(|parent| self.hash(parent)).transpose()?.flatten();
        let follows_head =
            parent.is_none_or(|hash| first.number() == end && hash == first.parent_hash());
        if !skips_blocks && !follows_head {
            let problem = format!("it does not follow the {end} blocks that are stored");
            return Err(StorageError::corrupt(format!("block {}", first.number()), problem));
        }
        self.with_maintenance_lock(|state| {
            let tx = self.env.write()?;
            set_genesis_if_empty(&tx, first.number())?;
            for record in records {
                let keys = record::derive_keys(record.number(), &record.values);
                self.put(&tx, record.number(), &record.values, &keys, record.access_list.as_ref())?;
            }
            set_head(&tx, last.number(), &last.values[0])?;
            self.commit(state, tx, self.index.runs(), &[], |extent| {
                if skips_blocks {
                    extent.begin_at(first.number());
                }
            })?;
            while self.seal(state, Sealing::Full)? || self.merge(state)? {}
            Ok(())
        })
    }

    /// See [`crate::Store::write_older_blocks`].
    pub(crate) fn prepend(&self, records: &[BlockRecord]) -> Result<(), StorageError> {
        let Some(start) = records.first().map(BlockRecord::number) else { return Ok(()) };
        self.with_maintenance_lock(|state| {
            let Range { start: first, end } = self.range()?;
            let is_missing = start > self.genesis()?;
            let child = self.header(first)?.filter(|_| is_missing);
            let child = child.ok_or_else(|| StorageError::corrupt("blocks", "cannot insert older blocks because no blocks are missing before the first stored block"))?;
            BlockRecord::check_chain(records, child.parent_hash)?;
            let segment = self.write_segment(state, records)?;
            let mut runs = self.index.runs();
            runs.insert(0, self.write_run(state, start..first, postings_of(records))?);
            let tx = self.env.write()?;
            catalog::list_segment(&tx, &segment)?;
            put_access_lists(&tx, records, end)?;
            self.commit(state, tx, runs, &[], |extent| extent.first = start)
        })
    }

    /// Waits for the work that is writing files, and refuses all further work.
    pub(crate) fn freeze(&self) {
        let mut state = self.maintenance.lock();
        state.abandon_merge();
        state.is_frozen = true;
    }

    /// Runs work that writes files. Its files are deleted after a failure, because the disk may be
    /// full.
    pub(super) fn with_maintenance_lock<T>(
        &self,
        work: impl FnOnce(&mut MaintenanceState) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        let mut state = self.maintenance.lock();
        if state.is_frozen {
            let cause = std::io::Error::other("the database has been retired");
            return Err(StorageError::io(self.env.path(), cause));
        }
        work(&mut state).inspect_err(|error| {
            state.abandon_merge();
            state.is_swept = false;
            if error.is_full() {
                // The next step tries again.
                let _ = self.sweep(&mut state);
            }
        })
    }

    /// Commits a change of the catalog that lists `runs` and updates the extent. Then deletes the
    /// files of `obsolete_segments` and of the runs that are no longer listed.
    pub(super) fn commit(
        &self,
        state: &MaintenanceState,
        tx: WriteTx<'_>,
        mut runs: Vec<IndexRun>,
        obsolete_segments: &[Listed],
        change: impl FnOnce(&mut Extent),
    ) -> Result<(), StorageError> {
        let extent = Extent::update(&tx, |extent| {
            extent.next_file = state.next_file;
            change(extent);
        })?;
        for run in &mut runs {
            run.listed.blocks.start = run.listed.blocks.start.max(extent.first);
        }
        runs.retain(|run| !run.listed.blocks.is_empty());
        runs.sort_by_key(|run| run.listed.blocks.start);
        catalog::list_runs(&tx, &runs.iter().map(|run| &run.listed).collect::<Vec<_>>())?;
        fail::fail_point!("blocks-files-written", |_| Err(StorageError::Injected {
            point: "blocks-files-written"
        }));
        tx.commit()?;
        let mut replaced = self.index.runs();
        replaced.retain(|old| runs.iter().all(|run| run.listed.id != old.listed.id));
        self.index.publish(extent, runs);
        fail::fail_point!("blocks-files-listed", |_| Err(StorageError::Injected {
            point: "blocks-files-listed"
        }));
        replaced.iter().for_each(|run| remove(&self.run_path(run.listed.id)));
        for segment in obsolete_segments {
            remove(&self.segments.path(segment.id));
            self.segments.close_files();
        }
        Ok(())
    }

    /// Writes consecutive block records to a new segment file. `records` must not be empty.
    pub(super) fn write_segment(
        &self,
        state: &mut MaintenanceState,
        records: &[BlockRecord],
    ) -> Result<Listed, StorageError> {
        self.require_room(records.iter().map(|record| record.size_bytes() as u64).sum())?;
        let id = state.file_id();
        let mut writer = SegmentWriter::create(self.segments.path(id))?;
        records.iter().try_for_each(|record| writer.push(record.number(), &record.values))?;
        let blocks = records[0].number()..records[0].number() + records.len() as u64;
        Ok(Listed { id, blocks, bytes: writer.finish()?, postings: 0 })
    }

    /// Seals one segment of blocks that are not in the table, from the first unsealed block to at
    /// most `limit`, and merges the runs. Returns the next block. The caller checks for disk space.
    pub(crate) fn seal_from(
        &self,
        limit: u64,
        read: impl Fn(u64) -> Result<Values, StorageError>,
    ) -> Result<u64, StorageError> {
        self.with_maintenance_lock(|state| {
            let end = self.seal_range(state, self.sealed_end()?..limit, |number| {
                read(number).map(|values| (record::derive_keys(number, &values), values))
            })?;
            while self.drop_damaged_runs(state)? || self.reindex(state)? || self.merge(state)? {}
            Ok(end)
        })
    }

    /// Seals the oldest blocks of the table, if that is due.
    fn seal(&self, state: &mut MaintenanceState, policy: Sealing) -> Result<bool, StorageError> {
        let (Extent { sealed, end, .. }, table_bytes) = {
            let tx = self.env.read()?;
            (Extent::read(&tx)?, tx.table_size(BLOCKS)?.bytes)
        };
        let is_due = policy == Sealing::All
            || table_bytes >= SEGMENT_BYTES
            || end >= sealed + SEGMENT_BLOCK_COUNT_MAX;
        if sealed >= end || !is_due {
            return Ok(false);
        }
        self.require_room(SEGMENT_BYTES)?;
        self.seal_range(state, sealed..end, |number| {
            let tx = self.env.read()?;
            let values = self.values(&tx, &self.segments, Place::Table, number)?;
            Ok((self.keys_in_table(&tx, number)?, values))
        })?;
        Ok(true)
    }

    /// Moves the first blocks of a range into a segment, and their postings into a run. Returns the
    /// next block.
    ///
    /// Both files are read back before they are listed. Damaged values are copied unchanged, with
    /// their wrong checksums.
    fn seal_range(
        &self,
        state: &mut MaintenanceState,
        blocks: Range<u64>,
        read: impl Fn(u64) -> Result<(Vec<Key>, Values), StorageError>,
    ) -> Result<u64, StorageError> {
        let Range { start, end: limit } = blocks;
        let id = state.file_id();
        let mut writer = SegmentWriter::create(self.segments.path(id))?;
        let mut end = start;
        let mut bytes = 0;
        let mut postings = Vec::new();
        while end < limit.min(start + SEGMENT_BLOCK_COUNT_MAX) && bytes < SEGMENT_BYTES {
            let (keys, values) = read(end)?;
            if keys == [UNINDEXED] {
                self.note_damage(end);
            }
            postings.extend(keys.into_iter().map(|key| (key, end)));
            bytes += values.iter().map(|value| value.len() as u64).sum::<u64>();
            writer.push(end, &values)?;
            end += 1;
        }
        let segment = Listed { id, blocks: start..end, bytes: writer.finish()?, postings: 0 };
        self.segments.verify(id)?;
        postings.sort_unstable();
        let run = self.write_run(state, start..end, postings.clone())?;
        run.read(|run| (0..run.pages()).try_for_each(|page| run.page(page).map(drop)))?;
        let mut runs = self.index.runs();
        runs.push(run);

        let tx = self.env.write()?;
        catalog::list_segment(&tx, &segment)?;
        catalog::delete_rows(&tx, BLOCKS, start..end)?;
        self.commit(state, tx, runs, &[], |extent| {
            extent.sealed = end;
            extent.table = extent.table.max(end);
        })?;
        self.index.remove(&postings);
        tracing::debug!(
            first = start,
            last = end - 1,
            bytes = segment.bytes,
            "moved old blocks into a segment file"
        );
        Ok(end)
    }

    /// Deletes the first segment if all its blocks are below `retain_from`.
    fn prune(&self, state: &mut MaintenanceState, retain_from: u64) -> Result<bool, StorageError> {
        let extent = Extent::read(&self.env.read()?)?;
        if extent.first >= extent.sealed.min(retain_from) {
            return Ok(false);
        }
        let (blocks, segment) = self.segment_around(extent.first)?;
        let end = blocks.end;
        if end > retain_from {
            return Ok(false);
        }
        let tx = self.env.write()?;
        catalog::delete_rows(&tx, SEGMENTS, 0..end)?;
        catalog::delete_rows(&tx, ACCESS_LISTS, 0..end)?;
        let runs = self.index.runs();
        self.commit(state, tx, runs, segment.as_slice(), |extent| extent.first = end)?;
        Ok(true)
    }

    /// Returns the blocks of the segment that holds a sealed block, and the segment unless its row
    /// is damaged.
    pub(super) fn segment_around(
        &self,
        number: u64,
    ) -> Result<(Range<u64>, Option<Listed>), StorageError> {
        let tx = self.env.read()?;
        if let Ok(segment) = catalog::segment_of(&tx, number) {
            return Ok((segment.blocks.clone(), Some(segment)));
        }
        let extent = Extent::read(&tx)?;
        let segments = catalog::segments(&tx, 0)?;
        let (below, above) =
            segments.split_at(segments.partition_point(|s| s.blocks.end <= number));
        let start = below.last().map_or(extent.first, |segment| segment.blocks.end);
        Ok((start..above.first().map_or(extent.sealed, |segment| segment.blocks.start), None))
    }

    fn drop_damaged_runs(&self, state: &mut MaintenanceState) -> Result<bool, StorageError> {
        let (damaged, intact): (Vec<_>, Vec<_>) =
            self.index.runs().into_iter().partition(|run| run.damage().is_some());
        if damaged.is_empty() {
            return Ok(false);
        }
        for damage in damaged.iter().filter_map(IndexRun::damage) {
            tracing::warn!(
                %damage,
                "rebuilding a damaged part of the block index; check the disk if this recurs"
            );
        }
        state.abandon_merge();
        self.commit(state, self.env.write()?, intact, &[], |_| {})?;
        Ok(true)
    }

    /// Builds an index run for the newest segment that has none.
    fn reindex(&self, state: &mut MaintenanceState) -> Result<bool, StorageError> {
        let Some(missing) = self.index.missing() else { return Ok(false) };
        let blocks = self.segment_around(missing.end - 1)?.0.start.max(missing.start)..missing.end;
        let mut postings = Vec::new();
        for number in blocks.clone() {
            let keys = match self.record(&self.segments, number) {
                Ok(Some(record)) => record::derive_keys(number, &record.values),
                Ok(None) | Err(_) => vec![UNINDEXED],
            };
            postings.extend(keys.into_iter().map(|key| (key, number)));
        }
        let mut runs = self.index.runs();
        runs.push(self.write_run(state, blocks, postings)?);
        self.commit(state, self.env.write()?, runs, &[], |_| {})?;
        Ok(true)
    }

    fn merge(&self, state: &mut MaintenanceState) -> Result<bool, StorageError> {
        let mut runs = self.index.runs();
        let Some(merge) = &mut state.merge else {
            let catalog_entries: Vec<&Listed> = runs.iter().map(|run| &run.listed).collect();
            let Some(group) = merge::choose(&catalog_entries) else { return Ok(false) };
            self.require_room(catalog_entries[group.clone()].iter().map(|run| run.bytes).sum())?;
            let id = state.file_id();
            state.merge = Some(Merge::begin(id, self.run_path(id), &runs[group])?);
            return Ok(true);
        };
        match merge.step() {
            Ok(false) => {}
            Ok(true) => {
                let merged = state.merge.take().expect("it has just made a step").finish()?;
                runs.retain(|run| !merged.blocks.contains(&run.listed.blocks.start));
                let path = self.run_path(merged.id);
                runs.push(IndexRun::open(merged, path));
                self.commit(state, self.env.write()?, runs, &[], |_| {})?;
            }
            // The next step drops the damaged run.
            Err(StorageError::IndexIncomplete) => state.abandon_merge(),
            Err(error) => return Err(error),
        }
        Ok(true)
    }

    fn write_run(
        &self,
        state: &mut MaintenanceState,
        blocks: Range<u64>,
        mut postings: Vec<Posting>,
    ) -> Result<IndexRun, StorageError> {
        postings.sort_unstable();
        let id = state.file_id();
        let mut writer = RunWriter::create(self.run_path(id), blocks.start)?;
        postings.into_iter().try_for_each(|posting| writer.push(posting))?;
        let (postings, bytes) = writer.finish()?;
        Ok(IndexRun::open(Listed { id, blocks, bytes, postings }, self.run_path(id)))
    }

    /// Deletes the files that the catalog does not list. Nothing is deleted while the list of
    /// segments has a gap, because a row may be damaged.
    fn sweep(&self, state: &mut MaintenanceState) -> Result<(), StorageError> {
        state.abandon_merge();
        let (extent, segments, runs) = {
            let tx = self.env.read()?;
            (Extent::read(&tx)?, catalog::segments(&tx, 0)?, catalog::runs(&tx)?)
        };
        let blocks: u64 = segments.iter().map(|s| s.blocks.end - s.blocks.start).sum();
        if blocks == extent.sealed - extent.first {
            let runs = runs.iter().flatten().map(|run| self.run_path(run.id));
            let segments = segments.iter().map(|segment| self.segments.path(segment.id));
            let listed_paths: BTreeSet<_> = runs.chain(segments).collect();
            // A segment with an id that was never issued may belong to a newer copy of the
            // environment. If a crash has left it instead, the next file with that id overwrites
            // it.
            let first_unissued = self.segments.path(state.next_file);
            let is_spared = |path: &Path| {
                path.extension() == first_unissued.extension() && *path >= *first_unissued
            };
            for entry in datadir::Layout::Segments.entries(self.segments.folder())? {
                if !listed_paths.contains(&entry.path) && !is_spared(&entry.path) {
                    remove(&entry.path);
                }
            }
        }
        state.is_swept = true;
        Ok(())
    }

    /// Fails unless the disk has room for `bytes` beyond the space that is reserved for the Raft
    /// log.
    fn require_room(&self, bytes: u64) -> Result<(), StorageError> {
        disk::require(self.segments.folder(), bytes + LEADER_DISK_BYTES_MIN)
    }
}

/// Writes the access lists of the records that are within the retention period of a chain of `end`
/// blocks.
pub(super) fn put_access_lists(
    tx: &WriteTx<'_>,
    records: &[BlockRecord],
    end: u64,
) -> Result<(), StorageError> {
    for record in records {
        let key = record.number().to_be_bytes();
        match record.access_list.as_ref() {
            Some(list) if record.number() + ACCESS_LIST_BLOCK_COUNT >= end => {
                tx.put(ACCESS_LISTS, &key, list)?;
            }
            _ => drop(tx.delete(ACCESS_LISTS, &key)?),
        }
    }
    Ok(())
}

fn postings_of(records: &[BlockRecord]) -> Vec<Posting> {
    let postings_for = |record: &BlockRecord| {
        let number = record.number();
        record::derive_keys(number, &record.values).into_iter().map(move |key| (key, number))
    };
    records.iter().flat_map(postings_for).collect()
}
