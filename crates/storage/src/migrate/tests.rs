//! Tests the migration of format 3 directories, including half-converted, damaged and interrupted
//! ones.
#![expect(clippy::disallowed_methods, reason = "these tests delete files to damage a directory")]

use super::{blocks, log};
use crate::{
    BlockScrubCursor, EventLogQuery, MaintenanceStore, NodeIdentity, RaftLog, RaftLogRecord,
    StorageError, Store, StoreOptions,
    chain::{ChainDatabase, ChainMeta, body_encoding::encode_body},
    datadir::{DataDir, DataDirLock},
    log::{
        crash_tests::{arm_crash_point_in_child, run_child_until_crash},
        frame::entry_checksum,
    },
    mdbx::env::MdbxEnv,
    state::shard::{StateShard, StateShardCheckpoint},
    tables::*,
};
use alloy_consensus::{
    Header, Sealable, SignableTransaction, TxEip1559, TxEnvelope, transaction::Recovered,
};
use alloy_primitives::{Address, B256, Log, Signature};
use blockraft_genesis::ClusterGenesis;
use blockraft_primitives::{
    CommittedBlock, Receipt, SealedBlock, encode_stored_receipts, receipts_logs_bloom,
    receipts_root, transactions_root,
};
use signet_libmdbx::SyncMode;
use std::{fs, path::Path, sync::Arc};
use tempfile::TempDir;

const OPTIONS: StoreOptions = StoreOptions {
    row_buffer_bytes: 1 << 20,
    state_history_blocks: 0,
    retained_blocks: u64::MAX,
    map_bytes_max: 1 << 28,
    is_durable: true,
};
const IDENTITY: NodeIdentity = NodeIdentity { cluster_id: B256::ZERO, node_id: 1 };
/// The last block in the tables of format 3.
const OLD_HEAD: usize = 5;

/// The entries of the log of format 3: enough for three batches of the migration.
fn old_entries() -> Vec<RaftLogRecord> {
    (5..15).map(|index| RaftLogRecord { index, bytes: vec![index as u8; 1 << 20].into() }).collect()
}

fn old_env(dir: &Path) -> MdbxEnv {
    MdbxEnv::open(&dir.join("log"), LOG_TABLES, SyncMode::Durable, OPTIONS.map_bytes_max).unwrap()
}

fn write_old_log(dir: &Path, version: u32, entries: &[RaftLogRecord]) {
    let env = old_env(dir);
    let tx = env.begin_write().unwrap();
    for RaftLogRecord { index, bytes } in entries {
        let value = [&entry_checksum(*index, bytes).to_be_bytes(), &bytes[..]].concat();
        tx.put(LOG_ENTRIES, &index.to_be_bytes(), &value).unwrap();
    }
    tx.put(LOG_META, b"version", &version.to_be_bytes()).unwrap();
    tx.put(LOG_META, b"vote", b"v").unwrap();
    tx.put(LOG_META, b"committed", b"c").unwrap();
    tx.put(LOG_META, b"purged", b"\0\0\0\0\0\0\0\x04p").unwrap();
    tx.put(LOG_META, b"needed", &9_u64.to_be_bytes()).unwrap();
    tx.commit().unwrap();
}

/// The format and the number of entries, as an earlier release reads them.
fn seen_by_an_earlier_release(dir: &Path) -> (u8, u64) {
    let env = old_env(dir);
    let tx = env.begin_read().unwrap();
    let version = tx.get(LOG_META, b"version").unwrap().unwrap()[3];
    (version, tx.table_size(LOG_ENTRIES).unwrap().entries)
}

fn open_log_in(dir: &Path) -> Result<RaftLog, StorageError> {
    log::open_or_migrate_log(
        &dir.join("log"),
        OPTIONS,
        &Arc::new(DataDirLock::acquire(dir).unwrap()),
    )
}

