//! The connections of one port: their number, their share of the port's memory budget, and their
//! eviction.

use blockraft_primitives::limits::{RPC_CONNECTION_BYTES_MAX, RPC_WAITING_BYTES_MAX};
use hyper::upgrade::OnUpgrade;
use metrics::{counter, gauge};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{sync::Semaphore, time::Instant};
use tokio_util::sync::CancellationToken;

/// Size from which a request or response counts against the memory budget, bytes.
pub(crate) const LONG_BYTES: usize = 64 * 1024;
/// A client that reads nothing for this long is evicted when memory is needed.
const STALLED: Duration = Duration::from_secs(2);
/// How long a response may wait for memory. Stalled clients are evicted by then.
const MEMORY_WAIT: Duration = Duration::from_secs(3);
/// Pause between two attempts to get memory.
const MEMORY_RETRY: Duration = Duration::from_millis(20);
/// Pause between two searches for clients that do not read.
const SEARCH_PAUSE_MS: u64 = 100;
/// Per-client buffer limit once the port's memory budget is half used.
const CROWDED_BYTES_MAX: usize = 64 * 1024;
/// Responses that may wait for memory at a time.
const MEMORY_WAITER_COUNT_MAX: usize = 8;

/// All connections of a port.
pub(crate) struct Connections {
    count_max: usize,
    /// Cancelled when all connections end.
    ended: CancellationToken,
    started: Instant,
    open: Mutex<OpenConnections>,
    /// Bytes that wait for any of them, `RPC_WAITING_BYTES_MAX` at most.
    waiting_bytes: AtomicUsize,
    waiters: Semaphore,
    /// When clients that do not read were last searched for.
    searched_at_ms: AtomicU64,
}

#[derive(Default)]
struct OpenConnections {
    next_id: u64,
    by_id: BTreeMap<u64, Arc<Connection>>,
}

/// The state of one connection, shared by the tasks that serve it.
pub(crate) struct Connection {
    port: Arc<Connections>,
    id: u64,
    /// Cancelled when the connection is evicted, or the port closes.
    pub(crate) cut: CancellationToken,
    calls: AtomicUsize,
    /// Bytes of its requests that have no response yet.
    request_bytes: AtomicUsize,
    /// Bytes of responses that it has not read.
    response_bytes: AtomicUsize,
    /// Time of the last request or I/O, in milliseconds since the port was opened.
    moved_at_ms: AtomicU64,
    has_asked: AtomicBool,
    has_subscriptions: AtomicBool,
    /// Whether the last request got its response before its body had been read.
    pub(crate) has_unread_body: AtomicBool,
    /// When the client closed the connection, or its sending side.
    pub(crate) input_closed_at: OnceLock<Instant>,
    /// Whether the last request had the test key. That of a WebSocket is its handshake.
    pub(crate) has_key: AtomicBool,
    /// Whether the last request, or the handshake of a WebSocket, had the admin key.
    pub(crate) has_admin_key: AtomicBool,
    /// Whether its WebSocket handshake has agreed on the protocol of
    /// [`super::session::resumption`].
    pub(crate) is_resumable: AtomicBool,
    /// The pending upgrade, after a WebSocket handshake.
    pub(crate) upgrade: Mutex<Option<OnUpgrade>>,
}

/// The place of an open connection among all; dropping it frees the place.
pub(crate) struct ConnectionPermit(pub(crate) Arc<Connection>);

/// A call in progress: its connection is not idle.
pub(crate) struct CallGuard(Arc<Connection>);

/// The kind of buffer that a reservation is for.
#[derive(Clone, Copy)]
enum BufferKind {
    Request,
    Response,
}

/// Bytes that wait in memory for a connection, until this is dropped.
pub(crate) struct MemoryReservation {
    connection: Arc<Connection>,
    part: BufferKind,
    pub(crate) bytes: usize,
}

