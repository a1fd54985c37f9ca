//! Determines how far a majority of the voters can unwind the chain.

use super::{probe::HealthProbe, retained_state_range::StateHistoryRange};
use blockraft_pipeline::peers::{PeerClient, fetch_transfer_part};
use blockraft_primitives::NodeId;
use blockraft_storage::{
    Store,
    state_transfer::{StateTransferPart, StateTransferRequest},
};
use futures::{StreamExt, stream::FuturesUnordered};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How long a voter may take to apply the entries that this member has applied.
const VOTER_CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval between probes of a voter that is behind.
const VOTER_CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long a voter may take to send the summary of its stored chain.
const VOTER_SUMMARY_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the range of states retained by enough other voters to form a majority with this member,
/// or `None` if too few respond. It returns as soon as that range includes block `wanted`.
pub async fn query_majority_history(
    store: &Store,
    peers: &PeerClient,
    wanted: u64,
) -> Option<StateHistoryRange> {
    let head = store.head_number();
    let index = store.applied_index().unwrap_or(0);
    let raft = peers.raft.status().borrow().clone();
    let voters: Vec<_> = raft.membership_view().voters().collect();
    let needed = voters.len() / 2 + usize::from(!voters.contains(&raft.id));
    let mut responses = FuturesUnordered::new();
    for id in voters {
        if id != raft.id {
            responses.push(query_voter_history(peers, id, index));
        }
    }
    let mut longest: Vec<StateHistoryRange> = Vec::new();
    while (longest.len() < needed
        || longest.last().is_some_and(|range| range.oldest_guaranteed_block(head) > wanted))
        && let Some(response) = responses.next().await
    {
        longest.extend(response);
        longest.sort_by_key(|range| range.oldest_guaranteed_block(head));
        longest.truncate(needed);
    }
    (longest.len() == needed).then(|| StateHistoryRange {
        blocks: longest.iter().map(|range| range.blocks).min().unwrap_or(u64::MAX),
        oldest: longest.iter().map(|range| range.oldest_guaranteed_block(head)).max().unwrap_or(0),
    })
}

/// Returns the range of states that a voter retains after the entry at `index`. Before that entry
/// its head may be higher, so it may still prune more.
async fn query_voter_history(
    peers: &PeerClient,
    id: NodeId,
    index: u64,
) -> Option<StateHistoryRange> {
    let probed = async {
        loop {
            let details = peers.request(id, &HealthProbe::default()).await.ok()?.details;
            if details.point.index >= index {
                return Some(details.history);
            }
            sleep(VOTER_CATCH_UP_POLL_INTERVAL).await;
        }
    };
    if let Ok(Some(history)) = timeout(VOTER_CATCH_UP_TIMEOUT, probed).await {
        return Some(history);
    }
    // The voter lags. This request suspends its pruning for a minute, so the response stays valid.
    match timeout(
        VOTER_SUMMARY_TIMEOUT,
        fetch_transfer_part(&peers.transport, id, StateTransferRequest::Summary),
    )
    .await
    {
        Ok(Ok(StateTransferPart::Summary(summary))) => {
            Some(StateHistoryRange { blocks: u64::MAX, oldest: summary.oldest_state })
        }
        _ => None,
    }
}
