//! Starts development nodes, and an HTTP proxy that records and refuses requests to such a node and
//! rewrites its responses.

use crate::{
    cluster::harness::{blockraft_command, reserve_ports},
    test_node::{NodeClient, TestNode},
};
use alloy_primitives::{B256, U256};
use blockraft_test_support::NodeProcess;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::{
    io::{BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    sync::Arc,
    thread,
};
use tempfile::TempDir;

pub(super) use blockraft_test_support::wait_until;

pub(super) const ALICE: &str = "0xf39fd6e51aad88f6f4ce6ab8827279cfffb92266";
pub(super) const BOB: &str = "0x70997970c51812dc3a010c7d01b50e0d17dc79c8";
/// The path segment of the proxy's URL that imitates a provider's API key.
pub(super) const PROVIDER_KEY: &str = "s3cr3t-0f-the-provider";

/// Bytecode that stores the second input word in the slot given by the first, and emits a log.
pub(super) const STORE_CODE: &str = "60203560003555 60006000a0";
/// Constructor of the sum contract. It writes 1 into slots 1 to 200.
const SUM_INIT_CODE: &str = "60c85b6001815560019003806002575060198060196000396000f3";
/// Runtime code of the sum contract. It returns the sum of slots 1 to 200.
const SUM_RUNTIME_CODE: &str = "600060c85b80548201915060019003806004575060005260206000f3";

/// Starts `blockraft` with the arguments in `command_line`, using `folder` as working and home
/// directory. Returns the process's full output as the error if it fails to start. The process is
/// killed on drop.
pub(super) fn try_start_node(folder: &TempDir, command_line: &str) -> Result<TestNode, String> {
    let port = reserve_ports(1);
    let mut command = blockraft_command(&command_line.split_whitespace().collect::<Vec<_>>());
    command
        .args(["--port", &port.to_string()])
        .current_dir(folder)
        .env("HOME", folder.path())
        .env("TMPDIR", folder.path());
    let mut process = NodeProcess::spawn(&mut command);
    process.wait_until(|node| {
        ["Listening on", "Watch it"].iter().find_map(|words| node.stdout().find(words))
    })?;
    Ok(TestNode::new(process, port))
}

pub(super) fn start_node(folder: &TempDir, command_line: &str) -> TestNode {
    try_start_node(folder, command_line).unwrap_or_else(|output| panic!("{command_line}: {output}"))
}

impl NodeClient {
    /// Sends a transaction from Alice, and waits for its receipt.
    pub(super) fn transact(&self, mut tx: Value) -> Value {
        tx["from"] = json!(ALICE);
        tx["gas"] = json!("0x989680");
        self.wait_for_receipt(&self.call("eth_sendTransaction", json!([tx])))
    }

    /// Deploys a contract with this runtime code, and returns its address.
    pub(super) fn deploy(&self, code: &str) -> Value {
        let code = code.replace(' ', "");
        let data = format!("0x60{:02x}80600b6000396000f3{code}", code.len() / 2);
        self.transact(json!({ "data": data }))["contractAddress"].take()
    }

    /// Deploys a contract whose calls read 200 slots and return 200.
    pub(super) fn deploy_sum_contract(&self) -> Value {
        let init = SUM_INIT_CODE.replace(
            "60198060196000",
            &format!("60{:02x}8060{:02x}6000", SUM_RUNTIME_CODE.len() / 2, SUM_INIT_CODE.len() / 2),
        );
        let mut receipt = self.transact(json!({ "data": format!("0x{init}{SUM_RUNTIME_CODE}") }));
        assert_eq!(receipt["status"], "0x1");
        receipt["contractAddress"].take()
    }

    /// Calls a [`STORE_CODE`] contract to write a slot, and returns the receipt.
    pub(super) fn write_slot(&self, contract: &Value, slot: u64, value: u64) -> Value {
        self.transact(json!({ "to": contract, "data": format!("0x{slot:064x}{value:064x}") }))
    }

    pub(super) fn read_slot(&self, contract: &Value, slot: u64) -> u64 {
        let word = self.call("eth_getStorageAt", json!([contract, hex_quantity(slot), "latest"]));
        U256::from_be_bytes(word.as_str().unwrap().parse::<B256>().unwrap().0).to()
    }
}

pub(super) fn hex_quantity(number: u64) -> String {
    format!("{number:#x}")
}

/// A hook with which the proxy rewrites the upstream's response to a call.
type ResponseRewriter = Box<dyn Fn(&Value, &mut Value) + Send>;

/// The requests that the proxy has recorded, and the faults that it injects.
#[derive(Default)]
pub(super) struct ProxyState {
    /// The JSON-RPC method names in each HTTP request received so far.
    pub(super) request_methods: Vec<Vec<String>>,
    /// Maps a request's index to the HTTP status that refuses it, or to `None` to forward it.
    pub(super) refusal_status: Option<fn(usize) -> Option<u16>>,
    pub(super) response_rewriter: Option<ResponseRewriter>,
    pub(super) refuses_batches: bool,
}

/// A development node behind a fault-injecting proxy, for use as the upstream of a fork.
pub(super) struct ProxiedUpstream {
    pub(super) node: TestNode,
    pub(super) proxy: Arc<Mutex<ProxyState>>,
    pub(super) url: String,
    pub(super) folder: TempDir,
}

impl ProxiedUpstream {
    pub(super) fn start(command_line: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let node = start_node(&folder, command_line);
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/{PROVIDER_KEY}", listener.local_addr().unwrap());
        let proxy = Arc::<Mutex<ProxyState>>::default();
        let proxy_state = Arc::downgrade(&proxy);
        let port = node.port;
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let Some(proxy_state) = proxy_state.upgrade() else { return };
                thread::spawn(move || proxy_request(&stream, port, &proxy_state));
            }
        });
        Self { node, proxy, url, folder }
    }

    /// Starts `blockraft anvil` as a fork of this upstream, with additional flags.
    pub(super) fn start_fork(&self, flags: &str) -> TestNode {
        start_node(
            &self.folder,
            &format!(
                "anvil --fork-url {} --fork-retry-backoff 1 --no-rate-limit {flags}",
                self.url
            ),
        )
    }

    /// Returns the method names of each request since the last call, and clears the record.
    pub(super) fn take_requests(&self) -> Vec<Vec<String>> {
        std::mem::take(&mut self.proxy.lock().request_methods)
    }
}

