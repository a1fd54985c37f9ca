//! The configuration of a whole member: its services and its RPC server.

use alloy_signer_local::PrivateKeySigner;
use blockraft_api::ActivityLine;
use blockraft_node::{
    BlocksOptions, DevelopmentOptions, FollowOptions, ForkOptions, RaftOptions, RpcServerInfo,
    ServicesConfig, StorageOptions,
};
use blockraft_rpc::{AdminKey, CertificateSource, Drain, JwtSecret, TestKey};
use std::{net::SocketAddr, path::PathBuf, time::Duration};
use tokio::sync::mpsc;

/// A member's configuration.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The machine's number. Must be the data directory's own when given.
    pub node_id: Option<u64>,
    /// An initialised data directory.
    pub datadir: PathBuf,
    /// Connections to other members, and Raft.
    pub raft: RaftOptions,
    /// The port for clients.
    pub rpc: RpcOptions,
    /// History and memory.
    pub storage: StorageOptions,
    /// Admission, and the blocks that this node builds.
    pub blocks: BlocksOptions,
    /// Serves the Engine API. The chain's blocks then come from a consensus client, as if the
    /// genesis file said so.
    pub engine_api: Option<EngineApiConfig>,
    /// Makes this a development node.
    pub development: Option<DevelopmentOptions>,
    /// Used if the genesis is that of a fork.
    pub fork: ForkOptions,
    /// The chain to follow, if any.
    pub follow: FollowOptions,
}

impl NodeConfig {
    /// Returns the part of the configuration that the member's services read.
    pub fn services(&self) -> ServicesConfig {
        ServicesConfig {
            node_id: self.node_id,
            datadir: self.datadir.clone(),
            raft: self.raft.clone(),
            rpc: RpcServerInfo {
                listen: self.rpc.listen,
                client_version: self.rpc.client_version.clone(),
                has_test_key: self.rpc.test_key.is_some(),
                has_engine_api: self.engine_api.is_some(),
            },
            storage: self.storage.clone(),
            blocks: self.blocks.clone(),
            development: self.development.clone(),
            fork: self.fork.clone(),
            follow: self.follow.clone(),
        }
    }
}

/// Options for the port that clients use.
#[derive(Clone, Debug)]
pub struct RpcOptions {
    /// The port for clients.
    pub listen: SocketAddr,
    /// The result of `web3_clientVersion`.
    pub client_version: String,
    /// The first eight digits of the commit that the program was built from; empty if they are not
    /// known.
    pub commit: String,
    /// Serves the live page of the cluster.
    pub ui: bool,
    /// Browser origins that may call (CORS).
    pub cors_domains: Vec<String>,
    /// Host names that requests may name beside loopback's.
    pub virtual_hosts: Vec<String>,
    /// Namespaces of the methods that clients may call; all when empty.
    pub namespaces: Vec<String>,
    /// Keys that the node signs with for its clients.
    pub signers: Vec<PrivateKeySigner>,
    /// With a key, test methods and those that sign need it.
    pub test_key: Option<TestKey>,
    /// With a key, the `perm_` methods exist and need it.
    pub admin_key: Option<AdminKey>,
    /// The certificate of the port; without one it speaks plain HTTP.
    pub certificate: Option<CertificateSource>,
    /// The program that hosts tracers in JavaScript; without it there are none.
    pub script_host: Option<PathBuf>,
    /// The time limit of a `debug_trace*` request. The default depends on the kind of chain.
    pub trace_timeout: Option<Duration>,
    /// How long `/readyz` reports that the node is stopping, before it stops.
    pub drain: Drain,
    /// Receives a line for each transaction and block, for the terminal.
    pub activity: Option<mpsc::Sender<ActivityLine>>,
    /// The runtime that serves clients.
    pub runtime: RpcRuntime,
}

/// The runtime that serves a node's clients.
#[derive(Clone, Debug)]
pub enum RpcRuntime {
    /// The node's own runtime.
    Shared,
    /// The node's runtime serves the first connections, and this one serves reads and further
    /// connections. It suits a standalone node, which sends no heartbeats.
    Overflow(tokio::runtime::Handle),
    /// This runtime runs the whole server, so that no client can delay Raft's tasks.
    Dedicated(tokio::runtime::Handle),
}

impl RpcOptions {
    /// The defaults for a port at `listen`. The node stops without draining.
    pub fn new(listen: SocketAddr, client_version: String) -> Self {
        Self {
            listen,
            client_version,
            commit: String::new(),
            ui: false,
            cors_domains: Vec::new(),
            virtual_hosts: Vec::new(),
            namespaces: Vec::new(),
            signers: Vec::new(),
            test_key: None,
            admin_key: None,
            activity: None,
            certificate: None,
            script_host: None,
            trace_timeout: None,
            drain: Drain::For(Duration::ZERO),
            runtime: RpcRuntime::Shared,
        }
    }
}

/// Address and secret of the Engine API.
#[derive(Clone, Debug)]
pub struct EngineApiConfig {
    /// The port for the Engine API.
    pub listen: SocketAddr,
    /// The secret that node and consensus client share.
    pub secret: JwtSecret,
    /// Host names that requests may name beside loopback's.
    pub virtual_hosts: Vec<String>,
    /// The commit that the program was built from, as `engine_getClientVersionV1` names it: `0x`
    /// and eight digits.
    pub commit: String,
}
