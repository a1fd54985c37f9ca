//! Compares a shard that buffers its rows with one that writes them directly.

use super::{
    StateShard, StateShardCheckpoint, SweepPlan, hash_address, hash_slot, tests::random_diff,
};
use crate::{
    PagePrefetcher, StorageError, StoreOptions,
    store::hashed_state_diffs::HashedStateDiffs,
    tables::{FLAT_TABLES, JOURNALS, SHARD_META, STORAGE},
};
use alloy_primitives::{Address, B256, U256};
use blockraft_primitives::{
    Account, AccountChange, AccountDiff, MemoryState, SlotChange, StateDiff,
};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use std::{
    ops::Range,
    sync::atomic::{AtomicBool, Ordering},
};
use tempfile::TempDir;

/// A limit at which the tables of these tests buffer, and take several writes for a round.
const BUFFER_BYTES: usize = 32 << 10;
const CONTRACT: Address = Address::repeat_byte(0xc0);

fn open(dir: &TempDir, row_buffer_bytes: usize) -> Result<StateShard, StorageError> {
    let options = StoreOptions {
        is_durable: false,
        map_bytes_max: 1 << 30,
        row_buffer_bytes,
        ..StoreOptions::default()
    };
    StateShard::open(dir.path(), 0, 1, options)
}

fn create(row_buffer_bytes: usize) -> (StateShard, TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let shard = open(&dir, row_buffer_bytes).unwrap();
    let genesis = StateShardCheckpoint { number: 0, hash: B256::ZERO, oldest_block: 0 };
    shard.write_changes(&[], &[], genesis).unwrap();
    (shard, dir)
}

/// Writes the next block as the persister would, and keeps the history of `history` blocks.
fn write_block(shard: &StateShard, diff: &StateDiff, history: u64) {
    let marker = shard.marker().unwrap().unwrap();
    let number = marker.number + 1;
    let oldest_block = marker.oldest_block.max(number.saturating_sub(history));
    let hashed = HashedStateDiffs::new(vec![(number, diff)]);
    let mut work = hashed.split_by_shard(1).remove(0);
    work.sort();
    let plan = SweepPlan::for_batch(diff.key_count(), shard.buffer_usage(), shard.row_buffer_bytes);
    let target = StateShardCheckpoint { number, hash: B256::ZERO, oldest_block };
    shard.write_changes_by_plan(&work.changes, &work.codes, target, plan).unwrap();
}

/// Returns a diff that sets slots of [`CONTRACT`] to `value`.
fn slot_diff(slots: Range<u64>, value: u64) -> StateDiff {
    let change = |slot| SlotChange { slot: U256::from(slot), value: U256::from(value) };
    let account = AccountDiff {
        address: CONTRACT,
        change: AccountChange::Set(Account { nonce: 1, ..Account::default() }),
        storage_wiped: false,
        storage: slots.map(change).collect(),
    };
    StateDiff { accounts: vec![account], codes: Vec::new() }
}

/// Returns a shard whose table has 1,000 slots, of which about a quarter have a buffered change.
fn shard_with_journal() -> (StateShard, TempDir) {
    let (shard, dir) = create(BUFFER_BYTES);
    write_block(&shard, &slot_diff(0..1_000, 1), u64::MAX);
    for first in (0..500).step_by(50) {
        write_block(&shard, &slot_diff(first..first + 50, 2), u64::MAX);
    }
    assert!(shard.buffer_usage().row_bytes > BUFFER_BYTES / 2);
    (shard, dir)
}

/// Returns the records of the flat tables as readers see them, and checks lookups and counts.
fn flat_records(shard: &StateShard) -> Vec<(Vec<u8>, Vec<u8>)> {
    let snapshot = shard.snapshot().unwrap();
    let mut records = Vec::new();
    for table in FLAT_TABLES {
        let start = records.len();
        let mut cursor = snapshot.cursor(table, None).unwrap();
        let mut next = cursor.first().unwrap();
        while let Some((key, value)) = next {
            assert_eq!(snapshot.get(table, &key).unwrap().as_ref(), Some(&value));
            records.push((key.into_owned(), value.into_owned()));
            next = cursor.next().unwrap();
        }
        assert_eq!(snapshot.record_count(table).unwrap(), (records.len() - start) as u64);
    }
    records
}

fn marker_version(shard: &StateShard) -> u8 {
    shard.env.begin_read().unwrap().get(SHARD_META, b"marker").unwrap().unwrap()[3]
}

