//! Lets a follower apply the admissions in its log before it serves a request that reads the pool.
//!
//! A leader does not announce the commit of an `Admit` entry until its next append or heartbeat.
//! Without this wait, a wallet behind a load balancer would get a stale `pending` nonce directly
//! after a send.

use super::{parse::Parsed, routes::Routes};
use crate::{
    context::api::Api,
    methods::{declaration::PoolRead, params},
};
use alloy_primitives::B256;
use jsonrpsee::{core::middleware::BatchEntry, types::Params};

/// Returns whether the request reads the pool, and this member's pool may lack an acknowledged
/// transaction. A member that is not ready may be cut off or far behind, so it does not wait.
pub(super) fn must_catch_up(api: &Api, routes: &Routes, request: &Parsed<'_>) -> bool {
    api.backend.has_unapplied_entries()
        && request.entries().iter().flatten().any(|entry| reads_pool(api, routes, entry))
        && api.cluster.borrow().unready_reasons().is_empty()
}

fn reads_pool(api: &Api, routes: &Routes, entry: &BatchEntry<'_>) -> bool {
    let Some(route) = routes.get(entry.method_name()) else { return false };
    let params = entry.params().map(|params| params.get());
    match route.declaration.pool {
        PoolRead::Never => false,
        PoolRead::AtPending => params.is_some_and(|params| params.contains("\"pending\"")),
        PoolRead::UnknownHash => {
            params::first(&Params::new(params)).is_ok_and(|hash| is_unknown(api, &hash))
        }
        PoolRead::Always => true,
    }
}

/// Returns whether a transaction is neither pooled nor in a recent block. It consults only memory:
/// searching the stored blocks would cost more than the wait.
fn is_unknown(api: &Api, hash: &B256) -> bool {
    let is_pooled = api.pool.read().by_hash(hash).is_some();
    !is_pooled && api.store.recent_transaction(hash).is_none()
}
