//! Tests connection timeouts, the limits on a WebSocket's messages, reads and subscriptions, and
//! the size limits of responses about one block.

use crate::{
    fixture::{
        SLOW_TX_HASH, TestNode, encode_raw, high_gas_call, start_node, start_node_with_config,
        transfer,
    },
    port_protection::{connect_tcp, open_websocket, request_chain_id},
};
use blockraft_primitives::limits::{
    RPC_LOGS_COUNT_MAX, RPC_REQUEST_BYTES_MAX, RPC_RESPONSE_BYTES_MAX, RPC_SUBSCRIPTION_COUNT_MAX,
    RPC_WEBSOCKET_MESSAGE_COUNT_MAX, RPC_WEBSOCKET_READ_COUNT_MAX,
};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream},
    time::{Instant, sleep, timeout},
};

/// The timeout that the tests configure in place of defaults of seconds or minutes.
const SHORT_TIMEOUT: Duration = Duration::from_millis(200);
/// The maximum time that a test waits. It is far below the default timeouts, and far above
/// [`SHORT_TIMEOUT`].
const TEST_TIMEOUT: Duration = Duration::from_secs(20);
const POST_REQUEST_HEAD: &str =
    "POST / HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n";

fn rpc_request(id: usize, method: &str, params: &Value) -> Value {
    json!({"jsonrpc": "2.0", "id": id, "method": method, "params": params})
}

fn slow_request(id: usize) -> Value {
    rpc_request(id, "blockraft_txTimelines", &json!([SLOW_TX_HASH]))
}

async fn wait_for_slow_calls(node: &TestNode, count: usize) {
    let mut calls = node.slow_call_count.subscribe();
    timeout(TEST_TIMEOUT, calls.wait_for(|now| *now >= count))
        .await
        .expect("they start")
        .expect("open");
}

/// Returns the header of a WebSocket text frame. Its mask of zeros leaves the payload unchanged.
fn text_frame_header(length: usize) -> Vec<u8> {
    [&[0x81, 0xff][..], &(length as u64).to_be_bytes(), &[0; 4]].concat()
}

async fn send_message(socket: &mut TcpStream, message: &Value) {
    let text = message.to_string();
    socket
        .write_all(&[text_frame_header(text.len()), text.into_bytes()].concat())
        .await
        .expect("send");
}

async fn receive_payload(socket: &mut TcpStream) -> Vec<u8> {
    let length = match socket.read_u16().await.expect("a frame") & 0x7f {
        126 => socket.read_u16().await.expect("a length").into(),
        127 => socket.read_u64().await.expect("a length"),
        length => length.into(),
    };
    let mut payload = vec![0; length as usize];
    socket.read_exact(&mut payload).await.expect("a payload");
    payload
}

async fn receive_message(socket: &mut TcpStream) -> Value {
    serde_json::from_slice(&timeout(TEST_TIMEOUT, receive_payload(socket)).await.expect("in time"))
        .expect("JSON")
}

#[tokio::test]
async fn an_idle_connection_is_closed() {
    let node = start_node_with_config(|config| config.timeouts.idle = SHORT_TIMEOUT).await;
    let started_at = Instant::now();
    let mut stream = connect_tcp(&node).await;
    assert!(request_chain_id(&mut stream).await.starts_with("HTTP/1.1 200"));
    assert_eq!(timeout(TEST_TIMEOUT, stream.read(&mut [0])).await.expect("closed").ok(), Some(0));
    assert!(started_at.elapsed() >= SHORT_TIMEOUT);
}

#[tokio::test]
async fn stalled_request_body_times_out() {
    let node = start_node_with_config(|config| config.timeouts.request_body = SHORT_TIMEOUT).await;
    let request = format!("{POST_REQUEST_HEAD}Content-Length: 9\r\n\r\n{{");
    let response = timeout(TEST_TIMEOUT, node.client.send_raw(&request)).await.expect("refused");
    let message = "timed out reading the request body: send the request again";
    let error = json!({"code": -32002, "message": message});
    assert_eq!((response.status, &response.json()["error"]), (408, &error));
}

