//! The connections of one port: their number, their share of the port's memory budget, and their
//! eviction.

use alloy_primitives::B256;
use blockraft_primitives::limits::{RPC_BUFFERED_BYTES_MAX, RPC_CONNECTION_BUFFER_BYTES_MAX};
use hyper::upgrade::OnUpgrade;
use metrics::{counter, gauge};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    fmt,
    net::{IpAddr, SocketAddr},
    sync::OnceLock,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    sync::{Semaphore, SetOnce},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

/// The size in bytes from which a request or response counts against the port's memory budget.
pub const LARGE_BUFFER_BYTES: usize = 64 * 1024;
/// Delay after a failure to accept a connection: the process may have too many files open.
pub const ACCEPT_ERROR_BACKOFF: Duration = Duration::from_millis(20);
/// Interval between checks of whether to cancel the read of a client that has disconnected.
pub const ABANDONMENT_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A client that reads nothing for this long is evicted when memory is needed.
const STALL_EVICTION_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a response may wait for memory. Stalled clients are evicted by then.
const MEMORY_RESERVATION_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval at which a request wakes its connection's task to look for a disconnect. The socket
/// reports one at once, unless it has unread data.
const CLOSED_INPUT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between attempts to reserve memory.
const MEMORY_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Minimum interval between scans for stalled clients.
const STALL_SCAN_INTERVAL_MS: u64 = 100;
/// Per-client buffer limit once the port's memory budget is half used.
const MEMORY_PRESSURE_BUFFER_BYTES_MAX: usize = 64 * 1024;
/// The maximum number of responses that wait for memory at the same time.
const MEMORY_WAITER_COUNT_MAX: usize = 8;

/// The open client connections of an RPC port, and their shared memory budget.
pub struct RpcPortConnections {
    count_max: usize,
    /// Cancelled to close all connections.
    shutdown: CancellationToken,
    started_at: Instant,
    open: Mutex<OpenConnections>,
    /// The bytes reserved by all connections together, at most `RPC_BUFFERED_BYTES_MAX`.
    reserved_bytes: AtomicUsize,
    memory_waiter_permits: Semaphore,
    /// Time of the last scan for stalled clients, in milliseconds since the port was opened.
    last_stall_scan_ms: AtomicU64,
}

#[derive(Default)]
struct OpenConnections {
    next_id: u64,
    by_id: BTreeMap<u64, Arc<ClientConnection>>,
}

/// The state of one connection, shared by the tasks that serve it.
#[derive(Debug)]
pub struct ClientConnection {
    port: Arc<RpcPortConnections>,
    id: u64,
    /// Cancelled when the connection is evicted, or the port closes.
    pub close_token: CancellationToken,
    running_call_count: AtomicUsize,
    /// The bytes reserved for requests that have no response yet.
    request_bytes: AtomicUsize,
    /// The bytes reserved for responses that the client has not read.
    response_bytes: AtomicUsize,
    /// Time of the last request or I/O, in milliseconds since the port was opened.
    last_activity_ms: AtomicU64,
    has_sent_request: AtomicBool,
    has_subscriptions: AtomicBool,
    /// Whether the last request got its response before its body had been read.
    pub has_unread_body: AtomicBool,
    /// When the client closed the connection, or its sending side.
    pub input_closed_at: SetOnce<Instant>,
    /// The address of the connection's other end.
    pub peer_ip: OnceLock<IpAddr>,
    /// Whether the peer has proved with a certificate that it is a forwarder of this cluster.
    pub is_trusted_forwarder: AtomicBool,
    /// Whether the peer is on this machine, or has been admitted by a port that serves only
    /// forwarders and operators.
    pub is_own_or_admitted: AtomicBool,
    /// Whether the peer has sent a forwarder's probe, so that its requests are those of others.
    pub has_forwarder_probe: AtomicBool,
    /// The credentials of the WebSocket handshake, which apply to every message.
    pub handshake_credentials: OnceLock<ClientCredentials>,
    /// Whether the WebSocket handshake has agreed that subscriptions can be resumed on another
    /// member; see [`crate::protocol::RESUMABLE_HEADER`].
    pub is_resumable: AtomicBool,
    /// The pending upgrade, after a WebSocket handshake.
    pub upgrade: Mutex<Option<OnUpgrade>>,
}

