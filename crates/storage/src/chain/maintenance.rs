//! Background work on the stored blocks: sealing, indexing, merging and pruning, one bounded step
//! at a time.
//!
//! Every step writes and syncs its new files, then lists them in one MDBX transaction, then deletes
//! the files that they replace. A crash leaves at most files that are not listed, and the first
//! step after a start deletes those, except for a segment whose id will be issued again.

use super::{
    block_index::SearchIndexRun,
    block_location_catalog::{self, BlockFileCatalogEntry, StoredBlockRanges},
    block_record::{self, EncodedBlockParts, EncodedBlockRecord},
    blocks::{BlockLocation, BlockStore, set_genesis_if_empty, set_head},
    index_keys::{BlockSearchKey, UNINDEXED_KEY},
    index_merge::{self, SearchIndexMerge},
    maintenance_state::{BlockMaintenanceState, remove_unlisted_file},
    segment_file::SegmentWriter,
    sorted_index_file::{SearchIndexFileWriter, SearchIndexPosting},
};
use crate::{
    StorageError,
    datadir::{self, disk_space},
    mdbx::env::MdbxWriteTx,
    tables::{ACCESS_LISTS, BLOCKS, SEGMENTS},
};
use blockraft_primitives::limits::{
    BAL_RETENTION_BLOCK_COUNT, BLOCK_SEGMENT_TARGET_BYTES, LEADER_FREE_DISK_BYTES_MIN,
    SEGMENT_BLOCK_COUNT_MAX,
};
use std::{collections::BTreeSet, ops::Range, path::Path, sync::Arc};

/// Determines which blocks are moved from the MDBX table into immutable segment files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SegmentSealPolicy {
    /// Move blocks only when they fill a whole segment file.
    FullSegments,
    /// Move all blocks into segment files, even if the last file is small.
    AllBlocks,
}

impl BlockStore {
    /// Performs one step of block maintenance, which may delete blocks below `retain_from`. Returns
    /// whether there was work to do.
    pub(crate) fn maintenance_step(
        &self,
        policy: SegmentSealPolicy,
        retain_from: u64,
    ) -> Result<bool, StorageError> {
        if self.maintenance.lock().is_frozen {
            return Ok(false);
        }
        self.with_maintenance_lock(|state| {
            if !state.are_unlisted_files_removed {
                self.remove_unlisted_files(state)?;
            }
            Ok(self.prune_oldest_segment(state, retain_from)?
                || self.drop_damaged_runs(state)?
                || self.rebuild_missing_run(state)?
                || self.seal_if_due(state, policy)?
                || self.merge_step(state)?)
        })
    }

    /// Durably appends blocks from another member or a backup. If the chain has only its genesis
    /// block, they may start at any number.
    pub(super) fn append_records(
        &self,
        records: &[EncodedBlockRecord],
    ) -> Result<(), StorageError> {
        let (Some(first), Some(last)) = (records.first(), records.last()) else { return Ok(()) };
        EncodedBlockRecord::verify_hash_chain(records, last.hash())?;
        let end = self.stored_range()?.end;
        let skips_blocks = end == self.genesis_number()? + 1 && first.number() > end;
        let parent =
            end.checked_sub(1).map(|parent| self.block_hash(parent)).transpose()?.flatten();
        let follows_head =
            parent.is_none_or(|hash| first.number() == end && hash == first.parent_hash());
        if !skips_blocks && !follows_head {
            let problem = format!("it does not continue the {end} blocks that are stored");
            return Err(StorageError::corrupt(format!("block {}", first.number()), problem));
        }
        self.with_maintenance_lock(|state| {
            let tx = self.env.begin_write()?;
            set_genesis_if_empty(&tx, first.number())?;
            for record in records {
                let keys = block_record::derive_index_keys(record.number(), &record.parts);
                self.put_block(
                    &tx,
                    record.number(),
                    &record.parts,
                    &keys,
                    record.access_list.as_ref(),
                )?;
            }
            set_head(&tx, last.number(), &last.parts[0])?;
            self.commit_catalog(state, tx, self.index.runs(), &[], |extent| {
                if skips_blocks {
                    extent.set_first_block(first.number());
                }
            })?;
            while self.seal_if_due(state, SegmentSealPolicy::FullSegments)?
                || self.merge_step(state)?
            {}
            Ok(())
        })
    }

