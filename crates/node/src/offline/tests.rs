//! Tests of scrub, repair and restore, on real data directories whose files are damaged.
#![expect(clippy::disallowed_methods, reason = "these tests delete files to damage a directory")]

use super::{
    DataCorruptionReport, MaintenanceStore, RepairSourcePeer, RunningClusterPolicy,
    ShardRebuildSource, StoreOptions, locate_state_damage, repair_state,
    repair_state_by_reexecution, repair_state_from_peer, restore_from_backup, scrub_state,
};
use alloy_consensus::{Header, Sealed};
use alloy_primitives::{Address, B256, U256, keccak256};
use blockraft_pipeline::replicate::StateTransferDonorService;
use blockraft_primitives::{MemoryState, NodeId, StateReader};
use blockraft_raft::{
    MemberAddresses, PeerHandlerError, PeerRequestHandler, PeerTrafficClass, PeerTransport,
    PeerTransportConfig, TaskSpawner, TransportSecurity,
};
use blockraft_storage::{NodeIdentity, Store, state_transfer::backup};
use blockraft_test_chain::{ChainTestHarness, open_test_chain};
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

const SHARD_COUNT: usize = 4;
const HARDFORKS: &[(&str, u64)] = &[("shanghai", 0), ("cancun", 0), ("prague", 0)];

/// A closed data directory with some blocks on disk, and the state that it should hold.
struct ClosedDataDir {
    dir: tempfile::TempDir,
    head: Sealed<Header>,
    oracle: MemoryState,
    funded: Vec<Address>,
}

