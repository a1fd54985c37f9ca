//! A data directory whose chain is given up.

use super::heal::{on_worker, retry_while_locked};
use crate::{NodeError, cluster::split_brain::is_unused};
use blockraft_storage::{Staging, Store, read_genesis};
use std::path::Path;

/// Makes a directory what it was before its node founded a cluster. One whose chain has a transaction stays as it is.
pub async fn reset_to_genesis(datadir: &Path) -> Result<(), NodeError> {
    let datadir = datadir.to_owned();
    on_worker(move || {
        let identity = {
            let store = retry_while_locked(|| Store::open(&datadir))?;
            if !is_unused(&store)? {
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