/// The facts of a request from which a member decides its client's rights.
#[derive(Clone, Debug, Default)]
pub struct ClientCredentials {
    /// The hashes of the bearer token and of the key in the path.
    pub secrets: [Option<B256>; 2],
    /// The origin of the web page that has sent the request.
    pub origin: Option<String>,
    /// Whether the client is on the member's machine, and is no foreign web page.
    pub is_local: bool,
    /// Whether the client is local, or in one of the operators' networks.
    pub is_operator: bool,
}

/// Counts a connection against the port's connection limit until it is dropped.
#[derive(Debug)]
pub struct ConnectionPermit(pub Arc<ClientConnection>);

/// Marks a connection as busy with a call, and therefore not idle, until it is dropped.
#[derive(Debug)]
pub struct RunningCallGuard(Arc<ClientConnection>);

/// Whether reserved memory holds a request or a response.
#[derive(Clone, Copy, Debug)]
enum RpcBufferKind {
    Request,
    Response,
}

/// A connection's share of the port's memory budget, which is released on drop.
#[derive(Debug)]
pub struct MemoryReservation {
    connection: Arc<ClientConnection>,
    kind: RpcBufferKind,
    /// The size of the reservation.
    pub bytes: usize,
}

impl fmt::Debug for RpcPortConnections {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RpcPortConnections").finish_non_exhaustive()
    }
}

impl RpcPortConnections {
    /// Creates an empty set, whose connections close when `shutdown` is cancelled.
    pub fn new(count_max: usize, shutdown: CancellationToken) -> Arc<Self> {
        Arc::new(Self {
            count_max,
            shutdown,
            started_at: Instant::now(),
            open: Mutex::default(),
            reserved_bytes: AtomicUsize::new(0),
            memory_waiter_permits: Semaphore::new(MEMORY_WAITER_COUNT_MAX),
            last_stall_scan_ms: AtomicU64::new(0),
        })
    }

    /// Admits a connection. At the limit, the one that has been idle for longest is evicted; `None`
    /// if none is idle.
    pub fn register(self: &Arc<Self>) -> Option<ConnectionPermit> {
        let mut open = self.open.lock();
        if open.by_id.len() >= self.count_max && !open.evict_idle() {
            return None;
        }
        open.next_id += 1;
        let id = open.next_id;
        let connection = Arc::new(ClientConnection {
            port: self.clone(),
            id,
            close_token: self.shutdown.child_token(),
            running_call_count: AtomicUsize::new(0),
            request_bytes: AtomicUsize::new(0),
            response_bytes: AtomicUsize::new(0),
            last_activity_ms: AtomicU64::new(self.now_ms()),
            has_sent_request: AtomicBool::new(false),
            has_subscriptions: AtomicBool::new(false),
            has_unread_body: AtomicBool::new(false),
            input_closed_at: SetOnce::new(),
            peer_ip: OnceLock::new(),
            is_trusted_forwarder: AtomicBool::new(false),
            is_own_or_admitted: AtomicBool::new(false),
            has_forwarder_probe: AtomicBool::new(false),
            handshake_credentials: OnceLock::new(),
            is_resumable: AtomicBool::new(false),
            upgrade: Mutex::default(),
        });
        open.by_id.insert(id, connection.clone());
        gauge!("blockraft_rpc_server_connections").increment(1.0);
        Some(ConnectionPermit(connection))
    }

    /// Closes the connection that has been idle the longest, if any.
    pub fn evict_idle(&self) {
        self.open.lock().evict_idle();
    }