impl ClosedDataDir {
    /// Builds a chain of `blocks` blocks. After block `snapshot_at`, a backup is made and the log
    /// is purged.
    fn new(seed: u64, blocks: u64, snapshot_at: Option<u64>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut world = ChainTestHarness::new(&dir.path().join("data"), HARDFORKS, seed);
        world.writes_raft_log = true;
        for number in 1..=blocks {
            world.admit_random_transactions();
            let entry = world.build().encoded_entry;
            world.apply_block(&entry);
            if snapshot_at == Some(number) {
                let store = world.chain.store();
                let file = dir.path().join("backup.snapshot");
                backup::save_backup_to_file(&mut store.state_transfer_donor(), &file, &mut |_| {})
                    .unwrap();
                let index = store.persisted_position().position.unwrap().index;
                store.raft_log().purge_to(index, b"purged").unwrap();
            }
        }
        let store = world.chain.store();
        while store.unpersisted_backlog().block_count > 0 {
            store.persist().unwrap();
        }
        let head = store.head();
        let funded = world.keys.iter().map(alloy_signer_local::PrivateKeySigner::address).collect();
        Self { dir, head, oracle: world.expected_state, funded }
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    fn backup_path(&self) -> PathBuf {
        self.dir.path().join("backup.snapshot")
    }

    fn open(&self) -> MaintenanceStore {
        MaintenanceStore::open(&self.path(), StoreOptions::default()).unwrap()
    }

    fn shard_file(&self, shard: usize) -> PathBuf {
        self.path().join(format!("state-{shard:02}")).join("mdbx.dat")
    }

    /// Flips a bit `offset` bytes behind the account's address in its flat record, wherever it
    /// lies.
    fn flip_account_bit(&self, address: Address, offset: usize) {
        let file = self.shard_file(shard_of(address));
        let mut bytes = fs::read(&file).unwrap();
        // The value follows its key.
        let record = [keccak256(address).as_slice(), address.as_slice()].concat();
        let places: Vec<usize> = bytes
            .windows(record.len())
            .enumerate()
            .filter(|(_, window)| *window == record)
            .map(|(place, _)| place + 32)
            .collect();
        assert!(!places.is_empty(), "{address} is in its shard");
        for place in places {
            bytes[place + offset] ^= 1;
        }
        write_file(&file, &bytes);
    }

    /// Scrubs the directory and returns the located damage.
    fn locate_damage(&self) -> Vec<DataCorruptionReport> {
        let mut maintenance = self.open();
        let mut report = scrub_state(&maintenance, &|_| {}).unwrap();
        locate_state_damage(&mut maintenance, &mut report).unwrap();
        report.damage
    }

    fn repair(&self) -> (Vec<usize>, Option<ShardRebuildSource>) {
        self.repair_from(None)
    }

    fn repair_from(&self, backup: Option<&Path>) -> (Vec<usize>, Option<ShardRebuildSource>) {
        let mut maintenance = self.open();
        let mut report = scrub_state(&maintenance, &|_| {}).unwrap();
        locate_state_damage(&mut maintenance, &mut report).unwrap();
        let repaired = repair_state(&mut maintenance, &report, backup, &|_| {}).unwrap();
        assert_eq!(repaired.report.damage, []);
        assert!(repaired.report.root_matches());
        (repaired.shards, repaired.source)
    }

    /// Asserts that a node can open the directory and reads the expected state.
    fn assert_state_is_intact(&self) {
        let chain = open_test_chain(&self.path());
        assert_eq!(chain.store().head(), self.head);
        let view = chain.store().state_view(self.head.number).unwrap();
        for (address, account) in &self.oracle.accounts {
            assert_eq!(view.account(*address).unwrap(), Some(*account), "{address}");
        }
        for (address, slots) in &self.oracle.storage {
            for (slot, value) in slots {
                assert_eq!(view.storage(*address, U256::from(*slot)).unwrap(), *value);
            }
        }
    }
}

fn write_file(file: &Path, bytes: &[u8]) {
    fs::write(file, bytes).unwrap();
}

fn shard_of(address: Address) -> usize {
    usize::from(keccak256(address)[0]) * SHARD_COUNT / 256
}

/// Returns the shard, partition, table and key of a damaged record.
fn damage_location(
    damage: &DataCorruptionReport,
) -> (Option<usize>, Option<u8>, Option<&'static str>, Option<B256>) {
    (damage.shard, damage.partition, damage.table, damage.key)
}

fn expected_location(
    address: Address,
) -> (Option<usize>, Option<u8>, Option<&'static str>, Option<B256>) {
    let hashed = keccak256(address);
    (Some(shard_of(address)), Some(hashed[0]), Some("accounts"), Some(hashed))
}

#[test]
fn scrub_reports_an_intact_directory_as_clean() {
    let closed = ClosedDataDir::new(11, 8, None);
    assert_eq!(closed.locate_damage(), []);
    assert_eq!(closed.open().quick_damage_check(), []);
    assert_eq!(closed.repair(), (vec![], None));
    closed.assert_state_is_intact();
}

#[test]
fn account_bit_flip_is_located_and_repaired() {
    // Offset 0 is the address beside the key, offset 31 a byte of the balance, whose damage only
    // the state root reveals.
    for (seed, offset) in [(12, 0), (13, 31)] {
        let closed = ClosedDataDir::new(seed, 8, None);
        let address = closed.funded[2];
        closed.flip_account_bit(address, offset);
        let damage = closed.locate_damage();
        let places: Vec<_> = damage.iter().map(damage_location).collect();
        assert_eq!(places, [expected_location(address)], "{damage:?}");
        assert_eq!(closed.repair(), (vec![shard_of(address)], Some(ShardRebuildSource::Genesis)));
        assert_eq!(closed.locate_damage(), []);
        closed.assert_state_is_intact();
    }
}

#[test]
fn shard_is_rebuilt_from_a_backup_and_subsequent_log_entries() {
    let closed = ClosedDataDir::new(14, 12, Some(7));
    let address = closed.funded[0];
    closed.flip_account_bit(address, 31);
    // Only the state root reveals the damage, and the purged log cannot locate its shard.
    let expected =
        ((0..SHARD_COUNT).collect(), Some(ShardRebuildSource::Snapshot(closed.backup_path())));
    assert_eq!(closed.repair_from(Some(&closed.backup_path())), expected);
    closed.assert_state_is_intact();
}

#[test]
fn shards_are_rebuilt_from_stored_blocks_after_log_compaction() {
    let closed = ClosedDataDir::new(20, 8, Some(5));
    closed.flip_account_bit(closed.funded[0], 0);
    let mut maintenance = closed.open();
    let report = scrub_state(&maintenance, &|_| {}).unwrap();
    let repaired =
        repair_state_by_reexecution(&mut maintenance, &report, &mut |_| {}, &|_| {}).unwrap();
    assert_eq!(repaired.shards, [shard_of(closed.funded[0])]);
    drop(maintenance);
    assert_eq!(closed.locate_damage(), []);
    closed.assert_state_is_intact();
}

#[test]
fn unopenable_shard_files_are_reported_as_corrupt_and_replaced() {
    let closed = ClosedDataDir::new(15, 6, None);
    fs::remove_dir_all(closed.shard_file(1).parent().unwrap()).unwrap();
    let mut bytes = fs::read(closed.shard_file(3)).unwrap();
    // Overwrite the meta pages at the start of the MDBX file.
    bytes[..3 * 4096].fill(0xaa);
    write_file(&closed.shard_file(3), &bytes);
    let shards: Vec<_> =
        closed.open().quick_damage_check().iter().map(|damage| damage.shard).collect();
    assert_eq!(shards, [Some(1), Some(3)]);
    assert_eq!(closed.repair(), (vec![1, 3], Some(ShardRebuildSource::Genesis)));
    closed.assert_state_is_intact();
}

#[test]
fn repair_without_a_source_fails_and_changes_nothing() {
    let closed = ClosedDataDir::new(16, 9, Some(5));
    let address = closed.funded[1];
    let snapshot = closed.backup_path();
    let mut bytes = fs::read(&snapshot).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 4;
    write_file(&snapshot, &bytes);
    closed.flip_account_bit(address, 31);
    let before = fs::read(closed.shard_file(shard_of(address))).unwrap();
    let mut maintenance = closed.open();
    let mut report = scrub_state(&maintenance, &|_| {}).unwrap();
    locate_state_damage(&mut maintenance, &mut report).unwrap();
    assert!(report.damage.iter().any(|d| d.problem.contains("could not be located")));
    let error = repair_state(&mut maintenance, &report, None, &|_| {}).unwrap_err().to_string();
    assert!(error.contains("no longer in the Raft log"), "{error}");
    let error =
        repair_state(&mut maintenance, &report, Some(&snapshot), &|_| {}).unwrap_err().to_string();
    assert!(error.contains(".snapshot is corrupt"), "{error}");
    drop(maintenance);
    assert_eq!(fs::read(closed.shard_file(shard_of(address))).unwrap().len(), before.len());
}

#[test]
fn state_history_bit_flip_is_detected() {
    let closed = ClosedDataDir::new(17, 10, None);
    let address = closed.funded[3];
    let hashed = keccak256(address);
    let file = closed.shard_file(shard_of(address));
    let mut bytes = fs::read(&file).unwrap();
    // A record of a reverse diff: its kind, the hashed address, its length, no history index, the
    // account.
    let record = [&[1], &hashed[..], &[0]].concat();
    let places: Vec<usize> =
        (0..bytes.len() - 40).filter(|at| bytes[*at..].starts_with(&record)).collect();
    assert!(!places.is_empty(), "the account changed");
    for place in places {
        bytes[place + record.len() + 1 + 1 + 2] ^= 1;
    }
    write_file(&file, &bytes);
    let damage = closed.locate_damage();
    assert!(!damage.is_empty());
    assert!(damage.iter().all(|d| d.table == Some("reverse_diffs")), "{damage:?}");
    assert!(damage.iter().all(|d| d.shard == Some(shard_of(address)) && d.block.is_some()));
    assert_eq!(closed.repair().0, [shard_of(address)]);
    assert_eq!(closed.locate_damage(), []);
}

/// Serves its store's state as a running member does.
struct DonorPeerHandler(StateTransferDonorService);

impl PeerRequestHandler for DonorPeerHandler {
    fn handle(
        &self,
        peer: NodeId,
        plane: PeerTrafficClass,
        _kind: u8,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerHandlerError>> {
        assert_eq!(plane, PeerTrafficClass::Snapshot);
        std::future::ready(self.0.serve(peer, &payload)).boxed()
    }
}

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let path = entry.as_ref().unwrap().path();
        let target = to.join(entry.unwrap().file_name());
        if path.is_dir() {
            copy_dir(&path, &target);
        } else {
            fs::copy(&path, &target).unwrap();
        }
    }
}

