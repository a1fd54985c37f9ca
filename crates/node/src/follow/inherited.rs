//! Decides at a start whether the imported copy of a chain that was taken over is a replica, or
//! continues the chain.

use crate::{ServicesConfig, error::NodeError};
use blockraft_primitives::{AppliedStep, BlockSource, SettingsRecord};
use blockraft_storage::Store;
use std::sync::Arc;

/// Makes a directory with an inherited take-over follow if the node has `--follow`.
///
/// # Errors
/// [`NodeError::InheritedTakeOver`] if it cannot follow, because a log or other members may rely on
/// the take-over.
pub(crate) fn settle_inherited_take_over(
    config: &ServicesConfig,
    store: &Store,
) -> Result<(), NodeError> {
    let settings = store.settings();
    let Some(number) = settings.taken_over_at().filter(|_| store.is_take_over_inherited()) else {
        return Ok(store.clear_inherited_take_over()?);
    };
    if config.follow.upstreams.is_empty() {
        return Ok(store.claim_take_over()?);
    }
    let has_log = store.applied().position.is_some() || store.raft_log().bounds()?.last.is_some();
    if has_log || config.raft.members.len() != 1 {
        return Err(NodeError::InheritedTakeOver { number });
    }
    let record = SettingsRecord {
        source: BlockSource::Following,
        adopted_take_over: settings.record().first_take_over(),
        ..settings.record().clone()
    };
    store.apply(AppliedStep {
        settings: Some(Arc::new(record)),
        ..AppliedStep::blank(store.applied())
    });
    store.persist()?;
    Ok(store.clear_inherited_take_over()?)
}
