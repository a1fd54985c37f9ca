//! A node that has founded a cluster although its machine belongs to another one: it lost its log, and started while no other
//! member ran. When it hears of them, it gives its own chain up and joins them, unless a client has used that chain.

use crate::{cluster::fitness::Fitness, error::NodeError, observe::origin::EXTRA_DATA_PREFIX};
use blockraft_primitives::{AdmissionId, NodeId, node_number};
use blockraft_storage::{StorageError, Store};
use std::sync::Arc;
use tokio::sync::{oneshot, watch};

/// The task that waits to hear of the machine's own cluster.
pub(crate) struct SplitWatcher {
    pub(crate) store: Store,
    /// Blocks come from a consensus client, which knows them.
    pub(crate) is_driven: bool,
    /// The member of that cluster that has introduced itself.
    pub(crate) heard_of: watch::Receiver<Option<NodeId>>,
    pub(crate) fitness: Arc<Fitness>,
    /// Tells why this node is not ready.
    pub(crate) fault: watch::Sender<Option<String>>,
    pub(crate) failed: oneshot::Sender<NodeError>,
}

impl SplitWatcher {
    /// Runs until the node stops or has to start anew.
    pub(crate) async fn run(mut self) {
        let member = match self.heard_of.wait_for(Option::is_some).await {
            Ok(member) => member.map(node_number).unwrap_or_default(),
            Err(_) => return,
        };
        let found = format!(
            "this node lost its log and founded a chain apart from its cluster, which node {member} belongs to"
        );
        // From now on that chain takes no transaction.
        self.fitness.forbid_leading(found.clone());
        if !self.is_driven && is_unused(&self.store).unwrap_or(false) {
            tracing::warn!("{found}: no client has used that chain, so it is given up");
            // Where nothing listens, the node stops already.
            let _ = self.failed.send(NodeError::FoundedApart);
        } else {
            self.fault.send_replace(Some(format!(
                "{found}: stop it and remove its data directory, and it joins when it starts again"
            )));
        }
    }
}

/// Whether a chain is a cluster's from block 1 on and has never taken a transaction.
pub(crate) fn is_unused(store: &Store) -> Result<bool, StorageError> {
    let first = store.header(1)?;
    let is_own = first.is_none_or(|first| first.extra_data.starts_with(EXTRA_DATA_PREFIX));
    Ok(is_own && store.applied().next_admission == AdmissionId::default())
}