#[track_caller]
fn check_migrated(dir: &Path, expected: &[RaftLogRecord]) {
    let log = open_log_in(dir).unwrap();
    assert!(log.read(0..u64::MAX, usize::MAX).unwrap() == expected);
    let marks = [log.read_vote(), log.read_committed(), log.last_purged_id()];
    assert_eq!(
        (marks, log.read_catch_up_index()),
        ([b"v", b"c", b"p"].map(|m| Some(m.to_vec())), Some(9))
    );
    let gap = log.append(&[RaftLogRecord { index: 0, bytes: Default::default() }]).unwrap_err();
    let next = 5 + expected.len() as u64;
    assert!(matches!(gap, StorageError::LogGap { expected, .. } if expected == next), "{gap}");
    assert_eq!(seen_by_an_earlier_release(dir), (4, 0));
    assert!(!dir.join("log/format.tmp").exists());
}

#[test]
fn the_migration_of_the_log_survives_a_kill_at_any_point() {
    if let Some(dir) = arm_crash_point_in_child() {
        return drop(open_log_in(&dir).unwrap());
    }
    let dir = TempDir::new().unwrap();
    write_old_log(dir.path(), 3, &old_entries());
    let copied = "log-migration-batch-copied";
    for (point, hit) in [(copied, 1), (copied, 3), ("log-format-built", 1)] {
        run_child_until_crash(point, hit, dir.path());
        assert_eq!(seen_by_an_earlier_release(dir.path()), (3, 10), "{point} {hit}");
    }
    run_child_until_crash("log-format-replaced", 1, dir.path());
    check_migrated(dir.path(), &old_entries());
}

#[test]
fn migrating_an_empty_log_preserves_its_metadata() {
    let dir = TempDir::new().unwrap();
    write_old_log(dir.path(), 3, &[]);
    check_migrated(dir.path(), &[]);
}

#[test]
fn unsupported_disk_formats_are_rejected() {
    for version in [2, 7] {
        let dir = TempDir::new().unwrap();
        write_old_log(dir.path(), version, &[]);
        let error = open_log_in(dir.path()).unwrap_err().to_string();
        assert!(error.contains(&format!("has format version {version}, expected 4")), "{error}");
    }
}

