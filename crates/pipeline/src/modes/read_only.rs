//! Read-only chains: imported chains that a cluster must not extend.

use blockraft_api::{TxSubmission, TxSubmitError};
use blockraft_replica::BlockProposer;
use blockraft_storage::Store;
use tokio::sync::mpsc;

/// Returns whether the chain's last block was imported from another network, and the cluster
/// neither follows that network nor has taken it over.
pub fn is_read_only_chain(store: &Store) -> bool {
    !store.settings().logged_kind().has_followed() && has_imported_head(store)
}

/// Returns whether the chain's last block was imported from another network. A genesis with
/// `config.blockraft` belongs to a cluster, unless it defines a proof-of-authority chain.
pub fn has_imported_head(store: &Store) -> bool {
    let genesis = store.genesis();
    let head = store.head();
    if head.number <= genesis.header.number {
        return false;
    }
    let is_of_cluster = if genesis.has_poa_rules {
        genesis.options.development
    } else {
        genesis.genesis.config.extra_fields.contains_key("blockraft")
    };
    genesis.spec.poa_engine(&head).is_some()
        || !(is_of_cluster || BlockProposer::is_cluster_block(&head))
}

/// Refuses every submitted transaction until the channel is closed.
pub async fn refuse_all_submissions(mut submitted: mpsc::Receiver<TxSubmission>) {
    while let Some(submission) = submitted.recv().await {
        // The client may be gone; that changes nothing.
        let refusals = submission.raw_transactions.iter().map(|_| Err(TxSubmitError::ReadOnly));
        let _ = submission.result_sender.send(refusals.collect());
    }
}