impl Connections {
    pub(crate) fn new(count_max: usize, ended: CancellationToken) -> Arc<Self> {
        Arc::new(Self {
            count_max,
            ended,
            started: Instant::now(),
            open: Mutex::default(),
            waiting_bytes: AtomicUsize::new(0),
            waiters: Semaphore::new(MEMORY_WAITER_COUNT_MAX),
            searched_at_ms: AtomicU64::new(0),
        })
    }

    /// Admits a connection. At the limit, the one that has been idle for longest is evicted; `None`
    /// if none is idle.
    pub(crate) fn open(self: &Arc<Self>) -> Option<ConnectionPermit> {
        let mut open = self.open.lock();
        if open.by_id.len() >= self.count_max && !open.make_room() {
            return None;
        }
        open.next_id += 1;
        let id = open.next_id;
        let connection = Arc::new(Connection {
            port: self.clone(),
            id,
            cut: self.ended.child_token(),
            calls: AtomicUsize::new(0),
            request_bytes: AtomicUsize::new(0),
            response_bytes: AtomicUsize::new(0),
            moved_at_ms: AtomicU64::new(self.now_ms()),
            has_asked: AtomicBool::new(false),
            has_subscriptions: AtomicBool::new(false),
            has_unread_body: AtomicBool::new(false),
            input_closed_at: OnceLock::new(),
            has_key: AtomicBool::new(false),
            has_admin_key: AtomicBool::new(false),
            is_resumable: AtomicBool::new(false),
            upgrade: Mutex::default(),
        });
        open.by_id.insert(id, connection.clone());
        gauge!("blockraft_rpc_server_connections").increment(1.0);
        Some(ConnectionPermit(connection))
    }

    /// Closes the connection that has been idle the longest, if any.
    pub(crate) fn make_room(&self) {
        self.open.lock().make_room();
    }

    /// Closes connections whose clients have stopped reading.
    fn cut_stalled(&self) {
        // Many may need memory at a time, and one search serves all.
        let now_ms = self.now_ms();
        if now_ms < self.searched_at_ms.load(Relaxed) + SEARCH_PAUSE_MS {
            return;
        }
        self.searched_at_ms.store(now_ms, Relaxed);
        let latest_ms = now_ms.saturating_sub(STALLED.as_millis() as u64);
        self.open.lock().by_id.retain(|_, connection| {
            let has_unread = connection.response_bytes.load(Relaxed) > 0;
            let is_sending =
                connection.request_bytes.load(Relaxed) > 0 && connection.calls.load(Relaxed) == 0;
            let is_stalled =
                (has_unread || is_sending) && connection.moved_at_ms.load(Relaxed) < latest_ms;
            if is_stalled {
                connection.evict("unread");
            }
            !is_stalled
        });
    }

    fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }
}

impl OpenConnections {
    /// Evicts the connection that has been idle for longest. Subscribers go last, because idleness
    /// is normal for them.
    fn make_room(&mut self) -> bool {
        let idle = self.by_id.values().filter(|connection| connection.calls.load(Relaxed) == 0);
        let longest = idle.min_by_key(|connection| {
            (connection.has_subscriptions.load(Relaxed), connection.moved_at_ms.load(Relaxed))
        });
        let Some(longest) = longest.cloned() else { return false };
        longest.evict("idle");
        self.by_id.remove(&longest.id);
        true
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        gauge!("blockraft_rpc_server_connections").decrement(1.0);
        self.0.port.open.lock().by_id.remove(&self.0.id);
    }
}

impl Connection {
    fn evict(&self, reason: &'static str) {
        counter!("blockraft_rpc_server_connections_cut_total", "reason" => reason).increment(1);
        self.cut.cancel();
    }

    /// Notes a request, or that bytes have moved.
    pub(crate) fn record_activity(&self) {
        self.moved_at_ms.store(self.port.now_ms(), Relaxed);
    }

