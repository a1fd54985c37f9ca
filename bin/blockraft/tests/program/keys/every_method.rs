//! Enumerates every method, subscription and page against every group, transport and entry point.

use super::harness::{OTHER_MACHINE, add_key, call_json, key_command, open_websocket, send};
use crate::cluster::harness::Devnet;
use blockraft_primitives::AccessGroup::{self, Fund, Inspect, Read, Send, Test, Trace};
use blockraft_rpc::RequiredAccess;
use blockraft_rpc_dev::declared_rpc_methods;
use jsonrpsee::core::client::ClientT;
use serde_json::{Value, json};
use std::{collections::BTreeMap, fs};

const SUBSCRIPTIONS: [(&str, AccessGroup); 5] = [
    ("newHeads", Read),
    ("logs", Read),
    ("transactionReceipts", Read),
    ("syncing", Read),
    ("newPendingTransactions", Inspect),
];

/// The pages that need no key. The root is the default probe of load balancers.
const PROBES: [&str; 3] = ["", "livez", "readyz"];

/// The pages, each with the group that it needs.
const PAGES: [(&str, Option<AccessGroup>); 7] = [
    ("", None),
    ("ui/main.js", None),
    ("ui/events", Some(Inspect)),
    ("metrics", Some(Inspect)),
    ("eth/v1/beacon/genesis", Some(Read)),
    ("livez", None),
    ("readyz", None),
];

fn required_access_by_method() -> BTreeMap<&'static str, RequiredAccess> {
    let mut methods = BTreeMap::new();
    for method in declared_rpc_methods() {
        let access = RequiredAccess::of_method(method.name, &method.declaration);
        methods
            .insert(method.name, access.unwrap_or_else(|| panic!("{} has no group", method.name)));
    }
    methods
}

#[test]
fn every_method_has_a_group() {
    let methods = required_access_by_method();
    for (name, group) in [
        ("eth_call", Read),
        ("hardhat_getAutomine", Read),
        ("blockraft_txStatus", Read),
        ("eth_sendRawTransactionSync", Send),
        ("debug_getRawBlock", Trace),
        ("ots_hasCode", Trace),
        ("blockraft_requestFunds", Fund),
        ("debug_setHead", Test),
        ("eth_sendTransaction", Test),
        ("personal_sign", Test),
        ("admin_peers", Inspect),
        ("blockraft_status", Inspect),
        ("eth_pendingTransactions", Inspect),
    ] {
        assert_eq!(methods[name], RequiredAccess::Group(group), "{name}");
    }
}

/// Asserts that a key of one group is refused exactly the other calls, over every transport.
async fn assert_only_group_is_served(url: &str, allowed: AccessGroup) {
    // With too many parameters, no call has an effect.
    let mut calls: Vec<_> = required_access_by_method()
        .into_iter()
        .filter(|(_, access)| *access != RequiredAccess::EngineToken)
        .map(|(name, access)| (name, vec![Value::Null; 7], access))
        .collect();
    for (kind, group) in SUBSCRIPTIONS {
        calls.push(("eth_subscribe", vec![json!(kind)], RequiredAccess::Group(group)));
    }

    let batch: Value =
        calls.iter().map(|(name, params, _)| call_json(name, json!(params))).collect();
    let batched: Vec<Value> =
        serde_json::from_str(&send("POST", url, "", &batch.to_string()).body).unwrap();
    let socket = open_websocket(url).await;
    for (index, (name, params, access)) in calls.into_iter().enumerate() {
        let responses = [
            send("POST", url, "", &batch[index].to_string()).body,
            batched[index].to_string(),
            format!("{:?}", socket.request::<Value, _>(name, params).await),
        ];
        let refusal = match access {
            RequiredAccess::Group(group) => format!("needs a key that allows `{}`", group.name()),
            RequiredAccess::AdminKey | RequiredAccess::EngineToken => "Unauthorized".to_owned(),
        };
        if let RequiredAccess::Group(group) = access
            && group != allowed
        {
            assert_eq!(batched[index]["error"]["data"], json!({ "group": group.name() }), "{name}");
        }
        for response in responses {
            let is_refused = access != RequiredAccess::Group(allowed);
            assert_eq!(response.contains(&refusal), is_refused, "{allowed:?} {name}: {response}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn key_gets_exactly_its_group_over_every_transport_at_members_and_the_cluster_address() {
    let dir = tempfile::tempdir().unwrap();
    // A chain with anvil's dialect and an admin key serves every method.
    let mut genesis: Value =
        serde_json::from_str(include_str!("../../../../../genesis/dev.json")).unwrap();
    genesis["config"]["blockraft"] = json!({ "development": true, "dialect": { "anvil": {} } });
    let file = dir.path().join("anvil.json");
    fs::write(&file, genesis.to_string()).unwrap();
    let root = dir.path().join("net");
    let flags = ["--genesis", file.to_str().unwrap(), "--admin-key", "the-admin-key", "-b", "0"];
    let net = Devnet::start_nodes(1, &root, &flags, &[]);
    let entry_points = [&net.nodes[0].url, net.cluster_url.as_ref().unwrap()];

    for group in AccessGroup::ALL {
        let secret = add_key(&root, &format!("{0} --allow {0}", group.name()));
        for url in entry_points {
            assert_only_group_is_served(&format!("{url}/{secret}"), group).await;
            for (page, needed) in PAGES {
                // The body of the event stream has no end.
                let method = if page == "ui/events" { "HEAD" } else { "GET" };
                let status =
                    send(method, &format!("{url}/{secret}/{page}"), OTHER_MACHINE, "").status;
                let expected = if needed.is_none_or(|needed| needed == group) { 200 } else { 403 };
                assert_eq!(status, expected, "{group:?} at {url}/{page}");
            }
        }
    }

    key_command(&root, "public --allow none").unwrap();
    for url in entry_points {
        for (page, _) in PAGES {
            let response = send("GET", &format!("{url}/{page}"), OTHER_MACHINE, "");
            let expected = if PROBES.contains(&page) { 200 } else { 401 };
            assert_eq!(response.status, expected, "{url}/{page}");
            let text = response.head + &response.body;
            assert!(!text.contains("127.0.0.1"), "{url}/{page}: {text}");
            assert!(!text.contains("<html"), "{url}/{page}");
        }
    }
}
