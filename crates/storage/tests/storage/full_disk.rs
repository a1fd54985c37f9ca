//! Tests on a full file system: no data is lost, reads continue, and writes resume once there is
//! space.

use crate::common::{ModelChain, ROW_BUFFER_BYTES, stage_backup_at};
use blockraft_storage::{
    MaintenanceStore, RaftLogRecord, StorageError, Store, StoreOptions, disk_space,
    genesis_workspace, state_transfer::backup::save_backup_to_file,
};
use blockraft_test_support::{
    report_skipped_test,
    small_disk::{MOUNT_REQUIREMENT, SmallDisk, fill_disk, truncate_file},
};
use std::{fs, path::Path, process::Command};

#[test]
fn full_disk_loses_no_data_and_recovers_when_space_is_freed() {
    check_recovery_from_a_full_disk(StoreOptions::default().row_buffer_bytes);
}

#[test]
fn full_disk_loses_no_buffered_rows() {
    check_recovery_from_a_full_disk(ROW_BUFFER_BYTES);
}

fn check_recovery_from_a_full_disk(row_buffer_bytes: usize) {
    let Some(disk) = SmallDisk::mount(192) else {
        return report_skipped_test(MOUNT_REQUIREMENT, None);
    };
    let mut chain = ModelChain::new(31, 2);
    let datadir = disk.path().join("data");
    chain.init(&datadir);
    let options = StoreOptions {
        state_history_blocks: u64::MAX,
        map_bytes_max: 1 << 28,
        row_buffer_bytes,
        ..StoreOptions::default()
    };
    let store = Store::open_with_options(&datadir, options).unwrap();
    for _ in 0..20 {
        store.apply(chain.extend());
    }
    store.persist().unwrap();
    let durable = store.persisted_position();

    // Another program takes the rest of the disk.
    let filler = disk.path().join("filler");
    fill_disk(&filler);
    let full = (0..400).find_map(|_| {
        for _ in 0..20 {
            store.apply(chain.extend());
        }
        store.persist().err()
    });
    let full = full.expect("no page can be written any more");
    assert!(matches!(full, StorageError::DiskFull { .. }), "{full:?}");
    assert!(full.is_out_of_space());
    assert!(store.persist().unwrap_err().is_out_of_space(), "still full");
    assert!(store.unpersisted_backlog().block_count > 0, "what was not written stays queued");
    let head = store.head().number;
    for number in [0, 10, 20, head / 2, head] {
        chain.check_state(&store.state_view(number).unwrap(), number);
        chain.check_block(&store, number);
    }
    assert!(store.persisted_position().position >= durable.position);

    truncate_file(&filler);
    while store.unpersisted_backlog().block_count > 0 {
        store.persist().unwrap();
    }
    chain.check_store(&store, 0);
    drop(store);
    let store = Store::open_with_options(&datadir, options).unwrap();
    assert_eq!(store.head().number, head);
    chain.check_flat_state(&store, head);
}

#[test]
fn state_download_reserves_disk_space_for_the_log() {
    let Some(disk) = SmallDisk::mount(192) else {
        return report_skipped_test(MOUNT_REQUIREMENT, None);
    };
    let mut chain = ModelChain::new(32, 2);
    let datadir = disk.path().join("data");
    chain.init(&datadir);
    let store = Store::open(&datadir).unwrap();
    let mut extend = || {
        (0..20).for_each(|_| store.apply(chain.extend()));
        store.persist().unwrap();
    };
    extend();
    let file = disk.path().join("backup");
    save_backup_to_file(&mut store.state_transfer_donor(), &file, &mut |_| {}).unwrap();
    let filler = disk.path().join("filler");
    let free = store.disk_space().unwrap().free_bytes;
    fs::write(&filler, vec![7; (free - (50 << 20)) as usize]).unwrap();
    let refused = stage_backup_at(&store, &file).unwrap_err();
    assert!(
        matches!(refused, StorageError::InsufficientSpace { .. }) && refused.is_out_of_space(),
        "{refused:?}"
    );
    extend();

    truncate_file(&filler);
    let staged = stage_backup_at(&store, &file).unwrap();
    assert!(staged.store().head().number > 0);
}

#[test]
fn temporary_files_of_a_new_chain_leave_a_reserve_and_avoid_an_unwritable_place() {
    let Some(disk) = SmallDisk::mount(72) else {
        return report_skipped_test(MOUNT_REQUIREMENT, None);
    };
    let mut file = genesis_workspace(disk.path()).create_file().unwrap();
    let error = (0..72).find_map(|_| file.append_bytes(&vec![1; 1 << 20]).err()).unwrap();
    assert!(error.to_string().contains("a temporary file in"), "{error}");
    assert_eq!(disk_space(disk.path()).unwrap().free_bytes >> 20, 64);
    let mut file = genesis_workspace(Path::new("/dev/fd/999")).create_file().unwrap();
    file.append_bytes(&[1]).unwrap();
}

