//! The transport's client API for sending requests to other members.

use super::{
    HandshakeRejection, PeerRequestHandler, PeerTrafficClass, PeerTransportConfig,
    PeerTransportError, TaskSpawner,
    frame::FRAME_PAYLOAD_BYTES_MAX,
    handshake,
    handshake_error::PeerHandshakeError,
    outbound_link::{self, QueuedPeerRequest},
    peer_outages::PeerOutageTracker,
    server::{self, InboundPeerTracker},
};
use crate::{
    runtime_abstraction::{self, Instant, TcpListener, timeout, timeout_at},
    telemetry,
};
use blockraft_membership::PeerDialPolicy;
use blockraft_primitives::{NodeId, node_number_from_raft_id};
use blockraft_storage::NodeIdentity;
use bytes::Bytes;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};
use tokio::sync::{broadcast, mpsc, oneshot};

/// The maximum number of requests queued on one outbound connection to a peer.
const LINK_QUEUE_LEN_MAX: usize = 1024;

/// The reason why an address that the [`PeerDialPolicy`] forbids is unreachable.
const FORBIDDEN_ADDRESS_REASON: &str = "the cluster was moved or copied, so this node does not \
     connect to its former addresses: add that node to --members";

/// Sends requests to other members and serves theirs, over framed TCP; cheap to clone.
#[derive(Clone)]
pub struct PeerTransport {
    inner: Arc<PeerTransportState>,
}

struct PeerTransportState {
    /// The runtime of the outbound connections (links). A link carries Raft's messages, even if a
    /// task of the RPC server has started it.
    link_runtime: Option<tokio::runtime::Handle>,
    identity: NodeIdentity,
    config: PeerTransportConfig,
    spawner: TaskSpawner,
    peers: Mutex<PeerAddressBook>,
    inbound_peers: Arc<InboundPeerTracker>,
    outages: Arc<PeerOutageTracker>,
}

#[derive(Default)]
struct PeerAddressBook {
    addresses: BTreeMap<NodeId, String>,
    /// Fallback addresses that the operator configured, by node number.
    fallback_addresses: BTreeMap<u64, String>,
    links: BTreeMap<(NodeId, PeerTrafficClass), OutboundLinkHandle>,
    /// The members that get no Raft traffic. See [`PeerTransport::set_excluded_members`].
    excluded: BTreeSet<NodeId>,
    dial_policy: PeerDialPolicy,
}

/// A handle to the task of an outbound link.
#[derive(Clone)]
struct OutboundLinkHandle {
    addresses: Vec<String>,
    requests: mpsc::Sender<QueuedPeerRequest>,
}

impl PeerAddressBook {
    /// Returns the addresses to dial: the membership's first, then the configured fallback. The
    /// fallback helps if machines were moved while none was running; the handshake verifies that
    /// the right node responds. Addresses that the policy forbids are left out.
    fn dial_addresses(&self, peer: NodeId) -> Vec<String> {
        let known = self.addresses.get(&peer);
        let hint = self
            .fallback_addresses
            .get(&node_number_from_raft_id(peer))
            .filter(|hint| known != Some(*hint));
        let candidates = known.into_iter().chain(hint);
        candidates.filter(|address| self.dial_policy.permits(address)).cloned().collect()
    }
}

impl fmt::Debug for PeerTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerTransport")
            .field("identity", &self.inner.identity)
            .finish_non_exhaustive()
    }
}

impl PeerTransport {
    /// Creates a transport without peers or connections.
    pub fn new(identity: NodeIdentity, config: PeerTransportConfig, spawner: TaskSpawner) -> Self {
        config.security.report_tls_status(identity.node_id);
        let peers = Mutex::default();
        let inbound_peers = Arc::default();
        let outages = Arc::default();
        let link_runtime = tokio::runtime::Handle::try_current().ok();
        let inner = PeerTransportState {
            link_runtime,
            identity,
            config,
            spawner,
            peers,
            inbound_peers,
            outages,
        };
        Self { inner: Arc::new(inner) }
    }

    /// This node's identity.
    pub fn identity(&self) -> NodeIdentity {
        self.inner.identity
    }

    /// Binds the TCP listener to pass to [`Self::serve`].
    pub async fn bind(address: &str) -> io::Result<TcpListener> {
        runtime_abstraction::bind_listener(address).await
    }

