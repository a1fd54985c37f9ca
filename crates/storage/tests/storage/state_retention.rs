//! A directory remembers its retention of states, and only an explicit value shortens it.

use crate::common::{IDENTITY, ModelChain, options, stage_backup_at};
use blockraft_storage::{
    StagingDataDir, Store, StoreOptions,
    state_transfer::backup::{save_backup_to_file, save_backup_to_folder},
};
use std::path::Path;
use tempfile::TempDir;

const FULL: u64 = u64::MAX;

/// Opens a directory as a node with these `--history` and `--blocks` does.
fn start(datadir: &Path, history: Option<u64>, retained_blocks: u64) -> Store {
    let options = StoreOptions { retained_blocks, ..options(1) };
    let mut store = Store::open_with_options(datadir, options).unwrap();
    store.choose_state_retention(history);
    store.record_state_retention().unwrap();
    store
}

#[test]
fn omitted_retention_is_the_longer_of_the_recorded_one_and_the_default() {
    let dir = TempDir::new().unwrap();
    ModelChain::new(1, 1).init(dir.path());
    for (step, (history, blocks, expected)) in [
        (None, FULL, 100_000),
        (Some(FULL), FULL, FULL),
        (None, FULL, FULL),
        (None, 500_000, 500_000),
        (None, FULL, 500_000),
        (Some(4), FULL, 4),
        (None, FULL, 100_000),
    ]
    .into_iter()
    .enumerate()
    {
        assert_eq!(start(dir.path(), history, blocks).state_retention_blocks(), expected, "{step}");
    }
}

#[test]
fn archive_stays_one_after_a_retirement_and_after_a_restore() {
    let mut chain = ModelChain::new(2, 1);
    let dir = TempDir::new().unwrap();
    let [datadir, file, folder] = ["data", "file", "folder"].map(|name| dir.path().join(name));
    chain.init(&datadir);
    let store = start(&datadir, Some(FULL), FULL);
    store.apply(chain.extend());
    store.persist().unwrap();
    save_backup_to_file(&mut store.state_transfer_donor(), &file, &mut |_| {}).unwrap();
    save_backup_to_folder(&mut store.state_transfer_donor(), &folder, &mut |_| {}).unwrap();

    store.retire_chain("test").unwrap();
    assert_eq!(start(&datadir, None, FULL).state_retention_blocks(), FULL);

    for backup in [file, folder] {
        let restored = backup.with_extension("restored");
        let staging = StagingDataDir::create(&restored, &chain.genesis, &IDENTITY).unwrap();
        let store = Store::open_with_options(staging.path(), options(1)).unwrap();
        store.install_generation(stage_backup_at(&store, &backup).unwrap()).unwrap();
        drop(store);
        staging.install().unwrap();
        assert_eq!(start(&restored, None, FULL).state_retention_blocks(), FULL);
    }
}
