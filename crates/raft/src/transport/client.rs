//! The transport's client API for sending requests to other members.

use super::{
    Handler, Plane, Rejection, Spawner, TransportConfig, TransportError,
    frame::PAYLOAD_BYTES_MAX,
    handshake_error::HandshakeError,
    hello,
    link::{self, Request},
    outages::Outages,
    server::{self, Callers},
};
use crate::{
    metric,
    runtime::{self, Instant, TcpListener, timeout, timeout_at},
};
use blockraft_primitives::{NodeId, node_number};
use blockraft_storage::Identity;
use bytes::Bytes;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, io,
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};
use tokio::sync::{broadcast, mpsc, oneshot};

/// The maximum number of requests queued on one link.
const LINK_QUEUE_LEN_MAX: usize = 1024;

/// Sends requests to other members and serves theirs, over framed TCP; cheap to clone.
#[derive(Clone)]
pub struct Transport {
    inner: Arc<TransportState>,
}

struct TransportState {
    /// The runtime of the links. A link carries Raft's messages, even if a task of the RPC server
    /// has started it.
    home: Option<tokio::runtime::Handle>,
    identity: Identity,
    config: TransportConfig,
    spawner: Spawner,
    peers: Mutex<Peers>,
    callers: Arc<Callers>,
    outages: Arc<Outages>,
}

#[derive(Default)]
struct Peers {
    addresses: BTreeMap<NodeId, String>,
    /// Fallback addresses that the operator configured, by node number.
    hints: BTreeMap<u64, String>,
    links: BTreeMap<(NodeId, Plane), Link>,
    /// The members that get no Raft traffic. See [`Transport::set_excluded`].
    excluded: BTreeSet<NodeId>,
}

/// A handle to the task of an outbound link.
#[derive(Clone)]
struct Link {
    addresses: Vec<String>,
    requests: mpsc::Sender<Request>,
}

impl Peers {
    /// Returns the addresses to dial: the membership's first, then the hint. The hint helps if
    /// machines were moved while none was running; the handshake verifies that the right node
    /// responds.
    fn addresses_of(&self, peer: NodeId) -> Vec<String> {
        let known = self.addresses.get(&peer);
        let hint = self.hints.get(&node_number(peer)).filter(|hint| known != Some(*hint));
        known.into_iter().chain(hint).cloned().collect()
    }
}

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transport").field("identity", &self.inner.identity).finish_non_exhaustive()
    }
}

impl Transport {
    /// Creates a transport without peers or connections.
    pub fn new(identity: Identity, config: TransportConfig, spawner: Spawner) -> Self {
        config.security.report(identity.node_id);
        let peers = Mutex::default();
        let callers = Arc::default();
        let outages = Arc::default();
        let home = tokio::runtime::Handle::try_current().ok();
        let inner = TransportState { home, identity, config, spawner, peers, callers, outages };
        Self { inner: Arc::new(inner) }
    }

    /// This node's identity.
    pub fn identity(&self) -> Identity {
        self.inner.identity
    }

    /// Binds the TCP listener to pass to [`Self::serve`].
    pub async fn bind(address: &str) -> io::Result<TcpListener> {
        TcpListener::bind(address).await
    }

    /// Serves other members on `listener` until the spawner stops. Returns the bound address.
    pub fn serve(
        &self,
        listener: TcpListener,
        handler: Arc<dyn Handler>,
    ) -> io::Result<SocketAddr> {
        let address = listener.local_addr()?;
        let TransportState { identity, config, spawner, callers, .. } = &*self.inner;
        server::spawn(
            listener,
            *identity,
            config.clone(),
            handler,
            callers.clone(),
            spawner.clone(),
        );
        Ok(address)
    }

    /// Sets a fallback address for the node with this number. It is dialled if the membership's
    /// address is out of date.
    pub fn hint_address(&self, number: u64, address: &str) {
        self.inner.peers.lock().hints.insert(number, address.to_owned());
    }

    /// Sets a peer's address from the cluster's membership. Links to its previous address are
    /// dropped.
    pub fn set_address(&self, peer: NodeId, address: &str) {
        let mut peers = self.inner.peers.lock();
        if peers.addresses.get(&peer).is_some_and(|known| known == address) {
            return;
        }
        peers.addresses.insert(peer, address.to_owned());
        peers.links.retain(|(node, _), _| *node != peer);
    }

    /// Sets the members whose release is too old for this cluster. They get no entries, heartbeats,
    /// snapshots or vote requests, and no leadership transfer chooses them; the application's
    /// planes stay open.
    pub fn set_excluded(&self, excluded: BTreeSet<NodeId>) {
        self.inner.peers.lock().excluded = excluded;
    }

    /// Returns the members that [`Self::set_excluded`] has excluded from Raft traffic.
    pub(crate) fn excluded(&self) -> BTreeSet<NodeId> {
        self.inner.peers.lock().excluded.clone()
    }

