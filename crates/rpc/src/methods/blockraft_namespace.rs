//! The server of the `blockraft` namespace.

use super::{
    method_metadata::{LOCAL_READ, MEMBER_INFO, PoolReadCondition, RpcMethodProperties},
    params::{self, FromParams},
    registry::{MethodRegistry, RpcCallback},
};
use crate::{context::RpcApi, error::RpcResult, response::CallResponse};
use alloy_primitives::B256;
use blockraft_api::{
    AuditedBlockDifference, BlockraftApiServer, ClusterReport, NodeStatus, Quantity, TxStatus,
    TxTimeline, async_trait,
};
use blockraft_primitives::{ClusterVersion, StoredClusterSettings};
use futures::{FutureExt, future::ready};
use jsonrpsee::{
    ConnectionId, MethodCallback, Methods,
    types::{ErrorObjectOwned, Params},
};
use std::sync::Arc;

/// Registers the `blockraft_` methods. The generated server accepts surplus parameters and does not
/// name an invalid one, so geth's checks run first.
pub(crate) fn register(module: &mut MethodRegistry) {
    let status =
        RpcMethodProperties { pool_read_condition: PoolReadCondition::IfUnknownHash, ..LOCAL_READ };
    add_with_param_check::<()>(module, "blockraft_status", MEMBER_INFO);
    add_with_param_check::<(Option<Quantity>,)>(module, "blockraft_clusterReport", MEMBER_INFO);
    add_with_param_check::<(B256,)>(module, "blockraft_txStatus", status);
    add_with_param_check::<(B256,)>(module, "blockraft_txTimeline", LOCAL_READ);
    add_with_param_check::<(B256,)>(module, "blockraft_txTimelines", LOCAL_READ);
    add_with_param_check::<()>(module, "blockraft_settings", LOCAL_READ);
    add_with_param_check::<()>(module, "blockraft_evidence", MEMBER_INFO);
}

fn check_params<P: FromParams>(params: &Params<'_>) -> RpcResult<()> {
    params::parse_strict::<P>(params).map(drop)
}

fn add_with_param_check<P: FromParams>(
    module: &mut MethodRegistry,
    name: &'static str,
    declaration: RpcMethodProperties,
) {
    let check: fn(&Params<'_>) -> RpcResult<()> = check_params::<P>;
    module.add_callback::<P>(name, declaration, move |services| {
        callback_with_param_check(services.api(), name, check)
    });
}

/// Wraps a method of jsonrpsee's generated server with a check of its parameters.
fn callback_with_param_check(
    api: &Arc<RpcApi>,
    name: &str,
    check: fn(&Params<'_>) -> RpcResult<()>,
) -> RpcCallback {
    let server: Methods = BlockraftNamespace(api.clone()).into_rpc().into();
    let method = server.method(name).expect("the trait has this method").clone();
    RpcCallback::Async(Arc::new(move |id, params, bytes_max, extensions| {
        // The generated decoding takes `[ ]` for a malformed parameter.
        let is_empty =
            params.as_str().is_some_and(|json| json.trim_matches(['[', ']']).trim().is_empty());
        match (check(&params), &method) {
            (Err(error), _) => ready(CallResponse::error(id, error)).boxed(),
            (Ok(()), MethodCallback::Sync(call)) => {
                ready(call(id, params, bytes_max, extensions).into()).boxed()
            }
            (Ok(()), MethodCallback::Async(call)) => {
                let params = if is_empty { Params::new(None) } else { params };
                call(id, params, ConnectionId::default(), bytes_max, extensions)
                    .map(CallResponse::from)
                    .boxed()
            }
            (Ok(()), _) => unreachable!("the trait has no subscriptions"),
        }
    }))
}

struct BlockraftNamespace(Arc<RpcApi>);

#[async_trait]
impl BlockraftApiServer for BlockraftNamespace {
    fn status(&self) -> Result<NodeStatus, ErrorObjectOwned> {
        let head = self.0.store.head();
        let (pool_pending, pool_queued) = self.0.pool.read().executable_and_queued_counts();
        Ok(NodeStatus {
            cluster: self.0.cluster_status(),
            block_number: head.number,
            block_hash: head.hash(),
            pool_pending: pool_pending as u64,
            pool_queued: pool_queued as u64,
            client_version: self.0.client_version.clone(),
            upstream_failure: self.0.fork_backend().and_then(|base| base.last_fetch_error()),
            retired_generations: self.0.store.retirement().retired_generation_names(),
        })
    }

    async fn cluster_report(
        &self,
        after: Option<Quantity>,
    ) -> Result<ClusterReport, ErrorObjectOwned> {
        Ok(self.0.backend.cluster_report().await.with_blocks_after(after.unwrap_or_default().0))
    }

    async fn tx_status(&self, hash: B256) -> Result<TxStatus, ErrorObjectOwned> {
        let api = self.0.clone();
        Ok(self
            .0
            .workers
            .run_read(move || api.store.read_with_stable_head(|| api.tx_status(&hash)))
            .await?)
    }

    async fn tx_timeline(&self, hash: B256) -> Result<Option<TxTimeline>, ErrorObjectOwned> {
        let api = self.0.clone();
        let read = move || Ok(api.store.read_with_stable_head(|| api.backend.tx_timeline(hash))?);
        Ok(self.0.workers.run_read(read).await?)
    }

    async fn tx_timelines(&self, hash: B256) -> Result<Vec<TxTimeline>, ErrorObjectOwned> {
        Ok(self.0.backend.collect_tx_timelines(hash).await)
    }

    fn settings(&self) -> Result<StoredClusterSettings, ErrorObjectOwned> {
        let record = self.0.store.settings().stored_form().clone();
        // Followers of the previous release cannot parse a later version, and no follower uses it.
        let version = record.version.min(ClusterVersion::OLDEST_SUPPORTED);
        // The allowlists and the keys are not public. A follower finds the rules of foreign blocks
        // itself, and has its own log.
        Ok(StoredClusterSettings {
            allowlists: Default::default(),
            foreign: Default::default(),
            leaderships: Default::default(),
            instance_id: None,
            key_table: Default::default(),
            version,
            ..record
        })
    }

    fn evidence(&self) -> Result<Vec<AuditedBlockDifference>, ErrorObjectOwned> {
        Ok(self.0.backend.execution_evidence())
    }
}
