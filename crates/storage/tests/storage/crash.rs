//! Kills a process at each fail point, then opens the directory twice and resumes. The final state
//! must equal that of an uninterrupted run.
//!
//! Each test runs itself again in a child process, which aborts inside the store.

use crate::common::{ModelChain, options, stage_backup_at};
use blockraft_primitives::AppliedLogPosition;
use blockraft_storage::{
    RaftLogRecord, StorageError, Store, StoreOptions, state_transfer::backup::save_backup_to_file,
};
use blockraft_test_support::PowerLossDisk;
use bytes::Bytes;
use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
    sync::atomic::{AtomicUsize, Ordering},
};
use tempfile::TempDir;

const SEED: u64 = 77;
const SHARDS: u8 = 4;
const HISTORY: u64 = 6;
/// Number of blocks that the node applies itself, before it installs a backup.
const BLOCKS: u64 = 20;
/// Number of blocks in the backup that the node installs.
const SNAPSHOT_BLOCKS: u64 = 25;

const CRASH_POINT_VAR: &str = "BLOCKRAFT_CRASH_POINT";
const CRASH_HIT_VAR: &str = "BLOCKRAFT_CRASH_HIT";
const DATADIR_VAR: &str = "BLOCKRAFT_CRASH_DIR";
const BACKUP_PATH_VAR: &str = "BLOCKRAFT_CRASH_SNAPSHOT";

fn chain() -> ModelChain {
    let mut chain = ModelChain::new(SEED, SHARDS);
    for _ in 0..SNAPSHOT_BLOCKS {
        chain.extend();
    }
    chain
}

/// Simulates a node: initialises the directory, then logs, applies and persists blocks, and finally
/// installs another node's backup. Resumes from the directory's current contents.
fn run_node(datadir: &Path, snapshot: &Path) {
    let chain = chain();
    chain.init(datadir);
    // A node that is to crash at an even hit writes its rows directly, and any other buffers them.
    let is_direct =
        env::var(CRASH_HIT_VAR).is_ok_and(|hit| hit.ends_with(['0', '2', '4', '6', '8']));
    let row_buffer_bytes = if is_direct { 1 << 30 } else { options(HISTORY).row_buffer_bytes };
    let options = StoreOptions { row_buffer_bytes, ..options(HISTORY) };
    let store = Store::open_with_options(datadir, options).unwrap();
    for number in store.head().number + 1..=BLOCKS {
        let log = store.raft_log();
        if log.bounds().unwrap().last.is_none_or(|last| last < number) {
            let bytes = Bytes::from(format!("block {number}"));
            log.append(&[RaftLogRecord { index: number, bytes }]).unwrap();
        }
        store.apply(chain.steps[number as usize - 1].clone());
        if number % 4 == 0 {
            store.persist().unwrap();
        }
    }
    if store.head().number < SNAPSHOT_BLOCKS {
        store.install_generation(stage_backup_at(&store, snapshot).unwrap()).unwrap();
    }
}

/// Runs the node and returns `true` in a process that [`spawn_node`] has started.
fn run_if_child() -> bool {
    let Ok(datadir) = env::var(DATADIR_VAR) else { return false };
    if let Ok(point) = env::var(CRASH_POINT_VAR) {
        let hit: usize = env::var(CRASH_HIT_VAR).unwrap().parse().unwrap();
        let hits = AtomicUsize::new(0);
        let abort_at_hit = move || {
            if hits.fetch_add(1, Ordering::Relaxed) + 1 == hit {
                std::process::abort();
            }
        };
        fail::cfg_callback(point, abort_at_hit).unwrap();
    }
    run_node(Path::new(&datadir), Path::new(&env::var(BACKUP_PATH_VAR).unwrap()));
    true
}

/// Runs the calling test in a child process, where it acts as a node. Returns whether the child
/// survived.
fn spawn_node(datadir: &Path, snapshot: &Path, crash: Option<(&str, usize)>) -> bool {
    let mut command = Command::new(env::current_exe().unwrap());
    command
        .args(["--exact", std::thread::current().name().unwrap(), "--nocapture"])
        .env(DATADIR_VAR, datadir)
        .env(BACKUP_PATH_VAR, snapshot);
    if let Some((point, hit)) = crash {
        command.env(CRASH_POINT_VAR, point).env(CRASH_HIT_VAR, hit.to_string());
    }
    let output = command.output().unwrap();
    let aborted = std::os::unix::process::ExitStatusExt::signal(&output.status) == Some(6);
    assert!(
        output.status.success() || (aborted && crash.is_some()),
        "{crash:?}: {}",
        String::from_utf8_lossy(&output.stdout)
    );
    output.status.success()
}

