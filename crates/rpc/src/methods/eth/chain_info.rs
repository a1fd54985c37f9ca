//! Methods for the chain id, the head's number, the sync status and other basic facts about the
//! node.

use crate::{
    context::RpcApi,
    methods::{
        method_metadata::{CHAIN_ID_READ, CHAIN_READ, LOCAL_READ, MEMBER_INFO},
        registry::{MethodRegistry, RpcMethodThreadPolicy},
    },
};
use alloy_primitives::U64;
use blockraft_api::SyncBlockRange;
use serde::Serialize;
use serde_json::json;

pub(crate) fn register(module: &mut MethodRegistry) {
    module.add(RpcMethodThreadPolicy::Inline, "eth_chainId", CHAIN_ID_READ, |api, ()| {
        Ok(U64::from(api.chain_spec().chain_id))
    });
    module.add(RpcMethodThreadPolicy::Inline, "eth_blockNumber", CHAIN_READ, |api, ()| {
        Ok(U64::from(api.store.stable_head_number()))
    });
    module.add(RpcMethodThreadPolicy::Inline, "eth_syncing", MEMBER_INFO, |api, ()| {
        Ok(SyncProgress::current(api).map_or_else(|| json!(false), |progress| json!(progress)))
    });
    // Clients hold their own keys, except for the accounts of a development chain.
    module.add(RpcMethodThreadPolicy::Inline, "eth_accounts", MEMBER_INFO, |api, ()| {
        Ok(api.accounts())
    });
    module.add(RpcMethodThreadPolicy::Inline, "eth_coinbase", LOCAL_READ, |api, ()| {
        Ok(api.next_block_options().fee_recipient)
    });
    // Libraries that read `false` never wait for a receipt.
    module.add(RpcMethodThreadPolicy::Inline, "eth_mining", LOCAL_READ, |api, ()| {
        let is_driven =
            api.store.genesis().options.engine || api.backend.follow_backend().is_some();
        Ok(!is_driven && api.cluster_status.borrow().leader.is_some())
    });
    // eth/68, the last version of the wire protocol whose receipts and headers match this node's.
    module.add(RpcMethodThreadPolicy::Inline, "eth_protocolVersion", MEMBER_INFO, |_, ()| {
        Ok(U64::from(68))
    });
}

/// The result of `eth_syncing` while this node may lack blocks.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SyncProgress {
    starting_block: U64,
    current_block: U64,
    highest_block: U64,
}

impl SyncProgress {
    /// Returns the sync progress, or `None` if the node has caught up with its leader, and with the
    /// chain that it follows.
    pub(crate) fn current(api: &RpcApi) -> Option<Self> {
        let current = api.store.head_number();
        let cluster = api.cluster_status();
        let upstream = cluster.follow.filter(|follow| follow.highest_block > current);
        let upstream = upstream.map(|follow| SyncBlockRange {
            starting_block: follow.starting_block.min(current),
            highest_block: follow.highest_block,
        });
        upstream.or(cluster.syncing).map(|syncing| Self {
            starting_block: U64::from(syncing.starting_block),
            current_block: U64::from(current),
            highest_block: U64::from(syncing.highest_block.max(current)),
        })
    }
}
