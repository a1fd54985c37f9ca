//! Opens a data directory whose previous process may still be exiting.

use blockraft_storage::{StorageError, Store, StoreOptions};
use std::{path::Path, thread, time::Duration};

/// Pause between two attempts.
const PAUSE: Duration = Duration::from_millis(50);
/// The number of attempts. They take five seconds, which is as long as a starting node waits.
const ATTEMPTS: u32 = 100;

/// Opens a directory, once no other process uses it.
pub(crate) fn open(datadir: &Path, options: StoreOptions) -> Result<Store, StorageError> {
    when_unlocked(|| Store::open_with(datadir, options))
}

/// Repeats an operation while its directory is locked: a killed process holds its lock until the kernel has removed it.
pub(crate) fn when_unlocked<T>(
    operation: impl Fn() -> Result<T, StorageError>,
) -> Result<T, StorageError> {
    for _ in 1..ATTEMPTS {
        match operation() {
            Err(StorageError::Locked { .. }) => thread::sleep(PAUSE),
            result => return result,
        }
    }
    operation()
}