fn save_backup_of_other_node(dir: &TempDir) -> PathBuf {
    let chain = chain();
    chain.init(dir.path());
    let store = Store::open_with_options(dir.path(), options(HISTORY)).unwrap();
    for step in &chain.steps {
        store.apply(step.clone());
    }
    store.persist().unwrap();
    let file = dir.path().join("backup");
    save_backup_to_file(&mut store.state_transfer_donor(), &file, &mut |_| {}).unwrap();
    file
}

/// Checks that a directory is consistent, is at an applied block and has the logged entries.
/// Returns its position.
fn check_consistent(chain: &ModelChain, datadir: &Path) -> AppliedLogPosition {
    let store = Store::open_with_options(datadir, options(HISTORY)).unwrap();
    let head = store.head().number;
    chain.check_store(&store, store.oldest_state_block());
    chain.check_flat_state(&store, head);
    assert_eq!(store.pool_records().unwrap(), chain.pools[head as usize]);
    let applied = if head == 0 {
        AppliedLogPosition::default()
    } else {
        chain.steps[head as usize - 1].applied_position.clone()
    };
    assert_eq!(store.applied_position(), applied);
    let log = store.raft_log().read(0..u64::MAX, usize::MAX).unwrap();
    assert!(log.iter().enumerate().all(|(i, record)| record.index == i as u64 + 1));
    assert!(log.len() as u64 >= head.min(BLOCKS), "every block that is on disk was logged before");
    store.applied_position()
}

/// Crashes a node at each of the given hits of a fail point, each time in a new directory, and
/// checks that it recovers.
fn check_crash_recovery(point: &str, hits: &[usize]) {
    check_crash_recovery_on(None, point, hits);
}

/// Runs [`check_crash_recovery`] on a disk, if there is one, which loses power after the crash and
/// after the run.
fn check_crash_recovery_on(disk: Option<&PowerLossDisk>, point: &str, hits: &[usize]) {
    if run_if_child() {
        std::process::exit(0);
    }
    let source_dir = TempDir::new().unwrap();
    let snapshot = save_backup_of_other_node(&source_dir);
    let chain = chain();
    for &hit in hits {
        let dir = disk.map_or_else(TempDir::new, |disk| TempDir::new_in(disk.path())).unwrap();
        let has_survived = spawn_node(dir.path(), &snapshot, Some((point, hit)));
        assert!(!has_survived, "{point} is passed at least {hit} times");
        match disk {
            Some(disk) if hit.is_multiple_of(2) => disk.cut_power_during_write_back(hit as u64),
            Some(disk) => disk.cut_power(),
            None => {}
        }
        if dir.path().join("genesis.json").exists() {
            let first = check_consistent(&chain, dir.path());
            assert_eq!(
                check_consistent(&chain, dir.path()),
                first,
                "opening again changes nothing"
            );
        }
        assert!(spawn_node(dir.path(), &snapshot, None));
        if let Some(disk) = disk {
            disk.cut_power();
        }
        let end = check_consistent(&chain, dir.path());
        assert_eq!(
            end,
            chain.steps[SNAPSHOT_BLOCKS as usize - 1].applied_position,
            "{point} {hit}"
        );
    }
}

#[test]
fn store_recovers_from_a_crash_during_init() {
    check_crash_recovery("init-built", &[1]);
    check_crash_recovery("init-moved", &[1, 2, 4, 7]);
}

#[test]
fn store_recovers_from_a_crash_during_log_append() {
    check_crash_recovery("log-append-before-commit", &[1, 5]);
}

#[test]
fn store_recovers_from_a_crash_during_a_shard_write() {
    // The first four passes of the first point are those of init.
    check_crash_recovery("persist-shard-before-commit", &[1, 5, 6, 12]);
    check_crash_recovery("persist-shard-written", &[1, 2, 3, 4, 10]);
}

