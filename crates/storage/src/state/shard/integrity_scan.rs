//! Integrity checks of a state shard: every record against its key, the history indexes against
//! the reverse diffs, and one shard against another.

use super::{
    DAMAGE_REPORT_COUNT_MAX, StateShard,
    history_scan::scan_history,
    snapshot::{MergingCursor, ShardSnapshot},
};
use crate::{
    DataCorruptionReport, PagePrefetcher, StorageError,
    mdbx::{
        codec::{decode_account, decode_slot},
        env::TableRecord,
    },
    tables::{ACCOUNTS, CODES, REVERSE_DIFFS, STORAGE, TableDefinition},
};
use alloy_primitives::{B256, U256, keccak256};
use blockraft_keccak::keccak256_short_batch;
use blockraft_primitives::Account;
use std::{borrow::Cow, cmp::Ordering, ops::AddAssign};

/// The maximum number of slots that an integrity scan passes to its callback in one call.
const VISITED_SLOTS_MAX: usize = 4096;

/// The number of records whose addresses or slots are hashed in one batch.
const HASH_BATCH_LEN: usize = 64;

/// The callback of [`StateShard::scan_partition`] for each intact account with its slots. An
/// account with many slots is visited in several calls.
pub(crate) type AccountScanVisitor<'f> = dyn FnMut(B256, Account, Vec<(B256, U256)>) + 'f;

/// The numbers of flat state records that a scan has seen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateRecordCounts {
    /// The number of account records, excluding tombstones.
    pub accounts: usize,
    /// The number of storage slot records, excluding tombstones.
    pub slots: usize,
    /// The numbers of account tombstones and of slot tombstones, which only the history needs.
    pub tombstones: (usize, usize),
}

impl AddAssign for StateRecordCounts {
    fn add_assign(&mut self, other: Self) {
        self.accounts += other.accounts;
        self.slots += other.slots;
        self.tombstones.0 += other.tombstones.0;
        self.tombstones.1 += other.tombstones.1;
    }
}

impl StateShard {
    /// Verifies one partition of the flat state: its keys must be in order, and its values must
    /// decode and match their keys. `visit` gets the intact accounts.
    pub(crate) fn scan_partition(
        &self,
        partition: u8,
        prefetcher: &PagePrefetcher,
        visit: &mut AccountScanVisitor<'_>,
        damage: &mut Vec<DataCorruptionReport>,
    ) -> StateRecordCounts {
        let mut scanned = StateRecordCounts::default();
        if let Err(error) =
            self.try_scan_partition(partition, prefetcher, visit, damage, &mut scanned)
        {
            let location = DataCorruptionReport {
                partition: Some(partition),
                ..DataCorruptionReport::default()
            };
            damage.push(DataCorruptionReport {
                shard: Some(self.index),
                problem: error.to_string(),
                ..location
            });
        }
        scanned
    }

    fn try_scan_partition(
        &self,
        partition: u8,
        prefetcher: &PagePrefetcher,
        visit: &mut AccountScanVisitor<'_>,
        damage: &mut Vec<DataCorruptionReport>,
        scanned: &mut StateRecordCounts,
    ) -> Result<(), StorageError> {
        let snapshot = self.snapshot()?;
        let mut accounts =
            PartitionIntegrityCursor::new(&snapshot, ACCOUNTS, self.index, partition, prefetcher)?;
        let mut slots =
            PartitionIntegrityCursor::new(&snapshot, STORAGE, self.index, partition, prefetcher)?;
        let mut slot = slots.next(damage)?.map(|record| self.verify_slot_record(&record, damage));
        while let Some(record) = accounts.next(damage)? {
            let account = self.verify_account_record(&record, damage);
            let hashed = account.map(|(hashed, _)| hashed);
            let mut found = Vec::new();
            while let Some(next) = slot.take() {
                if next.is_some_and(|(owner, ..)| hashed.is_some_and(|hashed| owner > hashed)) {
                    slot = Some(next);
                    break;
                }
                scanned.count_slot(&next);
                let live_slot =
                    next.filter(|(owner, _, value)| Some(*owner) == hashed && !value.is_zero());
                found.extend(live_slot.map(|(_, slot, value)| (slot, value)));
                if found.len() == VISITED_SLOTS_MAX {
                    let full = std::mem::take(&mut found);
                    if let Some((hashed, Some(account))) = account {
                        visit(hashed, account, full);
                    }
                }
                slot = slots.next(damage)?.map(|record| self.verify_slot_record(&record, damage));
            }
            match account {
                Some((_, None)) => scanned.tombstones.0 += 1,
                Some((hashed, Some(account))) => {
                    scanned.accounts += 1;
                    visit(hashed, account, found);
                }
                None => scanned.accounts += 1,
            }
        }
        while let Some(next) = slot.take() {
            scanned.count_slot(&next);
            slot = slots.next(damage)?.map(|record| self.verify_slot_record(&record, damage));
        }
        Ok(())
    }

