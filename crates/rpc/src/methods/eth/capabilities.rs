//! `eth_capabilities`: describes the data that this node can serve, for request routers.

use crate::{
    context::RpcApi,
    error::RpcResult,
    methods::{
        method_metadata::LOCAL_READ,
        registry::{MethodRegistry, RpcMethodThreadPolicy},
    },
};
use alloy_primitives::{B256, U64};
use serde::Serialize;

pub(crate) fn register(module: &mut MethodRegistry) {
    module.add(RpcMethodThreadPolicy::Inline, "eth_capabilities", LOCAL_READ, |api, ()| {
        eth_capabilities(api)
    });
}

#[derive(Debug, Serialize)]
struct EthCapabilitiesResponse {
    head: HeadNumberAndHash,
    state: ResourceAvailability,
    tx: ResourceAvailability,
    logs: ResourceAvailability,
    receipts: ResourceAvailability,
    blocks: ResourceAvailability,
    stateproofs: ResourceAvailability,
}

#[derive(Debug, Serialize)]
struct HeadNumberAndHash {
    number: U64,
    hash: B256,
}

#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct ResourceAvailability {
    disabled: bool,
    oldest_block: U64,
    #[serde(skip_serializing_if = "Option::is_none")]
    delete_strategy: Option<DeleteStrategy>,
}

#[derive(Clone, Copy, Debug, Serialize)]
#[serde(tag = "type", rename_all = "camelCase", rename_all_fields = "camelCase")]
enum DeleteStrategy {
    /// Data is deleted once it is `retention_blocks` blocks old.
    Window { retention_blocks: U64 },
}

/// Returns the available history of each kind of data, for `eth_capabilities`. The operator sets
/// the retention of states and of blocks separately.
fn eth_capabilities(api: &RpcApi) -> RpcResult<EthCapabilitiesResponse> {
    let resource = |oldest: u64, retention: u64| ResourceAvailability {
        disabled: false,
        oldest_block: U64::from(oldest),
        delete_strategy: (retention != u64::MAX)
            .then(|| DeleteStrategy::Window { retention_blocks: U64::from(retention) }),
    };
    let head = api.store.head();
    let blocks = resource(api.store.first_available_block()?, api.store.retained_block_count());
    let loaded = api.store.development_state().loaded_blocks.as_slice().last().copied();
    let oldest_state = api.store.oldest_state_block().max(loaded.map_or(0, |range| range.last));
    let state = resource(oldest_state, api.store.state_retention_blocks());
    Ok(EthCapabilitiesResponse {
        head: HeadNumberAndHash { number: U64::from(head.number), hash: head.hash() },
        state,
        tx: blocks,
        logs: blocks,
        receipts: blocks,
        blocks,
        stateproofs: state,
    })
}
