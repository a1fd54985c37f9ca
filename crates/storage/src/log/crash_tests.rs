//! The log after interrupted writes, damage, and an interrupted migration.

use super::{
    tests::{record, records, small_files, state, try_open},
    *,
};
use crate::{
    mdbx::env::Env,
    tables::{LOG_ENTRIES, LOG_META, LOG_TABLES},
};
use signet_libmdbx::SyncMode;
use std::{
    env,
    os::unix::process::ExitStatusExt,
    process::Command,
    sync::atomic::{AtomicUsize, Ordering},
};
use tempfile::TempDir;

const OPTIONS: StoreOptions = StoreOptions {
    history_blocks: 0,
    blocks_kept: u64::MAX,
    map_bytes_max: 1 << 28,
    is_durable: true,
};

fn one_file(dir: &TempDir) -> Folder {
    Folder { file_bytes: FILE_BYTES, ..small_files(dir.path()) }
}

/// The entries of a log, or the first error of opening and reading it.
fn entries(folder: &Folder) -> Result<Vec<LogRecord>, String> {
    let read = try_open(folder).and_then(|log| log.read(0..u64::MAX, usize::MAX));
    read.map_err(|error| error.to_string())
}

/// The file of a killed process that wrote entries 0 to 2 and then a frame of several sectors, and the offset of that frame.
fn killed_after_a_long_frame(folder: &Folder) -> (Vec<u8>, usize) {
    let log = try_open(folder).unwrap();
    log.append(&records(0..3)).unwrap();
    let start = log.usage().1 as usize;
    let long = |index| LogRecord { index, bytes: vec![7; 900].into() };
    log.append(&[long(3), long(4)]).unwrap();
    (fs::read(folder.file(1)).unwrap(), start)
}

#[test]
fn a_torn_last_write_is_cut_off_and_the_log_goes_on() {
    let dir = TempDir::new().unwrap();
    let folder = one_file(&dir);
    let (whole, start) = killed_after_a_long_frame(&folder);
    let cut = (start..whole.len()).step_by(7).map(|length| whole[..length].to_vec());
    // Any of the write's sectors may be the ones that never reached the disk.
    let holed = (1..1 << whole.len().div_ceil(512)).map(|lost: u32| {
        let is_lost = |at: usize| at >= start && lost >> (at / 512) & 1 == 1;
        let bytes = whole.iter().enumerate().map(|(at, byte)| if is_lost(at) { 0 } else { *byte });
        bytes.chain([0; 1000]).collect()
    });
    let garbage = [&whole[..start], b"what another file once held"].concat();
    for (case, file) in cut.chain(holed).chain([garbage]).enumerate() {
        fs::write(folder.file(1), file).unwrap();
        try_open(&folder).unwrap().append(&[record(3)]).unwrap();
        assert_eq!(entries(&folder), Ok(records(0..4)), "case {case}");
    }
}

#[test]
fn a_flipped_bit_in_the_last_entry_of_a_killed_process_is_no_torn_write() {
    let dir = TempDir::new().unwrap();
    let folder = one_file(&dir);
    let (mut file, _) = killed_after_a_long_frame(&folder);
    *file.last_mut().unwrap() ^= 1;
    fs::write(folder.file(1), file).unwrap();
    let error = entries(&folder).unwrap_err();
    assert!(error.starts_with("log entry 4 is corrupt"), "{error}");
}

#[test]
fn a_flipped_bit_anywhere_is_named_with_advice_or_loses_nothing() {
    let dir = TempDir::new().unwrap();
    let folder = small_files(dir.path());
    let log = try_open(&folder).unwrap();
    (0..12).for_each(|index| log.append(&[record(index)]).unwrap());
    let written = log.usage().1;
    drop(log);
    let mut named = 0;
    for number in folder.numbers().unwrap() {
        let whole = fs::read(folder.file(number)).unwrap();
        for at in 0..whole.len() {
            let mut flipped = whole.clone();
            flipped[at] ^= 1 << (at % 8);
            fs::write(folder.file(number), flipped).unwrap();
            match entries(&folder) {
                Ok(read) => assert_eq!(read, records(0..12), "file {number}, byte {at}"),
                Err(error) => {
                    assert!(error.contains(&format!("{number}.wal")), "{error}");
                    assert!(error.contains("empty this member's data directory"), "{error}");
                    named += 1;
                }
            }
        }
        fs::write(folder.file(number), whole).unwrap();
    }
    assert_eq!(named, written, "all but the closing frame is protected");
}

#[test]
fn a_lost_or_shortened_file_is_named() {
    let dir = TempDir::new().unwrap();
    let folder = small_files(dir.path());
    let log = try_open(&folder).unwrap();
    (0..20).for_each(|index| log.append(&[record(index)]).unwrap());
    drop(log);
    let numbers = folder.numbers().unwrap();
    for &number in &numbers {
        let (path, name) = (folder.file(number), format!("{number}.wal"));
        let whole = fs::read(&path).unwrap();
        fs::remove_file(&path).unwrap();
        let error = entries(&folder).unwrap_err();
        assert!(error.contains(&name) && error.contains("it is missing"), "{error}");
        if Some(&number) != numbers.last() {
            fs::write(&path, &whole[..whole.len() / 2]).unwrap();
            let error = entries(&folder).unwrap_err();
            assert!(error.contains(&name) && error.contains("before the end"), "{error}");
        }
        fs::write(&path, whole).unwrap();
    }
    assert_eq!(entries(&folder), Ok(records(0..20)));
}

