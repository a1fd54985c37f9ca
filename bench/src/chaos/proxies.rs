//! The network between members: each is reached through a TCP proxy, which can cut its links to the others.
//! Bytes on a cut link wait, as packets that are lost and sent again do.

use anyhow::Context;
use blockraft_primitives::node_number;
use std::{collections::BTreeSet, io, net::Ipv4Addr};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::watch,
    task::JoinSet,
};

/// Bytes of the greeting that opens a connection between members, and where it holds the dialling one's id.
const HELLO_BYTES: usize = 52;
const HELLO_ID: std::ops::Range<usize> = 42..50;

/// Pairs of members, from and to, between which nothing passes.
type CutLinks = BTreeSet<(u64, u64)>;

/// The proxies of all members. They end when this is dropped.
#[derive(Debug)]
pub(crate) struct Proxies {
    cut: watch::Sender<CutLinks>,
    _listeners: JoinSet<()>,
}

impl Proxies {
    /// Opens a proxy for each member: number `id` listens at `raft + id - 1` and is reached at `proxy + id - 1`.
    pub(crate) async fn open(count: u16, proxy: u16, raft: u16) -> anyhow::Result<Self> {
        let (cut, watched) = watch::channel(CutLinks::new());
        let mut listeners = JoinSet::new();
        for index in 0..count {
            let port = proxy + index;
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
            let listener = listener.with_context(|| format!("port {port}"))?;
            listeners.spawn(listen(listener, u64::from(index) + 1, raft + index, watched.clone()));
        }
        Ok(Self { cut, _listeners: listeners })
    }

    /// Replaces the pairs between which nothing passes.
    pub(crate) fn cut(&self, pairs: impl IntoIterator<Item = (u64, u64)>) {
        self.cut.send_replace(pairs.into_iter().collect());
    }
}

async fn listen(listener: TcpListener, to: u64, port: u16, cut: watch::Receiver<CutLinks>) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        connections.spawn(connect(stream, to, port, cut.clone()));
        while connections.try_join_next().is_some() {}
    }
}

async fn connect(
    mut caller: TcpStream,
    to: u64,
    port: u16,
    mut cut: watch::Receiver<CutLinks>,
) -> io::Result<()> {
    let mut hello = [0; HELLO_BYTES];
    caller.read_exact(&mut hello).await?;
    let id = u64::from_be_bytes(hello[HELLO_ID].try_into().expect("eight bytes"));
    let pair = (node_number(id), to);
    wait_for_link(&mut cut, pair).await?;
    let mut member = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
    caller.set_nodelay(true)?;
    member.set_nodelay(true)?;
    member.write_all(&hello).await?;
    let ((from_caller, to_caller), (from_member, to_member)) =
        (caller.into_split(), member.into_split());
    let back = (pair.1, pair.0);
    // Either side's end is the end of the connection.
    tokio::select! {
        ended = forward(from_caller, to_member, cut.clone(), pair) => ended,
        ended = forward(from_member, to_caller, cut, back) => ended,
    }
}

/// Waits until something may pass from the first to the second.
async fn wait_for_link(cut: &mut watch::Receiver<CutLinks>, pair: (u64, u64)) -> io::Result<()> {
    cut.wait_for(|cut| !cut.contains(&pair)).await.map(drop).map_err(io::Error::other)
}

async fn forward(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    mut cut: watch::Receiver<CutLinks>,
    pair: (u64, u64),
) -> io::Result<()> {
    let mut buffer = vec![0; 64 * 1024];
    loop {
        let len = from.read(&mut buffer).await?;
        if len == 0 {
            return Ok(());
        }
        wait_for_link(&mut cut, pair).await?;
        to.write_all(&buffer[..len]).await?;
    }
}