#[test]
fn buffered_shard_has_the_records_of_a_direct_one_through_unwinds_pruning_and_restarts() {
    let seed = std::env::var("BLOCKRAFT_SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("BLOCKRAFT_SEED={seed}");
    let mut rng = SmallRng::seed_from_u64(seed);
    let (direct, _direct_dir) = create(1 << 30);
    let (mut buffered, dir) = create(BUFFER_BYTES);
    let mut states = vec![MemoryState::default()];
    let mut journalled_count = 0;
    for step in 0..400 {
        match rng.random_range(0..20) {
            0..2 => {
                let marker = direct.marker().unwrap().unwrap();
                let number = rng.random_range(marker.oldest_block..=marker.number);
                direct.unwind(number, B256::ZERO).unwrap();
                buffered.unwind(number, B256::ZERO).unwrap();
                states.truncate(number as usize + 1);
            }
            2..5 => {
                drop(buffered);
                let divisor = if rng.random_ratio(1, 4) { 16 } else { 1 };
                buffered = open(&dir, BUFFER_BYTES / divisor).unwrap();
                assert!(buffered.buffer_usage().row_bytes <= 2 * BUFFER_BYTES / divisor);
            }
            5 => buffered.sweep_buffers().unwrap(),
            _ => {
                let mut state = states.last().unwrap().clone();
                let first = rng.random_range(0..600);
                let scattered = slot_diff(first..first + 30, rng.random_range(0..3));
                let diff = random_diff(&mut rng, &state);
                let diff = if rng.random_bool(0.5) {
                    diff.merged_with_later(&scattered)
                } else {
                    scattered
                };
                write_block(&direct, &diff, 4);
                write_block(&buffered, &diff, 4);
                state.apply(&diff);
                states.push(state);
            }
        }
        assert!(flat_records(&buffered) == flat_records(&direct), "step {step}");
        let has_journal = buffered.buffer_usage().journal_bytes > 0;
        assert_eq!(marker_version(&buffered), if has_journal { 6 } else { 3 }, "step {step}");
        journalled_count += usize::from(has_journal);
    }
    assert!(journalled_count > 200, "{journalled_count}");
    assert_eq!(buffered.scan_codes_and_history(), []);
}

#[test]
fn memory_and_journal_stay_bounded_for_scattered_and_for_repeated_keys() {
    for stride in [20, 0] {
        let (shard, _dir) = shard_with_journal();
        for block in 0..400 {
            let first = block * stride % 980;
            write_block(&shard, &slot_diff(first..first + 20, block + 3), 8);
            let usage = shard.buffer_usage();
            assert!(usage.row_bytes < BUFFER_BYTES * 5 / 4, "stride {stride}: {usage:?}");
            assert!(usage.journal_bytes < 5 * BUFFER_BYTES, "stride {stride}: {usage:?}");
        }
    }
}

#[test]
fn repeated_sweeps_leave_a_shard_without_a_journal() {
    let (shard, _dir) = shard_with_journal();
    let records = flat_records(&shard);
    for _ in 0..400 {
        shard.sweep_buffers().unwrap();
    }
    assert_eq!(shard.buffer_usage(), Default::default());
    assert_eq!(marker_version(&shard), 3);
    assert!(flat_records(&shard) == records);
    let tx = shard.env.begin_read().unwrap();
    assert_eq!(JOURNALS.map(|table| tx.table_size(table).unwrap().entries), [0, 0]);
}

#[test]
fn snapshot_keeps_its_rows_and_they_count_towards_the_limit() {
    let (shard, _dir) = shard_with_journal();
    let records = flat_records(&shard);
    let snapshot = shard.snapshot().unwrap();
    for block in 0..20 {
        write_block(&shard, &slot_diff(50 * block..50 * (block + 1), 3), u64::MAX);
    }
    let usage = shard.buffer_usage();
    assert!(usage.held_bytes > BUFFER_BYTES / 2, "{usage:?}");
    assert!(usage.row_bytes < BUFFER_BYTES / 2, "{usage:?}");
    for (key, value) in records.iter().filter(|(key, _)| key.len() == 64) {
        assert_eq!(snapshot.get(STORAGE, key).unwrap().as_deref(), Some(&value[..]));
    }
    drop(snapshot);
    assert_eq!(shard.buffer_usage().held_bytes, 0);
}

#[test]
fn concurrent_readers_get_the_buffers_of_their_commit() {
    let (shard, _dir) = shard_with_journal();
    let contract = hash_address(&CONTRACT);
    let first = shard.marker().unwrap().unwrap().number + 1;
    let slots_of = |block: u64| block % 25 * 40..(block % 25 + 1) * 40;
    write_block(&shard, &slot_diff(slots_of(first), first), u64::MAX);
    let is_done = AtomicBool::new(false);
    let read = || {
        while !is_done.load(Ordering::Relaxed) {
            let head = shard.marker().unwrap().unwrap().number;
            for block in head.saturating_sub(24).max(first)..=head {
                let slot = hash_slot(U256::from(slots_of(block).start));
                assert_eq!(shard.slot_at(&contract, &slot, head).unwrap().value, U256::from(block));
            }
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(read);
        scope.spawn(read);
        for block in first + 1..first + 300 {
            write_block(&shard, &slot_diff(slots_of(block), block), u64::MAX);
        }
        is_done.store(true, Ordering::Relaxed);
    });
}

#[test]
fn damaged_journal_is_refused() {
    let journal = JOURNALS[STORAGE.index];
    for (table, is_deleted, problem) in [
        (journal, false, "of a journal fails its checksum"),
        (journal, true, "of a journal is missing"),
        (SHARD_META, false, "the header of the journal fails its checksum"),
        (SHARD_META, true, "the journal does not match the shard's marker"),
    ] {
        let (shard, dir) = shard_with_journal();
        let tx = shard.env.begin_write().unwrap();
        let (key, value) = tx.cursor(table).unwrap().first().unwrap().unwrap();
        let key = key.into_owned();
        let mut value = value.into_owned();
        value[1] ^= 1;
        if is_deleted {
            tx.delete(table, &key).unwrap();
        } else {
            tx.put(table, &key, &value).unwrap();
        }
        tx.commit().unwrap();
        drop(shard);

        let error = open(&dir, BUFFER_BYTES).unwrap_err();
        assert!(matches!(error, StorageError::Corrupt { .. }), "{error:?}");
        assert!(error.to_string().contains(problem), "{error}");
    }
}

#[test]
fn running_shard_replaces_a_damaged_journal_with_its_buffer() {
    let (shard, dir) = shard_with_journal();
    let expected = flat_records(&shard);
    let journal = JOURNALS[STORAGE.index];
    let tx = shard.env.begin_write().unwrap();
    let key = tx.cursor(journal).unwrap().first().unwrap().unwrap().0.into_owned();
    tx.put(journal, &key, b"damage").unwrap();
    tx.commit().unwrap();

    while shard.buffer_usage().journal_bytes > 0 {
        shard.sweep_buffers().unwrap();
    }
    drop(shard);
    assert_eq!(flat_records(&open(&dir, BUFFER_BYTES).unwrap()), expected);
}

#[test]
fn journal_encoding_is_stable() {
    let (shard, _dir) = create(8 << 10);
    write_block(&shard, &slot_diff(0..1, 1), u64::MAX);
    write_block(&shard, &slot_diff(0..1, 2), u64::MAX);
    let tx = shard.env.begin_read().unwrap();
    let (key, chunk) = tx.cursor(JOURNALS[STORAGE.index]).unwrap().first().unwrap().unwrap();
    assert_eq!(key[..], [0; 8]);
    let expected = [
        "0000000000000000",
        "400006",
        "dbcc49514933c89b264e7606b376625b1a5ce2da6643650e7a0cccf0e55074cc",
        "290decd9548b62a8d60345a988386fc84ba6bc95484008f6362f93160ef3e563",
        "000102020201",
        "fde8b510",
    ];
    assert_eq!(alloy_primitives::hex::encode(chunk), expected.concat());
    let header = tx.get(SHARD_META, b"journal").unwrap().unwrap();
    assert_eq!(alloy_primitives::hex::encode(header), "0300000000000000015efebc19");
}

#[test]
fn integrity_scan_sees_buffered_rows() {
    let (shard, _dir) = shard_with_journal();
    write_block(&shard, &slot_diff(990..1_010, 5), u64::MAX);
    let mut damage = Vec::new();
    let mut sum = U256::ZERO;
    let counts = shard.scan_partition(
        hash_address(&CONTRACT)[0],
        &PagePrefetcher::for_background_scan(),
        &mut |_, _, slots| sum += slots.iter().map(|(_, value)| value).sum::<U256>(),
        &mut damage,
    );
    assert_eq!(damage, []);
    assert_eq!(sum, U256::from(500 * 2 + 490 + 20 * 5));
    assert_eq!(counts.slots, 1_010);
    assert_eq!(shard.verify_record_counts(counts), []);
}
