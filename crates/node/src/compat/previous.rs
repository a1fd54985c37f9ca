//! Support for members of release 0.2.0 (aead74f).
//!
//! Their response to a probe does not say whether they lead, so they exchange [`Request::Status`] with the leader for readiness.

use crate::peers::Peers;
use blockraft_api::ClusterStatus;
use blockraft_primitives::{NodeId, node_number};
use blockraft_protocol::{NodeStatus, Request, Response};
use blockraft_storage::Store;
use tokio::time::Instant;

/// Features that release 0.2.0 has, separated by commas. Every member that is not refused has them.
pub(crate) const FEATURES: &str = "settings,fromBlock,gasLimit,blockTimeMs,emptyBlockTimeMs,minPriorityFee,feeRecipient,forks,\
    blobSchedule,shards,gasless,engine,development,txGasCap,codeSizeLimit,installContracts,homesteadBlock,eip150Block,\
    eip155Block,eip158Block,byzantiumBlock,constantinopleBlock,petersburgBlock,istanbulBlock,muirGlacierBlock,berlinBlock,\
    londonBlock,arrowGlacierBlock,grayGlacierBlock,shanghaiTime,cancunTime,pragueTime,osakaTime,bpo1Time,bpo2Time,bpo3Time,\
    bpo4Time,bpo5Time,amsterdamTime,cluster version V2";

/// Returns the status of `leader`, if it responds and a majority has confirmed its leadership.
pub(crate) async fn leader_status(peers: &Peers, leader: NodeId) -> Option<NodeStatus> {
    match peers.ask(leader, &Request::Status).await.ok()? {
        Response::Status(status) if status.leader == Some(node_number(leader)) => Some(status),
        _ => None,
    }
}

/// Responds to [`Request::Status`].
pub(crate) fn respond_to_status(store: &Store, cluster: &ClusterStatus) -> Response {
    // The head is read first, so that the applied index covers it.
    let head = store.head();
    let applied = store.applied().position;
    let cluster = cluster.at(Instant::now(), head.number);
    Response::Status(NodeStatus {
        node: store.identity().node_id,
        term: cluster.term,
        leader: cluster.leader,
        applied_index: applied.map_or(0, |position| position.index),
        head_number: head.number,
        head_hash: head.hash(),
    })
}
