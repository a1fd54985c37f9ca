//! Limits the depth of a revert to what a majority of the voters can apply, and to blocks that can
//! be built on.

use blockraft_cluster::health::{StateHistoryRange, query_majority_history};
use blockraft_pipeline::peers::PeerClient;
use blockraft_primitives::{DevelopmentCommand, limits::DEVELOPMENT_UNWOUND_BLOCK_COUNT_MAX};
use blockraft_storage::Store;

/// Adds the oldest allowed block to a command that unwinds, so that the entry is accepted or
/// rejected by every member alike. Returns `None` if no majority responds.
pub(super) async fn with_unwind_limit(
    store: &Store,
    peers: &PeerClient,
    command: DevelopmentCommand,
) -> Option<DevelopmentCommand> {
    if !command.unwinds_blocks() {
        return Some(command);
    }
    let mut local = StateHistoryRange::from_store(store);
    local.oldest = local.oldest.max(oldest_valid_parent(store));
    let wanted = local.oldest_guaranteed_block(store.head_number());
    let majority = query_majority_history(store, peers, wanted).await?;
    let blocks = local.blocks.min(majority.blocks);
    let oldest = local.oldest.max(majority.oldest);
    Some(if blocks < DEVELOPMENT_UNWOUND_BLOCK_COUNT_MAX || oldest > 0 {
        DevelopmentCommand::WithHistory { blocks, oldest, command: Box::new(command) }
    } else {
        command
    })
}

/// Returns the oldest block whose child would have a valid header. Shanghai begins at a time and
/// needs London, which begins at a height, so a chain that has reached both must not return below
/// that height.
fn oldest_valid_parent(store: &Store) -> u64 {
    let settings = store.settings();
    let head = store.head_arc();
    let config = settings.spec().config();
    let time = head.timestamp.max(settings.earliest_upgrade_timestamp(head.number + 1));
    let has_shanghai = config.shanghai_time.is_some_and(|start| start <= time);
    config.london_block.filter(|_| has_shanghai).map_or(0, |london| london.saturating_sub(1))
}