/// The entries of the log of format 3: enough for three batches of the migration.
fn old_entries() -> Vec<LogRecord> {
    (5..15).map(|index| LogRecord { index, bytes: vec![index as u8; 1 << 20].into() }).collect()
}

fn old_env(dir: &Path) -> Env {
    Env::open(&dir.join("log"), LOG_TABLES, SyncMode::Durable, OPTIONS.map_bytes_max).unwrap()
}

fn write_old_log(dir: &Path, version: u32, entries: &[LogRecord]) {
    let env = old_env(dir);
    let tx = env.write().unwrap();
    for LogRecord { index, bytes } in entries {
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
    let tx = env.read().unwrap();
    let version = tx.get(LOG_META, b"version").unwrap().unwrap()[3];
    (version, tx.table_size(LOG_ENTRIES).unwrap().entries)
}

fn open_in(dir: &Path) -> Result<RaftLog, StorageError> {
    RaftLog::open(&dir.join("log"), OPTIONS, Arc::new(DirLock::take(dir).unwrap()))
}

#[track_caller]
fn check_migrated(dir: &Path, expected: &[LogRecord]) {
    let log = open_in(dir).unwrap();
    let (_, entries, marks) = state(&log);
    assert!(entries == expected);
    assert_eq!((marks, log.read_needed()), ([b"v", b"c", b"p"].map(|m| Some(m.to_vec())), Some(9)));
    assert_eq!(log.inner.index.read().next_index(), Some(5 + expected.len() as u64));
    assert_eq!(seen_by_an_earlier_release(dir), (4, 0));
    assert!(!dir.join("log/format.tmp").exists());
}

const CRASH: &str = "BLOCKRAFT_LOG_CRASH";

/// The process that [`kill_at`] starts: opens a log and appends to small files, until it dies.
#[test]
fn child() {
    let Ok(crash) = env::var(CRASH) else { return };
    let [point, hit, dir] = crash.splitn(3, ' ').collect::<Vec<_>>()[..] else { panic!("{crash}") };
    let left = AtomicUsize::new(hit.parse().unwrap());
    let die = move || {
        if left.fetch_sub(1, Ordering::Relaxed) == 1 {
            std::process::abort();
        }
    };
    fail::cfg_callback(point, die).unwrap();
    drop(open_in(Path::new(dir)).unwrap());
    let log = try_open(&small_files(Path::new(dir))).unwrap();
    (0..20).for_each(|index| log.append(&[record(index)]).unwrap());
}

fn kill_at(point: &str, hit: usize, dir: &Path) {
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--exact", "log::crash_tests::child"]);
    let output = command.env(CRASH, format!("{point} {hit} {}", dir.display())).output().unwrap();
    assert_eq!(output.status.signal(), Some(6), "{point} {hit}: {output:?}");
}

#[test]
fn a_kill_between_two_files_loses_nothing() {
    for point in ["log-next-file-created", "log-file-sealed"] {
        let dir = TempDir::new().unwrap();
        kill_at(point, 2, dir.path());
        let folder = small_files(dir.path());
        let count = entries(&folder).unwrap().len() as u64;
        assert_eq!(count, 14, "{point}: two files of seven entries");
        let log = try_open(&folder).unwrap();
        (count..20).for_each(|index| log.append(&[record(index)]).unwrap());
        drop(log);
        assert_eq!(entries(&folder), Ok(records(0..20)), "{point}");
    }
}

#[test]
fn a_migration_survives_a_kill_at_any_point() {
    let dir = TempDir::new().unwrap();
    write_old_log(dir.path(), 3, &old_entries());
    let copied = "log-migration-batch-copied";
    for (point, hit) in [(copied, 1), (copied, 3), ("log-format-built", 1)] {
        kill_at(point, hit, dir.path());
        assert_eq!(seen_by_an_earlier_release(dir.path()), (3, 10), "{point} {hit}");
    }
    kill_at("log-format-replaced", 1, dir.path());
    check_migrated(dir.path(), &old_entries());
}

#[test]
fn an_old_log_without_entries_keeps_its_marks() {
    let dir = TempDir::new().unwrap();
    write_old_log(dir.path(), 3, &[]);
    check_migrated(dir.path(), &[]);
}

#[test]
fn other_formats_are_refused() {
    for version in [2, 5] {
        let dir = TempDir::new().unwrap();
        write_old_log(dir.path(), version, &[]);
        let error = open_in(dir.path()).unwrap_err().to_string();
        assert!(error.contains(&format!("has format version {version}, expected 4")), "{error}");
    }
}
