//! Security between members: every connection passes here once, on either side, before its hello.
//!
//! With certificates, both sides show one that the cluster's own authority has signed. The hello then says which
//! member is there, and its certificate must be one for that member: it names `node-3` for number 3.

use super::{Rejection, hello::HandshakeError};
use crate::{
    metric,
    runtime::{TcpStream, configure, run_blocking, sleep, timeout},
};
use blockraft_primitives::{NodeId, node_number};
use parking_lot::Mutex;
use std::{
    fmt::Display,
    io,
    path::{Path, PathBuf},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::{Duration, SystemTime},
};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufReader, ReadBuf, copy, sink};
use tokio_rustls::{
    TlsAcceptor, TlsConnector, TlsStream,
    rustls::{
        CertificateError,
        CipherSuite::TLS13_AES_128_GCM_SHA256,
        ClientConfig, DigitallySignedStruct, Error, RootCertStore, ServerConfig, SignatureScheme,
        client::{
            Resumption,
            danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
            verify_server_cert_signed_by_trust_anchor, verify_server_name,
        },
        crypto::{self, CryptoProvider, verify_tls12_signature, verify_tls13_signature},
        pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject},
        server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier},
        version::TLS13,
    },
};
use tokio_util::task::TaskTracker;
use x509_parser::parse_x509_certificate;

/// The first byte of a TLS connection. A hello begins with another one.
const TLS_HANDSHAKE: u8 = 0x16;

/// Bytes that are read from an encrypted connection at a time.
const READ_BYTES: usize = 64 * 1024;

/// How long a refused peer has to read why.
const FAREWELL_TIMEOUT: Duration = Duration::from_secs(1);

/// Time between two looks at the files of the certificate.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

/// Where a member's certificate lies, and which other members it talks to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsOptions {
    /// Certificate of the cluster's authority, PEM.
    pub ca: PathBuf,
    /// This member's certificate, PEM.
    pub cert: PathBuf,
    /// The private key of that certificate, PEM.
    pub key: PathBuf,
    /// Members without certificates are talked to as well, unencrypted: while a cluster changes over.
    pub optional: bool,
}

/// How a member's connections are secured; by default they are not.
#[derive(Clone, Debug, Default)]
pub struct Security(Option<Arc<Tls>>);

#[derive(Debug)]
struct Tls {
    options: TlsOptions,
    credentials: Mutex<Credentials>,
}

/// What the files held when they were read last.
#[derive(Clone, Debug)]
struct Credentials {
    modified: [Option<SystemTime>; 3],
    /// When the certificate ends, seconds since 1970.
    expires: i64,
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
}

impl Security {
    /// Reads the certificates. Files that are renewed later are read again, and used for new connections.
    ///
    /// # Errors
    /// A file cannot be read, or does not fit the others: the text names it.
    pub fn with_certificates(options: TlsOptions) -> io::Result<Self> {
        let credentials = Credentials::read(&options)?;
        Ok(Self(Some(Arc::new(Tls { options, credentials: Mutex::new(credentials) }))))
    }

    /// Whether the member has a certificate.
    pub fn is_on(&self) -> bool {
        self.0.is_some()
    }

    /// Whether peers without a certificate are refused, so that all connections are encrypted.
    pub fn is_required(&self) -> bool {
        self.0.as_ref().is_some_and(|tls| !tls.options.optional)
    }

    /// Tells the metrics.
    pub(super) fn report(&self) {
        metric::tls_required(self.is_required());
        if let Some(tls) = &self.0 {
            metric::certificate_expiry(tls.credentials.lock().expires);
        }
    }

    /// Looks for renewed files for ever. A stable cluster opens no new connection that would.
    pub(super) async fn keep_renewed(self, tasks: TaskTracker) {
        loop {
            sleep(RENEWAL_INTERVAL).await;
            let tls = self.0.clone();
            // The log tells of files that cannot be used.
            let _ = run_blocking(&tasks, move || tls.map(|tls| tls.credentials())).await;
        }
    }

    pub(super) async fn dial(&self, address: &str) -> Result<Channel, HandshakeError> {
        let stream = connect(address).await?;
        let Some(tls) = &self.0 else { return Ok(Channel::Plain { stream, is_allowed: true }) };
        // The name is checked after the hello, which tells it.
        let name = ServerName::try_from("member").expect("a host's name");
        let connector = TlsConnector::from(tls.credentials().client);
        match connector.connect(name, buffered(stream)).await {
            Ok(stream) => Ok(Channel::Tls(Box::new(stream.into()))),
            // What a member without certificates does when TLS begins.
            Err(error) if is_hang_up(&error) && tls.options.optional => {
                Ok(Channel::Plain { stream: connect(address).await?, is_allowed: true })
            }
            Err(error) if is_hang_up(&error) => Err(HandshakeError::Io(io::Error::new(
                error.kind(),
                "it ended the connection when TLS began: it stops, or has no certificate",
            ))),
            Err(error) => Err(HandshakeError::Rejected(Rejection::Tls(describe(&error)))),
        }
    }

    pub(super) async fn accept(&self, stream: TcpStream) -> Result<Channel, HandshakeError> {
        configure(&stream)?;
        let Some(tls) = &self.0 else { return Ok(Channel::Plain { stream, is_allowed: true }) };
        let mut first = [0];
        if stream.peek(&mut first).await? == 1 && first != [TLS_HANDSHAKE] {
            return Ok(Channel::Plain { stream, is_allowed: tls.options.optional });
        }
        let acceptor = TlsAcceptor::from(tls.credentials().server);
        match acceptor.accept(buffered(stream)).into_fallible().await {
            Ok(stream) => Ok(Channel::Tls(Box::new(stream.into()))),
            Err((error, mut stream)) => {
                // Closed at once, with bytes of the peer unread, the connection would lose the reason.
                let farewell = async {
                    stream.shutdown().await?;
                    copy(&mut stream, &mut sink()).await
                };
                // The peer may have gone or stay: both are fine.
                let _ = timeout(FAREWELL_TIMEOUT, farewell).await;
                Err(HandshakeError::Rejected(Rejection::Tls(describe(&error))))
            }
        }
    }
}

