//! Integrity checks of a state shard: every record against its key, the history indexes against
//! the reverse diffs, and one shard against another.

use super::{DAMAGE_LISTED_MAX, Shard, history_scan::scan_history};
use crate::{
    Damage, Prefetcher, StorageError,
    mdbx::{
        codec::{decode_account, decode_slot},
        env::{ReadTx, Record},
        prefetch::Scan,
    },
    tables::{ACCOUNTS, CODES, REVERSE_DIFFS, STORAGE, Table},
};
use alloy_primitives::{B256, U256, keccak256};
use blockraft_keccak::hash_short;
use blockraft_primitives::Account;
use std::{borrow::Cow, cmp::Ordering, ops::AddAssign};

/// The maximum number of slots that a visitor gets in one call.
const VISITED_SLOTS_MAX: usize = 4096;

/// The number of records whose addresses or slots are hashed in one batch.
const HASHED_RECORDS: usize = 64;

/// The callback of [`Shard::scan_partition`] for each intact account with its slots. An account
/// with many slots is visited in several calls.
pub(crate) type ScanVisitor<'f> = dyn FnMut(B256, Account, Vec<(B256, U256)>) + 'f;

/// The numbers of flat state records that a scan has seen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScanCounts {
    /// The number of account records, excluding tombstones.
    pub accounts: usize,
    /// The number of storage slot records, excluding tombstones.
    pub slots: usize,
    /// The numbers of account tombstones and of slot tombstones, which only the history needs.
    pub removed: (usize, usize),
}

impl AddAssign for ScanCounts {
    fn add_assign(&mut self, other: Self) {
        self.accounts += other.accounts;
        self.slots += other.slots;
        self.removed.0 += other.removed.0;
        self.removed.1 += other.removed.1;
    }
}

impl Shard {
    /// Verifies one partition of the flat state: its keys must be in order, and its values must
    /// decode and match their keys. `visit` gets the intact accounts.
    pub(crate) fn scan_partition(
        &self,
        partition: u8,
        prefetcher: &Prefetcher,
        visit: &mut ScanVisitor<'_>,
        damage: &mut Vec<Damage>,
    ) -> ScanCounts {
        let mut scanned = ScanCounts::default();
        if let Err(error) = self.try_scan(partition, prefetcher, visit, damage, &mut scanned) {
            let location = Damage { partition: Some(partition), ..Damage::default() };
            damage.push(Damage { shard: Some(self.index), problem: error.to_string(), ..location });
        }
        scanned
    }

