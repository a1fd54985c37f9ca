//! The forwarder's connections to the members.

use super::{
    FAILOVER_TIMEOUT, idempotency_keys::RequestIdDeadlineIssuer, routing::ForwarderRouting,
};
use crate::transport::min_block_headers::CONSISTENCY_HEADER;
use blockraft_primitives::limits::RPC_REQUEST_BYTES_MAX;
use bytes::Bytes;
use http::{
    HeaderMap, Request, Response, StatusCode,
    header::{CONNECTION, CONTENT_TYPE, HOST},
    request::Builder,
};
use http_body_util::{BodyExt, Full, Limited};
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use std::{
    future::pending,
    net::Shutdown,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
};
use tokio::{
    net::TcpStream,
    sync::{Notify, watch},
    time::{Instant, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// Maximum size of the response to one of the forwarding proxy's own requests, such as a health
/// probe.
const PROBE_RESPONSE_BYTES_MAX: usize = 64 * 1024;
/// The maximum number of idle connections kept open to each member.
const IDLE_CONNECTION_COUNT_MAX: usize = 256;
/// The JSON-RPC call that the forwarding proxy sends to make a member perform a read barrier. Its
/// result is ignored.
const READ_BARRIER_CALL: &str = r#"{"jsonrpc":"2.0","id":0,"method":"web3_clientVersion"}"#;

/// The forwarding proxy's view of the cluster's members: their addresses, health and idle
/// connections.
pub(super) struct RpcForwarderBackends {
    pub(super) endpoints: Vec<MemberEndpoint>,
    /// The request size limit that the last probe reported. It depends on the chain, so it is the
    /// same on all members.
    pub(super) request_bytes_max: AtomicU32,
    pub(super) routing: watch::Sender<ForwarderRouting>,
    pub(super) stamp_issuer: RequestIdDeadlineIssuer,
    pub(super) tasks: TaskTracker,
}

pub(super) struct MemberEndpoint {
    pub(super) address: String,
    idle_connections: Mutex<Vec<MemberHttpConnection>>,
    /// Notified after a failed request, so that the member's health is probed at once.
    pub(super) probe_requested: Notify,
}

/// An HTTP connection from the forwarder to a member.
pub(super) struct MemberHttpConnection {
    sender: http1::SendRequest<Full<Bytes>>,
    /// A second handle of the socket, because hyper cannot close only the sending side. `None` once
    /// that side is closed.
    socket: Option<std::net::TcpStream>,
    /// The value of `ForwarderRouting::epoch` at this connection's last read barrier. If it is
    /// outdated, the member may lack an acknowledged write. A new connection has none, because the
    /// member may have restarted.
    barrier_epoch: Option<u64>,
    /// The forwarder's count of cluster switches when a probe on this connection last recognised
    /// the member.
    pub(super) generation: Option<u64>,
}

impl RpcForwarderBackends {
    /// Creates the member set, and starts tasks that probe the members until `stopped` is
    /// cancelled.
    pub(super) fn start(addresses: Vec<String>, stopped: &CancellationToken) -> Arc<Self> {
        let member = |address| MemberEndpoint {
            address,
            idle_connections: Mutex::default(),
            probe_requested: Notify::new(),
        };
        let this = Arc::new(Self {
            routing: watch::Sender::new(ForwarderRouting::new(addresses.len(), Instant::now())),
            stamp_issuer: RequestIdDeadlineIssuer::new(addresses.len()),
            endpoints: addresses.into_iter().map(member).collect(),
            request_bytes_max: AtomicU32::new(RPC_REQUEST_BYTES_MAX),
            tasks: TaskTracker::new(),
        });
        for member in 0..this.endpoints.len() {
            let probes = this.clone().run_probe_loop(member);
            this.tasks.spawn(stopped.clone().run_until_cancelled_owned(probes));
        }
        this
    }

    /// Completes when the members' health and the choice of the current member meet a condition.
    pub(super) async fn wait_for_routing(
        &self,
        condition: impl FnMut(&ForwarderRouting) -> bool + Send,
    ) {
        // The sender outlives this call.
        let _ = self.routing.subscribe().wait_for(condition).await;
    }

    /// Completes when a member has failed its probes for [`FAILOVER_TIMEOUT`]. It ends the waits
    /// at a hanging member that no other can replace.
    pub(super) async fn wait_until_silent(&self, member: usize) {
        loop {
            self.wait_for_routing(|routing| routing.is_down(member)).await;
            let recovered = self.wait_for_routing(|routing| !routing.is_down(member));
            if timeout(FAILOVER_TIMEOUT, recovered).await.is_err() {
                return;
            }
        }
    }

    /// Returns the maximum size of a request's body.
    pub(super) fn request_bytes_max(&self) -> usize {
        self.request_bytes_max.load(Relaxed) as usize
    }

    /// Returns whether a member responds and is not stopping.
    pub(super) async fn is_alive(&self, member: usize) -> bool {
        self.connect_verified(member).await.is_some()
    }

    /// Returns an unused connection to a member, or opens one.
    pub(super) async fn acquire_connection(&self, member: usize) -> Option<MemberHttpConnection> {
        let generation = Some(self.routing.borrow().identity.generation);
        let idle = std::iter::from_fn(|| self.endpoints[member].idle_connections.lock().pop())
            .find(|connection| {
                !connection.sender.is_closed() && connection.generation == generation
            });
        if idle.is_some() { idle } else { self.connect_verified(member).await }
    }

    /// Returns a connection to the idle pool after its response has been read.
    pub(super) fn release_connection(&self, member: usize, connection: MemberHttpConnection) {
        let is_current = self.routing.borrow().current_member == member;
        let mut idle = self.endpoints[member].idle_connections.lock();
        if is_current && connection.socket.is_some() && idle.len() < IDLE_CONNECTION_COUNT_MAX {
            idle.push(connection);
        }
    }

    /// Discards a member's unused connections after a failure, and triggers a probe.
    pub(super) fn report_failure(&self, member: usize) {
        self.close_idle_connections(member);
        self.endpoints[member].probe_requested.notify_one();
    }

    pub(super) fn close_idle_connections(&self, member: usize) {
        self.endpoints[member].idle_connections.lock().clear();
    }

    /// Records that a member may have committed a write. If it is no longer the current member, the
    /// current one's last read barrier may precede that write.
    pub(super) fn record_possible_write(&self, member: usize) {
        if self.routing.borrow().current_member != member {
            self.routing.send_modify(|routing| routing.epoch += 1);
        }
    }

    /// Returns a connection to a member that has applied all writes that clients have seen
    /// acknowledged. Without a leader, the member's state is served as it is.
    pub(super) async fn acquire_synced_connection(
        &self,
        member: usize,
    ) -> Option<MemberHttpConnection> {
        let epoch = Some(self.routing.borrow().epoch);
        let mut connection = self.acquire_connection(member).await?;
        if connection.barrier_epoch == epoch || self.routing.borrow().is_leaderless {
            return Some(connection);
        }
        let barrier = json_rpc_post().header(CONSISTENCY_HEADER, "linearizable");
        let response = tokio::select! {
            response = connection.fetch(barrier, READ_BARRIER_CALL) => response?,
            () = self.wait_for_routing(|routing| routing.is_leaderless) => return None,
        };
        connection.barrier_epoch = epoch;
        is_serving(&response).then_some(connection)
    }

    /// Opens a connection, and verifies that it leads to a member of the cluster. Another process
    /// may have taken the port since the last probe.
    async fn connect_verified(&self, member: usize) -> Option<MemberHttpConnection> {
        let mut connection = self.connect_unverified(member).await?;
        self.probe(member, &mut connection).await?.then_some(connection)
    }

    /// Opens a connection to whichever process has a member's address.
    pub(super) async fn connect_unverified(&self, member: usize) -> Option<MemberHttpConnection> {
        let socket = TcpStream::connect(&self.endpoints[member].address).await.ok()?;
        socket.set_nodelay(true).ok()?;
        let socket = socket.into_std().ok()?;
        let stream = TcpStream::from_std(socket.try_clone().ok()?).ok()?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.ok()?;
        self.tasks.spawn(connection.with_upgrades());
        Some(MemberHttpConnection {
            sender,
            socket: Some(socket),
            barrier_epoch: None,
            generation: None,
        })
    }
}

impl MemberHttpConnection {
    /// Sends a request; `None` if the connection fails. If `input_closed` completes first, the
    /// sending side is closed, so that the member can cancel reads as it does for a direct client.
    pub(super) async fn send(
        &mut self,
        request: Request<Full<Bytes>>,
        input_closed: impl Future<Output = ()> + Send,
    ) -> Option<Response<Incoming>> {
        self.sender.ready().await.ok()?;
        let mut response = pin!(self.sender.send_request(request));
        tokio::select! {
            biased;
            response = &mut response => return response.ok(),
            () = input_closed => {}
        }
        let _already_closed = self.socket.take()?.shutdown(Shutdown::Write);
        response.await.ok()
    }

    /// Returns whether the member responds on this connection and is not stopping.
    pub(super) async fn is_alive(&mut self) -> bool {
        self.fetch(Request::get("/livez"), "").await.as_ref().is_some_and(is_serving)
    }

    /// Sends one of the forwarder's own requests, and reads its response.
    pub(super) async fn fetch(
        &mut self,
        request: Builder,
        body: &'static str,
    ) -> Option<Response<Bytes>> {
        let request = request.header(HOST, "localhost").body(body.into()).ok()?;
        let (head, body) = self.send(request, pending()).await?.into_parts();
        let body = Limited::new(body, PROBE_RESPONSE_BYTES_MAX).collect().await.ok()?;
        Some(Response::from_parts(head, body.to_bytes()))
    }
}

/// Returns the HTTP method and headers of one of the forwarder's own JSON-RPC calls.
pub(super) fn json_rpc_post() -> Builder {
    Request::post("/").header(CONTENT_TYPE, "application/json")
}

/// Returns whether a response is the last of its connection. A stopping member marks all its
/// responses in this way.
pub(super) fn has_connection_close(headers: &HeaderMap) -> bool {
    headers.get(CONNECTION).is_some_and(|value| value == "close")
}

fn is_serving(response: &Response<Bytes>) -> bool {
    response.status() == StatusCode::OK && !has_connection_close(response.headers())
}
