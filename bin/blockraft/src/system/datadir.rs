//! Opens a data directory whose previous process may still be exiting.

use blockraft_storage::{StorageError, Store, StoreOptions};
use std::{path::Path, thread, time::Duration};

/// Pause between two attempts.
const PAUSE: Duration = Duration::from_millis(50);
/// The number of attempts. They take five seconds, which is as long as a starting node waits.
const ATTEMPTS: u32 = 100;

/// Opens a directory, once no other process uses it: a killed process holds its lock until the kernel has removed it.
pub(crate) fn open(datadir: &Path, options: StoreOptions) -> Result<Store, StorageError> {
    for _ in 1..ATTEMPTS {
        match Store::open_with(datadir, options) {
            Err(StorageError::Locked { .. }) => thread::sleep(PAUSE),
            opened => return opened,
        }
    }
    Store::open_with(datadir, options)
}