    /// Closes connections whose clients have stopped reading.
    fn evict_stalled(&self) {
        // Many connections may need memory at once, and one scan serves them all.
        let now_ms = self.now_ms();
        if now_ms < self.last_stall_scan_ms.load(Relaxed) + STALL_SCAN_INTERVAL_MS {
            return;
        }
        self.last_stall_scan_ms.store(now_ms, Relaxed);
        let cutoff_ms = now_ms.saturating_sub(STALL_EVICTION_TIMEOUT.as_millis() as u64);
        self.open.lock().by_id.retain(|_, connection| {
            let has_unread = connection.response_bytes.load(Relaxed) > 0;
            let is_sending = connection.request_bytes.load(Relaxed) > 0
                && connection.running_call_count.load(Relaxed) == 0;
            let is_stalled =
                (has_unread || is_sending) && connection.last_activity_ms.load(Relaxed) < cutoff_ms;
            if is_stalled {
                connection.evict("unread");
            }
            !is_stalled
        });
    }

    fn now_ms(&self) -> u64 {
        self.started_at.elapsed().as_millis() as u64
    }
}

impl OpenConnections {
    /// Evicts the connection that has been idle for longest. Subscribers go last, because idleness
    /// is normal for them.
    fn evict_idle(&mut self) -> bool {
        let idle = self
            .by_id
            .values()
            .filter(|connection| connection.running_call_count.load(Relaxed) == 0);
        let longest_idle = idle.min_by_key(|connection| {
            (connection.has_subscriptions.load(Relaxed), connection.last_activity_ms.load(Relaxed))
        });
        let Some(longest_idle) = longest_idle.cloned() else { return false };
        longest_idle.evict("idle");
        self.by_id.remove(&longest_idle.id);
        true
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        gauge!("blockraft_rpc_server_connections").decrement(1.0);
        self.0.port.open.lock().by_id.remove(&self.0.id);
    }
}

impl ClientConnection {
    /// Records the address of the connection's other end. An IPv4 address is stored as such.
    pub fn set_peer(&self, peer: SocketAddr) {
        self.peer_ip.get_or_init(|| peer.ip().to_canonical());
    }

    /// Completes when the client has closed its sending side. It must run in the connection's task.
    pub async fn wait_for_input_closed(&self) {
        let wait =
            || tokio::time::timeout(CLOSED_INPUT_CHECK_INTERVAL, self.input_closed_at.wait());
        while wait().await.is_err() {}
    }

    fn evict(&self, reason: &'static str) {
        counter!("blockraft_rpc_server_connections_cut_total", "reason" => reason).increment(1);
        self.close_token.cancel();
    }

    /// Resets the idle time, after a request or after I/O.
    pub fn record_activity(&self) {
        self.last_activity_ms.store(self.port.now_ms(), Relaxed);
    }

    /// Returns the time since the last activity.
    pub fn idle_time(&self) -> Duration {
        Duration::from_millis(
            self.port.now_ms().saturating_sub(self.last_activity_ms.load(Relaxed)),
        )
    }

    /// Records that the client has sent a request.
    pub fn record_request(&self) {
        self.has_sent_request.store(true, Relaxed);
        self.record_activity();
    }

    /// Returns whether the client has sent any request on this connection.
    pub fn has_sent_request(&self) -> bool {
        self.has_sent_request.load(Relaxed)
    }

    /// Records whether the connection has subscriptions, for which it is evicted last.
    pub fn set_has_subscriptions(&self, has_subscriptions: bool) {
        self.has_subscriptions.store(has_subscriptions, Relaxed);
    }

    /// Marks the connection as busy until the returned value is dropped.
    pub fn start_call(self: &Arc<Self>) -> RunningCallGuard {
        self.running_call_count.fetch_add(1, Relaxed);
        RunningCallGuard(self.clone())
    }

