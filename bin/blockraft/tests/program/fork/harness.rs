//! Development nodes, and a proxy in front of one that counts, refuses and rewrites.

use crate::cluster::harness::{blockraft, free_ports};
use alloy_primitives::{B256, U256};
use blockraft_test_support::{NodeProcess, RpcClient};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::{
    io::{BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    ops::Deref,
    sync::Arc,
    thread,
};
use tempfile::TempDir;

pub(super) use blockraft_test_support::until;

pub(super) const ALICE: &str = "0xf39fd6e51aad88f6f4ce6ab8827279cfffb92266";
pub(super) const BOB: &str = "0x70997970c51812dc3a010c7d01b50e0d17dc79c8";
/// The part of the proxy's URL that stands for a provider's key.
pub(super) const KEY: &str = "s3cr3t-0f-the-provider";

/// Stores its second word in the slot of its first, and logs.
pub(super) const STORE: &str = "60203560003555 60006000a0";
/// Its constructor writes 1 into slots 1 to 200; a call returns their sum.
const SUM_INIT: &str = "60c85b6001815560019003806002575060198060196000396000f3";
const SUM: &str = "600060c85b80548201915060019003806004575060005260206000f3";

/// A node that is killed when the test ends.
pub(super) struct Node {
    client: Client,
    process: NodeProcess,
}

impl Node {
    /// Starts `blockraft` with the arguments in `line`, using `folder` as working and home
    /// directory. The error is its full output.
    pub(super) fn try_start(folder: &TempDir, line: &str) -> Result<Self, String> {
        let port = free_ports(1);
        let mut command = blockraft(&line.split_whitespace().collect::<Vec<_>>());
        command
            .args(["--port", &port.to_string()])
            .current_dir(folder)
            .env("HOME", folder.path())
            .env("TMPDIR", folder.path());
        let mut process = NodeProcess::spawn(&mut command);
        process.wait_until(|node| {
            ["Listening on", "Watch it"].iter().find_map(|words| node.stdout().find(words))
        })?;
        Ok(Self { client: Client::new(port), process })
    }

    pub(super) fn start(folder: &TempDir, line: &str) -> Self {
        Self::try_start(folder, line).unwrap_or_else(|output| panic!("{line}: {output}"))
    }

    pub(super) fn output(&self) -> String {
        self.process.output()
    }
}

impl Deref for Node {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

/// A client of any node on this machine.
#[derive(Clone)]
pub(super) struct Client {
    pub(super) port: u16,
    pub(super) rpc: RpcClient,
}

impl Deref for Client {
    type Target = RpcClient;

    fn deref(&self) -> &RpcClient {
        &self.rpc
    }
}

impl Client {
    pub(super) fn new(port: u16) -> Self {
        Self { port, rpc: RpcClient::local(port) }
    }

    pub(super) fn head(&self) -> u64 {
        crate::cluster::harness::quantity(&self.call("eth_blockNumber", json!([])))
    }

    /// Sends a transaction of Alice's, and returns its receipt.
    pub(super) fn send(&self, mut tx: Value) -> Value {
        (tx["from"], tx["gas"]) = (json!(ALICE), json!("0x989680"));
        let hash = self.call("eth_sendTransaction", json!([tx]));
        until("a receipt", || {
            Some(self.call("eth_getTransactionReceipt", json!([hash]))).filter(Value::is_object)
        })
    }

    /// Deploys code, and returns its address.
    pub(super) fn deploy(&self, code: &str) -> Value {
        let code = code.replace(' ', "");
        let data = format!("0x60{:02x}80600b6000396000f3{code}", code.len() / 2);
        self.send(json!({ "data": data }))["contractAddress"].take()
    }

    /// Deploys a contract whose calls read 200 slots and return 200.
    pub(super) fn deploy_sum(&self) -> Value {
        let init = SUM_INIT.replace(
            "60198060196000",
            &format!("60{:02x}8060{:02x}6000", SUM.len() / 2, SUM_INIT.len() / 2),
        );
        let mut receipt = self.send(json!({ "data": format!("0x{init}{SUM}") }));
        assert_eq!(receipt["status"], "0x1");
        receipt["contractAddress"].take()
    }

    /// Has a [`STORE`] contract write a slot.
    pub(super) fn store(&self, contract: &Value, slot: u64, value: u64) -> Value {
        self.send(json!({ "to": contract, "data": format!("0x{slot:064x}{value:064x}") }))
    }

    pub(super) fn slot(&self, contract: &Value, slot: u64) -> u64 {
        let word = self.call("eth_getStorageAt", json!([contract, hex(slot), "latest"]));
        U256::from_be_bytes(word.as_str().unwrap().parse::<B256>().unwrap().0).to()
    }
}

pub(super) fn hex(number: u64) -> String {
    format!("{number:#x}")
}

/// A hook with which the proxy rewrites the upstream's response to a call.
type Rewrite = Box<dyn Fn(&Value, &mut Value) + Send>;

#[derive(Default)]
pub(super) struct Behaviour {
    /// The methods of each HTTP request so far.
    pub(super) requests: Vec<Vec<String>>,
    /// Returns the HTTP status with which the request of this index is refused.
    pub(super) refuse: Option<fn(usize) -> Option<u16>>,
    pub(super) rewrite: Option<Rewrite>,
    pub(super) refuses_batches: bool,
}

/// A node behind a proxy.
pub(super) struct Upstream {
    pub(super) node: Node,
    pub(super) proxy: Arc<Mutex<Behaviour>>,
    pub(super) url: String,
    pub(super) folder: TempDir,
}

impl Upstream {
    pub(super) fn start(line: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let node = Node::start(&folder, line);
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/{KEY}", listener.local_addr().unwrap());
        let proxy = Arc::<Mutex<Behaviour>>::default();
        let behaviour = Arc::downgrade(&proxy);
        let port = node.port;
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let Some(behaviour) = behaviour.upgrade() else { return };
                thread::spawn(move || serve(&stream, port, &behaviour));
            }
        });
        Self { node, proxy, url, folder }
    }

    /// Starts `blockraft anvil` on a fork.
    pub(super) fn fork(&self, flags: &str) -> Node {
        Node::start(
            &self.folder,
            &format!(
                "anvil --fork-url {} --fork-retry-backoff 1 --no-rate-limit {flags}",
                self.url
            ),
        )
    }

    /// Returns the requests since the last call.
    pub(super) fn take_requests(&self) -> Vec<Vec<String>> {
        std::mem::take(&mut self.proxy.lock().requests)
    }
}