fn genesis(gas_limit: u64) -> ClusterGenesis {
    let json = format!(r#"{{"config":{{"chainId":7}},"gasLimit":"{gas_limit:#x}","alloc":{{}}}}"#);
    ClusterGenesis::from_stored_json(json.as_bytes()).unwrap()
}

/// Returns the genesis block and seven more. Each of these has a transaction, and a log of the
/// address that repeats its number.
fn model_blocks() -> Vec<SealedBlock> {
    let block = |header, transactions, receipts| SealedBlock {
        header,
        transactions,
        receipts,
        ommers: vec![],
        withdrawals: None,
    };
    let mut blocks = vec![block(genesis(1 << 20).header, vec![], vec![])];
    for number in 1..8 {
        let unsigned = TxEip1559 { nonce: number, ..Default::default() };
        let signed: TxEnvelope = unsigned.into_signed(Signature::test_signature()).into();
        let transactions = vec![Arc::new(Recovered::new_unchecked(signed, Address::ZERO))];
        let log = Log { address: Address::repeat_byte(number as u8), ..Default::default() };
        let receipts = vec![Receipt { logs: vec![log], ..Default::default() }];
        let header = Header {
            number,
            parent_hash: blocks.last().unwrap().hash(),
            transactions_root: transactions_root(&transactions),
            receipts_root: receipts_root(&transactions, &receipts),
            logs_bloom: receipts_logs_bloom(&receipts),
            ..Default::default()
        };
        blocks.push(block(header.seal_slow(), transactions, receipts));
    }
    blocks
}

fn open_chain(dir: &Path) -> ChainDatabase {
    ChainDatabase::open(&dir.join("chain"), OPTIONS).unwrap()
}

/// Moves the shards to `head`, and returns the position for the chain.
fn set_head(dir: &Path, head: &SealedBlock) -> ChainMeta {
    let genesis = genesis(1 << 20);
    let number = head.number();
    let hash = head.hash();
    let shards = genesis.options.shards;
    for index in 0..shards.into() {
        let path = DataDir::new(dir).generation(0).shard_folder(index);
        let shard = StateShard::open(&path, index, shards.into(), OPTIONS).unwrap();
        shard
            .write_changes(&[], &[], StateShardCheckpoint { number, hash, oldest_block: number })
            .unwrap();
    }
    ChainMeta { genesis: genesis.hash(), shards, head: (number, hash), applied: Default::default() }
}

/// Creates a directory of format 3 with the blocks of [`model_blocks`] up to [`OLD_HEAD`].
fn old_directory() -> TempDir {
    let dir = TempDir::new().unwrap();
    let blocks = model_blocks();
    crate::init_datadir(dir.path(), &genesis(1 << 20), &IDENTITY).unwrap();
    fs::remove_dir_all(dir.path().join("chain")).unwrap();
    let log = old_env(dir.path());
    let tx = log.begin_write().unwrap();
    tx.put(LOG_META, b"version", &3_u32.to_be_bytes()).unwrap();
    tx.commit().unwrap();
    let chain = open_chain(dir.path());
    let tx = chain.env().begin_write().unwrap();
    for block in &blocks[..=OLD_HEAD] {
        let key = block.number().to_be_bytes();
        let rlp = alloy_rlp::encode(block.header.inner());
        tx.put(HEADERS, &key, &[&block.hash()[..], &rlp].concat()).unwrap();
        tx.put(BODIES, &key, &encode_body(block)).unwrap();
        tx.put(RECEIPTS, &key, &encode_stored_receipts(&block.receipts)).unwrap();
        tx.put(BLOCK_HASHES, &block.hash()[..], &key).unwrap();
        for transaction in &block.transactions {
            tx.put(TRANSACTIONS, &transaction.tx_hash()[..], &[&key[..], &[0; 4]].concat())
                .unwrap();
        }
    }
    tx.put(CHAIN_META, b"state", &set_head(dir.path(), &blocks[OLD_HEAD]).encode()).unwrap();
    tx.commit().unwrap();
    dir
}

/// Returns the number of rows in each table of format 3.
fn old_rows(dir: &Path) -> [u64; 6] {
    let chain = open_chain(dir);
    let tx = chain.env().begin_read().unwrap();
    blocks::LEGACY_BLOCK_TABLES.map(|table| tx.table_size(table).unwrap().entries)
}

/// Opens a directory, and checks that it has `expected` with a complete index, and no old row.
#[track_caller]
fn check_converted(dir: &Path, expected: &[SealedBlock]) {
    let store = Store::open_with_options(dir, OPTIONS).unwrap();
    assert_eq!(store.head(), expected.last().unwrap().header);
    for (number, block) in (0..).zip(expected) {
        assert_eq!(*store.block(number).unwrap().unwrap(), *block);
        assert_eq!(store.block_number_by_hash(&block.hash()).unwrap(), Some(number));
        for transaction in &block.transactions {
            assert_eq!(
                store.transaction_location(transaction.tx_hash()).unwrap().map(|at| at.block),
                Some(number)
            );
            let addresses = vec![Address::repeat_byte(number as u8)];
            let query =
                EventLogQuery { addresses, from_block: 0, to_block: 9, ..Default::default() };
            let found = store.blocks_with_logs(&query).unwrap();
            assert_eq!(found.map(Result::unwrap).collect::<Vec<_>>(), [number]);
        }
    }
    let mut at = BlockScrubCursor::default();
    let mut damage = Vec::new();
    while store.scrub_blocks(&mut at, &mut damage).unwrap() {}
    assert!(damage.is_empty(), "{damage:?}");
    drop(store);
    assert_eq!(old_rows(dir), [0; 6]);
}

#[test]
fn the_migration_of_blocks_survives_a_kill_at_any_point() {
    if let Some(dir) = arm_crash_point_in_child() {
        return drop(Store::open_with_options(&dir, OPTIONS).unwrap());
    }
    // Each row has the format that an earlier release sees, and the rows that are left of the
    // headers and of the transactions.
    for (point, hit, expected) in [
        ("log-format-built", 1, (3, 6, 5)),
        ("blocks-files-written", 1, (4, 6, 5)),
        ("blocks-migration-sealed", 1, (4, 6, 5)),
        ("blocks-migration-rows-deleted", 1, (4, 0, 5)),
        ("blocks-migration-rows-deleted", 5, (4, 0, 0)),
    ] {
        let dir = old_directory();
        run_child_until_crash(point, hit, dir.path());
        let format = seen_by_an_earlier_release(dir.path()).0;
        let rows = old_rows(dir.path());
        assert_eq!((format, rows[0], rows[4]), expected, "{point} {hit}");
        check_converted(dir.path(), &model_blocks()[..=OLD_HEAD]);
    }
}

#[test]
fn partial_migration_with_newer_blocks_is_completed() {
    for sealed in [1, 3, 6] {
        let dir = old_directory();
        let model = model_blocks();
        let chain = open_chain(dir.path());
        blocks::register_legacy_blocks(&chain).unwrap();
        let newer = model[OLD_HEAD + 1..].iter().map(|block| CommittedBlock {
            block: Arc::new(block.clone()),
            diff: Arc::default(),
            access_list: None,
        });
        let newer = newer.collect::<Vec<_>>();
        let meta = set_head(dir.path(), &model[7]);
        chain.write(&newer.iter().collect::<Vec<_>>(), &[], None, None, &meta).unwrap();
        if sealed > 1 {
            let read = |number| blocks::read_legacy_block(&chain.env().begin_read()?, number);
            assert_eq!(chain.blocks.seal_external_blocks(sealed, read).unwrap(), sealed);
        }
        // The previous release deleted the rows of each segment as it sealed it.
        let tx = chain.env().begin_write().unwrap();
        for number in 1..sealed {
            for table in [HEADERS, BODIES, RECEIPTS] {
                assert!(tx.delete(table, &number.to_be_bytes()).unwrap());
            }
        }
        tx.commit().unwrap();
        drop(chain);
        check_converted(dir.path(), &model);
    }
}

#[test]
fn migration_rejects_a_different_genesis_before_any_irreversible_change() {
    let dir = old_directory();
    let refused = crate::init_datadir(dir.path(), &genesis(1 << 21), &IDENTITY).unwrap_err();
    assert!(matches!(refused, StorageError::GenesisMismatch { .. }), "{refused}");
    assert_eq!(seen_by_an_earlier_release(dir.path()).0, 3);
    assert_eq!(old_rows(dir.path()), [6, 6, 6, 6, 5, 0]);
}

#[test]
fn legacy_block_mismatching_its_header_is_reported_and_repaired() {
    let intact = old_directory();
    let donor = Store::open_with_options(intact.path(), OPTIONS).unwrap();
    for table in [HEADERS, BODIES, RECEIPTS] {
        let dir = old_directory();
        let chain = open_chain(dir.path());
        let tx = chain.env().begin_write().unwrap();
        let mut row = tx.get(table, &3u64.to_be_bytes()).unwrap().unwrap().to_vec();
        let at = row.len() - 5;
        row[at] ^= 1;
        tx.put(table, &3u64.to_be_bytes(), &row).unwrap();
        tx.commit().unwrap();
        drop(chain);

        let maintenance = MaintenanceStore::open(dir.path(), OPTIONS).unwrap();
        let damage = maintenance.scrub_blocks(|_| {}).unwrap();
        assert_eq!(damage.iter().map(|d| d.block).collect::<Vec<_>>(), [Some(3)], "{}", table.name);
        let repaired =
            maintenance.repair_blocks(&mut |range| donor.block_records(range, 0).unwrap());
        assert_eq!(repaired.unwrap(), 1);
        drop(maintenance);
        check_converted(dir.path(), &model_blocks()[..=OLD_HEAD]);
    }
}