    /// Returns whether more responses may be buffered for this client before it reads the pending
    /// ones.
    pub fn has_response_capacity(&self) -> bool {
        let is_under_pressure = self.port.reserved_bytes.load(Relaxed) > RPC_BUFFERED_BYTES_MAX / 2;
        let bytes_max = if is_under_pressure {
            MEMORY_PRESSURE_BUFFER_BYTES_MAX
        } else {
            RPC_CONNECTION_BUFFER_BYTES_MAX
        };
        self.response_bytes.load(Relaxed) < bytes_max
    }

    /// Whether more requests may be read while earlier ones are running.
    pub fn has_request_capacity(&self) -> bool {
        self.has_response_capacity()
            && self.request_bytes.load(Relaxed) < RPC_CONNECTION_BUFFER_BYTES_MAX
    }

    /// Reserves memory for a response; `None` if the port's memory budget is exhausted.
    pub fn try_reserve_response(self: &Arc<Self>, bytes: usize) -> Option<MemoryReservation> {
        self.try_reserve(RpcBufferKind::Response, bytes)
    }

    /// Grows the reservation for a running request's buffer towards `bytes`, in steps of at least
    /// [`LARGE_BUFFER_BYTES`]. Returns `false` if the port's memory budget is exhausted.
    pub fn try_grow_request_reservation(
        self: &Arc<Self>,
        reservation: &mut Option<MemoryReservation>,
        bytes: usize,
    ) -> bool {
        let missing_bytes =
            bytes.saturating_sub(reservation.as_ref().map_or(0, |reservation| reservation.bytes));
        match reservation {
            _ if missing_bytes < LARGE_BUFFER_BYTES => true,
            Some(reservation) => reservation.try_grow(missing_bytes),
            None => {
                *reservation = self.try_reserve(RpcBufferKind::Request, missing_bytes);
                reservation.is_some()
            }
        }
    }

    fn try_reserve(
        self: &Arc<Self>,
        kind: RpcBufferKind,
        bytes: usize,
    ) -> Option<MemoryReservation> {
        let mut reservation = MemoryReservation { connection: self.clone(), kind, bytes: 0 };
        reservation.try_grow(bytes).then_some(reservation)
    }

    fn byte_counter(&self, kind: RpcBufferKind) -> &AtomicUsize {
        match kind {
            RpcBufferKind::Request => &self.request_bytes,
            RpcBufferKind::Response => &self.response_bytes,
        }
    }

    /// Reserves memory for a response, waiting briefly for stalled clients to be evicted.
    pub async fn reserve_response(self: &Arc<Self>, bytes: usize) -> Option<MemoryReservation> {
        if let Some(reservation) = self.try_reserve_response(bytes) {
            return Some(reservation);
        }
        // Waiting responses are in memory too, so their number is limited.
        let _waiter = self.port.memory_waiter_permits.try_acquire().ok()?;
        let attempts = async {
            loop {
                tokio::time::sleep(MEMORY_RETRY_INTERVAL).await;
                if let Some(reservation) = self.try_reserve_response(bytes) {
                    return reservation;
                }
            }
        };
        tokio::time::timeout(MEMORY_RESERVATION_TIMEOUT, attempts).await.ok()
    }
}

impl Drop for RunningCallGuard {
    fn drop(&mut self) {
        self.0.record_activity();
        self.0.running_call_count.fetch_sub(1, Relaxed);
    }
}

impl MemoryReservation {
    /// Reserves `bytes` more. Returns `false` if the port's memory budget is exhausted.
    pub fn try_grow(&mut self, bytes: usize) -> bool {
        let port = &self.connection.port;
        let add = |reserved: usize| {
            let reserved = reserved + bytes;
            (reserved <= RPC_BUFFERED_BYTES_MAX).then_some(reserved)
        };
        if port.reserved_bytes.try_update(Relaxed, Relaxed, add).is_err() {
            port.evict_stalled();
            return false;
        }
        if self.connection.byte_counter(self.kind).fetch_add(bytes, Relaxed) == 0 {
            // Restart the stall timer, because the client has had no chance to read yet.
            self.connection.record_activity();
        }
        self.bytes += bytes;
        true
    }

