//! The outbound link to one peer on one plane. Its task connects on the first request, writes
//! requests, and delivers responses. It exits when its queue is dropped or the node stops.

use super::{
    Plane, Rejection, TransportConfig, TransportError,
    frame::{Frame, Outcome, frames, write_frame},
    handshake_error::HandshakeError,
    hello,
    outages::Outages,
    secure,
    server::Callers,
};
use crate::runtime::{Instant, sleep, timeout};
use blockraft_primitives::{NodeId, node_number};
use blockraft_storage::Identity;
use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use parking_lot::Mutex;
use std::{collections::BTreeMap, io, net::SocketAddr, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncWriteExt, BufWriter, split},
    sync::{mpsc, oneshot},
};
use tokio_util::sync::CancellationToken;

/// A request that is queued on an outbound link.
pub(super) struct Request {
    pub(super) kind: u8,
    pub(super) payload: Bytes,
    pub(super) until: Instant,
    pub(super) answer: oneshot::Sender<Result<Bytes, TransportError>>,
}

/// The task that owns the outbound connection to one peer on one plane.
pub(super) struct Link {
    pub(super) identity: Identity,
    pub(super) peer: NodeId,
    pub(super) plane: Plane,
    /// The peer's candidate addresses, the most likely first.
    pub(super) addresses: Vec<String>,
    pub(super) config: TransportConfig,
    pub(super) outages: Arc<Outages>,
    pub(super) callers: Arc<Callers>,
    pub(super) stop: CancellationToken,
}

/// The requests that were sent on a connection and have no response yet.
struct PendingRequests {
    requests: BTreeMap<u64, Waiter>,
    heard_at: Instant,
}

struct Waiter {
    until: Instant,
    answer: oneshot::Sender<Result<Bytes, TransportError>>,
}

impl Link {
    /// Runs the link until its queue closes or the node stops.
    pub(super) async fn run(self, mut queue: mpsc::Receiver<Request>) {
        let stop = self.stop.clone();
        // The remaining callers see their sender dropped.
        let _ = stop.run_until_cancelled(self.serve(&mut queue)).await;
    }

    async fn serve(&self, queue: &mut mpsc::Receiver<Request>) {
        let mut backoff = self.config.backoff_min;
        while let Some(first) = queue.recv().await {
            match self.connect().await {
                Ok(stream) => {
                    self.outages.reached(self.peer);
                    backoff = self.config.backoff_min;
                    self.converse(stream, first, queue).await;
                }
                Err(error) => {
                    self.outages.failed(self.peer, &self.addresses[0], &error);
                    // The caller may have dropped its receiver.
                    let _ = first.answer.send(Err(error.clone()));
                    self.refuse_for(backoff, &error, queue).await;
                    backoff = (backoff * 2).min(self.config.backoff_max);
                }
            }
        }
    }

    /// Dials all addresses concurrently, because a dead machine may never respond. If none reaches
    /// the peer, returns the first one's error.
    async fn connect(&self) -> Result<secure::Channel, TransportError> {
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
        Err(first_error.unwrap_or(TransportError::UnknownPeer(self.peer)))
    }

    async fn dial(&self, address: &str) -> Result<secure::Channel, TransportError> {
        let peer = self.peer;
        let resolver = &self.config.resolver;
        let handshake_timeout = self.config.handshake_timeout;
        if let Some(ip) = self.callers.last_ip(node_number(peer)) {
            resolver.suggest(address, ip);
        }
        let dialled =
            resolver.dial(address, handshake_timeout, |address| self.handshake(address)).await;
        dialled.map_err(|error| match error {
            HandshakeError::Rejected(rejection) => TransportError::Rejected { peer, rejection },
            HandshakeError::Io(error) => {
                TransportError::Unreachable { peer, reason: error.to_string() }
            }
        })
    }

    async fn handshake(&self, address: SocketAddr) -> Result<secure::Channel, HandshakeError> {
        let attempt = async {
            let mut stream = self.config.security.dial(address).await?;
            hello::dial(&mut stream, self.identity, self.peer, self.plane).await?;
            Ok(stream)
        };
        let handshake_timeout = self.config.handshake_timeout;
        let timeout_error =
            |_| Err(HandshakeError::Io(io::Error::other(Rejection::Deadline(handshake_timeout))));
        timeout(handshake_timeout, attempt).await.unwrap_or_else(timeout_error)
    }