/// Serves one request of a connection.
fn serve(mut stream: &TcpStream, port: u16, behaviour: &Mutex<Behaviour>) -> Option<()> {
    let mut reader = BufReader::new(stream);
    let head: Vec<String> =
        reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let len = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok())?;
    let request: Value = serde_json::from_reader(reader.take(len)).ok()?;
    let calls = request.as_array().cloned().unwrap_or_else(|| vec![request.clone()]);
    let refusal = {
        let mut behaviour = behaviour.lock();
        behaviour
            .requests
            .push(calls.iter().map(|call| call["method"].as_str().unwrap().to_owned()).collect());
        let refusal = behaviour.refuse.and_then(|refuse| refuse(behaviour.requests.len()));
        refusal.or_else(|| (behaviour.refuses_batches && request.is_array()).then_some(405))
    };
    let mut responses = Value::Null;
    if refusal.is_none() {
        responses = Client::new(port).post(&json!(calls).to_string()).ok()?;
        if let Some(rewrite) = &behaviour.lock().rewrite {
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

/// Makes a response the error of a method that the node lacks.
pub(super) fn unknown_method(response: &mut Value) {
    *response = json!({ "jsonrpc": "2.0", "id": response["id"], "error": { "code": -32601, "message": format!("no such method for {KEY}") } });
}
