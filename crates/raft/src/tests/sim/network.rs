//! TCP between simulated machines. Bytes of a connection arrive in order, late and in pieces; a
//! partition holds them back until it ends. A machine without power sends nothing, and resets a
//! connection only when it is written to afterwards.

use super::{
    HOSTS, SimHostId,
    executor::{self, SimTimer, now},
    rng,
};
use bytes::Bytes;
use parking_lot::Mutex;
use std::{
    cell::RefCell,
    collections::{BTreeMap, VecDeque},
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::{Arc, Weak},
    task::{Context, Poll, Waker},
    time::Duration,
};
use tokio::{io::ReadBuf, sync::mpsc};

thread_local! {
    static NETWORK: RefCell<RaftSimNetwork> = RefCell::default();
}

#[derive(Default)]
struct RaftSimNetwork {
    latency_max_ms: u64,
    routes: BTreeMap<(SimHostId, SimHostId), RouteFaults>,
    listeners: BTreeMap<SimHostId, mpsc::Sender<SimTcpSocket>>,
    pipes: Vec<Weak<Mutex<SimTcpPipe>>>,
}

/// The times at which the faults of one direction between two machines end.
#[derive(Default)]
struct RouteFaults {
    partition_end: Duration,
    congestion_end: Duration,
    rejection_end: Duration,
    /// The time until which the first machine cannot dial the second.
    dial_ban_end: Duration,
    /// The latency that is added to every segment until `extra_delay_end`.
    extra_delay: Duration,
    extra_delay_end: Duration,
}

/// One direction of a connection.
#[derive(Debug, Default)]
struct SimTcpPipe {
    from: SimHostId,
    to: SimHostId,
    /// The segments in flight, with their arrival times. An empty segment ends the stream.
    segments: VecDeque<(Duration, Bytes)>,
    reader: Option<Waker>,
    /// Whether the writing machine has lost power since it connected.
    has_writer_lost_power: bool,
    /// The machine that accepted the connection.
    acceptor: SimHostId,
}

/// Returns the simulated address of `host`. No real socket is opened.
pub(super) fn address(host: SimHostId) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, host as u16).into()
}

pub(super) fn set_latency(max_ms: u64) {
    NETWORK.with_borrow_mut(|network| network.latency_max_ms = max_ms);
}

/// Holds back what `from` sends to `to`.
pub(super) fn partition(from: SimHostId, to: SimHostId, duration: Duration) {
    with_route(from, to, |route| route.partition_end = route.partition_end.max(now() + duration));
}

/// Delays what `from` sends to `to` by up to several heartbeats.
pub(super) fn congest(from: SimHostId, to: SimHostId, duration: Duration) {
    with_route(from, to, |route| route.congestion_end = now() + duration);
}

/// Resets the connections between two machines and refuses new ones, as a firewall does.
pub(super) fn reject(one: SimHostId, other: SimHostId, duration: Duration) {
    for (from, to) in [(one, other), (other, one)] {
        with_route(from, to, |route| route.rejection_end = now() + duration);
        for_each_pipe_from(from, |pipe| {
            if pipe.to == to {
                pipe.segments.truncate(rng::index(pipe.segments.len() + 1));
                pipe.push(now(), Bytes::new());
            }
        });
    }
}

/// Delays all segments between all machines by `one_way`.
pub(super) fn add_latency(one_way: Duration, duration: Duration) {
    for (from, to) in HOSTS.flat_map(|from| HOSTS.map(move |to| (from, to))) {
        with_route(from, to, |route| {
            route.extra_delay = one_way;
            route.extra_delay_end = now() + duration;
        });
    }
}

/// Resets the connections that `host` has accepted and refuses new ones. Those that it dials work.
pub(super) fn refuse_inbound_connections(host: SimHostId, duration: Duration) {
    for other in HOSTS {
        forbid_dialling(other, host, duration);
    }
}

/// Resets the connections that `from` has opened to `to`, and refuses new ones.
pub(super) fn forbid_dialling(from: SimHostId, to: SimHostId, duration: Duration) {
    with_route(from, to, |route| route.dial_ban_end = now() + duration);
    for_each_pipe_from(from, |pipe| {
        if pipe.acceptor == to {
            pipe.push(now(), Bytes::new());
        }
    });
}

/// Makes `host` forget its connections without closing them.
pub(super) fn forget_connections(host: SimHostId) {
    for_each_pipe_from(host, |pipe| pipe.has_writer_lost_power = true);
}

fn with_route<T>(from: SimHostId, to: SimHostId, visit: impl FnOnce(&mut RouteFaults) -> T) -> T {
    NETWORK.with_borrow_mut(|network| visit(network.routes.entry((from, to)).or_default()))
}

