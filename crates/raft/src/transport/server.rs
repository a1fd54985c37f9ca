//! The transport's server, which handles other members' requests.

use super::{
    HandshakeRejection, PeerTrafficClass, PeerTransportConfig, TaskSpawner,
    frame::{
        FRAME_PAYLOAD_BYTES_MAX, FrameResponseStatus, PeerMessageFrame, read_frames, write_frame,
    },
    handshake,
    handshake_error::PeerHandshakeError,
    tls,
};
use crate::runtime_abstraction::{self, Instant, TcpListener, TcpStream, sleep, timeout};
use blockraft_primitives::{NodeId, node_number_from_raft_id};
use blockraft_storage::NodeIdentity;
use bytes::Bytes;
use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};
use tokio::{
    io::{AsyncWriteExt, BufWriter, split},
    sync::{Semaphore, broadcast, mpsc},
    task::coop::unconstrained,
};

/// The maximum number of responses queued on one connection.
const RESPONSE_QUEUE_LEN_MAX: usize = 64;

/// The maximum number of addresses whose last handshake rejection is remembered.
const LOGGED_REJECTION_COUNT_MAX: usize = 256;

/// The maximum number of members whose last connection time is remembered.
const INBOUND_PEER_COUNT_MAX: usize = 256;

/// Handles requests from other members.
pub trait PeerRequestHandler: Send + Sync + 'static {
    /// Handles one request. A connection's requests are first polled in arrival order, and then
    /// concurrently on the connection's task, so blocking or long work must be spawned elsewhere.
    fn handle(
        &self,
        peer: NodeId,
        plane: PeerTrafficClass,
        kind: u8,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerHandlerError>>;
}

/// A handler's refusal of a request; the text is sent to the requester.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct PeerHandlerError(pub String);

/// The members that have connected to this node, with the time and the source of each one's last
/// connection.
#[derive(Debug)]
pub(super) struct InboundPeerTracker {
    last_connections: Mutex<BTreeMap<NodeId, (Instant, IpAddr)>>,
    /// Broadcasts a member's id when its inbound control connection closes.
    pub(super) disconnects: broadcast::Sender<NodeId>,
    /// Broadcasts a member's id when it connects to this node.
    pub(super) connects: broadcast::Sender<NodeId>,
}

impl Default for InboundPeerTracker {
    fn default() -> Self {
        let disconnects = broadcast::Sender::new(INBOUND_PEER_COUNT_MAX);
        let connects = broadcast::Sender::new(INBOUND_PEER_COUNT_MAX);
        Self { last_connections: Mutex::default(), disconnects, connects }
    }
}

impl InboundPeerTracker {
    fn record_connection(&self, id: NodeId, ip: IpAddr) {
        let mut callers = self.last_connections.lock();
        if callers.len() >= INBOUND_PEER_COUNT_MAX && !callers.contains_key(&id) {
            callers.pop_first();
        }
        callers.insert(id, (Instant::now(), ip));
        // There are receivers only while links are backing off.
        let _ = self.connects.send(id);
    }

    /// Returns the time since the last connection from any member for which `is_relevant` holds.
    pub(super) fn time_since_connection(
        &self,
        is_relevant: impl Fn(NodeId) -> bool,
    ) -> Option<Duration> {
        let callers = self.last_connections.lock();
        callers.iter().filter(|(id, _)| is_relevant(**id)).map(|(_, (at, _))| at.elapsed()).min()
    }

    /// Returns the source IP address of the last connection from the node with this number, under
    /// any Raft id.
    pub(super) fn last_ip(&self, number: u64) -> Option<IpAddr> {
        let callers = self.last_connections.lock();
        let calls = callers.iter().filter(|(id, _)| node_number_from_raft_id(**id) == number);
        calls.map(|(_, call)| *call).max().map(|(_, ip)| ip)
    }
}

/// Accepts connections until the spawner stops.
pub(super) fn spawn_peer_server(
    listener: TcpListener,
    identity: NodeIdentity,
    config: PeerTransportConfig,
    handler: Arc<dyn PeerRequestHandler>,
    inbound_peers: Arc<InboundPeerTracker>,
    spawner: TaskSpawner,
) {
    if config.security.is_tls_enabled() {
        let renewal =
            config.security.clone().reload_periodically(identity.node_id, spawner.tasks.clone());
        spawner.spawn_critical("certificate renewal task", renewal);
    }
    let last_rejections = Arc::default();
    let server = PeerTransportServer {
        identity,
        config,
        handler,
        last_rejections,
        inbound_peers,
        spawner: spawner.clone(),
    };
    spawner.spawn_critical("peer listener", server.accept_connections(listener));
}

#[derive(Clone)]
struct PeerTransportServer {
    identity: NodeIdentity,
    config: PeerTransportConfig,
    handler: Arc<dyn PeerRequestHandler>,
    /// The last handshake rejection of each address, so that repeated attempts are logged once.
    last_rejections: Arc<Mutex<BTreeMap<IpAddr, HandshakeRejection>>>,
    inbound_peers: Arc<InboundPeerTracker>,
    spawner: TaskSpawner,
}

