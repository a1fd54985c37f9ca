//! The network between members: each is reached through a TCP proxy, which can cut or delay its
//! links to the others. Bytes on a blocked link are held back, like lost packets that are
//! retransmitted later. The forwarder reaches the members' RPC ports through such proxies too.

use anyhow::Context;
use blockraft_primitives::node_number_from_raft_id;
use std::{collections::BTreeSet, io, net::Ipv4Addr, time::Duration};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::{mpsc, watch},
    task::JoinSet,
    time::{Instant, sleep_until},
};

/// Length of the handshake that opens a connection between members.
const HANDSHAKE_BYTES: usize = 52;
/// Position of the dialling member's Raft id in the handshake.
const HANDSHAKE_RAFT_ID_RANGE: std::ops::Range<usize> = 42..50;
/// The sender that stands for a client of an RPC port. No member has this id.
const RPC_CLIENT_ID: u64 = 0;
/// The header in which the forwarder names the log position that a request must see.
const MIN_POSITION_HEADER: &[u8] = b"x-blockraft-min-position";

/// Maximum number of chunks, of up to 64 KiB each, that are queued in one direction of a
/// connection.
const IN_FLIGHT_CHUNK_COUNT_MAX: usize = 256;

/// The network faults that are currently in effect.
#[derive(Clone, Debug, Default)]
pub(crate) struct NetworkConditions {
    /// Directed pairs of members, `(from, to)`, whose traffic is blocked.
    pub(crate) blocked_links: BTreeSet<(u64, u64)>,
    /// Members whose incoming connections are blocked.
    pub(crate) inbound_blocked_members: BTreeSet<u64>,
    /// Delay added to every round trip, half in each direction.
    pub(crate) round_trip_delay: Duration,
}

/// The kind of the members' ports that proxies are in front of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProxiedPort {
    Raft,
    Rpc,
    /// An RPC port whose member does not learn the log positions that HTTP requests must wait for.
    RpcWithoutPositions,
}

/// One direction of a connection.
#[derive(Clone, Copy, Debug)]
struct ConnectionDirection {
    /// Node ids of the sending and the receiving member.
    sender_and_receiver: (u64, u64),
    /// The member that accepted the connection.
    dialled_member: u64,
    kind: ProxiedPort,
}

/// The TCP proxies in front of the members' ports, which inject network faults. They stop when
/// this is dropped.
#[derive(Debug)]
pub(crate) struct NetworkFaultProxies {
    conditions: watch::Sender<NetworkConditions>,
    _listeners: JoinSet<()>,
}

impl NetworkFaultProxies {
    /// Opens a proxy for each member: member `id` listens on `first_member_port + id - 1`, and its
    /// proxy on `first_proxy_port + id - 1`.
    pub(crate) async fn open(
        kind: ProxiedPort,
        count: u16,
        first_proxy_port: u16,
        first_member_port: u16,
    ) -> anyhow::Result<Self> {
        let (conditions, receiver) = watch::channel(NetworkConditions::default());
        let mut listeners = JoinSet::new();
        for index in 0..count {
            let port = first_proxy_port + index;
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
            let listener = listener.with_context(|| {
                format!("cannot listen on proxy port {port}: choose other ports with --port")
            })?;
            listeners.spawn(accept_connections(
                listener,
                kind,
                u64::from(index) + 1,
                first_member_port + index,
                receiver.clone(),
            ));
        }
        Ok(Self { conditions, _listeners: listeners })
    }

    /// Replaces the network faults that are in effect.
    pub(crate) fn set_conditions(&self, conditions: NetworkConditions) {
        self.conditions.send_replace(conditions);
    }
}

async fn accept_connections(
    listener: TcpListener,
    kind: ProxiedPort,
    to: u64,
    port: u16,
    conditions: watch::Receiver<NetworkConditions>,
) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        connections.spawn(proxy_connection(stream, kind, to, port, conditions.clone()));
        while connections.try_join_next().is_some() {}
    }
}

async fn proxy_connection(
    mut caller: TcpStream,
    kind: ProxiedPort,
    to: u64,
    port: u16,
    mut conditions: watch::Receiver<NetworkConditions>,
) -> io::Result<()> {
    let mut handshake = Vec::new();
    let mut from = RPC_CLIENT_ID;
    if kind == ProxiedPort::Raft {
        handshake.resize(HANDSHAKE_BYTES, 0);
        caller.read_exact(&mut handshake).await?;
        let id = handshake[HANDSHAKE_RAFT_ID_RANGE].try_into().expect("eight bytes");
        from = node_number_from_raft_id(u64::from_be_bytes(id));
    }
    let to_member_direction =
        ConnectionDirection { sender_and_receiver: (from, to), dialled_member: to, kind };
    wait_until_link_is_open(&mut conditions, to_member_direction).await?;
    let mut member = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
    caller.set_nodelay(true)?;
    member.set_nodelay(true)?;
    member.write_all(&handshake).await?;
    let (from_caller, to_caller) = caller.into_split();
    let (from_member, to_member) = member.into_split();
    let to_caller_direction =
        ConnectionDirection { sender_and_receiver: (to, from), ..to_member_direction };
    // Close the connection when either direction ends.
    tokio::select! {
        result = forward_with_delay(from_caller, to_member, conditions.clone(), to_member_direction) => result,
        result = forward_with_delay(from_member, to_caller, conditions, to_caller_direction) => result,
    }
}

/// Renames [`MIN_POSITION_HEADER`] in a chunk, so that the member ignores it.
fn mask_min_position(chunk: &mut [u8]) {
    let mut names = chunk.windows(MIN_POSITION_HEADER.len());
    if let Some(start) = names.position(|name| name == MIN_POSITION_HEADER) {
        chunk[start] = b'y';
    }
}

/// Waits until no fault blocks this direction of a connection.
async fn wait_until_link_is_open(
    conditions: &mut watch::Receiver<NetworkConditions>,
    link: ConnectionDirection,
) -> io::Result<()> {
    let is_open = |now: &NetworkConditions| {
        !now.blocked_links.contains(&link.sender_and_receiver)
            && !now.inbound_blocked_members.contains(&link.dialled_member)
    };
    conditions.wait_for(is_open).await.map(drop).map_err(io::Error::other)
}

/// Forwards one direction of a proxied connection, with the injected network delay. Reading
/// continues in the meantime, so a delay does not reduce bandwidth.
async fn forward_with_delay(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    mut conditions: watch::Receiver<NetworkConditions>,
    link: ConnectionDirection,
) -> io::Result<()> {
    let (chunk_sender, mut in_flight) = mpsc::channel(IN_FLIGHT_CHUNK_COUNT_MAX);
    let delays = conditions.clone();
    let read = async move {
        let mut buffer = vec![0; 64 * 1024];
        loop {
            let len = from.read(&mut buffer).await?;
            if link.kind == ProxiedPort::RpcWithoutPositions {
                mask_min_position(&mut buffer[..len]);
            }
            let due = Instant::now() + delays.borrow().round_trip_delay / 2;
            if len == 0 || chunk_sender.send((due, buffer[..len].to_vec())).await.is_err() {
                return io::Result::Ok(());
            }
        }
    };
    let write = async {
        while let Some((due, bytes)) = in_flight.recv().await {
            if due > Instant::now() {
                sleep_until(due).await;
            }
            wait_until_link_is_open(&mut conditions, link).await?;
            to.write_all(&bytes).await?;
        }
        Ok(())
    };
    tokio::try_join!(read, write).map(drop)
}