    /// Stores older blocks before the first stored one. See [`crate::Store::backfill_blocks`].
    pub(crate) fn prepend_records(
        &self,
        records: &[EncodedBlockRecord],
    ) -> Result<(), StorageError> {
        let Some(start) = records.first().map(EncodedBlockRecord::number) else { return Ok(()) };
        self.with_maintenance_lock(|state| {
            let Range { start: first, end } = self.stored_range()?;
            let is_missing = start > self.genesis_number()?;
            let child = self.header(first)?.filter(|_| is_missing);
            let child = child.ok_or_else(|| StorageError::corrupt("blocks", "cannot insert older blocks because no blocks are missing before the first stored block"))?;
            EncodedBlockRecord::verify_hash_chain(records, child.parent_hash)?;
            let segment = self.write_segment(state, records)?;
            let mut runs = self.index.runs();
            runs.insert(0, self.write_run(state, start..first, record_postings(records))?);
            let tx = self.env.begin_write()?;
            block_location_catalog::put_segment_entry(&tx, &segment)?;
            put_access_lists(&tx, records, end)?;
            self.commit_catalog(state, tx, runs, &[], |extent| extent.first = start)
        })
    }

    /// Waits for the block maintenance that is writing files, and refuses all further maintenance.
    pub(crate) fn freeze(&self) {
        let mut state = self.maintenance.lock();
        state.abandon_merge();
        state.is_frozen = true;
    }

    /// Runs work that writes block or index files, under the maintenance lock. Its files are
    /// deleted after a failure, because the disk may be full.
    pub(super) fn with_maintenance_lock<T>(
        &self,
        work: impl FnOnce(&mut BlockMaintenanceState) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        let mut state = self.maintenance.lock();
        if state.is_frozen {
            let cause =
                std::io::Error::other("the database has been replaced and is now read-only");
            return Err(StorageError::io(self.env.path(), cause));
        }
        work(&mut state).inspect_err(|error| {
            state.abandon_merge();
            state.are_unlisted_files_removed = false;
            if error.is_out_of_space() {
                // The next step tries again.
                let _ = self.remove_unlisted_files(&mut state);
            }
        })
    }

    /// Commits a change of the catalog that lists `runs` and updates the extent. Then deletes the
    /// files of `obsolete_segments` and of the runs that are no longer listed.
    pub(super) fn commit_catalog(
        &self,
        state: &BlockMaintenanceState,
        tx: MdbxWriteTx<'_>,
        mut runs: Vec<SearchIndexRun>,
        obsolete_segments: &[BlockFileCatalogEntry],
        change: impl FnOnce(&mut StoredBlockRanges),
    ) -> Result<(), StorageError> {
        let extent = StoredBlockRanges::update(&tx, |extent| {
            extent.next_file = state.next_file_id;
            change(extent);
        })?;
        for run in &mut runs {
            run.catalog_entry.blocks.start = run.catalog_entry.blocks.start.max(extent.first);
        }
        runs.retain(|run| !run.catalog_entry.blocks.is_empty());
        runs.sort_by_key(|run| run.catalog_entry.blocks.start);
        block_location_catalog::put_run_entries(
            &tx,
            &runs.iter().map(|run| &run.catalog_entry).collect::<Vec<_>>(),
        )?;
        fail::fail_point!("blocks-files-written", |_| Err(StorageError::Injected {
            point: "blocks-files-written"
        }));
        tx.commit()?;
        let mut replaced = self.index.runs();
        replaced.retain(|old| runs.iter().all(|run| run.catalog_entry.id != old.catalog_entry.id));
        self.index.publish(extent, runs);
        fail::fail_point!("blocks-files-listed", |_| Err(StorageError::Injected {
            point: "blocks-files-listed"
        }));
        replaced.iter().for_each(|run| remove_unlisted_file(&self.run_path(run.catalog_entry.id)));
        for segment in obsolete_segments {
            remove_unlisted_file(&self.segments.path(segment.id));
            self.segments.close_files();
        }
        Ok(())
    }

