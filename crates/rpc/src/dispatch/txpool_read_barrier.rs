//! Lets a follower apply the admissions in its log before it serves a request that reads the pool.
//!
//! A leader does not announce the commit of an `Admit` entry until its next append or heartbeat.
//! Without this wait, a wallet behind a load balancer would get a stale `pending` nonce directly
//! after a send.

use super::method_routes::MethodRoutes;
use crate::{
    context::RpcApi,
    methods::{method_metadata::PoolReadCondition, params},
};
use alloy_primitives::B256;
use blockraft_rpc_transport::{
    idempotent_requests::may_name_pending_block, request_parser::ParsedRequest,
};
use jsonrpsee::{core::middleware::BatchEntry, types::Params};

/// Returns whether the request reads the pool, and this member's pool may lack an acknowledged
/// transaction. A member that is not ready may be cut off or far behind, so it does not wait.
pub(super) fn must_apply_pending_admissions(
    api: &RpcApi,
    routes: &MethodRoutes,
    request: &ParsedRequest<'_>,
) -> bool {
    api.backend.has_unapplied_entries()
        && request.entries().iter().flatten().any(|entry| reads_pool(api, routes, entry))
        && api.cluster_status.borrow().unready_reasons().is_empty()
}

fn reads_pool(api: &RpcApi, routes: &MethodRoutes, entry: &BatchEntry<'_>) -> bool {
    let Some(route) = routes.get(entry.method_name()) else { return false };
    let params = entry.params().map(|params| params.get());
    match route.declaration.pool_read_condition {
        PoolReadCondition::Never => false,
        PoolReadCondition::IfPendingBlock => may_name_pending_block(entry),
        PoolReadCondition::IfUnknownHash => params::parse_first(&Params::new(params))
            .is_ok_and(|hash| is_unknown_transaction(api, &hash)),
        PoolReadCondition::Always => true,
    }
}

/// Returns whether a transaction is neither pooled nor in a recent block. It consults only memory:
/// searching the stored blocks would cost more than the wait.
fn is_unknown_transaction(api: &RpcApi, hash: &B256) -> bool {
    let is_pooled = api.pool.read().get_by_hash(hash).is_some();
    !is_pooled && api.store.recent_transaction(hash).is_none()
}