async fn connect(address: &str) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    configure(&stream)?;
    Ok(stream)
}

/// rustls reads 4 KiB at a time, and would make a system call for each.
fn buffered(stream: TcpStream) -> BufReader<TcpStream> {
    BufReader::with_capacity(READ_BYTES, stream)
}

/// Why TLS did not come about, for an operator.
fn describe(error: &io::Error) -> String {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
    match inner {
        Some(Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        )) => "the peer's certificate is not of this cluster's authority".to_owned(),
        Some(Error::InvalidCertificate(
            CertificateError::Expired | CertificateError::ExpiredContext { .. },
        )) => "the peer's certificate has expired".to_owned(),
        Some(Error::NoCertificatesPresented) => "the peer has no certificate".to_owned(),
        _ => error.to_string(),
    }
}

fn is_hang_up(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe)
}

impl Tls {
    /// Those of the files as they are now, or the last good ones.
    fn credentials(&self) -> Credentials {
        let mut held = self.credentials.lock();
        let modified = self.options.modified();
        if held.modified != modified {
            match Credentials::read(&self.options) {
                Ok(read) => {
                    tracing::info!(
                        "a renewed certificate is used for new connections to other members"
                    );
                    metric::certificate_expiry(read.expires);
                    *held = read;
                }
                Err(error) => {
                    tracing::warn!(%error, "the renewed certificate is not used: the old one stays");
                    held.modified = modified;
                }
            }
        }
        held.clone()
    }
}

impl TlsOptions {
    fn modified(&self) -> [Option<SystemTime>; 3] {
        let modified = |path: &Path| path.metadata().and_then(|file| file.modified()).ok();
        [&self.ca, &self.cert, &self.key].map(|path| modified(path))
    }
}

impl Credentials {
    fn read(options: &TlsOptions) -> io::Result<Self> {
        let TlsOptions { ca, cert, key, .. } = options;
        let modified = options.modified();
        let mut roots = RootCertStore::empty();
        for root in certificates(ca)? {
            roots.add(root).map_err(|error| unusable(ca, &error))?;
        }
        let (roots, chain) = (Arc::new(roots), certificates(cert)?);
        let private = PrivateKeyDer::from_pem_file(key).map_err(|error| unusable(key, &error))?;
        let (_, own) = parse_x509_certificate(&chain[0]).map_err(|error| unusable(cert, &error))?;
        let expires = own.validity().not_after.timestamp();

        let mut provider = crypto::ring::default_provider();
        // The fastest comes first. It is as strong as the keys of the certificates.
        provider.cipher_suites.sort_by_key(|suite| suite.suite() != TLS13_AES_128_GCM_SHA256);
        let provider = Arc::new(provider);
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone());
        let verifier = verifier.build().map_err(|error| unusable(ca, &error))?;
        let server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])
            .map_err(io::Error::other)?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain.clone(), private.clone_key());
        let mut server = server.map_err(|error| unusable(cert, &error))?;
        let client = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])
            .map_err(io::Error::other)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Authority { roots, provider }))
            .with_client_auth_cert(chain, private);
        let mut client = client.map_err(|error| unusable(cert, &error))?;
        client.enable_sni = false;
        // Every connection looks at the certificate anew: it may have expired, or its authority may be replaced.
        client.resumption = Resumption::disabled();
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        Ok(Self { modified, expires, client: Arc::new(client), server: Arc::new(server) })
    }
}

fn certificates(path: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    let read = CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let read = read.map_err(|error| unusable(path, &error))?;
    if read.is_empty() {
        return Err(unusable(path, &"no certificate in it"));
    }
    Ok(read)
}

fn unusable(path: &Path, problem: &dyn Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{}: {problem}", path.display()))
}

/// Checks that a certificate is of the cluster's authority, whichever member's it is.
#[derive(Debug)]
struct Authority {
    roots: Arc<RootCertStore>,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for Authority {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let cert = ParsedCertificate::try_from(end_entity)?;
        let algorithms = self.provider.signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(
            &cert,
            &self.roots,
            intermediates,
            now,
            algorithms,
        )?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// The stream that carries hellos and frames.
#[derive(Debug)]
pub(super) enum Channel {
    Plain {
        stream: TcpStream,
        /// This member talks to others without certificates.
        is_allowed: bool,
    },
    Tls(Box<TlsStream<BufReader<TcpStream>>>),
}

impl Channel {
    /// Checks that the other side is the member that it says it is.
    pub(super) fn check(&self, member: NodeId) -> Result<(), Rejection> {
        let stream = match self {
            Self::Plain { is_allowed: true, .. } => return Ok(()),
            Self::Plain { .. } => return Err(Rejection::NoCertificate),
            Self::Tls(stream) => stream,
        };
        let name = format!("node-{}", node_number(member));
        let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let is_named = certificates.first().is_some_and(|cert| {
            let cert = ParsedCertificate::try_from(cert);
            let name = ServerName::try_from(name.as_str());
            matches!((cert, name), (Ok(cert), Ok(name)) if verify_server_name(&cert, &name).is_ok())
        });
        if is_named { Ok(()) } else { Err(Rejection::CertificateOfAnother { name }) }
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