#[test]
fn store_recovers_from_a_crash_between_shard_and_chain_commits() {
    check_crash_recovery("persist-shards-synced", &[1, 2, 4]);
    check_crash_recovery("persist-chain-before-commit", &[1, 2, 3]);
    check_crash_recovery("persist-chain-written", &[1, 3]);
}

#[test]
fn store_recovers_from_a_crash_during_snapshot_download_or_install() {
    check_crash_recovery("download-state-written", &[1, 2]);
    check_crash_recovery("download-diffs-written", &[1]);
    check_crash_recovery("install-loaded", &[1]);
    check_crash_recovery("install-before-switch", &[1]);
    check_crash_recovery("install-switched", &[1]);
}

#[test]
fn store_recovers_from_power_cuts_without_a_reboot() {
    if run_if_child() {
        return;
    }
    let Some(disk) = PowerLossDisk::mount() else { return };
    check_crash_recovery_on(Some(&disk), "init-moved", &[4]);
    check_crash_recovery_on(Some(&disk), "persist-shard-written", &[2, 5, 6]);
    check_crash_recovery_on(Some(&disk), "persist-chain-written", &[1]);
    check_crash_recovery_on(Some(&disk), "download-state-written", &[2]);
    check_crash_recovery_on(Some(&disk), "install-switched", &[1]);
}

#[test]
fn buffered_rows_survive_power_cuts_in_a_round_and_in_an_unwind() {
    if run_if_child() {
        return;
    }
    let Some(disk) = PowerLossDisk::mount() else { return };
    let source_dir = TempDir::new().unwrap();
    let snapshot = save_backup_of_other_node(&source_dir);
    let chain = chain();
    let dir = TempDir::new_in(disk.path()).unwrap();
    // The second crash leaves the shards ahead of the chain, so the third interrupts their unwind.
    for crash in [
        ("persist-shard-written", 11),
        ("persist-shards-synced", 1),
        ("persist-shard-before-commit", 3),
    ] {
        assert!(!spawn_node(dir.path(), &snapshot, Some(crash)), "{crash:?}");
        disk.cut_power_during_write_back(crash.1 as u64);
    }
    check_consistent(&chain, dir.path());
    let store = Store::open_with_options(dir.path(), options(HISTORY)).unwrap();
    assert_eq!(store.head().number, 8);
    assert!(store.buffer_usage().row_bytes > 0);
}

#[test]
fn shard_behind_the_chain_head_is_reported() {
    let dir = TempDir::new().unwrap();
    let chain = chain();
    chain.init(dir.path());
    let shard = dir.path().join("state-02");
    let old_copy = dir.path().join("kept");
    fs::create_dir(&old_copy).unwrap();
    let copy = |from: &Path, to: &Path| {
        for entry in fs::read_dir(from).unwrap() {
            let path = entry.unwrap().path();
            fs::copy(&path, to.join(path.file_name().unwrap())).unwrap();
        }
    };
    copy(&shard, &old_copy);
    let store = Store::open_with_options(dir.path(), options(HISTORY)).unwrap();
    store.apply(chain.steps[0].clone());
    store.persist().unwrap();
    drop(store);
    copy(&old_copy, &shard);
    let refused = Store::open_with_options(dir.path(), options(HISTORY));
    assert!(
        matches!(
            refused,
            Err(StorageError::ShardBehindChain { shard: 2, got: 0, expected: 1, .. })
        ),
        "{refused:?}"
    );
}

#[test]
fn unreadable_shard_is_reported_with_repair_instructions() {
    let dir = TempDir::new().unwrap();
    chain().init(dir.path());
    let shard = dir.path().join("state-01");
    let refusal =
        || Store::open_with_options(dir.path(), options(HISTORY)).unwrap_err().to_string();
    let file = shard.join("mdbx.dat");
    let advice = "Put the file back, or run `blockraft db repair`";
    let expected = |problem: &str| {
        format!("state shard 1 is damaged: {}: {problem}. {advice}", file.display())
    };
    fs::write(&file, [0x5a; 3 * 4096]).unwrap();
    assert_eq!(refusal(), expected("file is not an MDBX file"));
    fs::remove_dir_all(shard).unwrap();
    assert_eq!(refusal(), expected("it is missing"));
}