    /// Backs off after a failed connection attempt, and fails requests immediately meanwhile. It
    /// ends early when the peer connects to this node, because an election may need it.
    async fn refuse_for(
        &self,
        backoff: Duration,
        error: &TransportError,
        queue: &mut mpsc::Receiver<Request>,
    ) {
        let refuse = async {
            while let Some(request) = queue.recv().await {
                // The caller may have dropped its receiver.
                let _ = request.answer.send(Err(error.clone()));
            }
        };
        let mut arrivals = self.callers.arrivals.subscribe();
        let peer_is_back = async { while arrivals.recv().await.is_ok_and(|id| id != self.peer) {} };
        tokio::select! {
            biased;
            () = peer_is_back => {}
            _ = timeout(backoff, refuse) => {}
        }
    }

    /// Serves requests on one connection until it closes.
    async fn converse(
        &self,
        stream: secure::Channel,
        first: Request,
        queue: &mut mpsc::Receiver<Request>,
    ) {
        let pending =
            Mutex::new(PendingRequests { requests: BTreeMap::new(), heard_at: Instant::now() });
        let (read, write) = split(stream);
        let ended = tokio::select! {
            biased;
            result = self.read_answers(read, &pending) => result,
            result = self.watch(&pending) => result,
            result = self.write_requests(BufWriter::new(write), first, queue, &pending) => result,
        };
        let lost = std::mem::take(&mut pending.lock().requests);
        if let Err(error) = ended {
            tracing::debug!(
                peer = node_number(self.peer), plane = %self.plane, %error, pending = lost.len(),
                "outbound peer connection failed"
            );
        }
        for waiter in lost.into_values() {
            // The caller may have dropped its receiver.
            let _ = waiter.answer.send(Err(TransportError::Disconnected { peer: self.peer }));
        }
    }

    async fn write_requests<W: tokio::io::AsyncWrite + Unpin>(
        &self,
        mut write: W,
        first: Request,
        queue: &mut mpsc::Receiver<Request>,
        pending: &Mutex<PendingRequests>,
    ) -> io::Result<()> {
        let mut id = 0;
        let mut next = Some(first);
        while let Some(request) = next {
            // A request whose caller has dropped its receiver is not sent.
            if !request.answer.is_closed() {
                id += 1;
                let waiter = Waiter { until: request.until, answer: request.answer };
                pending.lock().requests.insert(id, waiter);
                write_frame(
                    &mut write,
                    &Frame { id, kind: request.kind, payload: request.payload },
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

    async fn read_answers<R: tokio::io::AsyncRead + Unpin>(
        &self,
        read: R,
        pending: &Mutex<PendingRequests>,
    ) -> io::Result<()> {
        let mut responses = std::pin::pin!(frames(read));
        while let Some(response) = responses.next().await {
            let Frame { id, kind, payload } = response?;
            let waiter = {
                let mut pending = pending.lock();
                pending.heard_at = Instant::now();
                pending.requests.remove(&id)
            };
            // The request has already timed out.
            let Some(waiter) = waiter else { continue };
            let result = if kind == Outcome::Done as u8 {
                Ok(payload)
            } else {
                let message = String::from_utf8_lossy(&payload).into_owned();
                Err(TransportError::Refused { peer: self.peer, message })
            };
            // The caller may have dropped its receiver.
            let _ = waiter.answer.send(result);
        }
        Err(io::ErrorKind::UnexpectedEof.into())
    }

    /// Expires timed-out requests. If the peer has also been silent, the connection may be half
    /// open, so this closes it and the next request reconnects.
    async fn watch(&self, pending: &Mutex<PendingRequests>) -> io::Result<()> {
        loop {
            sleep(self.config.silence_max / 4).await;
            let now = Instant::now();
            let mut pending = pending.lock();
            let before = pending.requests.len();
            pending.requests.retain(|_, waiter| waiter.until > now);
            let overdue = pending.requests.len() < before;
            if overdue && now - pending.heard_at > self.config.silence_max {
                return Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    format!("no data received from the peer for {:?}", now - pending.heard_at),
                ));
            }
        }
    }
}
