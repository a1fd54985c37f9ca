//! Limits the depth of a revert to what a majority of the voters can apply, and to blocks that can be built on.

use crate::peers::{Peers, pull::fetch};
use blockraft_primitives::{DevelopmentCommand, limits::DEVELOPMENT_UNWOUND_BLOCK_COUNT_MAX};
use blockraft_storage::{
    Store,
    transfer::{Part, Request},
};
use futures::{StreamExt, stream::FuturesUnordered};
use std::time::Duration;
use tokio::time::timeout;

/// How long a voter may take to report its history.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Adds the oldest allowed block to a command that unwinds, so that the entry is accepted or refused by every member alike.
/// Returns `None` if no majority responds.
pub(super) async fn with_history(
    store: &Store,
    peers: &Peers,
    command: DevelopmentCommand,
) -> Option<DevelopmentCommand> {
    if !command.goes_back() {
        return Some(command);
    }
    let (blocks, own) = (store.history_blocks(), store.oldest_state().max(oldest_parent(store)));
    let wanted = own.max(store.head_number().saturating_sub(blocks));
    let oldest = own.max(oldest_state_of_majority(peers, wanted).await?);
    Some(match blocks < DEVELOPMENT_UNWOUND_BLOCK_COUNT_MAX || oldest > 0 {
        true => DevelopmentCommand::WithHistory { blocks, oldest, command: Box::new(command) },
        false => command,
    })
}

/// Returns the oldest block whose state enough other voters have to form a majority with this one. It returns as soon as that block
/// is `wanted` or an older one. The request suspends a voter's pruning, so the response holds until the entry arrives.
async fn oldest_state_of_majority(peers: &Peers, wanted: u64) -> Option<u64> {
    let raft = peers.raft.status().borrow().clone();
    let voters: Vec<_> =
        raft.members.iter().filter(|member| member.voter).map(|member| member.id).collect();
    let Some(last_needed) = (voters.len() / 2).checked_sub(1) else { return Some(0) };
    let mut responses = FuturesUnordered::new();
    for id in voters {
        if id != raft.id {
            responses
                .push(timeout(RESPONSE_TIMEOUT, fetch(&peers.transport, id, Request::Summary)));
        }
    }
    let mut oldest = Vec::new();
    while oldest.get(last_needed).is_none_or(|block| *block > wanted)
        && let Some(response) = responses.next().await
    {
        if let Ok(Ok(Part::Summary(summary))) = response {
            oldest.push(summary.oldest_state);
            oldest.sort_unstable();
        }
    }
    oldest.get(last_needed).copied()
}

/// Returns the oldest block whose child would have a valid header. Shanghai begins at a time and needs London, which begins at a
/// height, so a chain that has reached both must not return below that height.
fn oldest_parent(store: &Store) -> u64 {
    let (settings, head) = (store.settings(), store.shared_head());
    let config = settings.spec().config();
    let time = head.timestamp.max(settings.earliest_timestamp(head.number + 1));
    let has_shanghai = config.shanghai_time.is_some_and(|start| start <= time);
    config.london_block.filter(|_| has_shanghai).map_or(0, |london| london.saturating_sub(1))
}
