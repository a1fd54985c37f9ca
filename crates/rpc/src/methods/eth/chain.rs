//! What chain this is and how far it is.

use crate::{methods::registry::Registry, pages::health::SyncProgress};
use alloy_primitives::U64;
use serde_json::json;

pub(crate) fn register(registry: &mut Registry) {
    registry.quick("eth_chainId", 0, |api, _| Ok(U64::from(api.spec().chain_id)));
    registry.quick("eth_blockNumber", 0, |api, _| Ok(U64::from(api.store.settled_head_number())));
    registry.quick("eth_syncing", 0, |api, _| {
        Ok(SyncProgress::of(api).map_or_else(|| json!(false), |progress| json!(progress)))
    });
    // Clients keep their keys, except for those of a development chain.
    registry.quick("eth_accounts", 0, |api, _| Ok(api.accounts()));
    registry.quick("eth_coinbase", 0, |api, _| Ok(api.next_options().fee_recipient));
    // Libraries that read `false` never wait for a receipt.
    registry.quick("eth_mining", 0, |api, _| {
        Ok(!api.store.genesis().options.engine && api.cluster.borrow().leader.is_some())
    });
    // eth/68, the last version of the wire protocol that has receipts and headers as here.
    registry.quick("eth_protocolVersion", 0, |_, _| Ok(U64::from(68)));
}
