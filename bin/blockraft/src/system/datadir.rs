//! Finds and opens data directories.

use blockraft_node::operator::is_running;
use blockraft_storage::{StorageError, Store, StoreOptions, has_chain};
use std::{
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

/// The highest `--nodes` of a devnet.
pub(crate) const DEVNET_NODE_COUNT_MAX: u16 = 16;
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

/// Returns the directories of the nodes that a devnet has created in `root`, with their ids.
pub(crate) fn devnet_nodes(root: &Path) -> impl Iterator<Item = (u16, PathBuf)> {
    let nodes = (1..=DEVNET_NODE_COUNT_MAX).map(|id| (id, root.join(format!("node-{id}"))));
    nodes.filter(|(_, datadir)| has_chain(datadir))
}

/// Returns the directory of a running member if `datadir` is a devnet's, and `datadir` otherwise.
pub(crate) fn running_member(datadir: PathBuf) -> PathBuf {
    let member =
        devnet_nodes(&datadir).find(|(_, member)| !has_chain(&datadir) && is_running(member));
    member.map_or(datadir, |(_, member)| member)
}