#[test]
fn startup_on_a_full_disk_reports_the_volume_and_required_space() {
    let Some(disk) = SmallDisk::mount(64) else {
        return report_skipped_test(MOUNT_REQUIREMENT, None);
    };
    let chain = ModelChain::new(33, 2);
    let datadir = disk.path().join("data");
    chain.init(&datadir);
    drop(Store::open(&datadir).unwrap());
    let filler = disk.path().join("filler");
    fill_disk(&filler);
    let refused = Store::open(&datadir).unwrap_err().to_string();
    assert!(refused.starts_with(&datadir.display().to_string()), "{refused}");
    assert!(refused.ends_with("0 MiB are free, 8 MiB are needed"), "{refused}");
    // Tools that look at the directory write through memory maps, too.
    let refused = MaintenanceStore::open(&datadir, StoreOptions::default()).unwrap_err();
    assert!(refused.is_out_of_space(), "{refused:?}");
    truncate_file(&filler);
    Store::open(&datadir).unwrap();
}

#[test]
fn log_append_can_be_retried_after_disk_space_is_freed() {
    let Some(disk) = SmallDisk::mount(64) else {
        return report_skipped_test(MOUNT_REQUIREMENT, None);
    };
    let chain = ModelChain::new(34, 1);
    let datadir = disk.path().join("data");
    chain.init(&datadir);
    let store = Store::open(&datadir).unwrap();
    let log = store.raft_log();
    let filler = disk.path().join("filler");
    fill_disk(&filler);
    let record = |index| RaftLogRecord { index, bytes: vec![index as u8; 300_000].into() };
    let mut next = 0;
    let mut refused = None;
    while refused.is_none() {
        refused = log.append(&[record(next)]).err();
        next += u64::from(refused.is_none());
    }
    assert!(refused.unwrap().is_out_of_space());
    assert!(log.append(&[record(next)]).unwrap_err().is_out_of_space());
    truncate_file(&filler);
    log.append(&[record(next)]).unwrap();
    drop((log, store));
    let log = Store::open(&datadir).unwrap().raft_log();
    assert_eq!(log.bounds().unwrap().last, Some(next));
    assert_eq!(log.read(next..next + 1, 1).unwrap(), [record(next)]);
}

#[test]
fn partial_write_is_treated_as_a_full_disk() {
    let Some(disk) = SmallDisk::mount(64) else {
        return report_skipped_test(MOUNT_REQUIREMENT, None);
    };
    let datadir = disk.path().join("data");
    ModelChain::new(35, 1).init(&datadir);
    let store = Store::open(&datadir).unwrap();
    let log = store.raft_log();
    let filler = disk.path().join("filler");
    let spare = disk.path().join("spare");
    fs::write(&spare, vec![7; 40_000]).unwrap();
    fill_disk(&filler);
    truncate_file(&spare);
    let record = |index| RaftLogRecord { index, bytes: vec![index as u8; 1000].into() };
    let records: Vec<_> = (0..500).map(record).collect();
    let error = log.append(&records).unwrap_err();
    assert!(error.is_out_of_space(), "{error}");
    truncate_file(&filler);
    log.append(&records).unwrap();
    drop((log, store));
    let log = Store::open(&datadir).unwrap().raft_log();
    assert_eq!(log.read(0..500, 1 << 20).unwrap(), records);
}

#[test]
fn migration_on_a_full_disk_reports_the_remedy_and_resumes_later() {
    let Some(disk) = SmallDisk::mount(160) else {
        return report_skipped_test(MOUNT_REQUIREMENT, None);
    };
    let archive =
        concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/compat/850412d/dev-clean.tar.zst");
    let unpacked =
        Command::new("tar").args(["--zstd", "-xf", archive, "-C"]).arg(disk.path()).status();
    assert!(unpacked.unwrap().success());
    let filler = disk.path().join("filler");
    fill_disk(&filler);
    let filler = fs::File::options().write(true).open(filler).unwrap();
    let release = |bytes| filler.set_len(filler.metadata().unwrap().len() - bytes).unwrap();
    release(blockraft_primitives::limits::STARTUP_FREE_DISK_BYTES_MIN);

    let mut messages = Vec::new();
    let store = loop {
        match Store::open(&disk.path().join("data")) {
            Ok(store) => break store,
            Err(error) => {
                assert!(error.is_out_of_space(), "{error}");
                messages.push(error.to_string());
                release(16 << 10);
            }
        }
    };
    let advice = "free some space and run the command again";
    assert!(messages.iter().any(|message| message.contains(advice)), "{messages:?}");
    assert_eq!(store.head_number(), 8);
    assert!((0..=8).all(|number| store.block(number).unwrap().is_some()));
}