#[tokio::test]
async fn a_client_that_does_not_read_is_disconnected() {
    let node = start_node_with_config(|config| config.timeouts.write_stall = SHORT_TIMEOUT).await;
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.set_recv_buffer_size(4096).expect("a small buffer");
    let mut stream = socket.connect(node.server.local_addr()).await.expect("connect");
    let body = rpc_request(1, "rpc.discover", &json!([])).to_string();
    let request = format!("{POST_REQUEST_HEAD}Content-Length: {}\r\n\r\n{body}", body.len());
    // Responses fill the sockets' buffers; writing fails once the server has closed.
    let pipeline = async {
        while stream.write_all(request.as_bytes()).await.is_ok() {
            sleep(Duration::from_millis(2)).await;
        }
    };
    timeout(TEST_TIMEOUT, pipeline).await.expect("disconnected");
}

#[tokio::test]
async fn timed_out_batch_returns_its_completed_results() {
    let node = start_node_with_config(|config| config.timeouts.batch = SHORT_TIMEOUT).await;
    let chain_id = |id| rpc_request(id, "eth_chainId", &json!([]));
    let batch = json!([chain_id(1), slow_request(2), chain_id(3)]).to_string();
    let timed_out = |id| json!({"jsonrpc": "2.0", "id": id, "error": {"code": -32002, "message": "request timed out"}});
    let expected =
        json!([{"jsonrpc": "2.0", "id": 1, "result": "0x539"}, timed_out(2), timed_out(3)]);
    assert_eq!(
        timeout(TEST_TIMEOUT, node.client.post(&batch)).await.expect("ended").json(),
        expected
    );
}

#[tokio::test]
async fn submission_that_outlasts_its_batch_gets_its_own_response() {
    let node =
        start_node_with_config(|config| config.timeouts.batch = Duration::from_secs(1)).await;
    let pooled = transfer(0, 1);
    let batch = json!([
        rpc_request(1, "eth_sendRawTransactionSync", &json!([encode_raw(&transfer(7, 1)), 1200])),
        rpc_request(2, "eth_sendRawTransaction", &json!([encode_raw(&pooled)])),
        rpc_request(3, "eth_chainId", &json!([])),
    ]);

    let responses = node.client.post(&batch.to_string()).await.json();
    assert_eq!(responses[0]["error"]["code"], 4);
    assert_eq!(responses[1]["result"], json!(pooled.tx_hash()));
    assert_eq!(responses[2]["error"]["message"], "request timed out");
}

#[tokio::test]
async fn websocket_with_too_many_in_flight_requests_is_paused() {
    let node = start_node().await;
    let mut socket = open_websocket(&node).await;
    for id in 1..RPC_WEBSOCKET_MESSAGE_COUNT_MAX {
        send_message(&mut socket, &slow_request(id)).await;
    }
    let chain_id = rpc_request(0, "eth_chainId", &json!([]));
    send_message(&mut socket, &chain_id).await;
    assert_eq!(receive_message(&mut socket).await["id"], 0, "one place was left");
    send_message(&mut socket, &slow_request(1)).await;
    wait_for_slow_calls(&node, RPC_WEBSOCKET_MESSAGE_COUNT_MAX).await;
    send_message(&mut socket, &chain_id).await;
    assert!(timeout(SHORT_TIMEOUT, socket.peek(&mut [0])).await.is_err(), "no place is left");
    node.slow_call_count.send_replace(0);
    for _ in 0..=RPC_WEBSOCKET_MESSAGE_COUNT_MAX {
        assert!(receive_message(&mut socket).await.get("result").is_some());
    }
}

#[tokio::test]
async fn websocket_concurrency_limit_applies_only_to_reads() {
    let node = start_node().await;
    let mut socket = open_websocket(&node).await;
    let read = rpc_request(1, "eth_getBlockByNumber", &json!(["0x0"]));
    // A message holds its read permit until its response is queued.
    for _ in 0..RPC_WEBSOCKET_READ_COUNT_MAX {
        send_message(&mut socket, &json!([read, slow_request(2)])).await;
    }
    wait_for_slow_calls(&node, RPC_WEBSOCKET_READ_COUNT_MAX).await;
    send_message(&mut socket, &read).await;
    send_message(&mut socket, &rpc_request(3, "eth_chainId", &json!([]))).await;
    assert_eq!(receive_message(&mut socket).await["id"], 3);
    assert!(timeout(SHORT_TIMEOUT, socket.peek(&mut [0])).await.is_err(), "the read waits");
    node.slow_call_count.send_replace(0);
    let mut single_count = 0;
    for _ in 0..=RPC_WEBSOCKET_READ_COUNT_MAX {
        single_count +=
            usize::from(receive_message(&mut socket).await["result"]["number"] == "0x0");
    }
    assert_eq!(single_count, 1);
}

