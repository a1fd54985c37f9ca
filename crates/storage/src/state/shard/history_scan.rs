//! Checks the history of a shard against its flat state.
//!
//! The reverse diffs are read in order, and their keys are joined with the flat state in sorted
//! batches. The opposite direction is checked by a count, and by lookups only if that count is
//! wrong.

use super::{
    DAMAGE_REPORT_COUNT_MAX, StateShard,
    block_diffs::{ChangedStateKey, FlatStateLookupResult, join_with_flat_state},
    history::StateHistoryReader,
    snapshot::ShardSnapshot,
};
use crate::{
    DataCorruptionReport, PagePrefetcher, StorageError,
    mdbx::{
        codec::{decode_account, decode_slot},
        env::TableCursor,
    },
    state::{
        history_index::{HistoryIndex, first_change_after},
        reverse_diff::{HashedStateKey, ReverseDiffChunkReader, block_number_of_key, chunk_key},
    },
    tables::{ACCOUNTS, REMOVED_KEYS, REVERSE_DIFFS, STORAGE, TableDefinition},
};
use alloy_primitives::B256;
use signet_libmdbx::Ro;

/// The number of changed keys that a history check looks up in the flat state in one batch, at
/// about 100 bytes each.
const JOIN_BATCH_KEY_COUNT: usize = if cfg!(test) { 100 } else { 1 << 19 };

const OUTSIDE_HISTORY_PROBLEM: &str = "the block is outside the retained state history";

/// Checks that every reverse diff is intact, that the history index of each of its keys leads to
/// it, and that the history holds the last change of every flat record.
pub(super) fn scan_history(
    shard: &StateShard,
    damage: &mut Vec<DataCorruptionReport>,
) -> Result<(), StorageError> {
    let snapshot = shard.snapshot()?;
    let (oldest_block, head) =
        shard.marker()?.map_or((0, 0), |marker| (marker.oldest_block, marker.number));
    let mut scan = HistoryIntegrityScan {
        snapshot: &snapshot,
        shard: shard.index,
        oldest_block,
        head,
        chunks: snapshot.tx.cursor(REVERSE_DIFFS)?,
        history: StateHistoryReader::new(&snapshot.tx, head)?,
        history_index: HistoryIndex::default(),
        batch: Vec::new(),
        previous: None,
        last_change_count: 0,
        damage,
    };
    for_each_record(&snapshot, REVERSE_DIFFS, &mut |key, chunk| {
        scan.check_chunk(key, chunk);
        if scan.batch.len() < JOIN_BATCH_KEY_COUNT { Ok(()) } else { scan.check_batch() }
    })?;
    scan.check_batch()?;
    scan.check_flat_records()?;
    for_each_record(&snapshot, REMOVED_KEYS, &mut |key, _| {
        let block = block_number_of_key(key)?;
        if block <= oldest_block || block > head {
            scan.report_damage(REMOVED_KEYS, block, &key[8..], OUTSIDE_HISTORY_PROBLEM);
        }
        Ok(())
    })
}

/// The callback of [`for_each_record`], which gets a key and a value.
type TableRecordVisitor<'f> = dyn FnMut(&[u8], &[u8]) -> Result<(), StorageError> + 'f;

/// Visits all records of a table, with read-ahead.
fn for_each_record(
    snapshot: &ShardSnapshot<'_>,
    table: TableDefinition,
    visit: &mut TableRecordVisitor<'_>,
) -> Result<(), StorageError> {
    let prefetcher = PagePrefetcher::for_bulk_scan();
    let mut records = snapshot.cursor(table, Some(&prefetcher))?;
    let mut next = records.first()?;
    while let Some((key, value)) = next {
        visit(&key, &value)?;
        next = records.next()?;
    }
    Ok(())
}

/// The state of an integrity check of one shard's history.
struct HistoryIntegrityScan<'a, 'tx> {
    snapshot: &'tx ShardSnapshot<'tx>,
    shard: usize,
    /// The oldest block whose state can be read.
    oldest_block: u64,
    head: u64,
    /// A cursor that looks up chunks of reverse diffs by key, as a reader of the history does.
    chunks: TableCursor<'tx, Ro>,
    history: StateHistoryReader<'tx>,
    history_index: HistoryIndex,
    /// Keys of the reverse diffs that are not checked yet.
    batch: Vec<ChangedStateKey>,
    /// The block and key of the last record of the reverse diffs.
    previous: Option<(u64, HashedStateKey)>,
    /// The number of flat records whose last change was found in the reverse diffs.
    last_change_count: u64,
    damage: &'a mut Vec<DataCorruptionReport>,
}

impl HistoryIntegrityScan<'_, '_> {
    fn report_damage(
        &mut self,
        table: TableDefinition,
        block: u64,
        key: &[u8],
        problem: impl Into<String>,
    ) {
        if self.damage.len() < DAMAGE_REPORT_COUNT_MAX {
            let at_key = DataCorruptionReport::at_key(self.shard, table.name, key, problem);
            self.damage.push(DataCorruptionReport { block: Some(block), ..at_key });
        }
    }

