//! The outbound link to one peer on one plane. Its task connects on the first request, writes
//! requests, and delivers responses. It exits when the node stops, or when its queue is dropped and
//! no request waits for a response.

use super::{
    HandshakeRejection, PeerTrafficClass, PeerTransportConfig, PeerTransportError,
    frame::{FrameResponseStatus, PeerMessageFrame, read_frames, write_frame},
    handshake,
    handshake_error::PeerHandshakeError,
    peer_outages::PeerOutageTracker,
    server::InboundPeerTracker,
    tls,
};
use crate::runtime_abstraction::{Instant, sleep, timeout};
use blockraft_primitives::{NodeId, node_number_from_raft_id};
use blockraft_storage::NodeIdentity;
use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use parking_lot::Mutex;
use std::{collections::BTreeMap, io, net::SocketAddr, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncWriteExt, BufWriter, split},
    sync::{mpsc, oneshot},
};
use tokio_util::sync::CancellationToken;

/// The interval at which a link that was replaced checks whether it still has requests in flight.
const DRAIN_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A request that is queued on an outbound link.
pub(super) struct QueuedPeerRequest {
    pub(super) kind: u8,
    pub(super) payload: Bytes,
    pub(super) deadline: Instant,
    pub(super) response_sender: oneshot::Sender<Result<Bytes, PeerTransportError>>,
}

/// The task that owns the outbound connection to one peer for one plane (traffic class).
pub(super) struct OutboundLinkTask {
    pub(super) identity: NodeIdentity,
    pub(super) peer: NodeId,
    pub(super) plane: PeerTrafficClass,
    /// The peer's candidate addresses, the most likely first.
    pub(super) addresses: Vec<String>,
    pub(super) config: PeerTransportConfig,
    pub(super) outages: Arc<PeerOutageTracker>,
    pub(super) inbound_peers: Arc<InboundPeerTracker>,
    pub(super) shutdown: CancellationToken,
}

/// The requests that were sent on a connection and have no response yet.
struct InFlightPeerRequests {
    requests: BTreeMap<u64, ResponseWaiter>,
    last_response_at: Instant,
}

struct ResponseWaiter {
    deadline: Instant,
    response_sender: oneshot::Sender<Result<Bytes, PeerTransportError>>,
}

impl OutboundLinkTask {
    /// Runs the outbound connection to the peer until its queue closes or the node stops.
    pub(super) async fn run(self, mut queue: mpsc::Receiver<QueuedPeerRequest>) {
        let stop = self.shutdown.clone();
        // The remaining callers see their sender dropped.
        let _ = stop.run_until_cancelled(self.serve(&mut queue)).await;
    }

    async fn serve(&self, queue: &mut mpsc::Receiver<QueuedPeerRequest>) {
        let mut backoff = self.config.backoff_min;
        while let Some(first) = queue.recv().await {
            match self.connect().await {
                Ok(stream) => {
                    self.outages.record_success(self.peer);
                    backoff = self.config.backoff_min;
                    self.serve_connection(stream, first, queue).await;
                }
                Err(error) => {
                    self.outages.record_failure(self.peer, &self.addresses[0], &error);
                    // The caller may have dropped its receiver.
                    let _ = first.response_sender.send(Err(error.clone()));
                    self.back_off(backoff, &error, queue).await;
                    backoff = (backoff * 2).min(self.config.backoff_max);
                }
            }
        }
    }

    /// Dials all addresses concurrently, because a dead machine may never respond. If none reaches
    /// the peer, returns the first one's error.
    async fn connect(&self) -> Result<tls::MaybeTlsStream, PeerTransportError> {
        let dials = self.addresses.iter().enumerate();
        let mut dials: FuturesUnordered<_> =
            dials.map(|(rank, at)| self.dial(at).map(move |dialled| (rank, dialled))).collect();
        let mut first_error = None;
        while let Some((rank, dialled)) = dials.next().await {
            match dialled {
                Ok(stream) => return Ok(stream),
                Err(error) if rank == 0 => first_error = Some(error),
                Err(_) => {}
            }
        }
        Err(first_error.unwrap_or(PeerTransportError::UnknownPeer(self.peer)))
    }

    async fn dial(&self, address: &str) -> Result<tls::MaybeTlsStream, PeerTransportError> {
        let peer = self.peer;
        let resolver = &self.config.resolver;
        let handshake_timeout = self.config.handshake_timeout;
        if let Some(ip) = self.inbound_peers.last_ip(node_number_from_raft_id(peer)) {
            resolver.suggest_fallback_ip(address, ip);
        }
        let dialled =
            resolver.dial(address, handshake_timeout, |address| self.handshake(address)).await;
        dialled.map_err(|error| match error {
            PeerHandshakeError::Rejected(rejection) => {
                PeerTransportError::HandshakeRejected { peer, rejection }
            }
            PeerHandshakeError::Io(error) => {
                PeerTransportError::Unreachable { peer, reason: error.to_string() }
            }
        })
    }

    async fn handshake(
        &self,
        address: SocketAddr,
    ) -> Result<tls::MaybeTlsStream, PeerHandshakeError> {
        let attempt = async {
            let mut stream = self.config.security.dial(address).await?;
            handshake::initiate_handshake_with(&mut stream, self.identity, self.peer, self.plane)
                .await?;
            Ok(stream)
        };
        let handshake_timeout = self.config.handshake_timeout;
        let timeout_error = |_| {
            Err(PeerHandshakeError::Io(io::Error::other(HandshakeRejection::Timeout(
                handshake_timeout,
            ))))
        };
        timeout(handshake_timeout, attempt).await.unwrap_or_else(timeout_error)
    }

