//! Support for members of release 0.2.0 (aead74f).
//!
//! Their response to a probe does not say whether they lead, so they exchange
//! [`PeerRequest::Status`] with the leader for readiness. They also cannot reset a fork to another
//! block.

use crate::peers::{PeerClient, state_download};
use blockraft_api::ClusterStatus;
use blockraft_primitives::{NodeId, node_number_from_raft_id};
use blockraft_scheduler::{PeerNodeStatus, PeerRequest, PeerResponse};
use blockraft_storage::{Store, state_transfer};
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// How long a member may take to show that it supports the reset of a fork.
const FORK_RESET_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Features that release 0.2.0 has, separated by commas. Every member that is not refused has them.
pub(crate) const PREVIOUS_RELEASE_FEATURES: &str = "settings,fromBlock,gasLimit,blockTimeMs,emptyBlockTimeMs,minPriorityFee,feeRecipient,forks,\
    blobSchedule,shards,gasless,engine,development,txGasCap,codeSizeLimit,installContracts,homesteadBlock,eip150Block,\
    eip155Block,eip158Block,byzantiumBlock,constantinopleBlock,petersburgBlock,istanbulBlock,muirGlacierBlock,berlinBlock,\
    londonBlock,arrowGlacierBlock,grayGlacierBlock,shanghaiTime,cancunTime,pragueTime,osakaTime,bpo1Time,bpo2Time,bpo3Time,\
    bpo4Time,bpo5Time,amsterdamTime,cluster version V2";

/// Returns whether `leader` responds that a majority has confirmed its leadership.
pub(crate) async fn confirms_leadership(peers: &PeerClient, leader: NodeId) -> bool {
    let response = peers.request(leader, &PeerRequest::Status).await;
    matches!(response, Ok(PeerResponse::Status(status)) if status.leader == Some(node_number_from_raft_id(leader)))
}

/// Responds to [`PeerRequest::Status`] with this member's term, leader, applied index and head.
pub(crate) fn respond_to_status(store: &Store, cluster: &ClusterStatus) -> PeerResponse {
    // The head is read first, so that the applied index covers it.
    let head = store.head();
    let applied = store.applied_position().position;
    let cluster = cluster.still_valid_at(Instant::now(), head.number);
    PeerResponse::Status(PeerNodeStatus {
        node: store.identity().node_id,
        term: cluster.term,
        leader: cluster.leader,
        applied_index: applied.map_or(0, |position| position.index),
        head_number: head.number,
        head_hash: head.hash(),
    })
}

/// The error for a member that has not shown that it supports the reset of a fork.
#[derive(Debug, thiserror::Error)]
#[error(
    "node {} does not respond, or runs a release that cannot reset a fork to another block: start, upgrade or remove it first",
    node_number_from_raft_id(*.0)
)]
pub(crate) struct ForkResetUnsupported(NodeId);

/// Refuses to reset a fork to another block unless every member supports that. A member shows it by
/// serving its genesis, which release 0.2.0 does not. After the first reset no such member remains,
/// because that release cannot read the new genesis.
pub(crate) async fn check_fork_reset_supported(
    store: &Store,
    peers: &PeerClient,
) -> Result<(), ForkResetUnsupported> {
    if store.was_fork_reset() {
        return Ok(());
    }
    for member in peers.other_member_ids() {
        let genesis = state_download::fetch_transfer_part(
            &peers.transport,
            member,
            state_transfer::StateTransferRequest::Genesis,
        );
        if !matches!(timeout(FORK_RESET_CHECK_TIMEOUT, genesis).await, Ok(Ok(_))) {
            return Err(ForkResetUnsupported(member));
        }
    }
    Ok(())
}
