//! The damage matrix: every kind of damage to every kind of file in a data directory and in a
//! backup.
//!
//! Each operation must give correct results, or an error that names the file and the next step. No
//! file may be deleted, and nothing may be lost once the original is back. Every folder also holds
//! foreign files, which must stay intact. `BLOCKRAFT_DAMAGE_CASES=TEXT` runs only the cases whose
//! name contains the text.

mod damage_cases;
mod fixture;

use blockraft_test_support::CanaryFiles;
use damage_cases::{DamageCase, DamageKind, copy_tree, link_to_volume, list_files};
use fixture::{DamageFixture, FixtureNode, restore_backup, run_command_on_path};
use std::{
    path::Path,
    sync::{
        Mutex,
        atomic::{AtomicUsize, Ordering},
    },
};

/// The kinds of files in a data directory. `N` stands for a number.
const DATADIR_FILE_KINDS: &[&str] = &[
    "CURRENT",
    "FOUNDED",
    "INTENT",
    "LOCK",
    "RETENTION",
    "cluster-name",
    "generation-N/chain/mdbx.dat",
    "generation-N/chain/mdbx.lck",
    "generation-N/chain/segments/N.blocks",
    "generation-N/chain/segments/N.index",
    "generation-N/state-N/mdbx.dat",
    "generation-N/state-N/mdbx.lck",
    "genesis.checked",
    "genesis.json",
    "genesis.source",
    "identity",
    "log/N.wal",
    "log/mdbx.dat",
    "log/mdbx.lck",
];

/// The kinds of files in a single-file backup and in an incremental backup.
const BACKUP_FILE_KINDS: &[&str] = &[
    "chain.snap",
    "folder/LOCK",
    "folder/blocks-N.parts",
    "folder/genesis-N.parts",
    "folder/manifest.json",
    "folder/position-N.parts",
    "folder/state-N.parts",
];

/// An error names the next step if it contains one of these.
const REMEDY_PHRASES: [&str; 6] = [
    "put ",
    "with --genesis",
    "blockraft db repair",
    "another backup",
    "another member",
    "its permissions",
];

/// The number of cases that run concurrently. They mostly wait for elections and for the disk.
const CONCURRENT_CASE_COUNT: usize = 4;

#[test]
fn file_corruption_yields_correct_results_or_an_actionable_error() {
    let fixture = DamageFixture::new();
    let mut cases =
        DamageCase::all(&fixture.datadir(), &fixture.older_datadir(), DATADIR_FILE_KINDS);
    let directory_cases = cases.len();
    cases.extend(DamageCase::all(&fixture.backups(), &fixture.older_backups(), BACKUP_FILE_KINDS));
    let filter = std::env::var("BLOCKRAFT_DAMAGE_CASES").unwrap_or_default();
    assert!(cases.iter().any(|case| case.name().contains(&filter)), "no case matches");

    let source = tempfile::tempdir().unwrap();
    let source = source.path().join("data");
    copy_tree(&fixture.datadir(), &source);
    let _source_node = fixture.start_node(&source).unwrap();
    let next = AtomicUsize::new(0);
    let failures = Mutex::new(Vec::new());
    let work = || {
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(case) = cases.get(index) else { return };
            if !case.name().contains(&filter) {
                continue;
            }
            let scratch = tempfile::tempdir().unwrap();
            let result = if index < directory_cases {
                check_damaged_directory(&fixture, case, scratch.path())
            } else {
                check_damaged_backup(&fixture, case, &source, scratch.path())
            };
            if let Err(failure) = result {
                failures.lock().unwrap().push(format!("{}: {failure}", case.name()));
            }
        }
    };
    std::thread::scope(|scope| (0..CONCURRENT_CASE_COUNT).for_each(|_| drop(scope.spawn(work))));
    let failures = failures.into_inner().unwrap();
    assert!(failures.is_empty(), "{} cases fail:\n{}", failures.len(), failures.join("\n\n"));
}