impl PeerTransportServer {
    async fn accept_connections(self, listener: TcpListener) {
        let permits = Arc::new(Semaphore::new(self.config.connection_count_max));
        loop {
            let (stream, from) = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    // Out of file descriptors, or a connection that died in the queue.
                    tracing::warn!(
                        %error,
                        "failed to accept a peer connection; check the open file limit if this persists"
                    );
                    sleep(Duration::from_millis(50)).await;
                    continue;
                }
            };
            let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else {
                tracing::warn!(
                    %from, limit = self.config.connection_count_max,
                    "closed an incoming peer connection because the connection limit was reached; \
                     check what is connecting to the Raft port"
                );
                continue;
            };
            let server = self.clone();
            let stop = self.spawner.shutdown.clone();
            runtime_abstraction::spawn(&self.spawner.tasks, async move {
                // When stopped, the connection just closes.
                let _ = stop.run_until_cancelled(server.handle_connection(stream, from)).await;
                drop(permit);
            });
        }
    }

    async fn handle_connection(&self, stream: TcpStream, from: SocketAddr) {
        let (stream, peer, plane) = match self.handshake(stream).await {
            Ok(connection) => connection,
            // This node has dialled its own address while looking for itself among the members.
            Err(PeerHandshakeError::Rejected(HandshakeRejection::SameNodeId(_))) => return,
            Err(PeerHandshakeError::Rejected(rejection)) => {
                if self.record_rejection_if_new(from.ip(), &rejection) {
                    tracing::warn!(%from, %rejection, "incoming peer connection refused during the handshake");
                }
                return;
            }
            Err(PeerHandshakeError::Io(error)) => {
                tracing::debug!(%from, %error, "peer connection closed before the handshake finished");
                return;
            }
        };
        self.inbound_peers.record_connection(peer, from.ip());
        let served = self.serve_connection(stream, peer, plane).await;
        if plane == PeerTrafficClass::Control {
            // A transport without Raft has no receiver.
            let _ = self.inbound_peers.disconnects.send(peer);
        }
        let peer = node_number_from_raft_id(peer);
        match served {
            Ok(()) => tracing::debug!(peer, %plane, "inbound peer connection closed"),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                tracing::warn!(
                    peer, %plane, %from, %error,
                    "closed a peer connection after a malformed frame; check that the members run compatible releases"
                );
            }
            Err(error) => tracing::debug!(peer, %plane, %error, "inbound peer connection failed"),
        }
    }

    fn record_rejection_if_new(&self, from: IpAddr, rejection: &HandshakeRejection) -> bool {
        let mut last_rejections = self.last_rejections.lock();
        if last_rejections.len() >= LOGGED_REJECTION_COUNT_MAX
            && !last_rejections.contains_key(&from)
        {
            last_rejections.clear();
        }
        last_rejections.insert(from, rejection.clone()).as_ref() != Some(rejection)
    }

    async fn handshake(
        &self,
        stream: TcpStream,
    ) -> Result<(tls::MaybeTlsStream, NodeId, PeerTrafficClass), PeerHandshakeError> {
        let handshake_timeout = self.config.handshake_timeout;
        let mut stream = match timeout(handshake_timeout, self.config.security.accept(stream)).await
        {
            Ok(stream) => stream?,
            Err(_) => {
                return Err(PeerHandshakeError::Rejected(HandshakeRejection::Timeout(
                    handshake_timeout,
                )));
            }
        };
        let (peer, plane) =
            handshake::accept_handshake(&mut stream, self.identity, handshake_timeout).await?;
        Ok((stream, peer, plane))
    }

    async fn serve_connection(
        &self,
        stream: tls::MaybeTlsStream,
        peer: NodeId,
        plane: PeerTrafficClass,
    ) -> io::Result<()> {
        let (read, write) = split(stream.socket);
        let (responses, queue) = mpsc::channel(RESPONSE_QUEUE_LEN_MAX);
        tokio::select! {
            biased;
            result = write_responses(BufWriter::new(write), queue) => result,
            result = self.handle_requests(read, peer, plane, responses) => result,
        }
    }

    async fn handle_requests<R: tokio::io::AsyncRead + Unpin>(
        &self,
        read: R,
        peer: NodeId,
        plane: PeerTrafficClass,
        responses: mpsc::Sender<PeerMessageFrame>,
    ) -> io::Result<()> {
        let mut requests = std::pin::pin!(read_frames(read).fuse());
        let mut running = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Some(response) = running.next(), if !running.is_empty() => {
                    if responses.send(response).await.is_err() {
                        return Ok(());
                    }
                }
                request = requests.next(), if running.len() < self.config.request_count_max => {
                    let Some(request) = request else { return Ok(()) };
                    let PeerMessageFrame { request_id, kind, payload } = request?;
                    let mut response = Box::pin(
                        self.handler
                            .handle(peer, plane, kind, payload)
                            .map(move |result| response_frame(request_id, result)),
                    );
                    // Handlers reach Raft in the order of arrival: the first poll, which submits,
                    // happens here and does not yield to tokio's budget.
                    match unconstrained(&mut response).now_or_never() {
                        Some(response) => {
                            if responses.send(response).await.is_err() {
                                return Ok(());
                            }
                        }
                        None => running.push(response),
                    }
                }
            }
        }
    }
}

fn response_frame(request_id: u64, result: Result<Bytes, PeerHandlerError>) -> PeerMessageFrame {
    let (outcome, payload) = match result {
        Ok(payload) if payload.len() <= FRAME_PAYLOAD_BYTES_MAX => {
            (FrameResponseStatus::Success, payload)
        }
        Ok(payload) => {
            let text = format!(
                "the response has {} bytes, which exceeds the size limit for messages between members",
                payload.len()
            );
            (FrameResponseStatus::Refused, Bytes::from(text))
        }
        Err(PeerHandlerError(message)) => (FrameResponseStatus::Refused, Bytes::from(message)),
    };
    PeerMessageFrame { request_id, kind: outcome as u8, payload }
}

async fn write_responses<W: tokio::io::AsyncWrite + Unpin>(
    mut write: W,
    mut responses: mpsc::Receiver<PeerMessageFrame>,
) -> io::Result<()> {
    while let Some(response) = responses.recv().await {
        write_frame(&mut write, &response).await?;
        if responses.is_empty() {
            write.flush().await?;
        }
    }
    Ok(())
}