    fn verify_account_record(
        &self,
        record: &RecordWithPreimageHash<'_>,
        damage: &mut Vec<DataCorruptionReport>,
    ) -> Option<(B256, Option<Account>)> {
        let ((key, value), preimage_hash) = record;
        let mut report_damage = |problem: String| {
            damage.push(DataCorruptionReport::at_key(self.index, ACCOUNTS.name, key, problem));
            None
        };
        let Ok(hashed) = B256::try_from(&key[..]) else {
            return report_damage("the key has the wrong length".to_owned());
        };
        match decode_account(value) {
            Ok(flat) if *preimage_hash != hashed => report_damage(format!(
                "the key is not the hash of the address {} that is stored with it",
                flat.preimage
            )),
            Ok(flat) if flat.value.is_none() && flat.history_index.is_empty() => {
                report_damage("the record has neither an account nor a history".to_owned())
            }
            Ok(flat) => Some((hashed, flat.value)),
            Err(error) => report_damage(error.to_string()),
        }
    }

    fn verify_slot_record(
        &self,
        record: &RecordWithPreimageHash<'_>,
        damage: &mut Vec<DataCorruptionReport>,
    ) -> ScannedSlot {
        let ((key, value), preimage_hash) = record;
        let mut report_damage = |problem: String| {
            damage.push(DataCorruptionReport::at_key(self.index, STORAGE.name, key, problem));
            None
        };
        if key.len() != 64 {
            return report_damage("the key has the wrong length".to_owned());
        }
        let hashed = B256::from_slice(&key[32..]);
        match decode_slot(value) {
            Ok(flat) if *preimage_hash != hashed => report_damage(format!(
                "the key is not the hash of the slot {:#x} that is stored with it",
                flat.preimage
            )),
            Ok(flat) if flat.value.is_zero() && flat.history_index.is_empty() => {
                report_damage("the record has neither a storage value nor a history".to_owned())
            }
            Ok(flat) => Some((B256::from_slice(&key[..32]), hashed, flat.value)),
            Err(error) => report_damage(error.to_string()),
        }
    }

    /// Verifies everything except the flat state: code against its hash, and history indexes
    /// against the reverse diffs.
    pub(crate) fn scan_codes_and_history(&self) -> Vec<DataCorruptionReport> {
        let mut damage = Vec::new();
        for (table, scan) in [
            (
                CODES,
                Self::scan_codes
                    as fn(&Self, &mut Vec<DataCorruptionReport>) -> Result<(), StorageError>,
            ),
            (REVERSE_DIFFS, scan_history),
        ] {
            if let Err(error) = scan(self, &mut damage) {
                damage.push(DataCorruptionReport::from_error(self.index, table.name, &error));
            }
        }
        damage
    }

    /// Verifies the number of the shard's account and slot records against `scanned`, the total of
    /// the partition scans.
    pub(crate) fn verify_record_counts(
        &self,
        scanned: StateRecordCounts,
    ) -> Vec<DataCorruptionReport> {
        let mut damage = Vec::new();
        self.verify_record_count(ACCOUNTS, scanned.accounts + scanned.tombstones.0, &mut damage);
        self.verify_record_count(STORAGE, scanned.slots + scanned.tombstones.1, &mut damage);
        damage
    }

