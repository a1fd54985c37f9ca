//! Reaches a node's RPC port for the commands that query a node, with or without TLS.

use crate::text_file;
use anyhow::{Context, anyhow, ensure};
use blockraft_api::{BlockraftApiClient, NodeStatus};
use blockraft_dialler::{connect_to_host, tls};
use blockraft_primitives::NodeId;
use blockraft_upstream::EndpointUrl;
use jsonrpsee::{
    core::ClientError,
    http_client::{HttpClient, HttpClientBuilder, HttpRequest, transport::Error as TransportError},
    types::error::METHOD_NOT_FOUND_CODE,
};
use reqwest::{StatusCode, redirect::Policy};
use rustls_platform_verifier::ConfigVerifierExt;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, SocketAddr},
    path::Path,
    sync::Arc,
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::timeout,
};
use tokio_rustls::rustls::{
    ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{self, WebPkiSupportedAlgorithms},
    pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject},
};

/// Time that a node may take to respond.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a response to a readiness probe, in bytes.
const PROBE_RESPONSE_BYTES_MAX: usize = 64 * 1024;
/// The first byte of a TLS alert, which a TLS port sends in response to plain HTTP.
const TLS_ALERT_RECORD_TYPE: u8 = 0x15;

/// The response to `GET /readyz`.
#[derive(Debug, Deserialize, Serialize)]
pub struct ReadinessResponse {
    /// Whether the node can serve clients.
    pub ready: bool,
    /// Why the node is not ready.
    pub reasons: Vec<String>,
    /// Why the chain accepts no writes, if it does not.
    #[serde(rename = "writeStop", skip_serializing_if = "Option::is_none")]
    pub write_stop: Option<blockraft_api::WriteStop>,
    /// The node ids of the voters; absent in a forwarder's response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub voters: Option<BTreeSet<NodeId>>,
}

/// The address of a node's RPC server, with the TLS settings for connecting to it.
#[derive(Clone, Debug)]
pub struct RpcEndpoint {
    host: String,
    port: u16,
    path: String,
    is_tls: bool,
    /// The TLS client configuration. If `None`, the system's certificate authorities are trusted.
    tls_config: Option<ClientConfig>,
}

impl RpcEndpoint {
    /// Parses an address, whose scheme defaults to HTTP. `ca_file` is a PEM file with the
    /// certificates to trust. Without it, any certificate is accepted on loopback: a node's
    /// certificate has its public name, and no other machine can respond there.
    pub fn new(url: &str, ca_file: Option<&Path>) -> anyhow::Result<Self> {
        let invalid_url =
            || format!("{} is not an HTTP address such as http://127.0.0.1:8545", redact_url(url));
        let scheme = if url.contains("://") { "" } else { "http://" };
        let request = HttpRequest::get(format!("{scheme}{}", url.trim()))
            .body(())
            .with_context(invalid_url)?;
        let uri = request.uri();
        let is_tls = uri.scheme_str() == Some("https");
        let host = uri.host().filter(|_| is_tls || uri.scheme_str() == Some("http"));
        let host = host.with_context(invalid_url)?;
        // `Uri` treats a port that is out of range as absent.
        let ends_with_host =
            uri.authority().is_some_and(|it| it.as_str().trim_end_matches(':').ends_with(host));
        ensure!(uri.port().is_some() || ends_with_host, invalid_url());
        let tls_config = match ca_file {
            Some(file) => Some(
                tls_config_from_ca_file(file)
                    .with_context(|| format!("cannot use --cacert {}", file.display()))?,
            ),
            None => is_loopback_host(host).then(tls_config_accepting_any_certificate),
        };
        let login = uri.authority().and_then(|authority| authority.as_str().rsplit_once('@'));
        Ok(Self {
            host: login.map_or_else(|| host.to_owned(), |(login, _)| format!("{login}@{host}")),
            port: uri.port_u16().unwrap_or(if is_tls { 443 } else { 80 }),
            path: uri.path_and_query().map_or("", |path| path.as_str()).to_owned(),
            is_tls,
            tls_config,
        })
    }

    /// Parses an RPC address for health probes. Any certificate is accepted, as by the kubelet: it
    /// names the node's public host, not the address of its container. An address with a path is
    /// checked as usual, because the path may hold a key.
    pub fn without_certificate_check(url: &str) -> anyhow::Result<Self> {
        let mut endpoint = Self::new(url, None)?;
        if endpoint.path_prefix().is_empty() {
            endpoint.tls_config = Some(tls_config_accepting_any_certificate());
        }
        Ok(endpoint)
    }

    /// Returns host and port, without the credentials and the path, which may hold a key.
    pub fn host_and_port(&self) -> String {
        format!("{}:{}", self.host.rsplit('@').next().unwrap_or_default(), self.port)
    }

    /// Returns the host without its credentials, or `None` if it is this machine.
    pub fn remote_host(&self) -> Option<String> {
        self.host.rsplit('@').next().filter(|host| !is_loopback_host(host)).map(str::to_owned)
    }

