//! Starts a member's client-facing servers: JSON-RPC and the Engine API.

use super::{backend, tasks::Tasks};
use crate::{
    EngineApiConfig, NodeConfig, RpcRuntime,
    chain::{BlockBuilder, ChainMode},
    clock,
    engine::Engine,
    error::NodeError,
    observe::telemetry,
};
use blockraft_primitives::limits::{ENGINE_CALL_QUEUE_LEN_MAX, RPC_CONNECTION_COUNT_MAX};
use blockraft_raft::Spawner;
use blockraft_rpc::{AdminConfig, EngineConfig, RpcConfig, RpcServer, RunningRpc};
use metrics_exporter_prometheus::PrometheusHandle;
use std::sync::Arc;
use tokio::{runtime::Handle, sync::mpsc};

/// Serves clients from now on.
pub(super) async fn start(
    config: &NodeConfig,
    builder: &Arc<BlockBuilder>,
    tasks: &Tasks,
    metrics: PrometheusHandle,
    spawner: &Spawner,
) -> Result<RunningRpc, NodeError> {
    let chain = &builder.chain;
    let engine = config
        .engine_api
        .as_ref()
        .map(|api| start_engine(Engine::new(builder.clone(), &tasks.peers, spawner), api, spawner));
    let driven = tasks.mode == ChainMode::ConsensusClient;
    let development = config.development.clone().unwrap_or_default();
    spawner.spawn_critical("maintenance of metrics", telemetry::drain_samples(metrics.clone()));
    let (store, codes) = (chain.store.clone(), builder.codes.clone());
    // The server takes members' names from the log, which is empty until the cluster is founded.
    let member_names = config.raft.members.iter().map(|(_, member)| &member.rpc_addr);
    let (runtime, overflow) = match config.rpc.runtime.clone() {
        RpcRuntime::Shared => (Handle::current(), None),
        RpcRuntime::Overflow(overflow) => (Handle::current(), Some(overflow)),
        RpcRuntime::Dedicated(runtime) => (runtime, None),
    };
    let rpc_config = RpcConfig {
        cors_origins: config.rpc.cors_domains.clone(),
        hosts: config.rpc.virtual_hosts.iter().chain(member_names).cloned().collect(),
        namespaces: config.rpc.namespaces.clone(),
        certificate: config.rpc.certificate.clone(),
        connection_count_max: connection_count_max(),
        runtime: overflow,
        client_version: config.rpc.client_version.clone(),
        commit: config.rpc.commit.clone(),
        ui: config.rpc.ui,
        signers: config.rpc.signers.clone(),
        test_key: config.rpc.test_key,
        admin: config
            .rpc
            .admin_key
            .map(|key| AdminConfig { key, allowlists: Arc::new(tasks.settings.clone()) }),
        builds_test_blocks: config.development.is_some(),
        script_host: config.rpc.script_host.clone(),
        trace_timeout: config.rpc.trace_timeout,
        activity: config.rpc.activity.clone(),
        holds_clients: config.development.is_some(),
        metrics: Some(Arc::new(move || telemetry::page(&metrics, &store, &codes))),
        finality: driven.then(|| chain.finality.subscribe()),
        engine,
        ..RpcConfig::new(config.rpc.listen)
    };
    let start = RpcServer::start(
        rpc_config,
        backend::context(
            builder,
            tasks,
            development.fork_opener.clone().or_else(|| config.fork.opener.clone()),
        ),
    );
    let rpc = runtime
        .spawn(start)
        .await
        .map_err(|_| NodeError::TaskEnded("RPC server startup task"))??;
    // Nothing else sets it.
    let _ = tasks.calls.set(rpc.member_calls());
    if config.rpc.activity.is_some() {
        let stop = spawner.stop.clone();
        let telling = rpc.tell_activity();
        spawner.tasks.spawn_on(async move { stop.run_until_cancelled(telling).await }, &runtime);
    }
    if let Some(address) = rpc.engine_addr() {
        tracing::info!(%address, "Engine API server started");
    }
    Ok(rpc)
}

/// Clients get half of the files that this process may open; databases and other members need the rest.
fn connection_count_max() -> usize {
    let files = metrics_process::collector::collect().max_fds;
    // 0 stands for no limit.
    let files = files.filter(|count| *count > 0).map(|count| count as usize / 2);
    files.unwrap_or(RPC_CONNECTION_COUNT_MAX).clamp(1, RPC_CONNECTION_COUNT_MAX)
}

/// Starts the task that a consensus client talks to.
fn start_engine(engine: Engine, api: &EngineApiConfig, spawner: &Spawner) -> EngineConfig {
    let (calls, taken) = mpsc::channel(ENGINE_CALL_QUEUE_LEN_MAX);
    spawner.spawn_critical("engine", engine.run(taken));
    EngineConfig {
        listen: api.listen,
        secret: api.secret,
        hosts: api.virtual_hosts.clone(),
        clock: Arc::new(clock::unix_seconds),
        calls,
        commit: api.commit.clone(),
    }
}