    fn verify_record_count(
        &self,
        table: TableDefinition,
        seen: usize,
        damage: &mut Vec<DataCorruptionReport>,
    ) {
        match self.snapshot().and_then(|snapshot| snapshot.record_count(table)) {
            Ok(count) if count == seen as u64 => {}
            Ok(count) => {
                let problem =
                    format!("{seen} records were found, but the table's metadata counts {count}");
                damage.push(DataCorruptionReport::in_table(self.index, table.name, problem));
            }
            Err(error) => {
                damage.push(DataCorruptionReport::from_error(self.index, table.name, &error))
            }
        }
    }

    fn scan_codes(&self, damage: &mut Vec<DataCorruptionReport>) -> Result<(), StorageError> {
        let snapshot = self.snapshot()?;
        let prefetcher = PagePrefetcher::for_bulk_scan();
        let mut codes = snapshot.cursor(CODES, Some(&prefetcher))?;
        let mut next = codes.first()?;
        while let Some((key, code)) = next {
            if keccak256(&code)[..] != key[..] {
                let problem = "the key is not the hash of the code";
                damage.push(DataCorruptionReport::at_key(self.index, CODES.name, &key, problem));
            }
            next = codes.next()?;
        }
        Ok(())
    }

    /// Reports the differences between this shard's flat state and that of `reference` as damage.
    pub(crate) fn compare_flat_state(&self, reference: &Self) -> Vec<DataCorruptionReport> {
        let mut damage = Vec::new();
        for table in [ACCOUNTS, STORAGE, CODES] {
            if let Err(error) = self.compare_table(reference, table, &mut damage) {
                damage.push(DataCorruptionReport::from_error(self.index, table.name, &error));
            }
        }
        damage
    }

    fn compare_table(
        &self,
        reference: &Self,
        table: TableDefinition,
        damage: &mut Vec<DataCorruptionReport>,
    ) -> Result<(), StorageError> {
        let snapshot = self.snapshot()?;
        let reference_snapshot = reference.snapshot()?;
        let prefetcher = PagePrefetcher::for_bulk_scan();
        let mut records = TombstoneSkippingCursor::new(&snapshot, table, &prefetcher)?;
        let mut reference_records =
            TombstoneSkippingCursor::new(&reference_snapshot, table, &prefetcher)?;
        let mut got = records.next()?;
        let mut expected = reference_records.next()?;
        while damage.len() < DAMAGE_REPORT_COUNT_MAX {
            let order = match (&got, &expected) {
                (None, None) => break,
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some((got, _)), Some((expected, _))) => got.cmp(expected),
            };
            let problem = match order {
                Ordering::Less => Some("the table has an unexpected record"),
                Ordering::Greater => Some("a record is missing"),
                Ordering::Equal if got == expected => None,
                Ordering::Equal => {
                    Some("the stored value differs from the one computed from the chain")
                }
            };
            let damaged_key = if order == Ordering::Greater { &expected } else { &got };
            let damaged_key = damaged_key.as_ref().map_or(&[][..], |(key, _)| key);
            damage.extend(
                problem
                    .map(|p| DataCorruptionReport::at_key(self.index, table.name, damaged_key, p)),
            );
            if order != Ordering::Greater {
                got = records.next()?;
            }
            if order != Ordering::Less {
                expected = reference_records.next()?;
            }
        }
        Ok(())
    }
}

/// A slot's hashed address, hashed slot and value, or `None` if its record is corrupt.
type ScannedSlot = Option<(B256, B256, U256)>;

impl StateRecordCounts {
    fn count_slot(&mut self, slot: &ScannedSlot) {
        let is_tombstone = slot.is_some_and(|(.., value)| value.is_zero());
        if is_tombstone {
            self.tombstones.1 += 1;
        } else {
            self.slots += 1;
        }
    }
}

type OwnedTableRecord = (Vec<u8>, Vec<u8>);

/// A cursor over a state table that skips tombstones and strips history indexes.
struct TombstoneSkippingCursor<'tx> {
    cursor: MergingCursor<'tx>,
    table: TableDefinition,
    is_started: bool,
}

impl<'tx> TombstoneSkippingCursor<'tx> {
    fn new(
        snapshot: &'tx ShardSnapshot<'_>,
        table: TableDefinition,
        prefetcher: &'tx PagePrefetcher,
    ) -> Result<Self, StorageError> {
        Ok(Self { cursor: snapshot.cursor(table, Some(prefetcher))?, table, is_started: false })
    }

