//! Tests of the cluster address with members that are slow or cut off, and not dead.

use super::{
    ALICE, OPERATION_TIMEOUT, deadlines::post_json, expect_result, json_rpc_request,
    raw_post_request, send_raw_http, serving_member_id, start_forwarder, wait_until_ready,
    websockets::WebSocketClient,
};
use crate::cluster::harness::{
    Devnet, eventually, http_client_with_timeout, send_signal, signed_transfer,
};
use alloy_primitives::Address;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::watch,
};

/// The state of the link between the forwarder and a member.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum LinkState {
    Open,
    /// The member's probes report that it is not ready, as if it had lost its peers.
    Unready,
    /// Requests are held back, and delivered when the link opens again.
    Stalled,
}

/// Starts a relay to a member, and returns its address and its state.
pub(super) async fn start_link(member: &str) -> (String, watch::Sender<LinkState>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let member = member.replace("http://", "");
    let (state, receiver) = watch::channel(LinkState::Open);
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            tokio::spawn(relay(socket, member.clone(), receiver.clone()));
        }
    });
    (address, state)
}

async fn relay(
    mut client: TcpStream,
    member: String,
    mut state: watch::Receiver<LinkState>,
) -> Option<()> {
    let mut member = TcpStream::connect(member).await.ok()?;
    let mut request = vec![0; 65_536];
    let mut response = vec![0; 65_536];
    let mut is_probe = false;
    loop {
        tokio::select! {
            read = client.read(&mut request) => {
                let bytes = &request[..read.ok().filter(|count| *count > 0)?];
                is_probe = bytes.starts_with(b"GET /readyz");
                state.wait_for(|state| *state != LinkState::Stalled).await.ok()?;
                member.write_all(bytes).await.ok()?;
            }
            read = member.read(&mut response) => {
                let bytes = &mut response[..read.ok().filter(|count| *count > 0)?];
                if is_probe && *state.borrow() == LinkState::Unready && bytes.starts_with(b"HTTP/1.1 200") {
                    bytes[9..12].copy_from_slice(b"503");
                }
                client.write_all(bytes).await.ok()?;
            }
        }
    }
}

fn numbered_request(id: u64, method: &str, params: Value) -> Value {
    json!({ "jsonrpc": "2.0", "id": id, "method": method, "params": params })
}

