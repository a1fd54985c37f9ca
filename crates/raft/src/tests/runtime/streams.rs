//! Sockets and files.

use super::sleep;
use crate::{
    runtime::system,
    tests::sim::{
        disk,
        executor::is_simulated,
        network::{Listener, Socket},
    },
};
use std::{
    io::{self, Cursor},
    net::SocketAddr,
    ops::{Deref, DerefMut},
    path::{Path, PathBuf},
    pin::Pin,
    task::{Context, Poll},
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::either::Either::{self, Left, Right};

/// A listener; public, because [`crate::Transport::bind`] returns it.
#[derive(Debug)]
pub struct TcpListener(Either<Listener, system::TcpListener>);

impl TcpListener {
    pub(crate) async fn bind(address: &str) -> io::Result<Self> {
        Ok(Self(match is_simulated() {
            true => Left(Listener::bind(address)),
            false => Right(system::TcpListener::bind(address).await?),
        }))
    }

    pub(crate) fn local_addr(&self) -> io::Result<SocketAddr> {
        match &self.0 {
            Left(listener) => Ok(listener.address),
            Right(listener) => listener.local_addr(),
        }
    }

    pub(crate) async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        match &self.0 {
            Left(listener) => {
                let (socket, from) = listener.accept().await;
                Ok((TcpStream(Left(socket)), from))
            }
            Right(listener) => {
                let (stream, from) = listener.accept().await?;
                Ok((TcpStream(Right(stream)), from))
            }
        }
    }
}

#[derive(Debug)]
pub(crate) struct TcpStream(Either<Socket, system::TcpStream>);

pub(crate) fn configure(stream: &TcpStream) -> io::Result<()> {
    match &stream.0 {
        Left(_) => Ok(()),
        Right(stream) => system::configure(stream),
    }
}

impl TcpStream {
    pub(crate) async fn connect(address: &str) -> io::Result<Self> {
        Ok(Self(match is_simulated() {
            true => Left(Socket::connect(address).await?),
            false => Right(system::TcpStream::connect(address).await?),
        }))
    }

    pub(crate) async fn peek(&self, buffer: &mut [u8]) -> io::Result<usize> {
        match &self.0 {
            Left(_) => unreachable!("simulated members have no certificates"),
            Right(stream) => stream.peek(buffer).await,
        }
    }
}

impl AsyncRead for TcpStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match &mut self.0 {
            Left(socket) => socket.poll_read(cx, buffer),
            Right(stream) => Pin::new(stream).poll_read(cx, buffer),
        }
    }
}

impl AsyncWrite for TcpStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match &mut self.0 {
            Left(socket) => Poll::Ready(Ok(socket.write(bytes))),
            Right(stream) => Pin::new(stream).poll_write(cx, bytes),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Neither kind has a buffer.
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.0 {
            Left(_) => unreachable!("only TLS shuts a stream down"),
            Right(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}

/// A file. What is written to a simulated one is lost unless it is synced.
pub(crate) struct File {
    path: PathBuf,
    content: Either<Cursor<Vec<u8>>, system::File>,
}

impl File {
    pub(crate) async fn open(path: &Path) -> io::Result<Self> {
        let content = if is_simulated() {
            sleep(disk::latency()).await;
            Left(Cursor::new(disk::read_file(path)?))
        } else {
            Right(system::File::open(path).await?)
        };
        Ok(Self { path: path.to_owned(), content })
    }

    pub(crate) async fn create(path: &Path) -> io::Result<Self> {
        if is_simulated() {
            disk::write_file(path, Vec::new());
            return Self::open(path).await;
        }
        Ok(Self { path: path.to_owned(), content: Right(system::File::create(path).await?) })
    }

    pub(crate) async fn sync_all(&self) -> io::Result<()> {
        match &self.content {
            Left(content) => {
                sleep(disk::latency()).await;
                disk::write_file(&self.path, content.get_ref().clone());
                Ok(())
            }
            Right(file) => file.sync_all().await,
        }
    }
}

impl Deref for File {
    type Target = Either<Cursor<Vec<u8>>, system::File>;

    fn deref(&self) -> &Self::Target {
        &self.content
    }
}

impl DerefMut for File {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.content
    }
}
