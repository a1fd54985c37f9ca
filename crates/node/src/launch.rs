//! A member from start to stop.

mod backend;
mod peer_handler;
mod raft;
mod rpc;
mod storage;
mod tasks;

use crate::{
    NodeConfig,
    chain::{Chain, ChainMode},
    development::DevelopmentService,
    error::{CommandError, NodeError},
    follow::Sources,
    observe::telemetry,
};
use blockraft_api::ClusterStatus;
use blockraft_primitives::{DevelopmentCommand, DevelopmentOutcome, NodeId, node_number};
use blockraft_raft::{RaftNode, Spawner};
use blockraft_rpc::{Drain, RunningRpc};
use blockraft_storage::Store;
use futures::future::BoxFuture;
use raft::Consensus;
use std::{sync::Arc, time::Duration};
use storage::Persister;
use tasks::Tasks;
use tokio::{
    sync::{oneshot, watch},
    time::Instant,
};

/// How long a leader that stops waits for another to take over. Where all members stop at once, none will.
const HANDOVER_TIMEOUT: Duration = Duration::from_millis(400);
/// How long the handover and open RPC connections may hold up a stop together.
const RPC_STOP_TIMEOUT: Duration = Duration::from_millis(700);
/// How long tasks may take to end.
const TASKS_STOP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a start may wait for a leader before clients are served: that of the only member of a cluster, and that of a member
/// with a consensus client.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause before the settings are looked at again.
const AGREEMENT_PAUSE: Duration = Duration::from_millis(5);
/// How long [`Node::ready`] waits for a leader, seconds.
const READY_TIMEOUT_S: u64 = 30;

/// A running member.
#[derive(Debug)]
pub struct Node {
    raft: RaftNode,
    rpc: RunningRpc,
    spawner: Spawner,
    chain: Arc<Chain>,
    persister: Persister,
    scrub_failed: oneshot::Receiver<NodeError>,
    founded_apart: oneshot::Receiver<NodeError>,
    cluster: watch::Receiver<ClusterStatus>,
    node_id: NodeId,
    mode: ChainMode,
    drain: Drain,
    development: Option<DevelopmentService>,
}

