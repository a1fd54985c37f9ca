//! TCP listeners and streams for tests: simulated on a simulator's thread, and real on any other.

use crate::{
    runtime_abstraction::system,
    tests::sim::{
        executor::is_simulated,
        network::{SimTcpListener, SimTcpSocket},
    },
};
use std::{
    io,
    net::SocketAddr,
    pin::Pin,
    task::{Context, Poll},
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::either::Either::{self, Left, Right};

/// A simulated or real TCP listener. It is public because [`crate::PeerTransport::bind`] returns
/// it.
#[derive(Debug)]
pub struct TcpListener(Either<SimTcpListener, system::TcpListener>);

pub(crate) async fn bind_listener(address: &str) -> io::Result<TcpListener> {
    Ok(TcpListener(if is_simulated() {
        Left(SimTcpListener::bind(address))
    } else {
        Right(system::bind_listener(address).await?)
    }))
}

impl TcpListener {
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
pub(crate) struct TcpStream(Either<SimTcpSocket, system::TcpStream>);

pub(crate) fn configure_peer_socket(stream: &TcpStream) -> io::Result<()> {
    match &stream.0 {
        Left(_) => Ok(()),
        Right(stream) => system::configure_peer_socket(stream),
    }
}

impl TcpStream {
    pub(crate) async fn connect(address: &str) -> io::Result<Self> {
        Ok(Self(if is_simulated() {
            Left(SimTcpSocket::connect(address).await?)
        } else {
            Right(system::TcpStream::connect(address).await?)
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