    /// Returns the time since the last activity.
    pub(crate) fn idle_time(&self) -> Duration {
        Duration::from_millis(self.port.now_ms().saturating_sub(self.moved_at_ms.load(Relaxed)))
    }

    /// Notes a request.
    pub(crate) fn record_request(&self) {
        self.has_asked.store(true, Relaxed);
        self.record_activity();
    }

    /// Whether there was any request.
    pub(crate) fn has_asked(&self) -> bool {
        self.has_asked.load(Relaxed)
    }

    pub(crate) fn set_has_subscriptions(&self, has: bool) {
        self.has_subscriptions.store(has, Relaxed);
    }

    /// Marks the connection as busy until the returned value is dropped.
    pub(crate) fn begin_call(self: &Arc<Self>) -> CallGuard {
        self.calls.fetch_add(1, Relaxed);
        CallGuard(self.clone())
    }

    /// Returns whether more responses may be buffered for this client before it reads the pending
    /// ones.
    pub(crate) fn has_room(&self) -> bool {
        let is_crowded = self.port.waiting_bytes.load(Relaxed) > RPC_WAITING_BYTES_MAX / 2;
        let most = if is_crowded { CROWDED_BYTES_MAX } else { RPC_CONNECTION_BYTES_MAX };
        self.response_bytes.load(Relaxed) < most
    }

    /// Whether more requests may be read while earlier ones are running.
    pub(crate) fn may_ask(&self) -> bool {
        self.has_room() && self.request_bytes.load(Relaxed) < RPC_CONNECTION_BYTES_MAX
    }

    /// Counts bytes for a client as waiting; `None` if too many wait for all connections together.
    pub(crate) fn hold(self: &Arc<Self>, bytes: usize) -> Option<MemoryReservation> {
        self.hold_part(BufferKind::Response, bytes)
    }

    /// Counts a buffer that grows for a running request, in steps of [`LONG_BYTES`]; `false` if too
    /// many bytes wait.
    pub(crate) fn hold_growing(
        self: &Arc<Self>,
        held: &mut Option<MemoryReservation>,
        bytes: usize,
    ) -> bool {
        let lacking = bytes.saturating_sub(held.as_ref().map_or(0, |held| held.bytes));
        match held {
            _ if lacking < LONG_BYTES => true,
            Some(held) => held.grow(lacking),
            None => {
                *held = self.hold_part(BufferKind::Request, lacking);
                held.is_some()
            }
        }
    }

    fn hold_part(self: &Arc<Self>, part: BufferKind, bytes: usize) -> Option<MemoryReservation> {
        let mut held = MemoryReservation { connection: self.clone(), part, bytes: 0 };
        held.grow(bytes).then_some(held)
    }

    fn bytes_of(&self, part: BufferKind) -> &AtomicUsize {
        match part {
            BufferKind::Request => &self.request_bytes,
            BufferKind::Response => &self.response_bytes,
        }
    }

    /// Reserves memory for a response, waiting briefly for stalled clients to be evicted.
    pub(crate) async fn hold_answer(self: &Arc<Self>, bytes: usize) -> Option<MemoryReservation> {
        if let Some(held) = self.hold(bytes) {
            return Some(held);
        }
        // Waiting responses are in memory too, so their number is limited.
        let _waiter = self.port.waiters.try_acquire().ok()?;
        let attempts = async {
            loop {
                tokio::time::sleep(MEMORY_RETRY).await;
                if let Some(held) = self.hold(bytes) {
                    return held;
                }
            }
        };
        tokio::time::timeout(MEMORY_WAIT, attempts).await.ok()
    }
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        self.0.record_activity();
        self.0.calls.fetch_sub(1, Relaxed);
    }
}

