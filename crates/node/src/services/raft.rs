//! Starts a member's consensus layer: the peer transport and Raft on top of it.

use crate::{
    ServicesConfig,
    chain::{
        Chain, application::ChainApplication, donor::DonorService, gap::Gap, persister::Persistence,
    },
    error::NodeError,
    health::monitor::PeerMonitor,
    membership::gate::ProgramGate,
    peers::Peers,
};
use blockraft_primitives::limits::LOG_BYTES_MAX;
use blockraft_raft::{Handler, RaftConfig, RaftNode, Spawner, Transport, TransportConfig};
use std::{net::SocketAddr, sync::Arc};
use tokio::{net::TcpListener, sync::watch};

pub(super) use crate::offline::Restored;

/// A started Raft node and its transport, which do not serve other members yet.
pub(super) struct Consensus {
    pub(super) peers: Peers,
    pub(super) restored: Option<Restored>,
    pub(super) application: Arc<ChainApplication>,
    listener: TcpListener,
    address: SocketAddr,
}

impl Consensus {
    /// Starts Raft over the chain. Other members reach it once [`Self::serve`] was called.
    pub(super) async fn start(
        config: &ServicesConfig,
        chain: &Arc<Chain>,
        persistence: &Arc<Persistence>,
        spawner: &Spawner,
    ) -> Result<Self, NodeError> {
        let identity = *chain.store.identity();
        let stored = chain.store.applied();
        // Blocks of an import, or settings that were written to a stopped directory.
        let has_unlogged_state = chain.store.is_unlogged()
            || (stored.position.is_none() && chain.store.head() != chain.store.genesis().header);
        let restored = Restored::load(&config.datadir, &chain.store)?;
        let (applied, progress) =
            watch::channel(chain.store.applied().position.map_or(0, |position| position.index));
        let application = Arc::new(ChainApplication {
            chain: chain.clone(),
            persistence: persistence.clone(),
            donor: DonorService::new(chain.store.clone()),
            gap: Gap::new(&chain.store)?,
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
            RaftConfig {
                has_unlogged_state,
                ..raft_config(config, chain.store.disk_space()?.total)
            },
            Arc::new(chain.store.raft_log()),
            application.clone(),
            transport.clone(),
            spawner.clone(),
        )
        .await?;
        Ok(Self {
            peers: Peers { transport, raft, progress },
            restored,
            application,
            listener,
            address,
        })
    }

    /// Starts serving other members; `data_handler` handles all non-Raft requests.
    pub(super) fn serve(
        self,
        monitor: Arc<PeerMonitor>,
        data_handler: Arc<dyn Handler>,
    ) -> Result<(), NodeError> {
        let Self { peers, listener, address, .. } = self;
        let gate = ProgramGate { monitor, inner: peers.raft.handler(data_handler) };
        let served = peers.transport.serve(listener, Arc::new(gate));
        served.map(drop).map_err(|source| NodeError::Listen { address, source })
    }
}

fn transport_config(config: &ServicesConfig) -> TransportConfig {
    TransportConfig { security: config.raft.security.clone(), ..TransportConfig::default() }
}

fn raft_config(config: &ServicesConfig, disk_bytes: u64) -> RaftConfig {
    RaftConfig {
        heartbeat_ms: config.raft.heartbeat_ms,
        election_min_ms: config.raft.election_ms,
        election_max_ms: 2 * config.raft.election_ms,
        snapshot_entry_interval: config.raft.snapshot_entry_interval,
        log_entries_kept: config.raft.log_entries_kept,
        log_bytes_max: LOG_BYTES_MAX.min(disk_bytes / 20),
        log_held_bytes_max: disk_bytes / 10,
        flushes_in_place: config.raft.flushes_in_place,
        ..RaftConfig::default()
    }
}
