//! The test key guards every method that is not listed as public, in every mode and over every
//! transport.

use crate::{
    cluster::harness::{Devnet, blockraft_command, reserve_ports},
    fork::harness::{start_node, try_start_node},
    test_node::NodeClient,
};
use blockraft_test_support::NodeProcess;
use jsonrpsee::{core::client::ClientT, ws_client::WsClientBuilder};
use serde_json::{Value, json};
use std::{collections::BTreeSet, fs, path::Path};

const TEST_KEY: &str = "key-of-the-team";

/// Methods that need no test key, in addition to those of `rpc-spec/openrpc.json`, which every node
/// serves.
const EXTRA_PUBLIC_METHODS: &[&str] = &[
    "anvil_getAutomine",
    "anvil_getBlobByHash",
    "anvil_getBlobsByTransactionHash",
    "anvil_getGenesisTime",
    "anvil_getIntervalMining",
    "anvil_getLastBlockWallTime",
    "anvil_metadata",
    "anvil_nodeInfo",
    "blockraft_access",
    "blockraft_addressBook",
    "blockraft_contractNames",
    "blockraft_requestFunds",
    "debug_accountInfoAt",
    "debug_dbGet",
    "debug_freeOSMemory",
    "debug_getRawTransactions",
    "eth_callBundle",
    "eth_getBlockAccessListByBlockHash",
    "eth_getBlockAccessListByBlockNumber",
    "eth_getBlockAccessListRaw",
    "eth_hashrate",
    "eth_networkId",
    "eth_protocolVersion",
    "eth_sendRawTransactionConditional",
    "evm_getLatest",
    "hardhat_getAutomine",
    "hardhat_getIntervalMining",
    "hardhat_metadata",
    "trace_blockOpcodeGas",
    "trace_transactionOpcodeGas",
];

/// Adds to `names` every string literal in the sources below `path` that looks like an RPC method
/// name.
fn collect_method_names(path: &Path, names: &mut BTreeSet<String>) {
    if path.is_dir() {
        let entries = fs::read_dir(path).unwrap();
        return entries.for_each(|entry| collect_method_names(&entry.unwrap().path(), names));
    }
    let is_name = |text: &&str| {
        text.contains('_') && text.bytes().all(|c| c == b'_' || c.is_ascii_alphanumeric())
    };
    names.extend(fs::read_to_string(path).unwrap().split('"').filter(is_name).map(str::to_owned));
}

/// Calls every method with too many parameters, so that none has an effect, and checks which ones
/// require the test key.
async fn assert_only_public_methods_are_open(unauthenticated: &NodeClient) {
    let mut names = BTreeSet::new();
    for sources in ["../../crates/rpc/src", "../../crates/rpc-dev/src"] {
        collect_method_names(&Path::new(env!("CARGO_MANIFEST_DIR")).join(sources), &mut names);
    }
    let document = unauthenticated.call("rpc.discover", json!([]));
    let documented = document["methods"].as_array().unwrap().iter();
    let public: BTreeSet<&str> = documented
        .map(|method| method["name"].as_str().unwrap())
        .chain(EXTRA_PUBLIC_METHODS.to_vec())
        .collect();
    let params = vec![Value::Null; 7];
    let call = |name| json!({ "jsonrpc": "2.0", "id": 1, "method": name, "params": params });
    let batch: Value = names.iter().map(call).collect();
    let authenticated = unauthenticated.with_path(TEST_KEY);
    let [with_key, without_key] = [&authenticated, &unauthenticated.rpc]
        .map(|client| client.post(&batch.to_string()).unwrap());
    let url = format!("ws://127.0.0.1:{}", unauthenticated.port);
    let socket = WsClientBuilder::default().build(url).await.unwrap();
    let mut guarded_count = 0;
    for (index, name) in names.iter().enumerate() {
        if with_key[index]["error"]["code"] == -32601 {
            continue;
        }
        assert!(!with_key[index].to_string().contains("test key"), "{name} with the key");
        let responses = [
            without_key[index].to_string(),
            unauthenticated.post(&call(name).to_string()).unwrap().to_string(),
            format!("{:?}", socket.request::<Value, _>(name, params.clone()).await),
        ];
        let is_guarded = !public.contains(name.as_str());
        assert_eq!(responses.map(|text| text.contains("test key")), [is_guarded; 3], "{name}");
        guarded_count += usize::from(is_guarded);
    }
    assert!(guarded_count > 90, "only {guarded_count} guarded methods were found");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_public_methods_are_served_without_the_access_key() {
    let folder = tempfile::tempdir().unwrap();
    let mut genesis: Value =
        serde_json::from_str(include_str!("../../../../../../genesis/dev.json")).unwrap();
    genesis["config"]["blockraft"] = json!({ "development": true, "dialect": { "anvil": {} } });
    fs::write(folder.path().join("anvil.json"), genesis.to_string()).unwrap();
    let upstream = start_node(&folder, "anvil");
    let fork = format!("--fork-url http://127.0.0.1:{}", upstream.port);
    for flags in ["", "--genesis anvil.json", &fork] {
        assert_only_public_methods_are_open(&start_node(
            &folder,
            &format!("dev --test-key {TEST_KEY} {flags}"),
        ))
        .await;
    }
    let cluster = Devnet::start(&folder.path().join("cluster"), &["--test-key", TEST_KEY]);
    let port = cluster.nodes[1].url.rsplit(':').next().unwrap().parse().unwrap();
    assert_only_public_methods_are_open(&NodeClient::new(port)).await;
}

#[test]
fn empty_access_key_fails_as_a_flag_and_warns_as_an_env_variable() {
    let folder = tempfile::tempdir().unwrap();
    for command in ["dev", "devnet"] {
        let refusal = try_start_node(&folder, &format!("{command} --test-key=")).err();
        assert!(refusal.is_some_and(|text| text.contains("a test key must have")), "{command}");
    }
    let port = reserve_ports(1);
    let mut node = blockraft_command(&["dev", "--port", &port.to_string()]);
    node.env("BLOCKRAFT_TEST_KEY", "").env("TMPDIR", folder.path());
    let mut node = NodeProcess::spawn(&mut node);
    node.wait_for_rpc(port).call("evm_mine", json!([]));
    node.wait_until(|node| node.stderr().find("every client can call")).unwrap();
}
