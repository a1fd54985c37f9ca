//! `eth_capabilities`: describes the data that this node can serve, for request routers.

use crate::{
    context::api::Api,
    error::RpcResult,
    methods::{
        declaration::LOCAL_READ,
        module::{Module, Run},
    },
};
use alloy_primitives::{B256, U64};
use serde::Serialize;

pub(crate) fn register(module: &mut Module) {
    module.add(Run::Inline, "eth_capabilities", LOCAL_READ, |api, ()| capabilities(api));
}

#[derive(Debug, Serialize)]
struct Capabilities {
    head: Head,
    state: Resource,
    tx: Resource,
    logs: Resource,
    receipts: Resource,
    blocks: Resource,
    stateproofs: Resource,
}

#[derive(Debug, Serialize)]
struct Head {
    number: U64,
    hash: B256,
}

#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Resource {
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

/// Returns the available history of each resource. The operator sets the retention of states and of
/// blocks separately.
fn capabilities(api: &Api) -> RpcResult<Capabilities> {
    let resource = |oldest: u64, retention: u64| Resource {
        disabled: false,
        oldest_block: U64::from(oldest),
        delete_strategy: (retention != u64::MAX)
            .then(|| DeleteStrategy::Window { retention_blocks: U64::from(retention) }),
    };
    let head = api.store.head();
    let blocks = resource(api.store.first_block()?, api.store.blocks_kept());
    let state = resource(api.store.oldest_state(), api.store.history_blocks());
    Ok(Capabilities {
        head: Head { number: U64::from(head.number), hash: head.hash() },
        state,
        tx: blocks,
        logs: blocks,
        receipts: blocks,
        blocks,
        stateproofs: state,
    })
}