    fn try_scan(
        &self,
        partition: u8,
        prefetcher: &Prefetcher,
        visit: &mut ScanVisitor<'_>,
        damage: &mut Vec<Damage>,
        scanned: &mut ScanCounts,
    ) -> Result<(), StorageError> {
        let tx = self.env.read()?;
        let mut accounts = Walk::new(&tx, ACCOUNTS, self.index, partition, prefetcher)?;
        let mut slots = Walk::new(&tx, STORAGE, self.index, partition, prefetcher)?;
        let mut slot = slots.next(damage)?.map(|record| self.slot(&record, damage));
        while let Some(record) = accounts.next(damage)? {
            let account = self.account(&record, damage);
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
                slot = slots.next(damage)?.map(|record| self.slot(&record, damage));
            }
            match account {
                Some((_, None)) => scanned.removed.0 += 1,
                Some((hashed, Some(account))) => {
                    scanned.accounts += 1;
                    visit(hashed, account, found);
                }
                None => scanned.accounts += 1,
            }
        }
        while let Some(next) = slot.take() {
            scanned.count_slot(&next);
            slot = slots.next(damage)?.map(|record| self.slot(&record, damage));
        }
        Ok(())
    }

    fn account(
        &self,
        record: &HashedRecord<'_>,
        damage: &mut Vec<Damage>,
    ) -> Option<(B256, Option<Account>)> {
        let ((key, value), preimage_hash) = record;
        let mut report_damage = |problem: String| {
            damage.push(Damage::at_key(self.index, ACCOUNTS.name, key, problem));
            None
        };
        let Ok(hashed) = B256::try_from(&key[..]) else {
            return report_damage("the key has a wrong length".to_owned());
        };
        match decode_account(value) {
            Ok(flat) if *preimage_hash != hashed => report_damage(format!(
                "the key is not the hash of the address {} beside it",
                flat.name
            )),
            Ok(flat) if flat.value.is_none() && flat.history_index.is_empty() => {
                report_damage("there is neither an account nor a history of one".to_owned())
            }
            Ok(flat) => Some((hashed, flat.value)),
            Err(error) => report_damage(error.to_string()),
        }
    }

    fn slot(&self, record: &HashedRecord<'_>, damage: &mut Vec<Damage>) -> ScannedSlot {
        let ((key, value), preimage_hash) = record;
        let mut report_damage = |problem: String| {
            damage.push(Damage::at_key(self.index, STORAGE.name, key, problem));
            None
        };
        if key.len() != 64 {
            return report_damage("the key has a wrong length".to_owned());
        }
        let hashed = B256::from_slice(&key[32..]);
        match decode_slot(value) {
            Ok(flat) if *preimage_hash != hashed => report_damage(format!(
                "the key is not the hash of the slot {:#x} beside it",
                flat.name
            )),
            Ok(flat) if flat.value.is_zero() && flat.history_index.is_empty() => {
                report_damage("there is neither a value nor a history of one".to_owned())
            }
            Ok(flat) => Some((B256::from_slice(&key[..32]), hashed, flat.value)),
            Err(error) => report_damage(error.to_string()),
        }
    }

    /// Verifies everything except the flat state: code against its hash, and history indexes
    /// against the reverse diffs.
    pub(crate) fn scan_rest(&self) -> Vec<Damage> {
        let mut damage = Vec::new();
        for (table, scan) in [
            (CODES, Self::scan_codes as fn(&Self, &mut Vec<Damage>) -> Result<(), StorageError>),
            (REVERSE_DIFFS, scan_history),
        ] {
            if let Err(error) = scan(self, &mut damage) {
                damage.push(Damage::error(self.index, table.name, &error));
            }
        }
        damage
    }

    /// Verifies the number of flat records against `scanned`, the total of the partition scans.
    pub(crate) fn check_counts(&self, scanned: ScanCounts) -> Vec<Damage> {
        let mut damage = Vec::new();
        self.check_count(ACCOUNTS, scanned.accounts + scanned.removed.0, &mut damage);
        self.check_count(STORAGE, scanned.slots + scanned.removed.1, &mut damage);
        damage
    }

    fn check_count(&self, table: Table, seen: usize, damage: &mut Vec<Damage>) {
        match self.env.read().and_then(|tx| tx.table_size(table)) {
            Ok(size) if size.entries == seen as u64 => {}
            Ok(size) => {
                let problem = format!("{seen} records were found, {} are told of", size.entries);
                damage.push(Damage::in_table(self.index, table.name, problem));
            }
            Err(error) => damage.push(Damage::error(self.index, table.name, &error)),
        }
    }

    fn scan_codes(&self, damage: &mut Vec<Damage>) -> Result<(), StorageError> {
        let tx = self.env.read()?;
        let prefetcher = Prefetcher::bulk();
        let mut codes = Scan::new(&tx, CODES, Some(&prefetcher))?;
        let mut next = codes.first()?;
        while let Some((key, code)) = next {
            if keccak256(&code)[..] != key[..] {
                let problem = "the key is not the hash of the code";
                damage.push(Damage::at_key(self.index, CODES.name, &key, problem));
            }
            next = codes.next()?;
        }
        Ok(())
    }

    /// Reports the differences between this shard's flat state and that of `reference` as damage.
    pub(crate) fn compare(&self, reference: &Self) -> Vec<Damage> {
        let mut damage = Vec::new();
        for table in [ACCOUNTS, STORAGE, CODES] {
            if let Err(error) = self.compare_table(reference, table, &mut damage) {
                damage.push(Damage::error(self.index, table.name, &error));
            }
        }
        damage
    }

    fn compare_table(
        &self,
        reference: &Self,
        table: Table,
        damage: &mut Vec<Damage>,
    ) -> Result<(), StorageError> {
        let tx = self.env.read()?;
        let reference_tx = reference.env.read()?;
        let prefetcher = Prefetcher::bulk();
        let mut records = LiveRecords::new(&tx, table, &prefetcher)?;
        let mut reference_records = LiveRecords::new(&reference_tx, table, &prefetcher)?;
        let mut got = records.next()?;
        let mut expected = reference_records.next()?;
        while damage.len() < DAMAGE_LISTED_MAX {
            let order = match (&got, &expected) {
                (None, None) => break,
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some((got, _)), Some((expected, _))) => got.cmp(expected),
            };
            let problem = match order {
                Ordering::Less => Some("there is a record that should not be there"),
                Ordering::Greater => Some("a record is missing"),
                Ordering::Equal if got == expected => None,
                Ordering::Equal => Some("the value is not the one that the chain gives"),
            };
            let damaged_key = if order == Ordering::Greater { &expected } else { &got };
            let damaged_key = damaged_key.as_ref().map_or(&[][..], |(key, _)| key);
            damage.extend(problem.map(|p| Damage::at_key(self.index, table.name, damaged_key, p)));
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

impl ScanCounts {
    fn count_slot(&mut self, slot: &ScannedSlot) {
        let is_tombstone = slot.is_some_and(|(.., value)| value.is_zero());
        if is_tombstone {
            self.removed.1 += 1;
        } else {
            self.slots += 1;
        }
    }
}

type KeyAndValue = (Vec<u8>, Vec<u8>);

/// A cursor over a state table that skips tombstones and strips history indexes.
struct LiveRecords<'tx> {
    cursor: Scan<'tx>,
    table: Table,
    begun: bool,
}