    /// Writes consecutive block records to a new segment file. `records` must not be empty.
    pub(super) fn write_segment(
        &self,
        state: &mut BlockMaintenanceState,
        records: &[EncodedBlockRecord],
    ) -> Result<BlockFileCatalogEntry, StorageError> {
        self.require_free_space(records.iter().map(|record| record.size_bytes() as u64).sum())?;
        let id = state.allocate_file_id();
        let mut writer = SegmentWriter::create(self.segments.path(id))?;
        records.iter().try_for_each(|record| writer.push(record.number(), &record.parts, None))?;
        let blocks = records[0].number()..records[0].number() + records.len() as u64;
        Ok(BlockFileCatalogEntry { id, blocks, bytes: writer.finish()?, postings: 0 })
    }

    /// Writes one segment file of blocks that come from outside the block table, from the first
    /// unsealed block to at most `limit`, and merges the runs. Returns the next block. The caller
    /// checks for disk space.
    pub(crate) fn seal_external_blocks(
        &self,
        limit: u64,
        read: impl Fn(u64) -> Result<EncodedBlockParts, StorageError>,
    ) -> Result<u64, StorageError> {
        self.with_maintenance_lock(|state| {
            let end = self.seal_range(state, self.sealed_end()?..limit, |number| {
                read(number)
                    .map(|values| (block_record::derive_index_keys(number, &values), values))
            })?;
            while self.drop_damaged_runs(state)?
                || self.rebuild_missing_run(state)?
                || self.merge_step(state)?
            {}
            Ok(end)
        })
    }

    /// Moves the oldest blocks of the MDBX table into an immutable segment file, if that is due.
    fn seal_if_due(
        &self,
        state: &mut BlockMaintenanceState,
        policy: SegmentSealPolicy,
    ) -> Result<bool, StorageError> {
        let (StoredBlockRanges { sealed, end, .. }, table_bytes) = {
            let tx = self.env.begin_read()?;
            (StoredBlockRanges::read(&tx)?, tx.table_size(BLOCKS)?.bytes)
        };
        let is_due = policy == SegmentSealPolicy::AllBlocks
            || table_bytes >= BLOCK_SEGMENT_TARGET_BYTES
            || end >= sealed + SEGMENT_BLOCK_COUNT_MAX;
        if sealed >= end || !is_due {
            return Ok(false);
        }
        self.require_free_space(BLOCK_SEGMENT_TARGET_BYTES)?;
        self.seal_range(state, sealed..end, |number| {
            let tx = self.env.begin_read()?;
            let values = self.read_parts(&tx, &self.segments, BlockLocation::Table, number)?;
            Ok((self.keys_in_table(&tx, number)?, values))
        })?;
        Ok(true)
    }

