//! Mutual TLS between members. Every inbound and outbound connection passes through here before its
//! hello.
//!
//! Both sides present a certificate that the cluster's CA has signed. The hello then identifies the
//! member, and the certificate must match it: `node-3` for node number 3.

use super::{
    Rejection, TlsOptions,
    authority::{describe_tls, is_named, member_name},
    credentials::Keeper,
    handshake_error::{HandshakeError, TLS_HANDSHAKE},
};
use crate::{
    metric,
    runtime::{TcpStream, configure, run_blocking, sleep, timeout},
};
use blockraft_primitives::{NodeId, node_number};
use std::{
    io,
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufReader, ReadBuf, copy, sink};
use tokio_rustls::{
    TlsAcceptor, TlsConnector, TlsStream,
    rustls::pki_types::{ServerName, UnixTime},
};
use tokio_util::task::TaskTracker;

/// The size of the read buffer of a TLS connection.
const READ_BYTES: usize = 64 * 1024;

/// The time that a rejected peer has to read the TLS alert.
const FAREWELL_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval between checks of the certificate files.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3);

/// The TLS state of a member's connections to its peers. The default is plaintext.
#[derive(Clone, Debug, Default)]
pub struct Security(Option<Arc<Keeper>>);

impl Security {
    /// Loads the certificates. Renewed files are reloaded later, and used for new connections.
    ///
    /// # Errors
    /// Fails if a file is unreadable or does not match the others. The message names the file.
    pub fn with_certificates(options: TlsOptions) -> io::Result<Self> {
        Ok(Self(Some(Arc::new(Keeper::read(options)?))))
    }

    /// Whether the member has a certificate.
    pub fn is_on(&self) -> bool {
        self.0.is_some()
    }

    /// Whether peers without a certificate are refused, so that all connections are encrypted.
    pub fn is_required(&self) -> bool {
        self.0.as_ref().is_some_and(|tls| !tls.options.optional)
    }

    /// Updates the TLS metrics, and logs an error if peers will refuse this node's certificate.
    pub(super) fn report(&self, id: NodeId) {
        metric::tls_required(self.is_required());
        if let Some(reloader) = &self.0 {
            reloader.report(node_number(id), UnixTime::now());
        }
    }

    /// Periodically checks for renewed files and for the certificate's expiry. Never returns.
    pub(super) async fn keep_renewed(self, id: NodeId, tasks: TaskTracker) {
        loop {
            sleep(RENEWAL_INTERVAL).await;
            let reloader = self.0.clone();
            let reload =
                move || reloader.map(|reloader| reloader.look(node_number(id), UnixTime::now()));
            // A panic does not prevent the next check.
            let _ = run_blocking(&tasks, reload).await;
        }
    }

    /// Runs one check of [`Self::keep_renewed`]. The error is the reason why the old certificate is
    /// kept.
    #[cfg(test)]
    pub(crate) fn renew(&self, id: NodeId) -> Result<(), String> {
        self.0.as_ref().unwrap().renew(node_number(id), UnixTime::now())
    }

    pub(super) async fn dial(&self, address: SocketAddr) -> Result<Channel, HandshakeError> {
        let stream = connect(address).await?;
        let Some(tls) = &self.0 else { return Ok(Channel::Plain { stream, is_allowed: true }) };
        // The name is verified after the hello, which identifies the peer.
        let name = ServerName::try_from("member").expect("a host's name");
        let connector = TlsConnector::from(Arc::clone(&tls.credentials().client));
        match connector.connect(name, buffered(stream)).await {
            Ok(stream) => Ok(Channel::Tls(Box::new(stream.into()))),
            // A member without certificates closes the connection when TLS begins, so retry in
            // plaintext.
            Err(error) if is_hang_up(&error) && tls.options.optional => {
                Ok(Channel::Plain { stream: connect(address).await?, is_allowed: true })
            }
            Err(error) if is_hang_up(&error) => Err(HandshakeError::Io(io::Error::new(
                error.kind(),
                "the peer closed the connection during the TLS handshake: it is shutting down or has no certificate",
            ))),
            Err(error) => Err(tls_failure(&error)),
        }
    }

    pub(super) async fn accept(&self, stream: TcpStream) -> Result<Channel, HandshakeError> {
        configure(&stream)?;
        let Some(tls) = &self.0 else { return Ok(Channel::Plain { stream, is_allowed: true }) };
        let mut first = [0];
        if stream.peek(&mut first).await? == 1 && first != [TLS_HANDSHAKE] {
            return Ok(Channel::Plain { stream, is_allowed: tls.options.optional });
        }
        let acceptor = TlsAcceptor::from(Arc::clone(&tls.credentials().server));
        match acceptor.accept(buffered(stream)).into_fallible().await {
            Ok(stream) => Ok(Channel::Tls(Box::new(stream.into()))),
            Err((error, mut stream)) => {
                // Closing with unread input would reset the connection, and the peer would lose the
                // alert.
                let drain = async {
                    stream.shutdown().await?;
                    copy(&mut stream, &mut sink()).await
                };
                // It does not matter whether the peer closes the connection in time.
                let _ = timeout(FAREWELL_TIMEOUT, drain).await;
                Err(tls_failure(&error))
            }
        }
    }
}

async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(&address.to_string()).await?;
    configure(&stream)?;
    Ok(stream)
}

/// Adds a read buffer, because rustls reads 4 KiB at a time and would make a system call for each.
fn buffered(stream: TcpStream) -> BufReader<TcpStream> {
    BufReader::with_capacity(READ_BYTES, stream)
}

fn tls_failure(error: &io::Error) -> HandshakeError {
    let reason = describe_tls(error).unwrap_or_else(|| error.to_string());
    HandshakeError::Rejected(Rejection::Tls(reason))
}

fn is_hang_up(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe)
}

/// A plaintext or TLS connection between members, which carries the handshake and frames.
#[derive(Debug)]
pub(super) enum Channel {
    Plain {
        stream: TcpStream,
        /// Whether this member accepts peers without a certificate.
        is_allowed: bool,
    },
    Tls(Box<TlsStream<BufReader<TcpStream>>>),
}

impl Channel {
    /// Verifies that the peer's certificate was issued for `member`, unless plaintext is allowed.
    pub(super) fn check(&self, member: NodeId) -> Result<(), Rejection> {
        let stream = match self {
            Self::Plain { is_allowed: true, .. } => return Ok(()),
            Self::Plain { .. } => return Err(Rejection::NoCertificate),
            Self::Tls(stream) => stream,
        };
        let number = node_number(member);
        let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default();
        if certificates.first().is_some_and(|cert| is_named(cert, number)) {
            Ok(())
        } else {
            Err(Rejection::CertificateOfAnother { name: member_name(number) })
        }
    }
}

impl AsyncRead for Channel {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain { stream, .. } => Pin::new(stream).poll_read(cx, buf),
            Self::Tls(stream) => Pin::new(stream).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for Channel {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain { stream, .. } => Pin::new(stream).poll_write(cx, buf),
            Self::Tls(stream) => Pin::new(stream).poll_write(cx, buf),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain { stream, .. } => Pin::new(stream).poll_flush(cx),
            Self::Tls(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain { stream, .. } => Pin::new(stream).poll_shutdown(cx),
            Self::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}