#[tokio::test(flavor = "multi_thread")]
async fn late_copy_of_a_transaction_does_not_return_after_a_revert() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start(dir.path(), &["--block-time", "0"]);
    let (link, state) = start_link(&net.nodes[0].url).await;
    let url = start_forwarder(&[&link, &net.nodes[1].url, &net.nodes[2].url]).await;
    let cluster = http_client_with_timeout(&url, OPERATION_TIMEOUT);
    let mut socket = WebSocketClient::connect(&url, "/").await;
    let snapshot = socket.call("evm_snapshot", json!([])).await;
    assert_eq!(serving_member_id(&cluster).await, 1);

    state.send_replace(LinkState::Stalled);
    let transfers = [0, 1].map(|key| signed_transfer(&net.keys[key], 0, Address::ZERO));
    tokio::join!(
        expect_result(&cluster, "eth_sendRawTransaction", json!([transfers[0].1])),
        socket.call("eth_sendRawTransaction", json!([transfers[1].1])),
    );
    assert_eq!(expect_result(&cluster, "evm_revert", json!([snapshot])).await, true);
    state.send_replace(LinkState::Open);

    // The member has received the late copies before this transaction.
    wait_until_ready(&format!("http://{link}")).await;
    let direct = net.nodes[0].client();
    let (_, last) = signed_transfer(&net.keys[2], 0, Address::ZERO);
    expect_result(&direct, "eth_sendRawTransaction", json!([last])).await;
    for (hash, _) in transfers {
        let found = expect_result(&direct, "eth_getTransactionByHash", json!([hash])).await;
        assert_eq!(found, Value::Null);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn write_at_a_former_member_holds_only_the_later_writes_of_its_socket() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start(dir.path(), &["--block-time", "0"]);
    let (link, state) = start_link(&net.nodes[0].url).await;
    let url = start_forwarder(&[&link, &net.nodes[1].url, &net.nodes[2].url]).await;
    let cluster = http_client_with_timeout(&url, OPERATION_TIMEOUT);
    let mut socket = WebSocketClient::connect(&url, "/").await;
    let heads = socket.subscribe(json!(["newHeads"])).await;
    socket.call("evm_setAutomine", json!([false])).await;
    assert_eq!(serving_member_id(&cluster).await, 1);

    // The payment waits for a block, which only this test mines.
    let payment = json!([{ "from": ALICE, "to": ALICE }, 30_000]);
    socket.send(numbered_request(10, "eth_sendTransactionSync", payment)).await;
    eventually("the payment is in the pool", OPERATION_TIMEOUT, async || {
        let nonce = expect_result(&cluster, "eth_getTransactionCount", json!([ALICE, "pending"]));
        (nonce.await == "0x1").then_some(())
    })
    .await;
    state.send_replace(LinkState::Unready);
    eventually("another member", OPERATION_TIMEOUT, async || {
        (serving_member_id(&cluster).await != 1).then_some(())
    })
    .await;
    socket.send(numbered_request(11, "evm_mine", json!([]))).await;
    assert_ne!(socket.call("blockraft_status", json!([])).await["nodeId"], 1);
    assert_eq!(socket.call("eth_blockNumber", json!([])).await, "0x0");

    expect_result(&cluster, "evm_mine", json!([])).await;
    let receipt = socket.next_response().await;
    assert_eq!((&receipt["id"], &receipt["result"]["blockNumber"]), (&json!(10), &json!("0x1")));
    assert_eq!(socket.next_response().await["id"], 11);
    assert_eq!(socket.events_until(&heads, "number", &json!("0x2")).await.len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_wait_at_a_hanging_last_member_ends_and_reports_a_write_as_unknown() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start_nodes(1, dir.path(), &["--block-time", "0"], &[]);
    let (link, state) = start_link(&net.nodes[0].url).await;
    // Each forwarder has one connection to the member, on which its request is then lost.
    let urls = [start_forwarder(&[&link]).await, start_forwarder(&[&link]).await];
    let read = raw_post_request("", "", "eth_chainId", 0);
    for url in &urls {
        assert_eq!(send_raw_http(url, &read).await.unwrap().0, 200);
    }
    let mut socket = WebSocketClient::connect(&start_forwarder(&[&link]).await, "/").await;
    socket.call("eth_chainId", json!([])).await;

    state.send_replace(LinkState::Stalled);
    let (_, raw) = signed_transfer(&net.keys[0], 0, Address::ZERO);
    let send = json_rpc_request("eth_sendRawTransaction", json!([raw]));
    socket.send(send.clone()).await;
    let mine = raw_post_request("", "", "evm_mine", 0);
    let (read, mined, sent) = tokio::join!(
        send_raw_http(&urls[0], &read),
        send_raw_http(&urls[0], &mine),
        post_json(&urls[1], "", &send),
    );
    for (status, response) in [read.unwrap(), mined.unwrap()] {
        assert!(status == 503 && response.contains("no member of the cluster"), "{response}");
    }
    for response in [sent, socket.next_response().await] {
        let message = response["error"]["message"].as_str().unwrap();
        assert!(message.starts_with("outcome unknown"), "{message}");
    }
    assert_eq!(socket.receive().await.unwrap_err().code, 1013);
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_without_a_majority_fail_together_and_a_retry_has_an_unknown_outcome() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start(dir.path(), &["--block-time", "0"]);
    let last = net.nodes.iter().find(|node| node.id != net.leader).unwrap();
    for node in net.nodes.iter().filter(|node| node.id != last.id) {
        send_signal(node.pid, "KILL");
    }
    eventually("the member knows no leader", OPERATION_TIMEOUT, async || {
        let status = expect_result(&last.client(), "blockraft_status", json!([])).await;
        status["leader"].is_null().then_some(())
    })
    .await;

    let (_, raw) = signed_transfer(&net.keys[1], 0, Address::ZERO);
    let send = json_rpc_request("eth_sendRawTransaction", json!([raw]));
    let pay = json_rpc_request("eth_sendTransaction", json!([{ "from": ALICE, "to": ALICE }]));
    let retry = ("x-blockraft-retry: 1\r\n", &send);
    let calls = [retry, ("", &send)].into_iter().chain([("", &pay); 8]);
    let calls = calls.map(|(headers, request)| post_json(&last.url, headers, request));
    let responses = tokio::time::timeout(OPERATION_TIMEOUT, futures::future::join_all(calls)).await;
    let responses = responses.unwrap();
    let messages: Vec<_> =
        responses.iter().map(|it| it["error"]["message"].as_str().unwrap()).collect();
    assert!(messages[0].ends_with("send the same signed transaction again"), "{messages:?}");
    // Two of the other calls try to reach the leader. The rest only wait for the first payment.
    let refused_count = messages.iter().filter(|message| **message == "no leader").count();
    assert!(refused_count >= 7, "{messages:?}");
    let is_expected =
        |message: &&str| *message == "no leader" || message.contains("outcome unknown");
    assert!(messages.iter().all(is_expected), "{messages:?}");
}
