//! The `net`, `web3` and `rpc` namespaces.

use crate::methods::{
    method_metadata::{CHAIN_ID_READ, MEMBER_INFO},
    registry::{MethodRegistry, RpcMethodThreadPolicy},
};
use alloy_primitives::{Bytes, U64, keccak256};
use serde_json::value::RawValue;
use std::collections::BTreeMap;

/// The OpenRPC document that describes every method. It is served unchanged.
pub(crate) const OPENRPC_DOCUMENT: &str = include_str!("../../../../rpc-spec/openrpc.json");

/// The namespaces that `rpc_modules` lists, if they are served.
const NAMESPACES: [&str; 11] = [
    "admin",
    "blockraft",
    "debug",
    "erigon",
    "eth",
    "net",
    "ots",
    "rpc",
    "trace",
    "txpool",
    "web3",
];

pub(crate) fn register(module: &mut MethodRegistry) {
    module.add(RpcMethodThreadPolicy::Inline, "net_version", CHAIN_ID_READ, |api, ()| {
        Ok(api.chain_spec().chain_id.to_string())
    });
    module.add(RpcMethodThreadPolicy::Inline, "net_listening", MEMBER_INFO, |_, ()| Ok(true));
    // The other members of the cluster.
    module.add(RpcMethodThreadPolicy::Inline, "net_peerCount", MEMBER_INFO, |api, ()| {
        Ok(U64::from(api.cluster_status.borrow().members.len().saturating_sub(1)))
    });
    module.add(RpcMethodThreadPolicy::Inline, "web3_clientVersion", MEMBER_INFO, |api, ()| {
        Ok(api.client_version.clone())
    });
    module.add(RpcMethodThreadPolicy::Inline, "web3_sha3", MEMBER_INFO, |_, (data,): (Bytes,)| {
        Ok(keccak256(data))
    });
    module.add(RpcMethodThreadPolicy::Inline, "rpc_modules", MEMBER_INFO, |api, ()| {
        let served = NAMESPACES.into_iter().filter(|name| api.serves_namespace(name));
        Ok(served.map(|name| (name, "1.0")).collect::<BTreeMap<_, _>>())
    });
    module.add(RpcMethodThreadPolicy::Inline, "rpc.discover", MEMBER_INFO, |_, ()| {
        Ok(RawValue::from_string(OPENRPC_DOCUMENT.trim().to_owned())
            .expect("a test parses the document"))
    });
}
