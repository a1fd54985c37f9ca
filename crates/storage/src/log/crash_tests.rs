//! Tests of the Raft log after interrupted writes and damage.
#![expect(clippy::disallowed_methods, reason = "these tests delete files to damage a directory")]

use super::{
    tests::{record, records, small_file_folder, try_open},
    *,
};
use std::{
    env,
    os::unix::process::ExitStatusExt,
    process::Command,
    sync::atomic::{AtomicUsize, Ordering},
};
use tempfile::TempDir;

fn single_file_folder(dir: &TempDir) -> RaftLogFolder {
    RaftLogFolder { file_bytes: LOG_FILE_BYTES, ..small_file_folder(dir.path()) }
}

/// Returns the entries of a log, or the first error of opening and reading it.
fn read_entries(folder: &RaftLogFolder) -> Result<Vec<RaftLogRecord>, String> {
    let read = try_open(folder).and_then(|log| log.read(0..u64::MAX, usize::MAX));
    read.map_err(|error| error.to_string())
}

/// Returns the log file of a killed process that wrote entries 0 to 2 and then a frame of several
/// sectors, and the offset of that frame.
fn killed_after_a_long_frame(folder: &RaftLogFolder) -> (Vec<u8>, usize) {
    let log = try_open(folder).unwrap();
    log.append(&records(0..3)).unwrap();
    let start = log.entry_count_and_file_bytes().1 as usize;
    let long = |index| RaftLogRecord { index, bytes: vec![7; 900].into() };
    log.append(&[long(3), long(4)]).unwrap();
    (fs::read(folder.file_path(1)).unwrap(), start)
}

#[test]
fn torn_final_write_is_truncated_and_the_log_stays_writable() {
    let dir = TempDir::new().unwrap();
    let folder = single_file_folder(&dir);
    let (whole, start) = killed_after_a_long_frame(&folder);
    let cut = (start..whole.len()).step_by(7).map(|length| whole[..length].to_vec());
    // Any of the write's sectors may be the ones that never reached the disk.
    let with_lost_sectors = (1..1 << whole.len().div_ceil(512)).map(|lost: u32| {
        let is_lost = |offset: usize| offset >= start && lost >> (offset / 512) & 1 == 1;
        let bytes =
            whole.iter().enumerate().map(|(offset, byte)| if is_lost(offset) { 0 } else { *byte });
        bytes.chain([0; 1000]).collect()
    });
    let garbage = [&whole[..start], b"what another file once held"].concat();
    for (case, file) in cut.chain(with_lost_sectors).chain([garbage]).enumerate() {
        fs::write(folder.file_path(1), file).unwrap();
        try_open(&folder).unwrap().append(&[record(3)]).unwrap();
        assert_eq!(read_entries(&folder), Ok(records(0..4)), "case {case}");
    }
}

#[test]
fn bit_flip_in_the_last_entry_is_not_mistaken_for_a_torn_write() {
    let dir = TempDir::new().unwrap();
    let folder = single_file_folder(&dir);
    let (mut file, _) = killed_after_a_long_frame(&folder);
    *file.last_mut().unwrap() ^= 1;
    fs::write(folder.file_path(1), file).unwrap();
    let error = read_entries(&folder).unwrap_err();
    assert!(error.starts_with("log entry 4 is corrupt"), "{error}");
}

