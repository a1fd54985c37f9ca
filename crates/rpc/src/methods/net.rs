//! The `net`, `web3` and `rpc` namespaces.

use crate::methods::{
    method_metadata::{CHAIN_READ, LOCAL_READ},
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
    module.add(RpcMethodThreadPolicy::Inline, "net_version", CHAIN_READ, |api, ()| {
        Ok(api.chain_spec().chain_id.to_string())
    });
    module.add(RpcMethodThreadPolicy::Inline, "net_listening", LOCAL_READ, |_, ()| Ok(true));
    // The other members of the cluster.
    module.add(RpcMethodThreadPolicy::Inline, "net_peerCount", LOCAL_READ, |api, ()| {
        Ok(U64::from(api.cluster_status.borrow().members.len().saturating_sub(1)))
    });
    module.add(RpcMethodThreadPolicy::Inline, "web3_clientVersion", LOCAL_READ, |api, ()| {
        Ok(api.client_version.clone())
    });
    module.add(RpcMethodThreadPolicy::Inline, "web3_sha3", LOCAL_READ, |_, (data,): (Bytes,)| {
        Ok(keccak256(data))
    });
    module.add(RpcMethodThreadPolicy::Inline, "rpc_modules", LOCAL_READ, |api, ()| {
        let served = NAMESPACES.into_iter().filter(|name| api.serves_namespace(name));
        Ok(served.map(|name| (name, "1.0")).collect::<BTreeMap<_, _>>())
    });
    module.add(RpcMethodThreadPolicy::Inline, "rpc.discover", LOCAL_READ, |_, ()| {
        Ok(RawValue::from_string(OPENRPC_DOCUMENT.trim().to_owned())
            .expect("a test parses the document"))
    });
}