#[test]
fn shards_are_repaired_from_a_peer() {
    // A wrong address names its shard; with a wrong balance all are pulled.
    for (offset, count) in [(0, 1), (31, SHARD_COUNT)] {
        let closed = ClosedDataDir::new(19, 9, Some(5));
        let peer_dir = tempfile::tempdir().unwrap();
        copy_dir(&closed.path(), &peer_dir.path().join("data"));
        closed.flip_account_bit(closed.funded[4], offset);

        let runtime = tokio::runtime::Runtime::new().unwrap();
        let store = Store::open(&peer_dir.path().join("data")).unwrap();
        let identity = NodeIdentity { node_id: 2, ..*store.identity() };
        let transport =
            PeerTransport::new(identity, PeerTransportConfig::default(), TaskSpawner::default());
        let listening = runtime.block_on(async {
            let listener = PeerTransport::bind("127.0.0.1:0").await.unwrap();
            transport
                .serve(listener, Arc::new(DonorPeerHandler(StateTransferDonorService::new(store))))
                .unwrap()
        });

        let mut maintenance = closed.open();
        let report = scrub_state(&maintenance, &|_| {}).unwrap();
        assert!(repair_state(&mut maintenance, &report, None, &|_| {}).is_err(), "the log is cut");
        let peer = RepairSourcePeer { id: 2, address: listening.to_string() };
        let repaired = repair_state_from_peer(
            &mut maintenance,
            &report,
            &peer,
            TransportSecurity::default(),
            runtime.handle(),
            &mut |_| {},
            &|_| {},
        );
        let repaired = repaired.unwrap();
        assert_eq!(
            (repaired.shards.len(), repaired.source),
            (count, Some(ShardRebuildSource::Peer(2)))
        );
        drop(maintenance);
        assert_eq!(closed.locate_damage(), []);
        closed.assert_state_is_intact();
    }
}

