//! TLS for the RPC port. The certificate is reloaded periodically, so that a renewed one
//! needs no restart.

use parking_lot::RwLock;
use std::{fmt, io, sync::Arc, time::Duration};
use tokio::{net::TcpStream, time::MissedTickBehavior};
use tokio_rustls::{
    TlsAcceptor,
    rustls::{
        ServerConfig,
        crypto::ring,
        pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    },
    server::TlsStream,
};

/// Interval between reloads of the certificate and key files.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
/// How long a client may take to complete the TLS handshake.
const HANDSHAKE_TIME: Duration = Duration::from_secs(10);

/// A function that loads the TLS certificate. It is called again periodically, on a worker thread.
#[derive(Clone)]
pub struct CertificateSource(Arc<dyn Fn() -> io::Result<Certificate> + Send + Sync>);

impl CertificateSource {
    /// Creates a source that obtains the certificate by calling `read`.
    pub fn new(read: impl Fn() -> io::Result<Certificate> + Send + Sync + 'static) -> Self {
        Self(Arc::new(read))
    }
}

impl fmt::Debug for CertificateSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CertificateSource")
    }
}

/// A TLS certificate chain and its private key, PEM-encoded as in certbot's files.
#[derive(Clone, PartialEq, Eq)]
pub struct Certificate {
    /// The certificate chain, starting with the server's certificate.
    pub chain: Vec<u8>,
    /// The private key.
    pub key: Vec<u8>,
}

impl fmt::Debug for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Certificate").finish_non_exhaustive()
    }
}

/// Why a certificate cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    /// The certificate file or the key file cannot be read.
    #[error(transparent)]
    Read(#[from] io::Error),
    /// There is no certificate in the file, or it is damaged.
    #[error("cannot read a PEM certificate: {0}")]
    Chain(String),
    /// There is no private key in the file, or it is damaged.
    #[error("cannot read a PEM private key: {0}")]
    Key(String),
    /// The certificate and the key do not match, or their kind is not supported.
    #[error("certificate and key cannot be used together: {0}")]
    Pair(#[from] tokio_rustls::rustls::Error),
}

/// Accepts TLS connections with the most recently loaded certificate.
pub(crate) struct Tls {
    source: CertificateSource,
    current: RwLock<(Certificate, TlsAcceptor)>,
}

impl Tls {
    pub(crate) fn new(source: CertificateSource) -> Result<Self, CertificateError> {
        let certificate = (source.0)()?;
        let acceptor = acceptor(&certificate)?;
        Ok(Self { source, current: RwLock::new((certificate, acceptor)) })
    }

    /// Performs the TLS handshake, with a time limit.
    pub(crate) async fn accept(&self, socket: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        let acceptor = self.current.read().1.clone();
        tokio::time::timeout(HANDSHAKE_TIME, acceptor.accept(socket)).await?
    }

    /// Reloads the certificate files periodically, and never returns. If new files are invalid, the
    /// previous certificate stays.
    pub(crate) async fn keep_renewed(self: Arc<Self>) {
        let mut ticks = tokio::time::interval(RENEWAL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_error = None;
        loop {
            ticks.tick().await;
            let this = self.clone();
            let Ok(reloaded) = tokio::task::spawn_blocking(move || this.renew()).await else {
                return;
            };
            match reloaded {
                Ok(false) => last_error = None,
                Ok(true) => {
                    last_error = None;
                    tracing::info!("reloaded the TLS certificate of the RPC port");
                }
                Err(error) => {
                    let reason = error.to_string();
                    if last_error.as_ref() != Some(&reason) {
                        tracing::warn!(
                            %error,
                            "failed to reload the TLS certificate of the RPC port, so the old one stays in use; \
                             check --http.tls-cert and --http.tls-key"
                        );
                    }
                    last_error = Some(reason);
                }
            }
        }
    }

    /// Loads the certificate again, and returns whether it has changed.
    fn renew(&self) -> Result<bool, CertificateError> {
        let certificate = (self.source.0)()?;
        if self.current.read().0 == certificate {
            return Ok(false);
        }
        let acceptor = acceptor(&certificate)?;
        *self.current.write() = (certificate, acceptor);
        Ok(true)
    }
}

fn acceptor(certificate: &Certificate) -> Result<TlsAcceptor, CertificateError> {
    let chain: Vec<_> = CertificateDer::pem_slice_iter(&certificate.chain)
        .collect::<Result<_, _>>()
        .map_err(|error| CertificateError::Chain(error.to_string()))?;
    if chain.is_empty() {
        return Err(CertificateError::Chain("the file contains no certificate".to_owned()));
    }
    let key = PrivateKeyDer::from_pem_slice(&certificate.key)
        .map_err(|error| CertificateError::Key(error.to_string()))?;
    let mut config = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(chain, key)?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(TlsAcceptor::from(Arc::new(config)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;

    fn made() -> Certificate {
        let generated = rcgen::generate_simple_self_signed(["localhost".to_owned()]).expect("made");
        let chain = generated.cert.pem();
        let key = generated.signing_key.serialize_pem();
        Certificate { chain: chain.into(), key: key.into() }
    }

    #[test]
    fn tls_reloads_renewed_certificates_and_ignores_invalid_ones() {
        let files = Arc::new(Mutex::new(made()));
        let read = files.clone();
        let tls =
            Tls::new(CertificateSource::new(move || Ok(read.lock().clone()))).expect("a pair");
        assert!(!tls.renew().expect("the same files"));
        let other = made();
        files.lock().key = other.key.clone();
        let text = tls.renew().expect_err("a foreign key").to_string();
        assert!(text.starts_with("certificate and key cannot be used together: "), "{text}");
        files.lock().chain = other.chain.clone();
        assert!(tls.renew().expect("a new pair"));
        assert!(tls.current.read().0 == other);
    }

    #[test]
    fn invalid_certificate_file_is_rejected_with_a_reason() {
        let good = made();
        let refusal = |chain: &[u8], key: &[u8]| {
            let certificate = Certificate { chain: chain.to_owned(), key: key.to_owned() };
            let source = CertificateSource::new(move || Ok(certificate.clone()));
            Tls::new(source).err().expect("refused").to_string()
        };
        assert_eq!(
            refusal(b"", &good.key),
            "cannot read a PEM certificate: the file contains no certificate"
        );
        assert_eq!(
            refusal(&good.key, &good.key),
            "cannot read a PEM certificate: the file contains no certificate"
        );
        assert!(refusal(&good.chain, b"").starts_with("cannot read a PEM private key: "));
    }
}
