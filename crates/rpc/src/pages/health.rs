//! Readiness: whether a balancer should send clients here, and why not. What `/readyz`, `eth_syncing` and
//! `blockraft_status` say comes from one [`ClusterStatus`](crate::ClusterStatus).

use crate::{Role, context::api::Api};
use alloy_primitives::U64;
use serde::Serialize;

/// The answer of `GET /readyz`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Health {
    pub(crate) ready: bool,
    /// What is wrong; empty when the node is ready.
    reasons: Vec<String>,
    node_id: u64,
    role: Role,
    term: u64,
    leader: Option<u64>,
    applied_lag: u64,
    block: u64,
}

pub(crate) fn check(api: &Api) -> Health {
    let cluster = api.cluster();
    let mut reasons = cluster.unready_reasons();
    if api.probes.is_stopping() {
        reasons.push("this node is stopping".to_owned());
    }
    Health {
        ready: reasons.is_empty(),
        reasons,
        node_id: cluster.node_id,
        role: cluster.role,
        term: cluster.term,
        leader: cluster.leader,
        applied_lag: cluster.applied_lag(),
        block: api.store.head_number(),
    }
}

/// What `eth_syncing` answers while this node may lack blocks.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SyncProgress {
    starting_block: U64,
    current_block: U64,
    highest_block: U64,
}

impl SyncProgress {
    /// `None` where the node has what its leader has.
    pub(crate) fn of(api: &Api) -> Option<Self> {
        let current = api.store.head_number();
        api.cluster().syncing.map(|syncing| Self {
            starting_block: U64::from(syncing.starting_block),
            current_block: U64::from(current),
            highest_block: U64::from(syncing.highest_block.max(current)),
        })
    }
}