fn for_each_pipe_from(from: SimHostId, visit: impl Fn(&mut SimTcpPipe)) {
    NETWORK.with_borrow(|network| {
        for pipe in network.pipes.iter().filter_map(Weak::upgrade) {
            let mut pipe = pipe.lock();
            if pipe.from == from {
                visit(&mut pipe);
            }
        }
    });
}

/// Returns the arrival time of a segment that is sent now.
fn arrival_time(from: SimHostId, to: SimHostId) -> Duration {
    let usual_ms = NETWORK.with_borrow(|network| network.latency_max_ms);
    with_route(from, to, |route| {
        let max_ms = if route.congestion_end > now() { 300 } else { usual_ms };
        let delay = if route.extra_delay_end > now() { route.extra_delay } else { Duration::ZERO };
        now().max(route.partition_end) + delay + rng::millis(0..=max_ms)
    })
}

impl SimTcpPipe {
    fn open(from: SimHostId, to: SimHostId, acceptor: SimHostId) -> Arc<Mutex<Self>> {
        let pipe = Arc::new(Mutex::new(Self { from, to, acceptor, ..Self::default() }));
        NETWORK.with_borrow_mut(|network| network.pipes.push(Arc::downgrade(&pipe)));
        pipe
    }

    fn push(&mut self, at: Duration, bytes: Bytes) {
        self.segments.push_back((at, bytes));
        if let Some(reader) = self.reader.take() {
            executor::wake_at(at, reader);
        }
    }
}

#[derive(Debug)]
pub(crate) struct SimTcpListener {
    pub(crate) address: SocketAddr,
    backlog: tokio::sync::Mutex<mpsc::Receiver<SimTcpSocket>>,
}

impl SimTcpListener {
    pub(crate) fn bind(address: &str) -> Self {
        let (sender, backlog) = mpsc::channel(128);
        NETWORK.with_borrow_mut(|network| network.listeners.insert(executor::host(), sender));
        Self { address: address.parse().unwrap(), backlog: backlog.into() }
    }

    pub(crate) async fn accept(&self) -> (SimTcpSocket, SocketAddr) {
        let socket = self.backlog.lock().await.recv().await.unwrap();
        let from = socket.input.lock().from;
        (socket, address(from))
    }
}

#[derive(Debug)]
pub(crate) struct SimTcpSocket {
    input: Arc<Mutex<SimTcpPipe>>,
    output: Arc<Mutex<SimTcpPipe>>,
}

impl SimTcpSocket {
    pub(crate) async fn connect(address: &str) -> io::Result<Self> {
        let from = executor::host();
        let to = SimHostId::from(address.parse::<SocketAddr>().unwrap().port());
        SimTimer::at(arrival_time(from, to)).await;
        SimTimer::at(arrival_time(to, from)).await;
        let is_open =
            with_route(from, to, |route| route.rejection_end.max(route.dial_ban_end) <= now());
        let listener = NETWORK.with_borrow(|network| network.listeners.get(&to).cloned());
        let place =
            listener.filter(|_| is_open).and_then(|backlog| backlog.try_reserve_owned().ok());
        let place = place.ok_or(io::ErrorKind::ConnectionRefused)?;
        let output = SimTcpPipe::open(from, to, to);
        let input = SimTcpPipe::open(to, from, to);
        place.send(Self { input: Arc::clone(&output), output: Arc::clone(&input) });
        Ok(Self { input, output })
    }

    pub(crate) fn poll_read(
        &self,
        cx: &Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut pipe = self.input.lock();
        match pipe.segments.front_mut() {
            Some((at, bytes)) if *at <= now() => {
                let piece = bytes.split_to(bytes.len().min(buffer.remaining()));
                buffer.put_slice(&piece);
                if bytes.is_empty() && !piece.is_empty() {
                    pipe.segments.pop_front();
                }
                return Poll::Ready(Ok(()));
            }
            Some((at, _)) => executor::wake_at(*at, cx.waker().clone()),
            None => pipe.reader = Some(cx.waker().clone()),
        }
        Poll::Pending
    }

    /// Sends some of `bytes`, and returns how many.
    pub(crate) fn write(&self, bytes: &[u8]) -> usize {
        let mut input = self.input.lock();
        let mut output = self.output.lock();
        let len = if rng::chance(50) { 1 + rng::index(bytes.len()) } else { bytes.len() };
        let at = arrival_time(output.from, output.to);
        output.push(at, Bytes::copy_from_slice(&bytes[..len]));
        if input.has_writer_lost_power {
            input.push(at, Bytes::new());
        }
        len
    }
}

impl Drop for SimTcpSocket {
    fn drop(&mut self) {
        let mut output = self.output.lock();
        if !output.has_writer_lost_power {
            let at = arrival_time(output.from, output.to);
            output.push(at, Bytes::new());
        }
    }
}