    /// Connects to `address` and returns the id of the node that listens there, which may be this
    /// one.
    ///
    /// # Errors
    /// No member of this cluster listens there; the message describes the listener that was found.
    pub async fn identify(&self, address: &str) -> io::Result<NodeId> {
        let TransportState { identity, config, .. } = &*self.inner;
        let handshake = |address| async move {
            let attempt = async {
                let mut stream = config.security.dial(address).await?;
                hello::greet(&mut stream, *identity, Plane::Data).await
            };
            match timeout(config.handshake_timeout, attempt).await {
                Ok(Err(HandshakeError::Rejected(Rejection::SameNode(id)))) => Ok(id),
                Ok(result) => result,
                Err(_) => Err(HandshakeError::Io(std::io::ErrorKind::TimedOut.into())),
            }
        };
        let found = config.resolver.dial(address, config.handshake_timeout, handshake).await;
        found.map_err(|error| match error {
            HandshakeError::Rejected(rejection) => io::Error::other(rejection),
            HandshakeError::Io(error) => error,
        })
    }

    /// Returns the time since the last inbound connection from a member for which `is_relevant`
    /// holds.
    pub fn silence_of_callers(&self, is_relevant: impl Fn(NodeId) -> bool) -> Option<Duration> {
        self.inner.callers.silence(is_relevant)
    }

    /// Subscribes to the ids of members whose inbound control connection closes.
    pub(crate) fn hang_ups(&self) -> broadcast::Receiver<NodeId> {
        self.inner.callers.hang_ups.subscribe()
    }

    /// Sends a request to `peer`, connecting if necessary. One caller's requests to one peer and
    /// plane are written in the order of their first polls; responses may arrive in any order.
    pub async fn request(
        &self,
        peer: NodeId,
        plane: Plane,
        kind: u8,
        payload: Bytes,
        request_timeout: Duration,
    ) -> Result<Bytes, TransportError> {
        if payload.len() > PAYLOAD_BYTES_MAX {
            return Err(TransportError::TooLong { got: payload.len(), max: PAYLOAD_BYTES_MAX });
        }
        let requests = self.link(peer, plane)?;
        let started_at = Instant::now();
        let deadline = started_at + request_timeout;
        let (response_sender, response) = oneshot::channel();
        let request = Request { kind, payload, until: deadline, answer: response_sender };
        match timeout_at(deadline, requests.send(request)).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => return Err(TransportError::Stopped),
            Err(_) => return Err(TransportError::Timeout { peer, after: request_timeout }),
        }
        match timeout_at(deadline, response).await {
            Ok(Ok(result)) => {
                metric::round_trip(peer, started_at.elapsed());
                result
            }
            Ok(Err(_)) => Err(TransportError::Disconnected { peer }),
            Err(_) => Err(TransportError::Timeout { peer, after: request_timeout }),
        }
    }

    /// Returns the queue of the link to `peer`, and starts the link if necessary.
    fn link(&self, peer: NodeId, plane: Plane) -> Result<mpsc::Sender<Request>, TransportError> {
        let TransportState { home, identity, config, spawner, peers, callers, outages } =
            &*self.inner;
        if spawner.stop.is_cancelled() {
            return Err(TransportError::Stopped);
        }
        let mut peers = peers.lock();
        if !matches!(plane, Plane::Data | Plane::Execution) && peers.excluded.contains(&peer) {
            let reason = "its program is too old for this cluster".to_owned();
            return Err(TransportError::Unreachable { peer, reason });
        }
        let addresses = peers.addresses_of(peer);
        if addresses.is_empty() {
            return Err(TransportError::UnknownPeer(peer));
        }
        if let Some(link) = peers.links.get(&(peer, plane))
            && link.addresses == addresses
        {
            return Ok(link.requests.clone());
        }
        let (requests, queue) = mpsc::channel(LINK_QUEUE_LEN_MAX);
        let task = link::Link {
            identity: *identity,
            peer,
            plane,
            addresses: addresses.clone(),
            config: config.clone(),
            outages: Arc::clone(outages),
            callers: Arc::clone(callers),
            stop: spawner.stop.clone(),
        };
        let guard = spawner.guard("connection to another node");
        let _context = home.as_ref().map(tokio::runtime::Handle::enter);
        runtime::spawn(&spawner.tasks, async move {
            let _guard = guard;
            task.run(queue).await;
        });
        peers.links.insert((peer, plane), Link { addresses, requests: requests.clone() });
        Ok(requests)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn membership_address_takes_precedence_over_the_configured_address() {
        let identity = Identity { cluster_id: Default::default(), node_id: 1 };
        let transport = Transport::new(identity, TransportConfig::default(), Spawner::default());
        let addresses = || transport.inner.peers.lock().addresses_of(2);
        transport.hint_address(2, "hint:1");
        assert_eq!(addresses(), ["hint:1"]);
        transport.set_address(2, "known:1");
        assert_eq!(addresses(), ["known:1", "hint:1"]);
        transport.set_address(2, "hint:1");
        assert_eq!(addresses(), ["hint:1"]);
    }
}
