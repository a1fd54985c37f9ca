//! Resets a data directory whose chain is being abandoned.

use super::heal::{on_worker, retry_while_locked};
use crate::NodeError;
use blockraft_primitives::AdmissionId;
use blockraft_storage::{Staging, Store, read_genesis};
use std::path::Path;

/// Resets a directory to its genesis, so that its node rejoins the cluster as if it had lost its disk. If `unused_at` is given and
/// differs from the next admission id, a client has used the chain, and it is left unchanged.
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
