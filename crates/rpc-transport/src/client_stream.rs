//! A client's socket, with or without TLS. It records activity, times out a client that stops
//! reading, and lingers on close so that a client that is still sending can read the response.

use crate::connections::ClientConnection;
use futures::FutureExt;
use std::{
    io,
    pin::Pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, Interest, ReadBuf},
    net::TcpStream,
    time::{Instant, Sleep},
};
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

/// How long a client may keep sending a request after its response has been written.
const LINGER_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection counts as active each time it has transferred this many bytes, which resets its
/// idle time.
const ACTIVITY_THRESHOLD_BYTES: usize = 16 * 1024;

/// A plain TCP socket or a TLS stream.
pub type MaybeTlsSocket = Either<TcpStream, Box<TlsStream<TcpStream>>>;

/// A client's socket, with activity tracking, a write stall timeout and a close that first drains
/// unread input.
#[derive(Debug)]
pub struct ClientStream {
    socket: MaybeTlsSocket,
    connection: Arc<ClientConnection>,
    transferred_bytes: usize,
    /// Whether a read waits for the socket, which has room for only one such waker.
    is_read_pending: bool,
    stall_timeout: Duration,
    /// Timer that runs while the client is not reading.
    stall_timer: Option<Pin<Box<Sleep>>>,
    /// Timer that runs while the client's remaining input is discarded.
    linger_timer: Option<Pin<Box<Sleep>>>,
}

impl ClientStream {
    /// Wraps a socket. A write fails once the client has read nothing for `stall_timeout`.
    pub fn new(
        socket: MaybeTlsSocket,
        connection: Arc<ClientConnection>,
        stall_timeout: Duration,
    ) -> Self {
        Self {
            socket,
            connection,
            transferred_bytes: 0,
            is_read_pending: false,
            stall_timeout,
            stall_timer: None,
            linger_timer: None,
        }
    }

    fn record_transferred(&mut self, bytes: usize) {
        self.transferred_bytes += bytes;
        if self.transferred_bytes >= ACTIVITY_THRESHOLD_BYTES {
            self.transferred_bytes = 0;
            self.connection.record_activity();
        }
    }

    /// Records whether the client has closed its sending side, without a read or a system call. If
    /// it has not, and no data is waiting, the task is woken when it does.
    fn detect_closed_input(&self, context: &mut Context<'_>) {
        let socket = match &self.socket {
            Either::Left(socket) => socket,
            Either::Right(tls) => tls.get_ref().0,
        };
        if !self.is_read_pending && socket.poll_read_ready(context).is_pending() {
            return;
        }
        if let Some(Ok(ready)) = socket.ready(Interest::READABLE).now_or_never()
            && ready.is_read_closed()
        {
            let _already_set = self.connection.input_closed_at.set(Instant::now());
        }
    }

    /// Passes on the result of a write, or fails if the client has stalled for too long.
    fn apply_stall_timeout<T>(
        &mut self,
        context: &mut Context<'_>,
        result: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if result.is_ready() {
            self.stall_timer = None;
            return result;
        }
        let stall_timeout = self.stall_timeout;
        let stall =
            self.stall_timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(stall_timeout)));
        ready!(stall.as_mut().poll(context));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.socket).poll_read(context, buffer);
        self.is_read_pending = read.is_pending();
        ready!(read)?;
        self.record_transferred(buffer.filled().len() - before);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.socket).poll_write(context, bytes);
        let count = ready!(self.apply_stall_timeout(context, written))?;
        self.record_transferred(count);
        Poll::Ready(Ok(count))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.socket).poll_write_vectored(context, buffers);
        let count = ready!(self.apply_stall_timeout(context, written))?;
        self.record_transferred(count);
        Poll::Ready(Ok(count))
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // hyper does not read while a request is running, but it flushes whenever the request's
        // task wakes.
        self.detect_closed_input(context);
        let flushed = Pin::new(&mut self.socket).poll_flush(context);
        self.apply_stall_timeout(context, flushed)
    }

    /// Closes the sending side. Input that arrives later would reset the connection, and the client
    /// might lose the response. So input is read and discarded for up to `LINGER_TIMEOUT`.
    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.linger_timer.is_none() {
            let closed = Pin::new(&mut self.socket).poll_shutdown(context);
            ready!(self.apply_stall_timeout(context, closed))?;
            if !self.connection.has_unread_body.load(Relaxed) {
                return Poll::Ready(Ok(()));
            }
            self.linger_timer = Some(Box::pin(tokio::time::sleep(LINGER_TIMEOUT)));
        }
        let mut bytes = [0; 16 * 1024];
        while self
            .linger_timer
            .as_mut()
            .is_some_and(|linger| linger.as_mut().poll(context).is_pending())
        {
            let mut buffer = ReadBuf::new(&mut bytes);
            let read = ready!(Pin::new(&mut self.socket).poll_read(context, &mut buffer));
            if read.is_err() || buffer.filled().is_empty() {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}