/// Runs `db check`, `db scrub`, a start, a backup and its restore over a damaged data directory.
fn check_damaged_directory(
    fixture: &DamageFixture,
    case: &DamageCase,
    scratch: &Path,
) -> Result<(), String> {
    let data = scratch.join("data");
    copy_tree(&fixture.datadir(), &data);
    link_to_volume(&data, "log");
    let restored = scratch.join("restored");
    for name in ["log", "chain", "state-00"] {
        link_to_volume(&restored, name);
    }
    let foreign = [&data, &restored].map(|folder| CanaryFiles::plant(folder));
    let originals = case.apply(&data, &scratch.join("originals"));
    let before = list_files(&data);

    let mut is_reported_clean = false;
    for name in ["check", "scrub"] {
        let report = run_command_on_path(&["db", name, "--datadir"], &data);
        is_reported_clean |= report.is_ok();
        allow_actionable_error(case, &format!("db {name}"), report)?;
    }
    let started = allow_actionable_error(case, "the start", fixture.start_node(&data))?;
    if is_reported_clean && started.is_none() {
        return Err("a directory that does not start was reported as clean".to_owned());
    }
    if let Some(node) = started {
        if is_reported_clean {
            fixture.expect_all_results(&node)?
        } else {
            fixture.expect_no_wrong_result(&node, &data)?
        }
        let backup = scratch.join("backup");
        if allow_actionable_error(case, "the backup", save_backup(&backup, &data))?.is_some() {
            fixture.expect_head(&restore_backup(&backup, &restored)?, false)?;
        }
        node.stop()?;
    }
    // The index is derived from the blocks, and its files are replaced when it is rebuilt.
    let is_index = |file: &Path| file.extension().is_some_and(|extension| extension == "index");
    if let Some(file) = before.iter().find(|file| !is_index(file) && !data.join(file).exists()) {
        return Err(format!("{} was deleted", file.display()));
    }

    originals.restore();
    let after = |error| format!("with the original put back: {error}");
    let node = fixture.start_node(&data).map_err(after)?;
    fixture.expect_all_results(&node).and_then(|()| FixtureNode::stop(node)).map_err(after)?;
    run_command_on_path(&["db", "scrub", "--datadir"], &data).map_err(after)?;
    foreign.iter().try_for_each(CanaryFiles::verify_intact)
}

/// Verifies and restores a damaged backup, and adds to it if it is a folder. A node runs over
/// `source`.
fn check_damaged_backup(
    fixture: &DamageFixture,
    case: &DamageCase,
    source: &Path,
    scratch: &Path,
) -> Result<(), String> {
    let backups = scratch.join("backups");
    copy_tree(&fixture.backups(), &backups);
    let foreign = CanaryFiles::plant(&backups);
    let originals = case.apply(&backups, &scratch.join("originals"));
    let backup = backups.join(case.file.iter().next().unwrap());
    let verify = || run_command_on_path(&["snapshot", "verify"], &backup);
    // The older copy of a single file is an intact backup.
    let is_older = case.damage == DamageKind::Outdated && backup.is_file();

    let verified = allow_actionable_error(case, "snapshot verify", verify())?;
    let restored = allow_actionable_error(
        case,
        "the restore",
        restore_backup(&backup, &scratch.join("restored")),
    )?;
    if verified.is_some() != restored.is_some() {
        return Err(format!("verify gives {verified:?}, and the restore gives {restored:?}"));
    }
    restored.iter().try_for_each(|restored| fixture.expect_head(restored, is_older))?;
    let mut is_replaced = false;
    if case.file.starts_with("folder") {
        let before = list_files(&backups);
        is_replaced =
            allow_actionable_error(case, "the next backup", save_backup(&backup, source))?
                .is_some();
        if is_replaced {
            fixture.expect_head(&verify()?, false)?;
        } else if list_files(&backups) != before {
            return Err("a failed backup has changed the folder".to_owned());
        }
    }
    foreign.verify_intact()?;
    // After a successful backup, the original would be an outdated file.
    if !is_replaced {
        originals.restore();
    }
    fixture.expect_head(&verify().map_err(|error| format!("at the end: {error}"))?, false)
}

fn save_backup(backup: &Path, datadir: &Path) -> Result<serde_json::Value, String> {
    run_command_on_path(&["snapshot", "save", backup.to_str().unwrap(), "--datadir"], datadir)
}

/// Returns the value of a successful operation, or `None` for an error that names the damaged file
/// and the next step. Any other error fails the case.
fn allow_actionable_error<T>(
    case: &DamageCase,
    operation: &str,
    result: Result<T, String>,
) -> Result<Option<T>, String> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if !case.is_named_in(&error) => {
            Err(format!("{operation} does not name the file: {error}"))
        }
        Err(error) if !REMEDY_PHRASES.iter().any(|step| error.to_lowercase().contains(step)) => {
            Err(format!("{operation} names no next step: {error}"))
        }
        Err(_) => Ok(None),
    }
}