    /// Requests `GET /readyz`, with TLS if the port speaks it. Returns `None` where a proxy refuses
    /// the request.
    pub async fn probe_readiness(&mut self) -> anyhow::Result<Option<ReadinessResponse>> {
        self.is_tls = timeout(RESPONSE_TIMEOUT, self.speaks_tls()).await??;
        match timeout(RESPONSE_TIMEOUT, self.request_page("/readyz")).await? {
            // The URL's path may hold a key.
            Err(error) if error.is_connect() || error.is_builder() => {
                Err(error.without_url().into())
            }
            // A proxy may refuse by closing the connection.
            response => Ok(response.unwrap_or_default()),
        }
    }

    /// Changes to HTTPS if the port speaks TLS, so that one health check serves nodes with and
    /// without a certificate.
    pub async fn detect_tls(&mut self) {
        self.is_tls = self.speaks_tls().await.unwrap_or(false);
    }

    /// Returns a JSON-RPC client.
    pub fn rpc_client(&self, timeout: Duration) -> anyhow::Result<HttpClient> {
        let Self { host, port, path, .. } = self;
        let mut builder = HttpClientBuilder::default().request_timeout(timeout);
        if let Some(trust) = self.tls_config.clone().filter(|_| self.is_tls) {
            builder = builder.with_custom_cert_store(trust);
        }
        let scheme = self.scheme();
        Ok(builder.build(format!("{scheme}://{host}:{port}{path}"))?)
    }

    /// Returns whether the address names HTTPS, or its port responds to plain HTTP with a TLS
    /// alert, which HTTP clients hide.
    async fn speaks_tls(&self) -> io::Result<bool> {
        if self.is_tls {
            return Ok(true);
        }
        let address = self.host_and_port();
        let request =
            format!("GET {}/livez HTTP/1.0\r\nHost: {address}\r\n\r\n", self.path_prefix());
        let mut stream = connect_to_host(&address).await?;
        stream.write_all(request.as_bytes()).await?;
        Ok(stream.read_u8().await.is_ok_and(|byte| byte == TLS_ALERT_RECORD_TYPE))
    }

    /// Requests a JSON page as the JSON-RPC client would: with the same trust, and without proxies
    /// or redirects. Returns `None` if the response is another page.
    pub async fn request_page<T: DeserializeOwned>(
        &self,
        path: &str,
    ) -> reqwest::Result<Option<T>> {
        // Without system certificates, an empty root store fails HTTPS and still permits HTTP.
        let trust = self.tls_config.clone().or_else(|| ClientConfig::with_platform_verifier().ok());
        let trust = trust.unwrap_or_else(|| tls_config_trusting(RootCertStore::empty()));
        let client = reqwest::Client::builder()
            .tls_backend_preconfigured(trust)
            .no_proxy()
            .redirect(Policy::none())
            .build()?;
        let url =
            format!("{}://{}{}{path}", self.scheme(), self.host_and_port(), self.path_prefix());
        let mut response = client.get(url).send().await?;
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await? {
            body.extend_from_slice(&chunk);
            if body.len() > PROBE_RESPONSE_BYTES_MAX {
                return Ok(None);
            }
        }
        Ok(serde_json::from_slice(&body).ok())
    }

    fn scheme(&self) -> &'static str {
        if self.is_tls { "https" } else { "http" }
    }

    /// Returns the path before the node's pages: a key, or the prefix of a reverse proxy.
    pub fn path_prefix(&self) -> &str {
        self.path.split('?').next().unwrap_or_default().trim_end_matches('/')
    }
}

/// Returns the certificates that a server presents to a client that asks for `name`, in DER. They
/// are not verified.
pub async fn fetch_server_certificates(
    address: SocketAddr,
    name: Option<&str>,
) -> anyhow::Result<Vec<Vec<u8>>> {
    let name = match name {
        Some(name) => ServerName::try_from(name.to_owned())?,
        None => address.ip().into(),
    };
    let connector =
        tokio_rustls::TlsConnector::from(Arc::new(tls_config_accepting_any_certificate()));
    let mut stream =
        connector.connect(name, tokio::net::TcpStream::connect(address).await?).await?;
    let presented = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let certificates = presented.iter().map(|certificate| certificate.to_vec()).collect();
    // The server may have closed the connection first.
    let _ = stream.shutdown().await;
    Ok(certificates)
}

/// Returns a URL that is safe to print, without the credentials and the path, which may hold a key.
pub fn redact_url(url: &str) -> String {
    if let Ok(url) = url.parse::<EndpointUrl>() {
        return url.to_string();
    }
    // In a malformed URL, the end of a password cannot be told from a part of the path.
    if url.contains('@') {
        return "the given URL".to_owned();
    }
    let host_start = url.find("://").map_or(0, |at| at + "://".len());
    let host_len = url[host_start..].find(['/', '\\', '?', '#']);
    host_len.map_or(url, |len| &url[..host_start + len]).to_owned()
}

