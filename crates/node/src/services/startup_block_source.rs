//! Decides at start-up what a node does with an imported chain that another cluster has taken over:
//! it either follows that cluster, or continues the chain itself.

use crate::{config::NodeServicesConfig, error::NodeError};
use blockraft_primitives::{ReplicatedBlockSource, StateMachineUpdate, StoredClusterSettings};
use blockraft_storage::Store;
use std::sync::Arc;

/// Resolves a take-over (the switch from following a chain to building it) that the directory has
/// inherited from an imported chain file. With `--follow` the node follows the upstream; without
/// it, the node claims the take-over and builds blocks.
///
/// # Errors
/// [`NodeError::InheritedTakeOver`] if it cannot follow, because a log or other members may rely on
/// the take-over.
pub(super) fn resolve_inherited_take_over(
    config: &NodeServicesConfig,
    store: &Store,
) -> Result<(), NodeError> {
    let settings = store.settings();
    let Some(number) =
        settings.logged_kind().taken_over_at().filter(|_| store.is_take_over_inherited())
    else {
        return Ok(store.clear_inherited_take_over()?);
    };
    if config.follow_chain.upstreams.is_empty() {
        return Ok(store.claim_inherited_take_over()?);
    }
    let has_log =
        store.applied_position().position.is_some() || store.raft_log().bounds()?.last.is_some();
    if has_log || config.raft.members.len() != 1 {
        return Err(NodeError::InheritedTakeOver { number });
    }
    let record = StoredClusterSettings {
        source: ReplicatedBlockSource::Following,
        adopted_take_over: settings.stored_form().first_take_over_height(),
        ..settings.stored_form().clone()
    };
    store.apply(StateMachineUpdate {
        settings: Some(Arc::new(record)),
        ..StateMachineUpdate::applied_position_only(store.applied_position())
    });
    store.persist()?;
    Ok(store.clear_inherited_take_over()?)
}