impl Node {
    /// Starts a member over its data directory. It serves reads as soon as this returns; writes wait
    /// for a leader.
    pub fn start(config: NodeConfig) -> BoxFuture<'static, Result<Self, NodeError>> {
        // Boxed, so that it is compiled here and not again in each program that calls it.
        Box::pin(Self::start_parts(config))
    }

    async fn start_parts(config: NodeConfig) -> Result<Self, NodeError> {
        let metrics = telemetry::install()?;
        let spawner = Spawner::default();
        let (store, builder, base_maintenance) = storage::open(&config, &spawner).await?;
        let chain = builder.chain.clone();
        let sources = Sources::open(&config.follow, &chain).await?;
        let persister = Persister::start(&config, &store)?;
        let consensus = Consensus::start(&config, &chain, &persister.persistence, &spawner).await?;
        let tasks = Tasks::start(
            &config,
            &builder,
            &persister.persistence,
            (consensus, sources),
            &spawner,
        )?;
        if let Some(maintenance) = base_maintenance {
            spawner.spawn_critical(
                "fork state replication task",
                maintenance.run(tasks.peers.clone()),
            );
        }
        if config.raft.is_standalone && config.raft.members.len() == 1 {
            // A single-member cluster waits for its own election and applies the rest of its log, so that the first client
            // finds a leader and every write that was acknowledged before a crash. After the timeout, clients wait instead.
            let mut status = tasks.raft.status();
            let caught_up = async {
                if status.wait_for(|now| now.is_leader()).await.is_ok() {
                    let _ = tasks.raft.barrier().await;
                }
            };
            let _ = tokio::time::timeout(ELECTION_TIMEOUT, caught_up).await;
        }
        if config.engine_api.is_some() && config.raft.members.len() > 1 {
            // Catch up with the cluster first: a consensus client does not fail over while it can reach this member.
            let mut cluster = tasks.cluster.clone();
            let ready = cluster.wait_for(|status| status.unready_reasons().is_empty());
            let _ = tokio::time::timeout(ELECTION_TIMEOUT, ready).await;
        }
        let rpc = rpc::start(&config, &builder, &tasks, metrics, &spawner).await?;
        tasks.producer.serve().await;
        let Tasks { raft, scrub_failed, founded_apart, cluster, mode, development, .. } = tasks;
        let node_id = store.identity().node_id;
        tracing::info!(node_id = node_number(node_id), raft = %config.raft.listen, rpc = %rpc.local_addr(), head = store.head().number, "node started");
        let drain = config.rpc.drain;
        Ok(Self {
            raft,
            rpc,
            spawner,
            chain,
            persister,
            scrub_failed,
            founded_apart,
            cluster,
            node_id,
            mode,
            drain,
            development,
        })
    }

    /// Whether the chain is served for reading alone, see [`crate::is_read_only`].
    pub fn read_only(&self) -> bool {
        self.mode == ChainMode::ReadOnly
    }

    /// The address for clients, with the chosen port if the configured one was 0.
    pub fn rpc_addr(&self) -> std::net::SocketAddr {
        self.rpc.local_addr()
    }

    /// Begins to serve clients, if the configuration holds them.
    pub fn admit_clients(&self) {
        self.rpc.admit_clients();
    }

    /// Returns the block time that is in effect, in milliseconds.
    pub fn block_time_ms(&self) -> u64 {
        self.chain.timing().block_time_ms
    }

    /// Returns a handle that saves and loads the state of a development chain.
    pub fn saved_states(&self) -> blockraft_rpc::SavedStates {
        self.rpc.saved_states()
    }

    /// Carries out a command of a development chain.
    pub async fn develop(&self, command: DevelopmentCommand) -> Result<(), CommandError> {
        let service = self.development.clone().ok_or(CommandError::NotDevelopment)?;
        match service.carry_out(command).await? {
            DevelopmentOutcome::Refused(reason) => Err(CommandError::Refused(reason)),
            _ => Ok(()),
        }
    }

    /// The address of the Engine API, if it is served, with the chosen port if the configured one was 0.
    pub fn engine_addr(&self) -> Option<std::net::SocketAddr> {
        self.rpc.engine_addr()
    }

    /// Completes once this node may be sent clients: it follows a leader, or leads, and has what the cluster has.
    pub async fn ready(&self) -> Result<(), NodeError> {
        let mut cluster = self.cluster.clone();
        let ready = async {
            // The result locks the status, so it must be gone before the next wait.
            let ready =
                cluster.wait_for(|status| status.unready_reasons().is_empty()).await.map(drop);
            // The rules for transactions follow from what the members agree on.
            while self.mode == ChainMode::Development
                && !self.chain.store.settings().is_for_development()
            {
                tokio::time::sleep(AGREEMENT_PAUSE).await;
            }
            ready
        };
        match tokio::time::timeout(Duration::from_secs(READY_TIMEOUT_S), ready).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(NodeError::TaskEnded("status task")),
            Err(_) => Err(NodeError::NoLeader(READY_TIMEOUT_S)),
        }
    }

    /// Completes with the error when the node fails fatally. The process should then exit and leave leadership to another member.
    pub async fn failed(&mut self) -> NodeError {
        let mut divergence = self.chain.divergence.subscribe();
        tokio::select! {
            biased;
            Ok(found) = divergence.wait_for(Option::is_some) => {
                NodeError::Diverged(found.clone().unwrap_or_default())
            }
            error = self.raft.failed() => NodeError::RaftFailed(error),
            error = self.persister.failed() => error,
            Ok(error) = &mut self.scrub_failed => error,
            Ok(error) = &mut self.founded_apart => error,
            () = self.rpc.closed() => NodeError::TaskEnded("RPC server"),
            name = self.spawner.ended() => NodeError::TaskEnded(name),
        }
    }

    /// Shuts down gracefully. In order: closes the Engine API port; fails `/readyz` while still serving, so that clients move
    /// elsewhere; closes WebSockets; transfers leadership; closes the RPC port; persists the applied state.
    pub async fn shutdown(self) {
        self.rpc.stop_engine();
        self.rpc.drain(self.drain).await;
        let rpc_deadline = Instant::now() + RPC_STOP_TIMEOUT;
        self.hand_over().await;
        self.rpc.stop();
        // Connections that stay open longer are cut.
        let _ = tokio::time::timeout_at(rpc_deadline, self.rpc.stopped()).await;
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "Raft did not shut down cleanly; the next start will recover from the log");
        }
        self.spawner.stop.cancel();
        self.spawner.tasks.close();
        if tokio::time::timeout(TASKS_STOP_TIMEOUT, self.spawner.tasks.wait()).await.is_err() {
            tracing::warn!(
                "timed out waiting for background tasks to stop; continuing the shutdown"
            );
        }
        self.persister.stop().await;
        let chain = self.chain;
        let left = tokio::task::spawn_blocking(move || chain.trie.flush()).await;
        if let Ok(Err(error)) = left {
            tracing::warn!(
                %error,
                "failed to flush the state trie during shutdown; the next start will bring it up to date"
            );
        }
        tracing::info!(node_id = node_number(self.node_id), "node stopped");
    }

    async fn hand_over(&self) {
        let status = self.raft.status().borrow().clone();
        let others = status.members.iter().any(|m| m.voter && m.id != self.node_id);
        if !status.is_leader() || !others {
            return;
        }
        let transfer = self.raft.transfer_leadership(None);
        match tokio::time::timeout(HANDOVER_TIMEOUT, transfer).await {
            Ok(Ok(to)) => tracing::info!(
                to = node_number(to),
                "leadership handed over to another member before shutdown"
            ),
            // The others elect one of them. They may be stopping too.
            Ok(Err(error)) => tracing::info!(
                %error,
                "failed to transfer leadership before shutdown; the remaining members will hold an election"
            ),
            Err(_) => tracing::info!(
                "timed out transferring leadership before shutdown; the remaining members will hold an election"
            ),
        }
    }
}

/// The mode in which a node with this configuration runs a stored chain.
fn chain_mode(config: &NodeConfig, store: &Store) -> ChainMode {
    let has_upstream = !config.follow.upstreams.is_empty();
    ChainMode::of(store, config.engine_api.is_some(), config.development.is_some(), has_upstream)
}

#[cfg(test)]
mod tests;
