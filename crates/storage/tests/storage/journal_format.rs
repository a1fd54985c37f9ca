//! Tests that the directory's format number keeps earlier releases away from journals.

use crate::common::{ModelChain, options};
use blockraft_storage::{Store, compact_datadir};
use std::{fs, path::Path};
use tempfile::TempDir;

/// Reads the format number, which follows its key in the only record of the file.
fn directory_format(datadir: &Path) -> u32 {
    let bytes = fs::read(datadir.join("log/mdbx.dat")).unwrap();
    let number = bytes.array_windows::<11>().find_map(|record| record.strip_prefix(b"version"));
    u32::from_be_bytes(number.unwrap().try_into().unwrap())
}

fn open(datadir: &Path) -> Store {
    Store::open_with_options(datadir, options(u64::MAX)).unwrap()
}

fn store_with_journal(datadir: &Path) -> (Store, ModelChain) {
    let mut chain = ModelChain::new(5, 2);
    chain.init(datadir);
    let store = open(datadir);
    assert_eq!(directory_format(datadir), 4);
    for _ in 0..4 {
        store.apply(chain.extend());
        store.persist().unwrap();
    }
    assert!(store.buffer_usage().journal_bytes > 0);
    assert_eq!(directory_format(datadir), 6);
    (store, chain)
}

#[test]
fn directory_has_format_6_until_its_buffers_are_drained() {
    let dir = TempDir::new().unwrap();
    let (store, chain) = store_with_journal(dir.path());
    drop(store);

    let store = open(dir.path());
    while store.buffer_usage().journal_bytes > 0 {
        assert_eq!(directory_format(dir.path()), 6);
        store.sweep_buffers().unwrap();
    }
    assert_eq!(directory_format(dir.path()), 5);
    drop(store);

    chain.check_store(&open(dir.path()), 0);
    assert_eq!(directory_format(dir.path()), 4);
}

#[test]
fn compaction_leaves_no_journal() {
    let dir = TempDir::new().unwrap();
    let (store, chain) = store_with_journal(dir.path());
    drop(store);

    compact_datadir(dir.path(), |_| {}).unwrap();
    assert_eq!(directory_format(dir.path()), 5);
    let store = open(dir.path());
    assert_eq!(store.buffer_usage().journal_bytes, 0);
    chain.check_store(&store, 0);
}
