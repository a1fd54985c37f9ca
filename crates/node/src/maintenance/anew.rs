//! A data directory whose chain is given up.

use super::heal::{on_worker, retry_while_locked};
use crate::NodeError;
use blockraft_primitives::AdmissionId;
use blockraft_storage::{Staging, Store, read_genesis};
use std::path::Path;

/// Resets a directory to its genesis, so that its node joins a cluster as one that has lost its disk. With `unused_at`, a chain
/// whose next admission id is another one stays as it is: a client has used it.
pub async fn reset_to_genesis(
    datadir: &Path,
    unused_at: Option<AdmissionId>,
) -> Result<(), NodeError> {
    let datadir = datadir.to_owned();
    on_worker(move || {
        let identity = {
            let store = retry_while_locked(|| Store::open(&datadir))?;
            if unused_at.is_some_and(|unused| store.applied().next_admission != unused) {
                return Ok(());
            }
            *store.identity()
        };
        let Some(genesis) = read_genesis(&datadir)? else { return Ok(()) };
        let staging = Staging::begin(&datadir, &genesis, &identity)?;
        // Opening makes a log, which takes the place of the old one.
        drop(Store::open(staging.path())?);
        Ok(staging.adopt()?)
    })
    .await
}
