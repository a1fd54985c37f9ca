//! The `admin_` methods in geth's format, and `debug_chainConfig`: this node, its peers and its
//! chain's configuration.

use crate::{
    context::RpcApi,
    methods::{
        method_metadata::{LOCAL_READ, MEMBER_INFO},
        registry::{MethodRegistry, RpcMethodThreadPolicy},
    },
};
use blockraft_api::MemberStatus;
use serde_json::{Value, json};

pub(crate) fn register(module: &mut MethodRegistry) {
    module.add(RpcMethodThreadPolicy::Inline, "admin_nodeInfo", MEMBER_INFO, |api, ()| {
        Ok(node_info(api))
    });
    module.add(RpcMethodThreadPolicy::Inline, "admin_peers", MEMBER_INFO, |api, ()| {
        Ok(peer_infos(api))
    });
    module.add(RpcMethodThreadPolicy::Inline, "debug_chainConfig", LOCAL_READ, |api, ()| {
        Ok(api.chain_spec().config().clone())
    });
}

/// Returns the result of `admin_nodeInfo`. There is no peer-to-peer network, hence no `enode` and
/// no discovery port.
fn node_info(api: &RpcApi) -> Value {
    let cluster = api.cluster_status.borrow();
    let local_member = cluster.members.iter().find(|member| member.id == cluster.node_id);
    let listen_addr = local_member.map_or("", |member| &member.raft_addr);
    let (ip, port) = listen_addr.rsplit_once(':').unwrap_or((listen_addr, "0"));
    let head = api.store.head();
    let genesis = api.store.genesis();
    json!({
        "id": cluster.node_id.to_string(),
        "name": api.client_version,
        "enode": "",
        "ip": ip,
        "ports": { "discovery": 0, "listener": port.parse::<u16>().unwrap_or(0) },
        "listenAddr": listen_addr,
        "protocols": { "eth": {
            "network": genesis.spec.chain_id,
            "genesis": genesis.hash(),
            "config": api.chain_spec().config(),
            "head": head.hash(),
        } },
    })
}

/// Returns the result of `admin_peers`: the other members of the cluster.
fn peer_infos(api: &RpcApi) -> Vec<Value> {
    let cluster = api.cluster_status.borrow();
    let peer = |member: &MemberStatus| {
        json!({
            "id": member.id.to_string(),
            "name": format!("node {}", member.id),
            "enode": "",
            "caps": ["blockraft"],
            "network": { "remoteAddress": member.raft_addr, "trusted": true, "static": true },
            "protocols": {},
        })
    };
    cluster.members.iter().filter(|member| member.id != cluster.node_id).map(peer).collect()
}