impl<'tx> LiveRecords<'tx> {
    fn new(
        tx: &'tx ReadTx<'_>,
        table: Table,
        prefetcher: &'tx Prefetcher,
    ) -> Result<Self, StorageError> {
        Ok(Self { cursor: Scan::new(tx, table, Some(prefetcher))?, table, begun: false })
    }

    fn next(&mut self) -> Result<Option<KeyAndValue>, StorageError> {
        loop {
            let next = if self.begun { self.cursor.next()? } else { self.cursor.first()? };
            self.begun = true;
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

/// A flat record, and the hash of the address or slot in its value. The hash is meaningless if the
/// value does not decode.
type HashedRecord<'tx> = (Record<'tx>, B256);

/// A cursor over one partition of a table. It reports keys that are out of order as damage, and
/// skips them.
struct Walk<'tx> {
    cursor: Scan<'tx>,
    table: Table,
    shard: usize,
    partition: u8,
    next: Option<Record<'tx>>,
    last: Option<Cow<'tx, [u8]>>,
    /// Records that were read ahead, the last first, each with its address or slot as 32 bytes.
    hashed: Vec<(HashedRecord<'tx>, B256)>,
}

impl<'tx> Walk<'tx> {
    fn new(
        tx: &'tx ReadTx<'_>,
        table: Table,
        shard: usize,
        partition: u8,
        prefetcher: &'tx Prefetcher,
    ) -> Result<Self, StorageError> {
        let mut cursor = Scan::new(tx, table, Some(prefetcher))?;
        let next = cursor.seek(&[partition])?;
        Ok(Self { cursor, table, shard, partition, next, last: None, hashed: Vec::new() })
    }

    fn next(
        &mut self,
        damage: &mut Vec<Damage>,
    ) -> Result<Option<HashedRecord<'tx>>, StorageError> {
        if self.hashed.is_empty() {
            let is_slot = self.table == STORAGE;
            while self.hashed.len() < HASHED_RECORDS
                && let Some(record) = self.next_in_order(damage)?
            {
                let preimage = if is_slot {
                    decode_slot(&record.1).ok().map(|flat| flat.name.into())
                } else {
                    record.1.get(..20).map(B256::left_padding_from)
                };
                self.hashed.push(((record, B256::ZERO), preimage.unwrap_or_default()));
            }
            let start = if is_slot { 0 } else { 12 };
            hash_short(&mut self.hashed, |((_, hash), preimage)| (&preimage[start..], hash));
            self.hashed.reverse();
        }
        Ok(self.hashed.pop().map(|(record, _)| record))
    }

    fn next_in_order(
        &mut self,
        damage: &mut Vec<Damage>,
    ) -> Result<Option<Record<'tx>>, StorageError> {
        loop {
            let Some((key, value)) = self.next.take() else { return Ok(None) };
            let in_order = self.last.as_ref().is_none_or(|last| last[..] < key[..]);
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
                    self.last = Some(key.clone());
                    return Ok(Some((key, value)));
                }
            }
            damage.push(Damage {
                partition: Some(self.partition),
                ..Damage::at_key(self.shard, self.table.name, &key, "the key is out of order")
            });
        }
    }
}
