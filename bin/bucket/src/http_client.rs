//! A blocking HTTP client. Its errors never hold a URL, which may carry a signature or a key.

use crate::{proxy::choose_proxy, trust};
use anyhow::{Context, anyhow};
use bytes::{Buf, Bytes};
use reqwest::{Client, RequestBuilder, Response, Url, redirect::Policy};
use std::{
    env,
    error::Error,
    io::{self, Read},
    path::Path,
    sync::Arc,
    time::Duration,
};
use tokio::runtime::Runtime;
use tokio_rustls::rustls::{self, CertificateError};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a server may stay silent.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// The rate below which an upload counts as stalled.
const UPLOAD_BYTES_PER_SECOND_MIN: usize = 32 << 10;

/// Sends requests from threads outside any runtime.
#[derive(Clone, Debug)]
pub(crate) struct BlockingHttpClient {
    pub(crate) requests: Client,
    runtime: Arc<Runtime>,
    /// The origin of the server that the client was made for.
    origin: String,
    /// The host and the port of the proxy for that server.
    proxy: Option<String>,
}

/// A server's certificate that was not accepted. A repeated request would fail too.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct RefusedCertificate(CertificateError);

impl BlockingHttpClient {
    /// Creates a client for `server`, with the proxies and the authorities of the environment.
    pub(crate) fn new(server: &Url, redirects: Policy) -> anyhow::Result<Self> {
        let bundle = variable("AWS_CA_BUNDLE");
        let mut builder = Client::builder()
            .tls_backend_preconfigured(trust::client_config(bundle.as_deref().map(Path::new))?)
            .connect_timeout(CONNECT_TIMEOUT)
            .redirect(redirects)
            .referer(false)
            .no_proxy();
        let proxy = choose_proxy(server, &variable)?;
        if let Some(proxy) = &proxy {
            builder = builder.proxy(proxy.settings.clone());
        }

        let origin = server.origin().ascii_serialization();
        let proxy = proxy.map(|proxy| proxy.address);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(Self { requests: builder.build()?, runtime: Arc::new(runtime), origin, proxy })
    }

    pub(crate) fn has_proxy(&self) -> bool {
        self.proxy.is_some()
    }

    /// Returns the server and its proxy, for messages.
    pub(crate) fn describe_server(&self) -> String {
        match &self.proxy {
            Some(proxy) => format!("{} through the proxy {proxy}", self.origin),
            None => self.origin.clone(),
        }
    }

    /// Explains why a request got no response. `setting` names the source of the server's address.
    pub(crate) fn explain_failure(&self, setting: &str, error: &anyhow::Error) -> anyhow::Error {
        let server = self.describe_server();
        let Some(RefusedCertificate(cause)) = error.downcast_ref() else {
            let path = if self.has_proxy() { "the proxy" } else { "the network" };
            return anyhow!("cannot reach {server} ({error:#}): check {path} and {setting}");
        };
        let remedy = match cause {
            CertificateError::Expired
            | CertificateError::ExpiredContext { .. }
            | CertificateError::NotValidYet
            | CertificateError::NotValidYetContext { .. } => {
                "renew it, or correct this machine's clock"
            }
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
                "use a host name that it lists in its subjectAltName"
            }
            _ => "if it is self-signed or from a private authority, name that in AWS_CA_BUNDLE",
        };
        anyhow!("the certificate of {server} is not accepted ({cause}): {remedy}")
    }

    /// Sends a request with `body`, and waits for the head of the response.
    pub(crate) fn send(
        &self,
        mut request: RequestBuilder,
        body: Option<Bytes>,
    ) -> anyhow::Result<ResponseReader> {
        let mut limit = SILENCE_TIMEOUT;
        if let Some(body) = body {
            limit += Duration::from_secs((body.len() / UPLOAD_BYTES_PER_SECOND_MIN) as u64);
            request = request.body(body);
        }
        let response = self.wait(limit, async { request.send().await })?;
        Ok(ResponseReader { client: self.clone(), response, unread: Bytes::new() })
    }

    fn wait<T>(
        &self,
        limit: Duration,
        step: impl Future<Output = reqwest::Result<T>>,
    ) -> anyhow::Result<T> {
        let result = self.runtime.block_on(async { tokio::time::timeout(limit, step).await });
        let result =
            result.ok().with_context(|| format!("no response in {} s", limit.as_secs()))?;
        result.map_err(|error| match find_certificate_error(&error) {
            Some(cause) => RefusedCertificate(cause.clone()).into(),
            None => anyhow!("{}", anyhow!(error.without_url()).root_cause()),
        })
    }
}

/// A response, whose body is read as it arrives.
#[derive(Debug)]
pub(crate) struct ResponseReader {
    pub(crate) response: Response,
    client: BlockingHttpClient,
    unread: Bytes,
}

impl Read for ResponseReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.unread.is_empty() {
            let next = self.client.wait(SILENCE_TIMEOUT, self.response.chunk());
            match next.map_err(to_io_error)? {
                Some(bytes) => self.unread = bytes,
                None => return Ok(0),
            }
        }
        (&mut self.unread).reader().read(buffer)
    }
}

/// Converts an error with all of its causes.
pub(crate) fn to_io_error(error: anyhow::Error) -> io::Error {
    io::Error::other(format!("{error:#}"))
}

/// Returns a variable's value, unless it is blank.
pub(crate) fn variable(name: &str) -> Option<String> {
    Some(env::var(name).ok()?.trim().to_owned()).filter(|value| !value.is_empty())
}

fn find_certificate_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a CertificateError> {
    if let Some(rustls::Error::InvalidCertificate(cause)) = error.downcast_ref() {
        return Some(cause);
    }
    // The source of an I/O error skips the error that it wraps.
    match error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
        Some(wrapped) => find_certificate_error(wrapped),
        None => find_certificate_error(error.source()?),
    }
}
