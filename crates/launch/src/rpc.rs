//! Starts a member's client-facing servers: JSON-RPC and the Engine API.

use crate::{EngineApiConfig, NodeConfig, RpcRuntime};
use blockraft_node::{NodeError, NodeServices, unix_now_seconds};
use blockraft_primitives::limits::RPC_CONNECTION_COUNT_MAX;
use blockraft_rpc::{AdminConfig, EngineConfig, RpcConfig, RpcServer, RpcServerHandle};
use std::sync::Arc;
use tokio::runtime::Handle;

/// Starts the servers on top of the member's services.
pub(crate) async fn start_rpc_servers(
    config: &NodeConfig,
    services: &NodeServices,
) -> Result<RpcServerHandle, NodeError> {
    let engine = config.engine_api.as_ref().map(|api| start_engine_task(api, services));
    // The server takes members' names from the log, which is empty until the cluster is
    // bootstrapped.
    let member_names = config.raft.members.iter().map(|(_, member)| &member.rpc_addr);
    let (runtime, overflow) = match config.rpc.runtime.clone() {
        RpcRuntime::Shared => (Handle::current(), None),
        RpcRuntime::Overflow(overflow) => (Handle::current(), Some(overflow)),
        RpcRuntime::Dedicated(runtime) => (runtime, None),
    };
    let rpc_config = RpcConfig {
        cors_origins: config.rpc.cors_domains.clone(),
        allowed_hosts: config.rpc.virtual_hosts.iter().chain(member_names).cloned().collect(),
        namespaces: config.rpc.namespaces.clone(),
        certificate: config.rpc.certificate.clone(),
        connection_count_max: connection_count_max(),
        runtime: overflow,
        client_version: config.rpc.client_version.clone(),
        commit: config.rpc.commit.clone(),
        serves_ui: config.rpc.serves_ui,
        signers: config.rpc.signers.clone(),
        test_key: config.rpc.test_key,
        admin: config
            .rpc
            .admin_key
            .map(|key| AdminConfig { key, allowlists: services.allowlist_backend() }),
        builds_test_blocks: config.development.is_some(),
        script_host: config.rpc.script_host.clone(),
        trace_timeout: config.rpc.trace_timeout,
        activity_sender: config.rpc.activity_log.clone(),
        delays_serving: config.development.is_some(),
        metrics: Some(Arc::new(services.metrics_renderer())),
        finality: services.subscribe_finality(),
        engine,
        ..RpcConfig::new(config.rpc.listen)
    };
    let start = RpcServer::start(rpc_config, services.rpc_context());
    let rpc = runtime
        .spawn(start)
        .await
        .map_err(|_| NodeError::TaskEnded("RPC server startup task"))?
        .map_err(|error| NodeError::Rpc(error.into()))?;
    let calls = rpc.member_call_handler();
    services.serve_forwarded_calls(Box::new(move |request| {
        let calls = calls.clone();
        Box::pin(async move { calls.respond(request).await })
    }));
    if config.rpc.activity_log.is_some() {
        let spawner = services.spawner();
        let stop = spawner.shutdown.clone();
        let reporting = rpc.report_activity();
        spawner.tasks.spawn_on(async move { stop.run_until_cancelled(reporting).await }, &runtime);
    }
    if let Some(address) = rpc.engine_addr() {
        tracing::info!(%address, "Engine API server started");
    }
    Ok(rpc)
}

/// Returns the maximum number of client connections. Clients get half of the files that this
/// process may open; databases and other members need the rest.
fn connection_count_max() -> usize {
    let files = metrics_process::collector::collect().max_fds;
    // 0 stands for no limit.
    let files = files.filter(|count| *count > 0).map(|count| count as usize / 2);
    files.unwrap_or(RPC_CONNECTION_COUNT_MAX).clamp(1, RPC_CONNECTION_COUNT_MAX)
}

/// Starts the task behind the Engine API, and returns the configuration of its server.
fn start_engine_task(api: &EngineApiConfig, services: &NodeServices) -> EngineConfig {
    EngineConfig {
        listen: api.listen,
        secret: api.secret,
        allowed_hosts: api.virtual_hosts.clone(),
        clock: Arc::new(unix_now_seconds),
        calls: services.start_engine_api_task(),
        commit: api.commit.clone(),
    }
}