impl MemoryReservation {
    /// Counts more bytes; `false` if too many wait for all connections together.
    pub(crate) fn grow(&mut self, bytes: usize) -> bool {
        let port = &self.connection.port;
        let add = |waiting: usize| {
            let waiting = waiting + bytes;
            (waiting <= RPC_WAITING_BYTES_MAX).then_some(waiting)
        };
        if port.waiting_bytes.fetch_update(Relaxed, Relaxed, add).is_err() {
            port.cut_stalled();
            return false;
        }
        if self.connection.bytes_of(self.part).fetch_add(bytes, Relaxed) == 0 {
            // Restart the stall timer, because the client has had no chance to read yet.
            self.connection.record_activity();
        }
        self.bytes += bytes;
        true
    }

    /// Keeps only this many bytes.
    pub(crate) fn shrink_to(&mut self, bytes: usize) {
        let spare = self.bytes.saturating_sub(bytes);
        self.connection.bytes_of(self.part).fetch_sub(spare, Relaxed);
        self.connection.port.waiting_bytes.fetch_sub(spare, Relaxed);
        self.bytes -= spare;
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.connection.bytes_of(self.part).fetch_sub(self.bytes, Relaxed);
        self.connection.port.waiting_bytes.fetch_sub(self.bytes, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A port that was opened ten seconds ago.
    fn port(count_max: usize) -> Arc<Connections> {
        let mut port = Connections::new(count_max, CancellationToken::new());
        Arc::get_mut(&mut port).expect("there is no connection").started -= Duration::from_secs(10);
        port
    }

    /// A connection that moved last at this time.
    fn open(port: &Arc<Connections>, moved_at_ms: u64) -> Option<ConnectionPermit> {
        let place = port.open()?;
        place.0.moved_at_ms.store(moved_at_ms, Relaxed);
        Some(place)
    }

    #[test]
    fn the_connection_that_is_idle_for_longest_is_evicted() {
        let port = port(3);
        let mut places: Vec<ConnectionPermit> =
            (1..=3).filter_map(|at_ms| open(&port, at_ms)).collect();
        let busy = places[0].0.begin_call();
        places[1].0.set_has_subscriptions(true);
        let is_cut = |places: &[ConnectionPermit]| -> Vec<bool> {
            places.iter().map(|place| place.0.cut.is_cancelled()).collect()
        };
        places.push(open(&port, 4).expect("the third is idle"));
        assert_eq!(is_cut(&places), [false, false, true, false]);
        let _also_busy = places[3].0.begin_call();
        places.push(open(&port, 5).expect("the subscriber is idle"));
        assert_eq!(is_cut(&places), [false, true, true, false, false]);
        let _busy_too = places[4].0.begin_call();
        assert!(port.open().is_none(), "all are busy");
        drop(busy);
        assert!(port.open().is_some());
        assert!(places[0].0.cut.is_cancelled());
    }

    #[test]
    fn clients_that_do_not_read_are_evicted_when_memory_is_needed() {
        let port = port(3);
        let [silent, reading, asking] = [(); 3].map(|()| open(&port, 0).expect("there is room"));
        let half = RPC_WAITING_BYTES_MAX / 2;
        let unread = silent.0.hold(half).expect("nothing waits yet");
        let read = reading.0.hold(half).expect("half of it is free");
        assert!(asking.0.hold(1000).is_none(), "too much waits");
        assert!(!silent.0.cut.is_cancelled(), "it has just got its answer");
        silent.0.moved_at_ms.store(1000, Relaxed);
        port.searched_at_ms.store(0, Relaxed);
        assert!(asking.0.hold(1000).is_none(), "it still waits");
        assert!(silent.0.cut.is_cancelled() && !reading.0.cut.is_cancelled());
        // As its task does when it is cut.
        drop(unread);
        let mut held = asking.0.hold(1000).expect("there is memory again");
        held.shrink_to(10);
        assert_eq!(port.waiting_bytes.load(Relaxed), half + 10);
        assert!(!reading.0.has_room() && asking.0.has_room(), "clients that read go on");
        drop((read, held));
        assert_eq!(port.waiting_bytes.load(Relaxed), 0);
    }
}