    /// Backs off after a failed connection attempt, and fails requests immediately meanwhile. It
    /// ends early when the peer connects to this node, because an election may need it.
    async fn back_off(
        &self,
        backoff: Duration,
        error: &PeerTransportError,
        queue: &mut mpsc::Receiver<QueuedPeerRequest>,
    ) {
        let refuse = async {
            while let Some(request) = queue.recv().await {
                // The caller may have dropped its receiver.
                let _ = request.response_sender.send(Err(error.clone()));
            }
        };
        let mut arrivals = self.inbound_peers.connects.subscribe();
        let peer_is_back = async { while arrivals.recv().await.is_ok_and(|id| id != self.peer) {} };
        tokio::select! {
            biased;
            () = peer_is_back => {}
            _ = timeout(backoff, refuse) => {}
        }
    }

    /// Serves requests on one connection until it closes, or the link has been replaced.
    async fn serve_connection(
        &self,
        stream: tls::MaybeTlsStream,
        first: QueuedPeerRequest,
        queue: &mut mpsc::Receiver<QueuedPeerRequest>,
    ) {
        let pending = Mutex::new(InFlightPeerRequests {
            requests: BTreeMap::new(),
            last_response_at: Instant::now(),
        });
        let (read, write) = split(stream.socket);
        let write = async {
            self.write_requests(BufWriter::new(write), first, queue, &pending).await?;
            // The peer may act on a request that was sent, so its caller needs the response.
            while !pending.lock().requests.is_empty() {
                sleep(DRAIN_CHECK_INTERVAL).await;
            }
            Ok(())
        };
        let ended = tokio::select! {
            biased;
            result = self.read_responses(read, &pending) => result,
            result = self.expire_requests(&pending) => result,
            result = write => result,
        };
        let lost = std::mem::take(&mut pending.lock().requests);
        if let Err(error) = ended {
            tracing::debug!(
                peer = node_number_from_raft_id(self.peer), plane = %self.plane, %error, pending = lost.len(),
                "outbound peer connection failed"
            );
        }
        for waiter in lost.into_values() {
            // The caller may have dropped its receiver.
            let _ = waiter
                .response_sender
                .send(Err(PeerTransportError::Disconnected { peer: self.peer }));
        }
    }

    async fn write_requests<W: tokio::io::AsyncWrite + Unpin>(
        &self,
        mut write: W,
        first: QueuedPeerRequest,
        queue: &mut mpsc::Receiver<QueuedPeerRequest>,
        pending: &Mutex<InFlightPeerRequests>,
    ) -> io::Result<()> {
        let mut request_id = 0;
        let mut next = Some(first);
        while let Some(request) = next {
            // A request whose caller has dropped its receiver is not sent.
            if !request.response_sender.is_closed() {
                request_id += 1;
                let waiter = ResponseWaiter {
                    deadline: request.deadline,
                    response_sender: request.response_sender,
                };
                pending.lock().requests.insert(request_id, waiter);
                write_frame(
                    &mut write,
                    &PeerMessageFrame { request_id, kind: request.kind, payload: request.payload },
                )
                .await?;
            }
            next = match queue.try_recv() {
                Ok(request) => Some(request),
                Err(_) => {
                    write.flush().await?;
                    queue.recv().await
                }
            };
        }
        Ok(())
    }

    async fn read_responses<R: tokio::io::AsyncRead + Unpin>(
        &self,
        read: R,
        pending: &Mutex<InFlightPeerRequests>,
    ) -> io::Result<()> {
        let mut responses = std::pin::pin!(read_frames(read));
        while let Some(response) = responses.next().await {
            let PeerMessageFrame { request_id, kind, payload } = response?;
            let waiter = {
                let mut pending = pending.lock();
                pending.last_response_at = Instant::now();
                pending.requests.remove(&request_id)
            };
            // The request has already timed out.
            let Some(waiter) = waiter else { continue };
            let result = if kind == FrameResponseStatus::Success as u8 {
                Ok(payload)
            } else {
                let message = String::from_utf8_lossy(&payload).into_owned();
                Err(PeerTransportError::Refused { peer: self.peer, message })
            };
            // The caller may have dropped its receiver.
            let _ = waiter.response_sender.send(result);
        }
        Err(io::ErrorKind::UnexpectedEof.into())
    }

    /// Expires timed-out requests. If the peer has also been silent, the connection may be half
    /// open, so this closes it and the next request reconnects.
    async fn expire_requests(&self, pending: &Mutex<InFlightPeerRequests>) -> io::Result<()> {
        loop {
            sleep(self.config.peer_silence_timeout / 4).await;
            let now = Instant::now();
            let mut pending = pending.lock();
            let before = pending.requests.len();
            pending.requests.retain(|_, waiter| waiter.deadline > now);
            let overdue = pending.requests.len() < before;
            if overdue && now - pending.last_response_at > self.config.peer_silence_timeout {
                return Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    format!(
                        "no data received from the peer for {:?}",
                        now - pending.last_response_at
                    ),
                ));
            }
        }
    }
}
