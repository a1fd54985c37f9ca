//! Tests the data directory's lock while child processes are being spawned.

use crate::common::{IDENTITY, ModelChain, options};
use blockraft_storage::{StorageError, Store, init_datadir};
use std::{
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
};
use tempfile::TempDir;

/// Between fork and exec a child holds a copy of every open file, the lock among them.
#[test]
fn spawning_a_child_process_does_not_leak_the_directory_lock() {
    let dir = TempDir::new().unwrap();
    let chain = ModelChain::new(80, 1);
    chain.init(dir.path());
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                while !done.load(Ordering::Relaxed) {
                    Command::new("true").output().unwrap();
                }
            });
        }
        let reopened = (0..300).try_for_each(|_| {
            let store = Store::open_with_options(dir.path(), options(8))?;
            let second = Store::open_with_options(dir.path(), options(8));
            if !matches!(second, Err(StorageError::DataDirLocked { .. })) {
                return Err(StorageError::Injected { point: "opened twice" });
            }
            drop(store);
            init_datadir(dir.path(), &chain.genesis, &IDENTITY)
        });
        // Before any panic: the scope waits for the threads above.
        done.store(true, Ordering::Relaxed);
        reopened.unwrap();
    });
}
