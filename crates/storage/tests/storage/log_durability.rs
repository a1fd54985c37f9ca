//! The database on disk is never ahead of the log, and a log that ends before it is reported.

use crate::common::{ModelChain, options};
use blockraft_primitives::{AppliedLogPosition, RaftLogPosition};
use blockraft_storage::{MaintenanceStore, RaftLogRecord, StateMachineUpdate, Store};
use std::{fs, path::Path, thread};
use tempfile::TempDir;

fn record(index: u64) -> RaftLogRecord {
    RaftLogRecord { index, bytes: b"entry".to_vec().into() }
}

fn apply(store: &Store, index: u64) {
    let position = Some(RaftLogPosition { term: 1, leader: 0, index });
    store.apply(StateMachineUpdate::applied_position_only(AppliedLogPosition {
        position,
        ..store.applied_position()
    }));
}

/// Returns a directory whose log and database both end at entry 0.
fn directory() -> (TempDir, Store) {
    let dir = TempDir::new().unwrap();
    ModelChain::new(1, 1).init(dir.path());
    let store = Store::open_with_options(dir.path(), options(8)).unwrap();
    store.raft_log().append(&[record(0)]).unwrap();
    apply(&store, 0);
    store.persist().unwrap();
    (dir, store)
}

fn problems(dir: &Path) -> Vec<String> {
    let damage = MaintenanceStore::open(dir, options(8)).unwrap().quick_damage_check();
    damage.into_iter().map(|damage| damage.problem).collect()
}

#[test]
fn entry_reaches_the_database_only_after_the_log_is_flushed() {
    let (_dir, store) = directory();
    let log = store.raft_log();
    for index in 1..20 {
        log.announce_append(index);
        apply(&store, index);
        thread::scope(|scope| {
            scope.spawn(|| {
                let persisted = store.persist().unwrap().applied_position.position.unwrap().index;
                assert_eq!((persisted, log.bounds().unwrap().last), (index, Some(index)));
            });
            log.append(&[record(index)]).unwrap();
        });
    }
}

#[test]
fn a_power_cut_before_the_flush_leaves_no_database_ahead_of_the_log() {
    let (dir, store) = directory();
    store.raft_log().announce_append(1);
    apply(&store, 1);
    thread::scope(|scope| {
        let persister = scope.spawn(|| store.persist());
        store.raft_log().abandon_appends();
        let error = persister.join().unwrap().unwrap_err().to_string();
        assert!(error.contains("before entry 1 was written"), "{error}");
    });
    drop(store);
    assert_eq!(problems(dir.path()), [""; 0]);
}

#[test]
fn log_behind_the_database_is_corruption_except_during_snapshot_install() {
    let (dir, store) = directory();
    apply(&store, 7);
    store.persist().unwrap();
    drop(store);
    let found = problems(dir.path());
    let is_named = |text: &String| text.contains("0000000001.wal") && text.contains("entry 7");
    assert!(found.len() == 1 && is_named(&found[0]), "{found:?}");

    let log = || Store::open_with_options(dir.path(), options(8)).unwrap().raft_log();
    log().start_snapshot_install(7).unwrap();
    assert_eq!(problems(dir.path()), [""; 0]);
    log().purge_to(7, b"id").unwrap();
    assert_eq!(log().installing_snapshot_index(), None);
    assert_eq!(problems(dir.path()), [""; 0]);
}

#[test]
fn missing_log_is_reported_and_not_recreated() {
    let (dir, store) = directory();
    drop(store);
    let aside = TempDir::new().unwrap();
    for name in ["log", "log/0000000001.wal"] {
        let place = dir.path().join(name);
        let aside = aside.path().join("moved");
        fs::rename(&place, &aside).unwrap();
        assert_eq!(problems(dir.path()).len(), 1, "{name}");
        assert!(!place.exists(), "{name}");
        fs::rename(&aside, &place).unwrap();
        assert_eq!(problems(dir.path()), [""; 0]);
    }
}
