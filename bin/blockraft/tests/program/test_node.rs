//! A running node with its RPC client. Each suite starts it with its own flags and environment.

use crate::cluster::harness::{http_client_with_timeout, parse_quantity, rpc_call};
use blockraft_test_support::{NodeProcess, RpcClient, WAIT_TIMEOUT, wait_until};
use jsonrpsee::{core::ClientError, http_client::HttpClient};
use serde_json::{Value, json};
use std::{ops::Deref, sync::OnceLock};
use tempfile::TempDir;

/// A running `anvil`, `dev`, `devnet` or `node`. Dropping it ends the process in the way that was
/// chosen when it was spawned.
pub(crate) struct TestNode {
    pub(crate) client: NodeClient,
    async_client: OnceLock<HttpClient>,
    pub(crate) url: String,
    /// The node's name in the messages of failed assertions; by default its URL.
    pub(crate) name: String,
    /// The JSON banner, or null if the start did not wait for one.
    pub(crate) banner: Value,
    pub(crate) process: NodeProcess,
    /// A folder that is deleted after the process has ended.
    _folder: Option<TempDir>,
}

/// An RPC client of a local node, which may also be a member of a devnet.
#[derive(Clone)]
pub(crate) struct NodeClient {
    pub(crate) port: u16,
    pub(crate) rpc: RpcClient,
}

impl TestNode {
    /// Wraps a process that already serves at `port`.
    pub(crate) fn new(process: NodeProcess, port: u16) -> Self {
        let url = format!("http://127.0.0.1:{port}");
        Self {
            client: NodeClient::new(port),
            async_client: OnceLock::new(),
            name: url.clone(),
            url,
            banner: Value::Null,
            process,
            _folder: None,
        }
    }

    /// Waits until the process responds at `port`.
    #[track_caller]
    pub(crate) fn wait_for_rpc(mut process: NodeProcess, port: u16) -> Self {
        process.wait_for_rpc(port);
        Self::new(process, port)
    }

    /// Waits for the banner of a process that was started with `-o json`.
    #[track_caller]
    pub(crate) fn wait_for_banner(mut process: NodeProcess, port: u16) -> Self {
        let banner = process.wait_for_banner().unwrap();
        Self { banner, ..Self::new(process, port) }
    }

    pub(crate) fn with_name(self, name: String) -> Self {
        Self { name, ..self }
    }

    /// Keeps `folder` for as long as the process runs.
    pub(crate) fn with_folder(self, folder: TempDir) -> Self {
        Self { _folder: Some(folder), ..self }
    }

    /// Returns the result of a call that must succeed, without blocking the thread.
    pub(crate) async fn request(&self, method: &str, params: Value) -> Value {
        self.try_request(method, params).await.unwrap_or_else(|error| panic!("{method}: {error}"))
    }

    pub(crate) async fn try_request(
        &self,
        method: &str,
        params: Value,
    ) -> Result<Value, ClientError> {
        let Value::Array(list) = params else { unreachable!("a list of arguments") };
        // The first blob loads the KZG setup, which takes seconds of CPU time.
        let client =
            self.async_client.get_or_init(|| http_client_with_timeout(&self.url, WAIT_TIMEOUT));
        rpc_call(client, method, list).await
    }

    pub(crate) fn output(&self) -> String {
        self.process.output()
    }

    /// Stops the node with SIGINT, and asserts that it exits successfully.
    pub(crate) fn stop(mut self) {
        assert!(self.process.stop("INT").success());
    }
}

impl Deref for TestNode {
    type Target = NodeClient;

    fn deref(&self) -> &NodeClient {
        &self.client
    }
}

impl NodeClient {
    pub(crate) fn new(port: u16) -> Self {
        Self { port, rpc: RpcClient::localhost(port) }
    }

    pub(crate) fn block(&self, tag: &str) -> Value {
        self.call("eth_getBlockByNumber", json!([tag, false]))
    }

    pub(crate) fn head_number(&self) -> u64 {
        parse_quantity(&self.call("eth_blockNumber", json!([])))
    }

    pub(crate) fn wait_for_receipt(&self, hash: &Value) -> Value {
        wait_until("a receipt", || {
            Some(self.call("eth_getTransactionReceipt", json!([hash]))).filter(Value::is_object)
        })
    }
}

impl Deref for NodeClient {
    type Target = RpcClient;

    fn deref(&self) -> &RpcClient {
        &self.rpc
    }
}