/// Adds troubleshooting advice to the error of a failed request to the node at `url`.
pub fn explain_request_error(error: impl Into<anyhow::Error>, url: &str) -> anyhow::Error {
    let error: anyhow::Error = error.into();
    let url = redact_url(url);
    if let Some(advice) = error.downcast_ref().and_then(refusal_advice) {
        return anyhow!("{url} refused the request: {advice}");
    }

    match error.downcast_ref::<ClientError>() {
        // A method that the client's key does not allow has this code too.
        Some(ClientError::Call(refusal)) if refusal.code() == METHOD_NOT_FOUND_CODE => anyhow!(
            "{url} does not serve the `blockraft` namespace to this client ({}): append such a key \
             to the URL if one is needed, or else add the namespace to the node's --http.api. \
             `blockraft status --ready` and `blockraft member list --datadir DIR` work without it",
            refusal.message()
        ),
        Some(ClientError::Call(refusal)) => {
            anyhow!("{url} refused the request: {}", refusal.message())
        }
        _ => {
            let advice = format!("no response from {url}: use --rpc to specify a running node");
            with_connection_advice(error, advice)
        }
    }
}

/// Returns whether the node does not serve a method, or not to this client.
pub fn is_refused_method(error: &ClientError) -> bool {
    matches!(error, ClientError::Call(refusal) if refusal.code() == METHOD_NOT_FOUND_CODE)
}

/// Explains an HTTP status with which a node refuses a client. jsonrpsee drops the response's text.
fn refusal_advice(error: &ClientError) -> Option<&'static str> {
    let ClientError::Transport(cause) = error else { return None };
    let TransportError::Rejected { status_code } = cause.downcast_ref()? else { return None };
    match StatusCode::from_u16(*status_code).ok()? {
        StatusCode::UNAUTHORIZED => Some(
            "the key is missing, mistyped or revoked (401): append a valid one to the URL in --rpc",
        ),
        StatusCode::FORBIDDEN => Some(
            "it does not serve this machine or this host name (403): use the cluster address, or \
             check the node's --operator-networks and --http-vhosts",
        ),
        StatusCode::TOO_MANY_REQUESTS => Some("the key is above its rate (429): try again later"),
        _ => None,
    }
}

/// Adds `advice` to the error of a request, or other advice if the node's certificate was the
/// cause.
pub fn with_connection_advice(error: anyhow::Error, advice: String) -> anyhow::Error {
    if error.chain().any(is_certificate_error) {
        error.context(
            "the node's certificate was rejected: it must be within its validity period, name the host in --rpc, and be issued by \
             the authority in --cacert",
        )
    } else {
        error.context(advice)
    }
}

fn is_loopback_host(host: &str) -> bool {
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback())
}

fn is_certificate_error(error: &(dyn std::error::Error + 'static)) -> bool {
    // `io::Error::source` skips the error that it wraps.
    match error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
        Some(inner) => is_certificate_error(inner),
        None => matches!(error.downcast_ref(), Some(Error::InvalidCertificate(_))),
    }
}

fn tls_config_from_ca_file(ca_file: &Path) -> anyhow::Result<ClientConfig> {
    let mut roots = RootCertStore::empty();
    for certificate in
        CertificateDer::pem_slice_iter(text_file::read_text_file(ca_file)?.as_bytes())
    {
        roots.add(certificate?)?;
    }
    ensure!(
        !roots.is_empty(),
        "the file of trusted certificate authorities contains no certificate in PEM format"
    );
    Ok(tls_config_trusting(roots))
}

fn tls_config_trusting(roots: RootCertStore) -> ClientConfig {
    tls::client_builder().with_root_certificates(roots).with_no_client_auth()
}

fn tls_config_accepting_any_certificate() -> ClientConfig {
    let verifier =
        AcceptAnyCertificateVerifier(tls::crypto_provider().signature_verification_algorithms);
    let builder = tls::client_builder().dangerous();
    builder.with_custom_certificate_verifier(Arc::new(verifier)).with_no_client_auth()
}

/// Accepts every certificate whose key has signed the handshake.
#[derive(Debug)]
struct AcceptAnyCertificateVerifier(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AcceptAnyCertificateVerifier {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}

/// Returns the status of the node at a plain HTTP address.
pub async fn fetch_status_by_url(url: &str) -> anyhow::Result<NodeStatus> {
    request_node_status(&RpcEndpoint::new(url, None)?).await
}

/// Returns the status of `node`.
pub async fn request_node_status(node: &RpcEndpoint) -> anyhow::Result<NodeStatus> {
    Ok(node.rpc_client(RESPONSE_TIMEOUT)?.status().await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_sends_a_key_only_to_a_verified_server() {
        for (url, is_verified) in [("https://node/", false), ("https://node/key", true)] {
            let endpoint = RpcEndpoint::without_certificate_check(url).unwrap();
            assert_eq!(endpoint.tls_config.is_none(), is_verified, "{url}");
        }
    }

    #[test]
    fn port_defaults_only_when_it_is_absent() {
        for (url, expected) in [
            ("node:8545", Some("node:8545")),
            ("https://me:pw@node/key", Some("node:443")),
            ("http://[::1]", Some("[::1]:80")),
            ("http://node:99999", None),
            ("http://node:85x5", None),
        ] {
            let authority = RpcEndpoint::new(url, None).ok().map(|node| node.host_and_port());
            assert_eq!(authority.as_deref(), expected, "{url}");
        }
    }
}