    /// Shrinks the reservation to `bytes`, and releases the rest.
    pub fn shrink_to(&mut self, bytes: usize) {
        let released = self.bytes.saturating_sub(bytes);
        self.connection.byte_counter(self.kind).fetch_sub(released, Relaxed);
        self.connection.port.reserved_bytes.fetch_sub(released, Relaxed);
        self.bytes -= released;
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.connection.byte_counter(self.kind).fetch_sub(self.bytes, Relaxed);
        self.connection.port.reserved_bytes.fetch_sub(self.bytes, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the connections of a port that was opened ten seconds ago.
    fn test_port(count_max: usize) -> Arc<RpcPortConnections> {
        let mut port = RpcPortConnections::new(count_max, CancellationToken::new());
        Arc::get_mut(&mut port).expect("there is no connection").started_at -=
            Duration::from_secs(10);
        port
    }

    /// Opens a connection whose last activity was at the given time.
    fn open_connection(
        port: &Arc<RpcPortConnections>,
        last_activity_ms: u64,
    ) -> Option<ConnectionPermit> {
        let permit = port.register()?;
        permit.0.last_activity_ms.store(last_activity_ms, Relaxed);
        Some(permit)
    }

    #[test]
    fn the_connection_that_is_idle_for_longest_is_evicted() {
        let port = test_port(3);
        let mut permits: Vec<ConnectionPermit> =
            (1..=3).filter_map(|at_ms| open_connection(&port, at_ms)).collect();
        let busy = permits[0].0.start_call();
        permits[1].0.set_has_subscriptions(true);
        let is_evicted = |permits: &[ConnectionPermit]| -> Vec<bool> {
            permits.iter().map(|permit| permit.0.close_token.is_cancelled()).collect()
        };
        permits.push(open_connection(&port, 4).expect("the third is idle"));
        assert_eq!(is_evicted(&permits), [false, false, true, false]);
        let _also_busy = permits[3].0.start_call();
        permits.push(open_connection(&port, 5).expect("the subscriber is idle"));
        assert_eq!(is_evicted(&permits), [false, true, true, false, false]);
        let _busy_too = permits[4].0.start_call();
        assert!(port.register().is_none(), "all are busy");
        drop(busy);
        assert!(port.register().is_some());
        assert!(permits[0].0.close_token.is_cancelled());
    }

    #[test]
    fn clients_that_do_not_read_are_evicted_when_memory_is_needed() {
        let port = test_port(3);
        let [silent, reading, requesting] =
            [(); 3].map(|()| open_connection(&port, 0).expect("there is room"));
        let half = RPC_BUFFERED_BYTES_MAX / 2;
        let unread = silent.0.try_reserve_response(half).expect("nothing waits yet");
        let read = reading.0.try_reserve_response(half).expect("half of it is free");
        assert!(requesting.0.try_reserve_response(1000).is_none(), "too much waits");
        assert!(!silent.0.close_token.is_cancelled(), "it has just got its answer");
        silent.0.last_activity_ms.store(1000, Relaxed);
        port.last_stall_scan_ms.store(0, Relaxed);
        assert!(requesting.0.try_reserve_response(1000).is_none(), "it still waits");
        assert!(silent.0.close_token.is_cancelled() && !reading.0.close_token.is_cancelled());
        // The connection's task releases its memory like this after an eviction.
        drop(unread);
        let mut reservation =
            requesting.0.try_reserve_response(1000).expect("there is memory again");
        reservation.shrink_to(10);
        assert_eq!(port.reserved_bytes.load(Relaxed), half + 10);
        assert!(
            !reading.0.has_response_capacity() && requesting.0.has_response_capacity(),
            "clients that read go on"
        );
        drop((read, reservation));
        assert_eq!(port.reserved_bytes.load(Relaxed), 0);
    }
}
