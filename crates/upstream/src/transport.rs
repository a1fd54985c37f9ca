//! The connections to an endpoint. They carry bytes, and know nothing of retries or JSON-RPC
//! errors.

mod http;
mod ipc;
mod websocket;

pub(crate) use self::http::{HttpTransport, RawHttpResponse};
pub(crate) use ipc::exchange as exchange_over_ipc;
pub(crate) use websocket::WebSocketTransport;

use std::{
    error::Error,
    sync::{Arc, LazyLock},
};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

const REDIRECT_COUNT_MAX: usize = 10;

/// The reason why no response was received.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum UpstreamTransportError {
    /// The connection failed. The text may contain an API key.
    Connection(String),
    /// The response exceeds `UPSTREAM_RESPONSE_BYTES_MAX`.
    ResponseTooLarge,
}

impl UpstreamTransportError {
    /// Creates a transport error from only the root cause of `error`, because the outer errors
    /// repeat the URL.
    fn from_root_cause(error: &(dyn Error + 'static)) -> Self {
        let causes = std::iter::successors(Some(error), |error| (*error).source());
        Self::Connection(causes.last().unwrap_or(error).to_string())
    }
}

/// Returns the TLS client configuration. It trusts the built-in certificate authorities, for
/// containers without certificate files, and those of the system, which may include private ones.
///
/// An unencrypted URL needs them too, because it may redirect to an encrypted one or be reached
/// through an HTTPS proxy.
fn tls_config() -> ClientConfig {
    static ROOTS: LazyLock<Arc<RootCertStore>> = LazyLock::new(|| {
        let mut roots = RootCertStore { roots: webpki_roots::TLS_SERVER_ROOTS.to_vec() };
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        Arc::new(roots)
    });
    ClientConfig::builder().with_root_certificates(Arc::clone(&ROOTS)).with_no_client_auth()
}