#[tokio::test]
async fn a_connection_has_a_limited_number_of_subscriptions() {
    let node = start_node().await;
    let mut socket = open_websocket(&node).await;
    let subscribe = rpc_request(1, "eth_subscribe", &json!(["newHeads"]));
    let mut last = Value::Null;
    for _ in 0..RPC_SUBSCRIPTION_COUNT_MAX {
        send_message(&mut socket, &subscribe).await;
        last = receive_message(&mut socket).await["result"].take();
    }
    send_message(&mut socket, &subscribe).await;
    let error = json!({"code": -32006, "message": "too many subscriptions on the connection: at most 1024"});
    assert_eq!(receive_message(&mut socket).await["error"], error);
    send_message(&mut socket, &rpc_request(2, "eth_unsubscribe", &json!([last]))).await;
    assert_eq!(receive_message(&mut socket).await["result"], true);
    send_message(&mut socket, &subscribe).await;
    assert!(receive_message(&mut socket).await["result"].is_string());
}

#[tokio::test]
async fn a_message_that_is_too_long_closes_its_websocket_with_the_reason() {
    let node = start_node().await;
    let mut socket = open_websocket(&node).await;
    send_message(&mut socket, &slow_request(1)).await;
    socket.write_all(&text_frame_header(RPC_REQUEST_BYTES_MAX as usize + 1)).await.expect("send");
    let error = json!({"code": -32007, "message": "request is too big: more than 5242880 bytes"});
    assert_eq!(receive_message(&mut socket).await["error"], error);
    // The socket closes with code 1009, although a call is still running.
    assert_eq!(
        receive_payload(&mut socket).await,
        b"\x03\xf1the message exceeds the limit of 5242880 bytes"
    );
}

/// Bytecode that emits as many empty logs as its gas allows:
/// `do { log0(0, 0) } while (gas > 1024)`.
const LOG_EMITTER_CODE: &str = "0x5b5f5fa06104005a115f5700";

#[tokio::test]
async fn single_block_log_query_is_exempt_from_the_result_limit() {
    let node = start_node().await;
    let emitter = node.deploy(0, LOG_EMITTER_CODE);
    let calls: Vec<_> = (1..=6).map(|nonce| high_gas_call(nonce, emitter)).collect();
    let block = node.append_block(&calls);
    node.append_block(&[]);
    let count: usize = block.receipts.iter().map(|receipt| receipt.logs.len()).sum();
    assert!(count > RPC_LOGS_COUNT_MAX);

    let hint =
        |range| (-32602, format!("query exceeds max results 20000, retry with the range {range}"));
    assert_eq!(
        node.client.error_code_and_message("eth_getLogs", json!([{"fromBlock": "0x0"}])).await,
        hint("0-1")
    );
    assert_eq!(
        node.client.error_code_and_message("eth_getLogs", json!([{"fromBlock": "0x2"}])).await,
        hint("2-2")
    );
    let logs = rpc_request(1, "eth_getLogs", &json!([{"fromBlock": "0x2", "toBlock": "0x2"}]));
    let receipts = rpc_request(2, "eth_getBlockReceipts", &json!(["0x2"]));
    // In a batch the first call has its own limit, and the rest that of the batch.
    let refused = r#"{"code":-32003,"message":"response too large: more than 26214400 bytes"}}]"#;
    for (request, end) in
        [(receipts, "]}"), (json!([logs, rpc_request(2, "eth_chainId", &json!([]))]), refused)]
    {
        let body = node.client.post(&request.to_string()).await.body;
        assert!(body.len() > RPC_RESPONSE_BYTES_MAX as usize && body.ends_with(end));
        assert_eq!(body.matches("logIndex").count(), count);
    }
}
