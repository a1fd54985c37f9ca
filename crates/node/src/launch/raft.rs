//! What a member starts to agree with the others: the transport between members, and Raft over it.

use crate::{
    NodeConfig,
    chain::{Chain, application::ChainApplication, persister::Persistence},
    error::NodeError,
    peers::Peers,
};
use blockraft_raft::{Handler, RaftConfig, RaftNode, Spawner, Transport, TransportConfig};
use std::{net::SocketAddr, sync::Arc};
use tokio::{net::TcpListener, sync::watch};

/// Raft and the transport below it.
pub(super) struct Consensus {
    pub(super) peers: Peers,
    listener: TcpListener,
    address: SocketAddr,
}

impl Consensus {
    /// Starts Raft over the chain. Other members reach it once [`Self::serve`] was called.
    pub(super) async fn start(
        config: &NodeConfig,
        chain: &Arc<Chain>,
        persistence: &Arc<Persistence>,
        spawner: &Spawner,
    ) -> Result<Self, NodeError> {
        let identity = *chain.store.identity();
        let (applied, progress) =
            watch::channel(chain.store.applied().position.map_or(0, |position| position.index));
        let application = Arc::new(ChainApplication {
            chain: chain.clone(),
            persistence: persistence.clone(),
            incoming: config.datadir.join("incoming.snapshot"),
            progress: applied,
        });
        let transport = Transport::new(identity, transport_config(config), spawner.clone());
        for (number, member) in &config.raft.members {
            transport.hint_address(*number, &member.raft_addr);
        }
        let address = config.raft.listen;
        let listener = Transport::bind(&address.to_string()).await;
        let listener = listener.map_err(|source| NodeError::Listen { address, source })?;
        let raft = RaftNode::start(
            raft_config(config),
            Arc::new(chain.store.raft_log()),
            application,
            transport.clone(),
            spawner.clone(),
        )
        .await?;
        Ok(Self { peers: Peers { transport, raft, progress }, listener, address })
    }

    /// Responds to other members from now on; `data` serves all that is not Raft's own.
    pub(super) fn serve(self, data: Arc<dyn Handler>) -> Result<(), NodeError> {
        let Self { peers, listener, address } = self;
        let served = peers.transport.serve(listener, peers.raft.handler(data));
        served.map(drop).map_err(|source| NodeError::Listen { address, source })
    }
}

fn transport_config(config: &NodeConfig) -> TransportConfig {
    TransportConfig { security: config.raft.security.clone(), ..TransportConfig::default() }
}

fn raft_config(config: &NodeConfig) -> RaftConfig {
    RaftConfig {
        heartbeat_ms: config.raft.heartbeat_ms,
        election_min_ms: config.raft.election_ms,
        election_max_ms: 2 * config.raft.election_ms,
        snapshot_entry_interval: config.raft.snapshot_entry_interval,
        log_entries_kept: config.raft.log_entries_kept,
        ..RaftConfig::default()
    }
}
