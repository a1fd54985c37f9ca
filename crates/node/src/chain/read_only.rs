//! Read-only chains: imported chains that a cluster must not extend.

use blockraft_api::{Submission, SubmitError};
use blockraft_replica::Origin;
use blockraft_storage::Store;
use tokio::sync::mpsc;

/// Whether the chain is not a cluster's: its genesis has no `config.blockraft`, and its last block is not block 0 and
/// comes from elsewhere.
pub fn is_read_only(store: &Store) -> bool {
    let head = store.head();
    let cluster = store.genesis().genesis.config.extra_fields.contains_key("blockraft");
    !cluster && !store.settings().is_following() && head.number > 0 && !Origin::is_marked(&head)
}

/// Refuses every transaction, until all senders are gone.
pub(crate) async fn refuse(mut submitted: mpsc::Receiver<Submission>) {
    while let Some(submission) = submitted.recv().await {
        // The client may be gone; that changes nothing.
        let refusals = submission.raw.iter().map(|_| Err(SubmitError::ReadOnly));
        let _ = submission.reply.send(refusals.collect());
    }
}