    /// Serves other members on `listener` until the spawner stops. Returns the bound address.
    pub fn serve(
        &self,
        listener: TcpListener,
        handler: Arc<dyn PeerRequestHandler>,
    ) -> io::Result<SocketAddr> {
        let address = listener.local_addr()?;
        let PeerTransportState { identity, config, spawner, inbound_peers, .. } = &*self.inner;
        server::spawn_peer_server(
            listener,
            *identity,
            config.clone(),
            handler,
            inbound_peers.clone(),
            spawner.clone(),
        );
        Ok(address)
    }

    /// Sets a fallback address for the node with this number. It is dialled if the membership's
    /// address is out of date.
    pub fn set_fallback_address(&self, number: u64, address: &str) {
        self.inner.peers.lock().fallback_addresses.insert(number, address.to_owned());
    }

    /// Restricts the addresses that further connections are made to.
    pub fn set_dial_policy(&self, policy: PeerDialPolicy) {
        self.inner.peers.lock().dial_policy = policy;
    }

    /// Returns whether the dial policy forbids every address that is known for a peer.
    pub fn is_dialling_forbidden(&self, peer: NodeId) -> bool {
        let peers = self.inner.peers.lock();
        peers.addresses.get(&peer).is_some_and(|address| !peers.dial_policy.permits(address))
            && peers.dial_addresses(peer).is_empty()
    }

    /// Returns the restriction that [`Self::set_dial_policy`] has set.
    pub fn dial_policy(&self) -> PeerDialPolicy {
        self.inner.peers.lock().dial_policy.clone()
    }

    /// Sets a peer's address from the cluster's membership. Links that dial other addresses take no
    /// more requests.
    pub fn set_address(&self, peer: NodeId, address: &str) {
        let mut peers = self.inner.peers.lock();
        if peers.addresses.get(&peer).is_some_and(|known| known == address) {
            return;
        }
        peers.addresses.insert(peer, address.to_owned());
        let addresses = peers.dial_addresses(peer);
        peers.links.retain(|(node, _), link| *node != peer || link.addresses == addresses);
    }

    /// Sets the members whose release is too old for this cluster. They get no entries, heartbeats,
    /// snapshots or vote requests, and no leadership transfer chooses them; the application's
    /// planes stay open.
    pub fn set_excluded_members(&self, excluded: BTreeSet<NodeId>) {
        self.inner.peers.lock().excluded = excluded;
    }

    /// Returns the members that [`Self::set_excluded_members`] has excluded from Raft traffic.
    pub(crate) fn excluded_members(&self) -> BTreeSet<NodeId> {
        self.inner.peers.lock().excluded.clone()
    }

    /// Connects to `address` and returns the id of the node that listens there, which may be this
    /// one.
    ///
    /// # Errors
    /// No member of this cluster listens there; the message describes the listener that was found.
    /// An address that the dial policy forbids is not tried.
    pub async fn identify_node_at(&self, address: &str) -> io::Result<NodeId> {
        if !self.inner.peers.lock().dial_policy.permits(address) {
            return Err(io::Error::other(FORBIDDEN_ADDRESS_REASON));
        }

        let PeerTransportState { identity, config, .. } = &*self.inner;
        let handshake = |address| async move {
            let attempt = async {
                let mut stream = config.security.dial(address).await?;
                handshake::initiate_handshake(&mut stream, *identity, PeerTrafficClass::Data).await
            };
            match timeout(config.handshake_timeout, attempt).await {
                Ok(Err(PeerHandshakeError::Rejected(HandshakeRejection::SameNodeId(id)))) => Ok(id),
                Ok(result) => result,
                Err(_) => Err(PeerHandshakeError::Io(std::io::ErrorKind::TimedOut.into())),
            }
        };
        let found = config.resolver.dial(address, config.handshake_timeout, handshake).await;
        found.map_err(|error| match error {
            PeerHandshakeError::Rejected(rejection) => io::Error::other(rejection),
            PeerHandshakeError::Io(error) => error,
        })
    }

    /// Returns the time since the last inbound connection from a member for which `is_relevant`
    /// holds.
    pub fn time_since_inbound_connection(
        &self,
        is_relevant: impl Fn(NodeId) -> bool,
    ) -> Option<Duration> {
        self.inner.inbound_peers.time_since_connection(is_relevant)
    }

    /// Returns the IP address from which a member has last connected.
    pub fn last_inbound_ip(&self, member: NodeId) -> Option<IpAddr> {
        let ip = self.inner.inbound_peers.last_ip(node_number_from_raft_id(member))?;
        Some(ip.to_canonical())
    }

    /// Subscribes to the ids of members whose inbound control connection closes.
    pub(crate) fn subscribe_disconnects(&self) -> broadcast::Receiver<NodeId> {
        self.inner.inbound_peers.disconnects.subscribe()
    }

