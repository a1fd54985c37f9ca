//! Configures and starts a development node in this process.

use crate::{
    accounts::DevAccount,
    commands::{init, node::warn_of_shared_chain_id},
    development::open_chain,
    system::{
        ports::{self, locally_reachable_address},
        running_program,
    },
    version,
};
use anyhow::Context;
use blockraft_api::{DevConsoleLine, ForkOpener};
use blockraft_launch::{EngineApiConfig, LaunchedNode, NodeConfig, RpcOptions};
use blockraft_node::{
    BlockProductionOptions, DEFAULT_RAFT_HEARTBEAT_MS, DevelopmentNodeOptions, ExecutionAuditMode,
    LocalTxSubmissionRules, MemberAddresses, PersistentForkOptions, RaftOptions, StorageOptions,
};
use blockraft_primitives::ClusterGenesis;
use blockraft_rpc::{AdminKey, DevChainRpcOptions, TestMethodApiKey};
use blockraft_upstream::ForkBackend;
use std::{net::SocketAddr, path::PathBuf, sync::Arc};
use tokio::{runtime::Handle, sync::mpsc};

/// The configuration of a standalone development node, as `dev` and `anvil` run it.
#[derive(Debug)]
pub(crate) struct DevNodeConfig {
    pub(crate) datadir: PathBuf,
    pub(crate) rpc_addr: SocketAddr,
    pub(crate) genesis: ClusterGenesis,
    /// The unlocked accounts, for which the node signs transactions.
    pub(crate) accounts: Vec<DevAccount>,
    pub(crate) block_time_ms: u64,
    pub(crate) empty_block_time_ms: Option<u64>,
    pub(crate) rpc_options: DevChainRpcOptions,
    pub(crate) history_blocks: u64,
    pub(crate) retained_blocks: Option<u64>,
    pub(crate) rpc_gas_cap: Option<u64>,
    pub(crate) audit: ExecutionAuditMode,
    /// Whether the chain is discarded when the process exits.
    pub(crate) is_temporary: bool,
    /// The browser origins that CORS allows.
    pub(crate) cors_domains: Vec<String>,
    pub(crate) virtual_hosts: Vec<String>,
    pub(crate) engine_api: Option<EngineApiConfig>,
    pub(crate) client_version: String,
    pub(crate) activity_sender: Option<mpsc::Sender<DevConsoleLine>>,
    pub(crate) test_key: Option<TestMethodApiKey>,
    pub(crate) admin_key: Option<AdminKey>,
    /// The upstream options of a forked chain that is stored on disk. They apply if the genesis is
    /// that of a fork and `fork_backend` is `None`.
    pub(crate) fork_options: PersistentForkOptions,
    /// The source of upstream state for a forked chain that is discarded on exit.
    pub(crate) fork_backend: Option<ForkBackend>,
    pub(crate) fork_opener: Option<Arc<dyn ForkOpener>>,
    /// The runtime that serves RPC reads and additional connections.
    pub(crate) rpc_runtime: Handle,
}

impl DevNodeConfig {
    /// Starts the node and waits until it accepts transactions. Also returns its Raft address.
    /// Clients are held until the caller admits them, because scripts start as soon as the port
    /// responds.
    pub(crate) async fn start(&self) -> anyhow::Result<(LaunchedNode, SocketAddr)> {
        open_chain::prepare_dev_datadir(
            &self.datadir,
            &self.genesis,
            1,
            &init::read_cluster_name(&self.datadir),
        )?;
        warn_of_shared_chain_id(&self.genesis, self.rpc_addr);
        let engine_addr = self.engine_api.as_ref().map_or(self.rpc_addr, |engine| engine.listen);
        let raft_addr =
            ports::find_free_loopback_address(&[self.rpc_addr.port(), engine_addr.port()])?;
        let node = LaunchedNode::start(self.to_node_config(raft_addr)?).await?;
        node.wait_until_ready()
            .await
            .context("the node did not become ready: see its log output for the cause")?;
        Ok((node, raft_addr))
    }

    fn to_node_config(&self, raft_addr: SocketAddr) -> anyhow::Result<NodeConfig> {
        let rpc_addr = self.rpc_addr;
        let member = MemberAddresses {
            raft_addr: raft_addr.to_string(),
            rpc_addr: locally_reachable_address(rpc_addr).to_string(),
        };
        Ok(NodeConfig {
            node_id: Some(1),
            datadir: self.datadir.clone(),
            raft: RaftOptions {
                is_standalone: true,
                flushes_log_inline: true,
                // A temporary chain never has a second member, and each heartbeat wakes an idle
                // process.
                heartbeat_ms: if self.is_temporary {
                    5 * DEFAULT_RAFT_HEARTBEAT_MS
                } else {
                    DEFAULT_RAFT_HEARTBEAT_MS
                },
                ..RaftOptions::new(raft_addr, vec![(1, member)])
            },
            rpc: RpcOptions {
                git_commit: version::git_commit().to_owned(),
                serves_ui: true,
                gas_cap: self.rpc_gas_cap,
                signers: self.accounts.iter().map(DevAccount::signer).collect::<Result<_, _>>()?,
                test_method_key: self.test_key,
                admin_key: self.admin_key,
                cors_domains: self.cors_domains.clone(),
                virtual_hosts: self.virtual_hosts.clone(),
                activity_log: self.activity_sender.clone(),
                dev_chain: self.rpc_options.clone(),
                js_tracer_program: running_program::running_image_path().ok(),
                runtime: blockraft_launch::RpcRuntime::Overflow(self.rpc_runtime.clone()),
                ..RpcOptions::new(rpc_addr, self.client_version.clone())
            },
            storage: StorageOptions {
                state_history_blocks: Some(self.history_blocks),
                retained_blocks: self.retained_blocks,
                is_temporary: self.is_temporary,
                ..StorageOptions::default()
            },
            block_production: BlockProductionOptions {
                block_time_ms: Some(self.block_time_ms),
                empty_block_time_ms: self.empty_block_time_ms,
                // Test suites expect that presigned deployments are accepted and that fees have no
                // cap.
                submission_rules: LocalTxSubmissionRules {
                    fee_cap: None,
                    allows_unprotected: true,
                    ..LocalTxSubmissionRules::default()
                },
                audit: self.audit,
                ..BlockProductionOptions::default()
            },
            engine_api: self.engine_api.clone(),
            follow_chain: Default::default(),
            fork: self.fork_options.clone(),
            development: Some(DevelopmentNodeOptions {
                fork_base: self.fork_backend.clone(),
                fork_opener: self.fork_opener.clone(),
            }),
        })
    }
}
