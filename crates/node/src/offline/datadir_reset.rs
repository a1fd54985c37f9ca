//! Resets a data directory whose chain is being abandoned.

use super::{OfflineError, auto_repair::retry_while_locked};
use blockraft_cluster::membership::advance_mark_if_unused;
use blockraft_membership::ClientActivityCounters;
use blockraft_pipeline::run_blocking_task;
use blockraft_storage::Store;
use std::path::Path;

/// Sets a data directory's database aside as retired, so that its node rejoins the cluster as if it
/// had lost its disk. If `unused_at` is given and a client has used the chain since that usage
/// mark, the chain is left unchanged.
pub async fn reset_to_genesis(
    datadir: &Path,
    unused_at: Option<ClientActivityCounters>,
) -> Result<(), OfflineError> {
    let datadir = datadir.to_owned();
    run_blocking_task(move || {
        let store = retry_while_locked(|| Store::open(&datadir))?;
        if unused_at.is_some_and(|mark| advance_mark_if_unused(mark, &store).is_none()) {
            return Ok(());
        }
        let reason = match unused_at {
            Some(_) => "a second cluster took precedence",
            None => "a majority had another chain",
        };
        let path = store.retire_chain(reason)?;
        tracing::warn!(
            "the abandoned chain is kept in {}: back it up or remove it with `blockraft db retired`",
            path.display()
        );
        Ok(())
    })
    .await
}