    /// Sends a request to `peer`, connecting if necessary. One caller's requests to one peer and
    /// plane are written in the order of their first polls; responses may arrive in any order.
    pub async fn request(
        &self,
        peer: NodeId,
        plane: PeerTrafficClass,
        kind: u8,
        payload: Bytes,
        request_timeout: Duration,
    ) -> Result<Bytes, PeerTransportError> {
        if payload.len() > FRAME_PAYLOAD_BYTES_MAX {
            return Err(PeerTransportError::PayloadTooLarge {
                got: payload.len(),
                max: FRAME_PAYLOAD_BYTES_MAX,
            });
        }
        let requests = self.link_queue(peer, plane)?;
        let started_at = Instant::now();
        let deadline = started_at + request_timeout;
        let (response_sender, response) = oneshot::channel();
        let request = QueuedPeerRequest { kind, payload, deadline, response_sender };
        match timeout_at(deadline, requests.send(request)).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => return Err(PeerTransportError::Stopped),
            Err(_) => return Err(PeerTransportError::Timeout { peer, after: request_timeout }),
        }
        match timeout_at(deadline, response).await {
            Ok(Ok(result)) => {
                telemetry::record_peer_round_trip(peer, started_at.elapsed());
                result
            }
            Ok(Err(_)) => Err(PeerTransportError::Disconnected { peer }),
            Err(_) => Err(PeerTransportError::Timeout { peer, after: request_timeout }),
        }
    }

    /// Returns the queue of the link to `peer`, and starts the link if necessary.
    fn link_queue(
        &self,
        peer: NodeId,
        plane: PeerTrafficClass,
    ) -> Result<mpsc::Sender<QueuedPeerRequest>, PeerTransportError> {
        let PeerTransportState {
            link_runtime,
            identity,
            config,
            spawner,
            peers,
            inbound_peers,
            outages,
        } = &*self.inner;
        if spawner.shutdown.is_cancelled() {
            return Err(PeerTransportError::Stopped);
        }
        let mut peers = peers.lock();
        if !matches!(plane, PeerTrafficClass::Data | PeerTrafficClass::Execution)
            && peers.excluded.contains(&peer)
        {
            let reason = "its release is too old for this cluster: upgrade it".to_owned();
            return Err(PeerTransportError::Unreachable { peer, reason });
        }
        let addresses = peers.dial_addresses(peer);
        if addresses.is_empty() && peers.addresses.contains_key(&peer) {
            let reason = FORBIDDEN_ADDRESS_REASON.to_owned();
            return Err(PeerTransportError::Unreachable { peer, reason });
        }
        if addresses.is_empty() {
            return Err(PeerTransportError::UnknownPeer(peer));
        }
        if let Some(link) = peers.links.get(&(peer, plane))
            && link.addresses == addresses
        {
            return Ok(link.requests.clone());
        }
        let (requests, queue) = mpsc::channel(LINK_QUEUE_LEN_MAX);
        let task = outbound_link::OutboundLinkTask {
            identity: *identity,
            peer,
            plane,
            addresses: addresses.clone(),
            config: config.clone(),
            outages: Arc::clone(outages),
            inbound_peers: Arc::clone(inbound_peers),
            shutdown: spawner.shutdown.clone(),
        };
        let guard = spawner.panic_guard("connection to another node");
        let _context = link_runtime.as_ref().map(tokio::runtime::Handle::enter);
        runtime_abstraction::spawn(&spawner.tasks, async move {
            let _guard = guard;
            task.run(queue).await;
        });
        peers
            .links
            .insert((peer, plane), OutboundLinkHandle { addresses, requests: requests.clone() });
        Ok(requests)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn membership_address_takes_precedence_over_the_configured_address() {
        let identity = NodeIdentity { cluster_id: Default::default(), node_id: 1 };
        let transport =
            PeerTransport::new(identity, PeerTransportConfig::default(), TaskSpawner::default());
        let addresses = || transport.inner.peers.lock().dial_addresses(2);
        transport.set_fallback_address(2, "hint:1");
        assert_eq!(addresses(), ["hint:1"]);
        transport.set_address(2, "known:1");
        assert_eq!(addresses(), ["known:1", "hint:1"]);
        transport.set_dial_policy(PeerDialPolicy {
            former: ["known:1".into()].into(),
            ..PeerDialPolicy::default()
        });
        assert_eq!(addresses(), ["hint:1"]);
        transport.set_address(2, "hint:1");
        assert_eq!(addresses(), ["hint:1"]);
    }
}
