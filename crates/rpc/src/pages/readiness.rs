//! Readiness: whether a load balancer should send clients to this node, and if not, why. `/readyz`,
//! `eth_syncing` and `blockraft_status` all derive from one
//! [`ClusterStatus`](blockraft_api::ClusterStatus).

use crate::context::RpcApi;
use blockraft_api::{NodeRole, WriteStop};
use blockraft_rpc_transport::connection_draining::{DrainState, STOPPING_REASON};
use serde::Serialize;
use std::collections::BTreeSet;

/// The body of the `GET /readyz` response: whether the node is ready for clients, and if not, why.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ReadinessReport {
    pub(crate) ready: bool,
    /// Why the node is not ready; empty when the node is ready.
    reasons: Vec<String>,
    /// Why writes are stopped. A ready node still serves current reads.
    #[serde(skip_serializing_if = "Option::is_none")]
    write_stop: Option<WriteStop>,
    node_id: u64,
    role: NodeRole,
    term: u64,
    leader: Option<u64>,
    voters: BTreeSet<u64>,
    applied_lag: u64,
    block: u64,
}

pub(crate) fn check_readiness(api: &RpcApi, probes: &DrainState) -> ReadinessReport {
    let cluster = api.cluster_status();
    let mut reasons = cluster.unready_reasons();
    if probes.is_stopping() {
        reasons.push(STOPPING_REASON.to_owned());
    }
    ReadinessReport {
        ready: reasons.is_empty(),
        reasons,
        node_id: cluster.node_id,
        role: cluster.role,
        term: cluster.term,
        leader: cluster.leader,
        voters: cluster.voters(),
        applied_lag: cluster.applied_lag(),
        block: api.store.head_number(),
        write_stop: cluster.write_stop,
    }
}