    fn next(&mut self) -> Result<Option<OwnedTableRecord>, StorageError> {
        loop {
            let next = if self.is_started { self.cursor.next()? } else { self.cursor.first()? };
            self.is_started = true;
            let Some((key, value)) = next else { return Ok(None) };
            let (is_tombstone, history_index) = match self.table {
                ACCOUNTS => {
                    decode_account(&value).map(|flat| (flat.value.is_none(), flat.history_index))
                }
                STORAGE => {
                    decode_slot(&value).map(|flat| (flat.value.is_zero(), flat.history_index))
                }
                _ => Ok((false, &[][..])),
            }
            // An undecodable record is returned unchanged, so the comparison reports it.
            .unwrap_or_default();
            if !is_tombstone {
                return Ok(Some((
                    key.to_vec(),
                    value[..value.len() - history_index.len()].to_vec(),
                )));
            }
        }
    }
}

/// A raw account or slot record, and the hash of the address or slot in its value. The hash is
/// meaningless if the value does not decode.
type RecordWithPreimageHash<'tx> = (TableRecord<'tx>, B256);

/// A cursor over one partition of a table. It reports keys that are out of order as damage, and
/// skips them.
struct PartitionIntegrityCursor<'tx> {
    cursor: MergingCursor<'tx>,
    table: TableDefinition,
    shard: usize,
    partition: u8,
    next: Option<TableRecord<'tx>>,
    last_key: Option<Cow<'tx, [u8]>>,
    /// Records that were read ahead, the last first, each with its address or slot as 32 bytes.
    hashed_batch: Vec<(RecordWithPreimageHash<'tx>, B256)>,
}

impl<'tx> PartitionIntegrityCursor<'tx> {
    fn new(
        snapshot: &'tx ShardSnapshot<'_>,
        table: TableDefinition,
        shard: usize,
        partition: u8,
        prefetcher: &'tx PagePrefetcher,
    ) -> Result<Self, StorageError> {
        let mut cursor = snapshot.cursor(table, Some(prefetcher))?;
        let next = cursor.seek(&[partition])?;
        Ok(Self { cursor, table, shard, partition, next, last_key: None, hashed_batch: Vec::new() })
    }

    fn next(
        &mut self,
        damage: &mut Vec<DataCorruptionReport>,
    ) -> Result<Option<RecordWithPreimageHash<'tx>>, StorageError> {
        if self.hashed_batch.is_empty() {
            let is_slot = self.table == STORAGE;
            while self.hashed_batch.len() < HASH_BATCH_LEN
                && let Some(record) = self.next_in_order(damage)?
            {
                let preimage = if is_slot {
                    decode_slot(&record.1).ok().map(|flat| flat.preimage.into())
                } else {
                    record.1.get(..20).map(B256::left_padding_from)
                };
                self.hashed_batch.push(((record, B256::ZERO), preimage.unwrap_or_default()));
            }
            let start = if is_slot { 0 } else { 12 };
            keccak256_short_batch(&mut self.hashed_batch, |((_, hash), preimage)| {
                (&preimage[start..], hash)
            });
            self.hashed_batch.reverse();
        }
        Ok(self.hashed_batch.pop().map(|(record, _)| record))
    }

    fn next_in_order(
        &mut self,
        damage: &mut Vec<DataCorruptionReport>,
    ) -> Result<Option<TableRecord<'tx>>, StorageError> {
        loop {
            let Some((key, value)) = self.next.take() else { return Ok(None) };
            let in_order = self.last_key.as_ref().is_none_or(|last| last[..] < key[..]);
            if in_order && key.first() != Some(&self.partition) {
                // A corrupt key can look like the end of the partition. At the real end, the
                // following key is higher still.
                let following = self.cursor.next()?;
                if following.as_ref().is_none_or(|(following, _)| following[..] > key[..]) {
                    return Ok(None);
                }
                self.next = following;
            } else {
                self.next = self.cursor.next()?;
                if in_order {
                    self.last_key = Some(key.clone());
                    return Ok(Some((key, value)));
                }
            }
            damage.push(DataCorruptionReport {
                partition: Some(self.partition),
                ..DataCorruptionReport::at_key(
                    self.shard,
                    self.table.name,
                    &key,
                    "the key is out of order",
                )
            });
        }
    }
}