#[test]
fn any_log_bit_flip_is_reported_or_harmless() {
    let dir = TempDir::new().unwrap();
    let folder = small_file_folder(dir.path());
    let log = try_open(&folder).unwrap();
    (0..12).for_each(|index| log.append(&[record(index)]).unwrap());
    let written = log.entry_count_and_file_bytes().1;
    drop(log);
    let mut reported_count = 0;
    for number in folder.file_numbers().unwrap() {
        let whole = fs::read(folder.file_path(number)).unwrap();
        for offset in 0..whole.len() {
            let mut flipped = whole.clone();
            flipped[offset] ^= 1 << (offset % 8);
            fs::write(folder.file_path(number), flipped).unwrap();
            match read_entries(&folder) {
                Ok(read) => assert_eq!(read, records(0..12), "file {number}, byte {offset}"),
                Err(error) => {
                    assert!(error.contains(&format!("{number}.wal")), "{error}");
                    assert!(error.contains("empty this member's data directory"), "{error}");
                    reported_count += 1;
                }
            }
        }
        fs::write(folder.file_path(number), whole).unwrap();
    }
    assert_eq!(reported_count, written, "all but the closing frame is protected");
}

#[test]
fn missing_or_truncated_log_file_is_reported() {
    let dir = TempDir::new().unwrap();
    let folder = small_file_folder(dir.path());
    let log = try_open(&folder).unwrap();
    (0..20).for_each(|index| log.append(&[record(index)]).unwrap());
    drop(log);
    let numbers = folder.file_numbers().unwrap();
    for &number in &numbers {
        let path = folder.file_path(number);
        let name = format!("{number}.wal");
        let whole = fs::read(&path).unwrap();
        fs::remove_file(&path).unwrap();
        let error = read_entries(&folder).unwrap_err();
        assert!(error.contains(&name) && error.contains("it is missing"), "{error}");
        if Some(&number) != numbers.last() {
            fs::write(&path, &whole[..whole.len() / 2]).unwrap();
            let error = read_entries(&folder).unwrap_err();
            assert!(error.contains(&name) && error.contains("before the end"), "{error}");
        }
        fs::write(&path, whole).unwrap();
    }
    assert_eq!(read_entries(&folder), Ok(records(0..20)));
}

const CRASH_ENV_VAR: &str = "BLOCKRAFT_LOG_CRASH";

/// In a process that [`run_child_until_crash`] has started, arms the crash point and returns the
/// directory to work in. Returns `None` in any other process.
pub(crate) fn arm_crash_point_in_child() -> Option<PathBuf> {
    let crash = env::var(CRASH_ENV_VAR).ok()?;
    let [point, hit, dir] = crash.splitn(3, ' ').collect::<Vec<_>>()[..] else { panic!("{crash}") };
    let hits_left = AtomicUsize::new(hit.parse().unwrap());
    let abort_on_last_hit = move || {
        if hits_left.fetch_sub(1, Ordering::Relaxed) == 1 {
            std::process::abort();
        }
    };
    fail::cfg_callback(point, abort_on_last_hit).unwrap();
    Some(dir.into())
}

/// Runs the calling test in a child process, which must abort when it reaches `point` for the
/// `hit`-th time.
pub(crate) fn run_child_until_crash(point: &str, hit: usize, dir: &Path) {
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--exact", std::thread::current().name().unwrap()]);
    let output =
        command.env(CRASH_ENV_VAR, format!("{point} {hit} {}", dir.display())).output().unwrap();
    assert_eq!(output.status.signal(), Some(6), "{point} {hit}: {output:?}");
}

#[test]
fn crash_during_log_file_rotation_loses_no_entries() {
    if let Some(dir) = arm_crash_point_in_child() {
        let log = try_open(&small_file_folder(&dir)).unwrap();
        return (0..20).for_each(|index| log.append(&[record(index)]).unwrap());
    }
    for point in ["log-next-file-created", "log-file-sealed"] {
        let dir = TempDir::new().unwrap();
        run_child_until_crash(point, 2, dir.path());
        let folder = small_file_folder(dir.path());
        let count = read_entries(&folder).unwrap().len() as u64;
        assert_eq!(count, 14, "{point}: two files of seven entries");
        let log = try_open(&folder).unwrap();
        (count..20).for_each(|index| log.append(&[record(index)]).unwrap());
        drop(log);
        assert_eq!(read_entries(&folder), Ok(records(0..20)), "{point}");
    }
}