#[test]
fn archive_is_repaired_from_its_blocks_before_a_peer_that_may_have_pruned() {
    use super::auto_repair::{
        RepairSource::{Blocks, Log, Peers},
        repair_sources,
    };
    let closed = ClosedDataDir::new(23, 2, None);
    assert_eq!(repair_sources(&closed.open()), [Log, Peers, Blocks]);

    let mut store = Store::open(&closed.path()).unwrap();
    store.choose_state_retention(Some(u64::MAX));
    store.record_state_retention().unwrap();
    drop(store);
    assert_eq!(repair_sources(&closed.open()), [Log, Blocks, Peers]);
}

#[test]
fn shard_with_damaged_meta_pages_is_reported_and_rebuilt() {
    let closed = ClosedDataDir::new(41, 3, None);
    // The commit number, the signature, and the copy of the commit number.
    for offset in [28, 188, 196] {
        let file = closed.shard_file(1);
        let mut bytes = fs::read(&file).unwrap();
        for page in 0..3 {
            bytes[page * 4096 + offset] ^= 1;
        }
        write_file(&file, &bytes);

        let error = Store::open(&closed.path()).unwrap_err().to_string();
        assert!(error.contains("meta pages are damaged"), "{error}");
        assert!(error.contains("blockraft db repair"), "{error}");
        assert_eq!(closed.repair(), (vec![1], Some(ShardRebuildSource::Genesis)));
        closed.assert_state_is_intact();
    }
}

#[test]
fn maintenance_rejects_a_data_directory_in_use() {
    let closed = ClosedDataDir::new(18, 1, None);
    let _chain = open_test_chain(&closed.path());
    let error = MaintenanceStore::open(&closed.path(), StoreOptions::default()).unwrap_err();
    assert!(error.to_string().contains("in use by another process"), "{error}");
}

#[test]
fn failed_restore_leaves_no_partial_data() {
    let closed = ClosedDataDir::new(29, 3, Some(3));
    let file = closed.backup_path();
    let genesis = blockraft_storage::read_stored_genesis(&closed.path()).unwrap().unwrap();
    let identity = NodeIdentity { cluster_id: B256::repeat_byte(2), node_id: 7 };
    let damaged = closed.dir.path().join("damaged.snapshot");
    let whole = fs::read(&file).unwrap();
    fs::write(&damaged, &whole[..whole.len() - 40]).unwrap();
    let restored = |datadir: &Path, file: &Path| {
        let file = backup::BackupReader::open(file).unwrap();
        let restored = restore_from_backup(
            datadir,
            &genesis,
            &identity,
            file,
            MemberAddresses::default(),
            &super::BackupRestoreOptions {
                target: None,
                protection: None,
                running_cluster: RunningClusterPolicy::Refuse,
                keys: super::RestoredKeyPolicy::Keep,
            },
            &mut |_| {},
        );
        restored.map(|it| (it.blocks, it.was_already_restored)).map_err(|error| error.to_string())
    };

    let new = closed.dir.path().join("new");
    assert!(restored(&new, &damaged).unwrap_err().contains("is corrupt"));
    assert!(!new.exists());
    // An existing directory is left unchanged.
    blockraft_storage::init_datadir(&new, &genesis, &identity).unwrap();
    assert!(restored(&new, &damaged).unwrap_err().contains("is corrupt"));
    assert_eq!(Store::open(&new).unwrap().head().number, 0);

    assert_eq!(restored(&new, &file), Ok((0..=3, false)));
    assert_eq!(Store::open(&new).unwrap().head(), closed.head);
    assert_eq!(restored(&new, &file), Ok((0..=3, true)));
    blockraft_storage::MarkerFile::CommandIntent.remove(&new).unwrap();
    assert!(restored(&new, &file).unwrap_err().contains("already contains a chain"));
}