/// Reads one HTTP request from `stream`, and refuses it or forwards it to the node at `port`.
fn proxy_request(mut stream: &TcpStream, port: u16, proxy_state: &Mutex<ProxyState>) -> Option<()> {
    let mut reader = BufReader::new(stream);
    let head: Vec<String> =
        reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let len = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok())?;
    let request: Value = serde_json::from_reader(reader.take(len)).ok()?;
    let calls = request.as_array().cloned().unwrap_or_else(|| vec![request.clone()]);
    let refusal = {
        let mut proxy_state = proxy_state.lock();
        proxy_state
            .request_methods
            .push(calls.iter().map(|call| call["method"].as_str().unwrap().to_owned()).collect());
        let refusal =
            proxy_state.refusal_status.and_then(|refuse| refuse(proxy_state.request_methods.len()));
        refusal.or_else(|| (proxy_state.refuses_batches && request.is_array()).then_some(405))
    };
    let mut responses = Value::Null;
    if refusal.is_none() {
        responses = NodeClient::new(port).post(&json!(calls).to_string()).ok()?;
        if let Some(rewrite) = &proxy_state.lock().response_rewriter {
            calls
                .iter()
                .zip(responses.as_array_mut()?)
                .for_each(|(call, response)| rewrite(call, response));
        }
    }
    let status = refusal.unwrap_or(200);
    let body = if request.is_array() { &responses } else { &responses[0] }.to_string();
    let response = format!(
        "HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(response.as_bytes()).ok()
}

/// Replaces a response with a "method not found" error whose message contains the provider's key.
pub(super) fn replace_with_method_not_found(response: &mut Value) {
    *response = json!({ "jsonrpc": "2.0", "id": response["id"], "error": { "code": -32601, "message": format!("no such method for {PROVIDER_KEY}") } });
}