    /// Moves the first blocks of a range into an immutable segment file, and their index entries
    /// into an index file. Returns the next block.
    ///
    /// Both files are read back before they are listed. Damaged values are copied unchanged, with
    /// their wrong checksums.
    fn seal_range(
        &self,
        state: &mut BlockMaintenanceState,
        blocks: Range<u64>,
        read: impl Fn(u64) -> Result<(Vec<BlockSearchKey>, EncodedBlockParts), StorageError>,
    ) -> Result<u64, StorageError> {
        let Range { start, end: limit } = blocks;
        let id = state.allocate_file_id();
        let mut writer = SegmentWriter::create(self.segments.path(id))?;
        let mut end = start;
        let mut bytes = 0;
        let mut postings = Vec::new();
        while end < limit.min(start + SEGMENT_BLOCK_COUNT_MAX) && bytes < BLOCK_SEGMENT_TARGET_BYTES
        {
            let (keys, values) = read(end)?;
            if keys == [UNINDEXED_KEY] {
                self.mark_damaged(end);
            }
            postings.extend(keys.into_iter().map(|key| (key, end)));
            bytes += values.iter().map(|value| value.len() as u64).sum::<u64>();
            let hash = block_record::decode_block_hash(end, &values[0]).ok();
            let hash_tags = hash.and_then(|hash| self.unsealed_hash_tags.remove(&hash));
            writer.push(end, &values, hash_tags.map(Arc::unwrap_or_clone))?;
            end += 1;
        }
        let segment =
            BlockFileCatalogEntry { id, blocks: start..end, bytes: writer.finish()?, postings: 0 };
        self.segments.verify_frames(id)?;
        postings.sort_unstable();
        let run = self.write_run(state, start..end, postings.clone())?;
        run.read(|run| (0..run.page_count()).try_for_each(|page| run.read_page(page).map(drop)))?;
        let mut runs = self.index.runs();
        runs.push(run);

        let tx = self.env.begin_write()?;
        block_location_catalog::put_segment_entry(&tx, &segment)?;
        block_location_catalog::delete_block_rows(&tx, BLOCKS, start..end)?;
        self.commit_catalog(state, tx, runs, &[], |extent| {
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

    /// Deletes the oldest segment file if all its blocks are below `retain_from`.
    fn prune_oldest_segment(
        &self,
        state: &mut BlockMaintenanceState,
        retain_from: u64,
    ) -> Result<bool, StorageError> {
        let extent = StoredBlockRanges::read(&self.env.begin_read()?)?;
        if extent.first >= extent.sealed.min(retain_from) {
            return Ok(false);
        }
        let (blocks, segment) = self.segment_containing(extent.first)?;
        let end = blocks.end;
        if end > retain_from {
            return Ok(false);
        }
        let tx = self.env.begin_write()?;
        block_location_catalog::delete_block_rows(&tx, SEGMENTS, 0..end)?;
        block_location_catalog::delete_block_rows(&tx, ACCESS_LISTS, 0..end)?;
        let runs = self.index.runs();
        self.commit_catalog(state, tx, runs, segment.as_slice(), |extent| extent.first = end)?;
        Ok(true)
    }

    /// Returns the blocks of the segment that holds a sealed block, and the segment unless its row
    /// is damaged.
    pub(super) fn segment_containing(
        &self,
        number: u64,
    ) -> Result<(Range<u64>, Option<BlockFileCatalogEntry>), StorageError> {
        let tx = self.env.begin_read()?;
        if let Ok(segment) = block_location_catalog::find_segment(&tx, number) {
            return Ok((segment.blocks.clone(), Some(segment)));
        }
        let extent = StoredBlockRanges::read(&tx)?;
        let segments = block_location_catalog::read_segment_entries(&tx, 0)?;
        let (below, above) =
            segments.split_at(segments.partition_point(|s| s.blocks.end <= number));
        let start = below.last().map_or(extent.first, |segment| segment.blocks.end);
        Ok((start..above.first().map_or(extent.sealed, |segment| segment.blocks.start), None))
    }

    fn drop_damaged_runs(&self, state: &mut BlockMaintenanceState) -> Result<bool, StorageError> {
        let (damaged, intact): (Vec<_>, Vec<_>) =
            self.index.runs().into_iter().partition(|run| run.damage().is_some());
        if damaged.is_empty() {
            return Ok(false);
        }
        for damage in damaged.iter().filter_map(SearchIndexRun::damage) {
            tracing::warn!(
                %damage,
                "rebuilding a damaged part of the block index; check the disk if this recurs"
            );
        }
        state.abandon_merge();
        self.commit_catalog(state, self.env.begin_write()?, intact, &[], |_| {})?;
        Ok(true)
    }

    /// Rebuilds the search index file for the newest segment file of blocks that has none.
    fn rebuild_missing_run(&self, state: &mut BlockMaintenanceState) -> Result<bool, StorageError> {
        let Some(missing) = self.index.last_missing_range() else { return Ok(false) };
        let blocks =
            self.segment_containing(missing.end - 1)?.0.start.max(missing.start)..missing.end;
        let mut postings = Vec::new();
        for number in blocks.clone() {
            let keys = match self.read_record(&self.segments, number) {
                Ok(Some(record)) => block_record::derive_index_keys(number, &record.parts),
                Ok(None) | Err(_) => vec![UNINDEXED_KEY],
            };
            postings.extend(keys.into_iter().map(|key| (key, number)));
        }
        let mut runs = self.index.runs();
        runs.push(self.write_run(state, blocks, postings)?);
        self.commit_catalog(state, self.env.begin_write()?, runs, &[], |_| {})?;
        Ok(true)
    }

    fn merge_step(&self, state: &mut BlockMaintenanceState) -> Result<bool, StorageError> {
        let mut runs = self.index.runs();
        let Some(merge) = &mut state.merge else {
            let catalog_entries: Vec<&BlockFileCatalogEntry> =
                runs.iter().map(|run| &run.catalog_entry).collect();
            let Some(group) = index_merge::choose_runs_to_merge(&catalog_entries) else {
                return Ok(false);
            };
            self.require_free_space(
                catalog_entries[group.clone()].iter().map(|run| run.bytes).sum(),
            )?;
            let id = state.allocate_file_id();
            state.merge = Some(SearchIndexMerge::start(id, self.run_path(id), &runs[group])?);
            return Ok(true);
        };
        match merge.step() {
            Ok(false) => {}
            Ok(true) => {
                let merged = state.merge.take().expect("it has just made a step").finish()?;
                runs.retain(|run| !merged.blocks.contains(&run.catalog_entry.blocks.start));
                let path = self.run_path(merged.id);
                runs.push(SearchIndexRun::open(merged, path));
                self.commit_catalog(state, self.env.begin_write()?, runs, &[], |_| {})?;
            }
            // The next step drops the damaged run.
            Err(StorageError::IndexIncomplete) => state.abandon_merge(),
            Err(error) => return Err(error),
        }
        Ok(true)
    }

    fn write_run(
        &self,
        state: &mut BlockMaintenanceState,
        blocks: Range<u64>,
        mut postings: Vec<SearchIndexPosting>,
    ) -> Result<SearchIndexRun, StorageError> {
        postings.sort_unstable();
        let id = state.allocate_file_id();
        let mut writer = SearchIndexFileWriter::create(self.run_path(id), blocks.start)?;
        postings.into_iter().try_for_each(|posting| writer.push(posting))?;
        let (postings, bytes) = writer.finish()?;
        Ok(SearchIndexRun::open(
            BlockFileCatalogEntry { id, blocks, bytes, postings },
            self.run_path(id),
        ))
    }

    /// Deletes the block and index files that the database's catalog does not list. Nothing is
    /// deleted while the list of segments has a gap, because a row may be damaged.
    fn remove_unlisted_files(&self, state: &mut BlockMaintenanceState) -> Result<(), StorageError> {
        state.abandon_merge();
        let (extent, segments, runs) = {
            let tx = self.env.begin_read()?;
            (
                StoredBlockRanges::read(&tx)?,
                block_location_catalog::read_segment_entries(&tx, 0)?,
                block_location_catalog::read_run_entries(&tx)?,
            )
        };
        let blocks: u64 = segments.iter().map(|s| s.blocks.end - s.blocks.start).sum();
        if blocks == extent.sealed - extent.first {
            let runs = runs.iter().flatten().map(|run| self.run_path(run.id));
            let segments = segments.iter().map(|segment| self.segments.path(segment.id));
            let listed_paths: BTreeSet<_> = runs.chain(segments).collect();
            // A segment with an id that was never issued may belong to a newer copy of the
            // environment. If a crash has left it instead, the next file with that id overwrites
            // it.
            let first_unissued = self.segments.path(state.next_file_id);
            let is_spared = |path: &Path| {
                path.extension() == first_unissued.extension() && *path >= *first_unissued
            };
            for entry in
                datadir::DataFolderKind::Segments.managed_entries(self.segments.folder())?
            {
                if !listed_paths.contains(&entry.path) && !is_spared(&entry.path) {
                    remove_unlisted_file(&entry.path);
                }
            }
        }
        state.are_unlisted_files_removed = true;
        Ok(())
    }

    /// Fails unless the disk has room for `bytes` beyond the space that is reserved for the Raft
    /// log.
    fn require_free_space(&self, bytes: u64) -> Result<(), StorageError> {
        disk_space::require_free_space(self.segments.folder(), bytes + LEADER_FREE_DISK_BYTES_MIN)
    }
}

/// Writes the block access lists of the blocks that are within the retention period of a chain of
/// `end` blocks.
pub(super) fn put_access_lists(
    tx: &MdbxWriteTx<'_>,
    records: &[EncodedBlockRecord],
    end: u64,
) -> Result<(), StorageError> {
    for record in records {
        let key = record.number().to_be_bytes();
        match record.access_list.as_ref() {
            Some(list) if record.number() + BAL_RETENTION_BLOCK_COUNT >= end => {
                tx.put(ACCESS_LISTS, &key, list)?;
            }
            _ => drop(tx.delete(ACCESS_LISTS, &key)?),
        }
    }
    Ok(())
}

fn record_postings(records: &[EncodedBlockRecord]) -> Vec<SearchIndexPosting> {
    let postings_for = |record: &EncodedBlockRecord| {
        let number = record.number();
        block_record::derive_index_keys(number, &record.parts)
            .into_iter()
            .map(move |key| (key, number))
    };
    records.iter().flat_map(postings_for).collect()
}
