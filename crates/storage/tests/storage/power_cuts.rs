//! Writes that have reported success survive a power cut. `crash.rs` cuts the power within writes.

use crate::common::{ModelChain, options};
use blockraft_storage::{
    AtomicFileWriter, RaftLogRecord, Store, create_dirs_durably, write_file_durably,
};
use blockraft_test_support::PowerLossDisk;
use bytes::Bytes;
use std::{fs, path::Path};

#[test]
fn published_files_survive_a_power_cut_and_plain_writes_do_not() {
    let Some(disk) = PowerLossDisk::mount() else { return };
    let pending =
        |path: &Path| AtomicFileWriter::create(path).unwrap().with_content(b"new").unwrap();
    let writers: [&dyn Fn(&Path); 3] = [
        &|path| write_file_durably(path, b"new").unwrap(),
        &|path| pending(path).publish().unwrap(),
        &|path| pending(path).publish_new().unwrap(),
    ];
    // Each has its own cut, because any flush commits the journal for all earlier writes.
    for (index, write) in writers.iter().enumerate() {
        let folder = disk.path().join(format!("{index}/nested"));
        create_dirs_durably(&folder).unwrap();
        write(&folder.join("file"));
        fs::write(folder.join("control"), "new").unwrap();
        disk.cut_power();
        assert_eq!(fs::read(folder.join("file")).unwrap(), b"new", "writer {index}");
        assert_eq!(fs::read(folder.join("control")).unwrap_or_default(), b"");
    }
}

#[test]
fn appended_entries_and_persisted_blocks_survive_a_power_cut() {
    let Some(disk) = PowerLossDisk::mount() else { return };
    let mut chain = ModelChain::new(5, 2);
    let datadir = disk.path().join("data");
    chain.init(&datadir);
    disk.cut_power();
    let store = Store::open_with_options(&datadir, options(8)).unwrap();
    let records: Vec<_> =
        (1..=3).map(|index| RaftLogRecord { index, bytes: Bytes::from_static(b"entry") }).collect();
    store.raft_log().append(&records[..2]).unwrap();
    store.apply(chain.extend());
    store.persist().unwrap();
    store.raft_log().append(&records[2..]).unwrap();
    drop(store);
    disk.cut_power();
    let store = Store::open_with_options(&datadir, options(8)).unwrap();
    assert_eq!(store.raft_log().read(0..u64::MAX, usize::MAX).unwrap(), records);
    chain.check_flat_state(&store, 1);
}