    fn check_chunk(&mut self, key: &[u8], chunk: &[u8]) {
        let block = match block_number_of_key(key) {
            Ok(block) => block,
            Err(error) => return self.report_damage(REVERSE_DIFFS, 0, &[], error.to_string()),
        };
        if block <= self.oldest_block || block > self.head {
            return self.report_damage(REVERSE_DIFFS, block, &[], OUTSIDE_HISTORY_PROBLEM);
        }
        if let Err(error) = self.read_chunk(block, key, chunk) {
            self.report_damage(REVERSE_DIFFS, block, &key[8..], error.to_string());
        }
    }

    /// Queues the keys in a chunk of a reverse diff for checking, and checks that a seek for any of
    /// them ends at this chunk.
    fn read_chunk(&mut self, block: u64, key: &[u8], chunk: &[u8]) -> Result<(), StorageError> {
        let corrupt =
            |problem| StorageError::corrupt(format!("the state history of block {block}"), problem);
        let mut records = ReverseDiffChunkReader::new_verified(block, chunk)?;
        while let Some(record) = records.next()? {
            if self.previous >= Some((block, record.key)) {
                return Err(corrupt("a record is out of order"));
            }
            self.previous = Some((block, record.key));
            self.batch.push(ChangedStateKey::new(block, record.key));
        }
        let expected = self.previous.map(|(block, last)| chunk_key(block, &last));
        if expected.as_deref() != Some(key) || self.chunks.get(key)?.is_none() {
            return Err(corrupt("a chunk is not stored under its last key"));
        }
        Ok(())
    }

    fn check_batch(&mut self) -> Result<(), StorageError> {
        let batch = std::mem::take(&mut self.batch);
        join_with_flat_state(self.snapshot, &batch, &mut |key, flat| {
            let problem = match self.check_change(key, flat) {
                Ok(None) => return Ok(()),
                Ok(Some(problem)) => problem.to_owned(),
                Err(error) => error.to_string(),
            };
            self.report_damage(REVERSE_DIFFS, key.block, key.flat_key(), problem);
            Ok(())
        })
    }

    /// Checks that a state key's history index leads to this change, and returns a description of
    /// the damage if not.
    fn check_change(
        &mut self,
        key: &ChangedStateKey,
        flat: FlatStateLookupResult<'_>,
    ) -> Result<Option<&'static str>, StorageError> {
        let Some(flat) = flat? else {
            return Ok(Some("it refers to a key that is missing from the state"));
        };
        let history_index = history_index_of(key.flat_key(), &flat)?;
        self.history.set_block(key.block - 1);
        let found = self.history.next_change(&key.key(), history_index)?;
        if found.is_none_or(|(block, _)| block != key.block) {
            return Ok(Some("the key's history index does not point to this block"));
        }
        self.last_change_count +=
            u64::from(first_change_after(history_index, key.block)?.is_none());
        Ok(None)
    }

    /// Checks the history indexes, and that the reverse diffs hold the last change of each. No key
    /// occurs twice in a block's diff, so equal counts prove that none is missing.
    fn check_flat_records(&mut self) -> Result<(), StorageError> {
        let mut changed_count = 0;
        for table in [ACCOUNTS, STORAGE] {
            for_each_record(self.snapshot, table, &mut |key, value| {
                match self.last_change(key, value) {
                    Ok(block) => changed_count += u64::from(block.is_some()),
                    Err(problem) => {
                        self.damage.push(DataCorruptionReport::at_key(
                            self.shard, table.name, key, problem,
                        ));
                    }
                }
                Ok(())
            })?;
        }
        if changed_count == self.last_change_count {
            return Ok(());
        }
        [ACCOUNTS, STORAGE].into_iter().try_for_each(|table| {
            for_each_record(self.snapshot, table, &mut |key, value| {
                let Ok(Some(block)) = self.last_change(key, value) else { return Ok(()) };
                let (account, slot) = key.split_at(32);
                let slot = (!slot.is_empty()).then(|| B256::from_slice(slot));
                let hashed = B256::from_slice(account);
                let index = history_index_of(key, value)?;
                self.history.set_block(block - 1);
                if let Err(error) = self.history.next_change(&(hashed, slot), index) {
                    self.report_damage(REVERSE_DIFFS, block, key, error.to_string());
                }
                Ok(())
            })
        })
    }

    /// Returns the block of a flat record's last change, if it is within the history. A record that
    /// does not decode has none, because the scan of its partition reports it.
    fn last_change(&mut self, key: &[u8], value: &[u8]) -> Result<Option<u64>, String> {
        let Ok(history_index) = history_index_of(key, value) else { return Ok(None) };
        self.history_index.decode_from(history_index).map_err(|error| error.to_string())?;
        match self.history_index.last_change().filter(|newest| *newest > self.oldest_block) {
            Some(newest) if newest > self.head => {
                Err(format!("its last change is at block {newest}, which is after the head"))
            }
            newest => Ok(newest),
        }
    }
}

/// Returns the history index of a flat record. The key's length determines whether it is an account
/// or a slot.
fn history_index_of<'a>(key: &[u8], value: &'a [u8]) -> Result<&'a [u8], StorageError> {
    match key.len() {
        32 => decode_account(value).map(|flat| flat.history_index),
        64 => decode_slot(value).map(|flat| flat.history_index),
        _ => Err(StorageError::corrupt("a state key", "it has the wrong length")),
    }
}
