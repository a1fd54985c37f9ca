//! Opening a directory deletes no generation until the remaining one is known to be the newest, and
//! generations stay on their volumes.

use crate::common::{IDENTITY, ModelChain, options, stage_backup_at};
use blockraft_storage::{
    MaintenanceStore, StagingDataDir, Store, state_transfer::backup::save_backup_to_file,
};
use blockraft_test_support::CanaryFiles;
use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
};
use tempfile::TempDir;

/// Returns a chain of six blocks, and a folder with its backup.
fn backup() -> (ModelChain, TempDir, PathBuf) {
    let mut chain = ModelChain::new(41, 1);
    let dir = TempDir::new().unwrap();
    chain.init(dir.path());
    let store = Store::open_with_options(dir.path(), options(8)).unwrap();
    (0..6).for_each(|_| store.apply(chain.extend()));
    let file = dir.path().join("backup");
    save_backup_to_file(&mut store.state_transfer_donor(), &file, &mut |_| {}).unwrap();
    (chain, dir, file)
}

/// Installs a backup and purges the log up to it, as a state transfer does.
fn install(datadir: &Path, backup: &Path) {
    let store = Store::open_with_options(datadir, options(8)).unwrap();
    store.install_generation(stage_backup_at(&store, backup).unwrap()).unwrap();
    store.raft_log().purge_to(store.applied_position().position.unwrap().index, b"purged").unwrap();
}

fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-R").args([from, to]).status().unwrap().success());
}

fn names(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).unwrap();
    let mut names: Vec<_> =
        entries.map(|e| e.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

#[test]
fn invalid_pointer_to_the_active_database_directory_is_reported_and_nothing_is_deleted() {
    let (chain, _backups, file) = backup();
    for has_old_generation in [false, true] {
        let dir = TempDir::new().unwrap();
        let old = TempDir::new().unwrap();
        chain.init(dir.path());
        chain.init(old.path());
        install(dir.path(), &file);
        if has_old_generation {
            ["chain", "state-00"].iter().for_each(|name| copy(&old.path().join(name), dir.path()));
        }
        let current = dir.path().join("CURRENT");
        for content in [None, Some(""), Some("0\n"), Some("2\n")] {
            content
                .map_or_else(|| fs::remove_file(&current), |text| fs::write(&current, text))
                .unwrap();
            let before = names(dir.path());
            for error in [
                Store::open_with_options(dir.path(), options(8)).unwrap_err(),
                MaintenanceStore::open(dir.path(), options(8)).unwrap_err(),
            ] {
                let error = error.to_string();
                assert!(error.contains("CURRENT") && error.contains("the number 1"), "{error}");
            }
            assert_eq!(names(dir.path()), before);
        }
        fs::write(&current, "1\n").unwrap();
        chain.check_store(&Store::open_with_options(dir.path(), options(8)).unwrap(), 0);
        assert!(!dir.path().join("chain").exists());
    }
}

#[test]
fn opening_an_outdated_block_database_fails_instead_of_irrecoverably_unwinding_state() {
    let (mut chain, dir, _) = backup();
    let file = dir.path().join("chain/mdbx.dat");
    let older = dir.path().join("older");
    copy(&file, &older);
    let store = Store::open_with_options(dir.path(), options(8)).unwrap();
    store.apply(chain.extend());
    store.persist().unwrap();
    store.raft_log().purge_to(70, b"purged").unwrap();
    drop(store);

    let newer = dir.path().join("newer");
    fs::rename(&file, &newer).and_then(|()| fs::rename(&older, &file)).unwrap();
    let error = Store::open_with_options(dir.path(), options(8)).unwrap_err().to_string();
    assert!(error.contains("chain/mdbx.dat is corrupt: it is an older copy"), "{error}");
    fs::rename(&newer, &file).unwrap();
    chain.check_store(&Store::open_with_options(dir.path(), options(8)).unwrap(), 0);
}

/// A link to a folder stands in for a mount point, which only root can make. Neither can be removed
/// or renamed over.
#[test]
fn chain_database_stays_on_its_disk_volume_through_state_syncs_and_restores() {
    let (chain, _backups, file) = backup();
    let dir = TempDir::new().unwrap();
    let volume = TempDir::new().unwrap();
    symlink(volume.path(), dir.path().join("chain")).unwrap();
    chain.init(dir.path());
    assert!(volume.path().join("mdbx.dat").exists());
    let check = |generation: &str| {
        chain.check_store(&Store::open_with_options(dir.path(), options(8)).unwrap(), 0);
        assert_eq!(names(volume.path()), [generation]);
        let current = fs::read_to_string(dir.path().join("CURRENT")).unwrap();
        assert!(current.trim().parse::<u64>().is_err(), "earlier releases must refuse it");
        assert!(volume.path().join(generation).join("mdbx.dat").exists());
    };
    for generation in ["generation-1", "generation-2"] {
        install(dir.path(), &file);
        check(generation);
    }
    let staging = StagingDataDir::create(dir.path(), &chain.genesis, &IDENTITY).unwrap();
    install(staging.path(), &file);
    staging.install().unwrap();
    check("generation-1");
}

#[test]
fn unrelated_files_survive_every_database_replacement() {
    let (chain, _backups, file) = backup();
    let restore = |datadir: &Path| {
        let staging = StagingDataDir::create(datadir, &chain.genesis, &IDENTITY).unwrap();
        install(staging.path(), &file);
        staging.install().unwrap();
    };
    let transfer = |datadir: &Path| install(datadir, &file);
    let init = |datadir: &Path| chain.init(datadir);
    let compact =
        |datadir: &Path| assert!(blockraft_storage::compact_datadir(datadir, |_| {}).is_ok());
    let steps: [&dyn Fn(&Path); 6] = [&init, &transfer, &compact, &transfer, &restore, &transfer];
    for linked in [&[][..], &["log", "chain", "state-00"]] {
        let dir = TempDir::new().unwrap();
        let volumes = TempDir::new().unwrap();
        for name in linked {
            fs::create_dir(volumes.path().join(name)).unwrap();
            symlink(volumes.path().join(name), dir.path().join(name)).unwrap();
        }
        for name in ["init.tmp", "repair.tmp", "generation-1", "generation-9"] {
            fs::create_dir(dir.path().join(name)).unwrap();
        }
        for step in steps {
            let foreign = CanaryFiles::plant(dir.path());
            step(dir.path());
            drop(MaintenanceStore::open(dir.path(), options(8)).unwrap());
            drop(Store::open_with_options(dir.path(), options(8)).unwrap());
            foreign.verify_intact().unwrap();
        }
        chain.check_store(&Store::open_with_options(dir.path(), options(8)).unwrap(), 0);
        assert!(!dir.path().join("generation-1/chain/mdbx.dat").exists());
        assert_eq!(dir.path().join("generation-2/chain").is_symlink(), !linked.is_empty());

        fs::remove_file(dir.path().join("genesis.json")).unwrap();
        let refused = StagingDataDir::create(dir.path(), &chain.genesis, &IDENTITY).unwrap_err();
        assert!(refused.to_string().contains("the directory holds a chain"), "{refused}");
    }
}
