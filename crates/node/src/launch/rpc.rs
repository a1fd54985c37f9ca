//! What a member starts for its clients: the RPC server, and the Engine API for a consensus client.

use super::tasks::Tasks;
use crate::{
    EngineApiConfig, NodeConfig,
    chain::{BlockBuilder, Chain, ChainMode},
    clock,
    development::DevelopmentService,
    engine::{Engine, Proposer},
    error::NodeError,
    observe::telemetry,
};
use blockraft_primitives::{
    StateError,
    limits::{ENGINE_CALL_QUEUE_LEN_MAX, RPC_CONNECTION_COUNT_MAX},
    node_number,
};
use blockraft_raft::Spawner;
use blockraft_rpc::{
    DevelopmentSource, EngineConfig, ProofError, RpcConfig, RpcContext, RpcServer, RunningRpc,
};
use blockraft_storage::ProcessUse;
use futures::FutureExt;
use metrics_exporter_prometheus::PrometheusHandle;
use std::{sync::Arc, time::Duration};
use tokio::{sync::mpsc, time::Instant};

/// How long a linearizable read waits for the read barrier: about one election.
const BARRIER_WAIT: Duration = Duration::from_secs(2);

/// Serves clients from now on.
pub(super) async fn start(
    config: &NodeConfig,
    builder: &Arc<BlockBuilder>,
    tasks: &Tasks,
    metrics: PrometheusHandle,
    spawner: &Spawner,
) -> Result<RunningRpc, NodeError> {
    let chain = &builder.chain;
    let node_id = chain.store.identity().node_id;
    let engine = config.engine_api.as_ref().map(|api| {
        let proposer = Proposer {
            chain: chain.clone(),
            node_id,
            raft: tasks.raft.clone(),
            peers: tasks.peers.clone(),
            fitness: tasks.fitness.clone(),
            spawner: spawner.clone(),
        };
        start_engine(Engine::new(builder.clone(), proposer), api, spawner)
    });
    let driven = tasks.mode == ChainMode::ConsensusClient;
    let development = config.development.clone().unwrap_or_default();
    spawner.spawn_critical("upkeep of metrics", telemetry::drain_samples(metrics.clone()));
    let store = chain.store.clone();
    let rpc_config = RpcConfig {
        cors_origins: config.rpc.cors_domains.clone(),
        hosts: config.rpc.virtual_hosts.clone(),
        namespaces: config.rpc.namespaces.clone(),
        certificate: config.rpc.certificate.clone(),
        connection_count_max: connection_count_max(),
        client_version: config.rpc.client_version.clone(),
        commit: config.rpc.commit.clone(),
        ui: config.rpc.ui,
        signers: development.signers,
        testing: config.development.is_some(),
        script_host: config.rpc.script_host.clone(),
        activity: development.activity.clone(),
        holds_clients: config.development.is_some(),
        metrics: Some(Arc::new(move || telemetry::page(&metrics, &store))),
        finality: driven.then(|| chain.finality.subscribe()),
        engine,
        ..RpcConfig::new(config.rpc.listen)
    };
    let rpc = RpcServer::start(rpc_config, context(builder, tasks)).await?;
    // Nothing else sets it.
    let _ = tasks.calls.set(rpc.member_calls());
    if development.activity.is_some() {
        let stop = spawner.stop.clone();
        let telling = rpc.tell_activity();
        spawner.tasks.spawn(async move { stop.run_until_cancelled(telling).await });
    }
    if let Some(address) = rpc.engine_addr() {
        tracing::info!(%address, "the engine API is served");
    }
    Ok(rpc)
}

/// Clients get half of the files that this process may open; databases and other members need the rest.
fn connection_count_max() -> usize {
    let files = ProcessUse::of_this_process().map(|process| process.open_files_max as usize / 2);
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

fn context(builder: &Arc<BlockBuilder>, tasks: &Tasks) -> RpcContext {
    let (chain, evidence) = (&builder.chain, builder.clone());
    let number = node_number(chain.store.identity().node_id);
    let (barrier, members) = (tasks.peers.clone(), tasks.peers.clone());
    let (prover, simulated, timelines) = (chain.clone(), chain.clone(), chain.clone());
    let (reports, all_timelines) = (tasks.reporter.clone(), tasks.reporter.clone());
    let witnesses = chain.clone();
    RpcContext {
        store: chain.store.clone(),
        pool: chain.pool.clone(),
        submissions: tasks.submissions.clone(),
        heads: chain.heads.clone(),
        pending: chain.pending.clone(),
        cluster: tasks.cluster.clone(),
        timelines: Arc::new(move |transaction| timelines.timeline(transaction, number)),
        reports: Arc::new(move || {
            let reporter = reports.clone();
            async move { reporter.report().await }.boxed()
        }),
        all_timelines: Arc::new(move |transaction| {
            let reporter = all_timelines.clone();
            async move { reporter.timelines(transaction).await }.boxed()
        }),
        evidence: Arc::new(move || evidence.evidence()),
        proofs: Arc::new(move |number, address, slots| {
            prover.prove(number, address, &slots).map_err(proof_error)
        }),
        roots: Arc::new(move |number, changes| {
            simulated.simulated_root(number, changes).map_err(proof_error)
        }),
        witnesses: Arc::new(move |block| witnesses.witness(block).map_err(proof_error)),
        bad_blocks: chain.bad_blocks.clone(),
        development: tasks.development.clone().map(|service| development(chain, service)),
        barrier: Arc::new(move || {
            let (peers, deadline) = (barrier.clone(), Instant::now() + BARRIER_WAIT);
            async move { peers.read_barrier(deadline).await.map_err(|e| e.to_string()) }.boxed()
        }),
        members: Arc::new(move |number, request| {
            let peers = members.clone();
            async move { peers.call(number, request).await }.boxed()
        }),
        runtime: tokio::runtime::Handle::current(),
    }
}

fn development(chain: &Arc<Chain>, service: DevelopmentService) -> DevelopmentSource {
    let (chain, clock) = (chain.clone(), service.clock.clone());
    DevelopmentSource {
        progress: service.peers.progress.clone(),
        carry_out: Arc::new(move |command| service.clone().carry_out(command).boxed()),
        clock: Arc::new(move || clock.now().unix_ms),
        pace: Arc::new(move || chain.pace()),
    }
}

fn proof_error(error: NodeError) -> ProofError {
    ProofError::State(match error {
        NodeError::State(error) => error,
        other => StateError::Database(other.to_string()),
    })
}
