//! Tests what clients may do with and without the key of `--test-key`.

mod guarded_methods;

use super::harness::{ALICE, BOB, ProxiedUpstream, start_node};
use crate::{cluster::harness::signed_transfer, test_node::NodeClient};
use alloy_consensus::{SignableTransaction, TxEip1559, TxEnvelope};
use alloy_eips::Encodable2718;
use alloy_primitives::{Address, Bytes};
use blockraft_primitives::{impersonated_signature, limits::FORK_UNAUTHENTICATED_CALL_BURST_MAX};
use jsonrpsee::{core::client::ClientT, rpc_params, ws_client::WsClientBuilder};
use serde_json::{Value, json};

const TEST_KEY: &str = "key-of-the-team";
const ALICE_PRIVATE_KEY: &str =
    "0xac0974bec39a17e36ba4a6b4d238ff944bacb478cbed5efcae784d7bf4f2ff80";

#[tokio::test(flavor = "multi_thread")]
async fn unauthenticated_client_can_read_and_send_signed_transactions() {
    let folder = tempfile::tempdir().unwrap();
    let unauthenticated = start_node(&folder, &format!("dev --test-key {TEST_KEY}"));
    let by_path =
        NodeClient { rpc: unauthenticated.with_path(TEST_KEY), port: unauthenticated.port };
    let by_header =
        NodeClient { rpc: unauthenticated.with_token(TEST_KEY), port: unauthenticated.port };
    let with_wrong_key =
        NodeClient { rpc: unauthenticated.with_path("key-of-the-tea"), port: unauthenticated.port };
    let calls = [
        ("anvil_impersonateAccount", json!([BOB])),
        ("eth_sendTransaction", json!([{ "from": BOB, "to": ALICE }])),
        ("eth_sign", json!([ALICE, "0x00"])),
        ("evm_mine", json!([])),
    ];
    for (method, params) in calls {
        for client in [&*unauthenticated, &with_wrong_key] {
            assert!(
                client.try_call(method, params.clone()).unwrap_err().contains("test key"),
                "{method}"
            );
        }
        by_path.call(method, params.clone());
        by_header.call(method, params);
    }
    let head = unauthenticated.head_number();
    let batch = json!([{ "jsonrpc": "2.0", "method": "evm_mine" }, { "jsonrpc": "2.0", "id": 1, "method": "evm_mine" }]);
    unauthenticated.post(&batch.to_string()).unwrap();
    assert_eq!(unauthenticated.head_number(), head, "neither in a batch nor as a notification");
    for (path, is_served) in [("", false), (TEST_KEY, true)] {
        let socket = WsClientBuilder::default()
            .build(format!("ws://127.0.0.1:{}/{path}", unauthenticated.port))
            .await
            .unwrap();
        assert_eq!(socket.request::<Value, _>("evm_mine", rpc_params![]).await.is_ok(), is_served);
    }

    let fee = 10_000_000_000;
    let unsigned = TxEip1559 {
        chain_id: 1337,
        nonce: 2,
        gas_limit: 21_000,
        max_fee_per_gas: fee,
        to: Address::ZERO.into(),
        ..Default::default()
    };
    let impersonated_tx =
        TxEnvelope::from(unsigned.into_signed(impersonated_signature(BOB.parse().unwrap())));
    let params = json!([Bytes::from(impersonated_tx.encoded_2718())]);
    assert!(
        unauthenticated
            .try_call("eth_sendRawTransaction", params.clone())
            .unwrap_err()
            .contains("test key")
    );
    by_path.call("eth_sendRawTransaction", params);
    unauthenticated.call(
        "eth_sendRawTransaction",
        json!([signed_transfer(&ALICE_PRIVATE_KEY.parse().unwrap(), 0, Address::ZERO).1]),
    );
    unauthenticated.call("anvil_metadata", json!([]));
    assert!(!unauthenticated.output().contains(TEST_KEY));
}

#[test]
fn unauthenticated_clients_share_an_upstream_request_budget() {
    let upstream = ProxiedUpstream::start("anvil");
    // The contract reads as many slots as its first input word specifies.
    let reader = upstream.node.deploy("6000355b8054506001900380600357");
    let unauthenticated = start_node(
        &upstream.folder,
        &format!("dev --test-key {TEST_KEY} --fork-url {}", upstream.url),
    );
    let read = |client: &NodeClient, count: u32| {
        client.try_call("eth_call", json!([{ "to": reader, "data": format!("0x{count:064x}") }]))
    };
    read(&unauthenticated, 10).unwrap();
    let over_budget_count = 2 * FORK_UNAUTHENTICATED_CALL_BURST_MAX;
    assert!(read(&unauthenticated, over_budget_count).unwrap_err().contains("used up their quota"));
    read(&unauthenticated, 10).unwrap();
    read(
        &NodeClient { rpc: unauthenticated.with_path(TEST_KEY), port: unauthenticated.port },
        over_budget_count,
    )
    .unwrap();
    read(&unauthenticated, over_budget_count).unwrap();
}
