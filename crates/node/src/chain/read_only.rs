//! Read-only chains: imported chains that a cluster must not extend.

use blockraft_api::{Submission, SubmitError};
use blockraft_replica::Origin;
use blockraft_storage::Store;
use tokio::sync::mpsc;

/// Returns whether the chain's last block was imported from another network, and the cluster
/// neither follows that network nor has taken it over. A genesis with `config.blockraft` belongs to
/// a cluster, unless it defines a proof-of-authority chain.
pub fn is_read_only(store: &Store) -> bool {
    let genesis = store.genesis();
    let head = store.head();
    if !store.settings().record().source.is_unrecorded() || head.number <= genesis.header.number {
        return false;
    }
    let is_of_cluster = if genesis.has_signers_rules {
        genesis.options.development
    } else {
        genesis.genesis.config.extra_fields.contains_key("blockraft")
    };
    genesis.spec.foreign_engine(&head).is_some() || !(is_of_cluster || Origin::is_marked(&head))
}

/// Refuses every submitted transaction until the channel is closed.
pub(crate) async fn refuse(mut submitted: mpsc::Receiver<Submission>) {
    while let Some(submission) = submitted.recv().await {
        // The client may be gone; that changes nothing.
        let refusals = submission.raw.iter().map(|_| Err(SubmitError::ReadOnly));
        let _ = submission.reply.send(refusals.collect());
    }
}
