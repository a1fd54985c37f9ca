//! One URL of the upstream, over HTTP or WebSocket: a single attempt of some calls.

use crate::{Call, ForkError, RemoteError};
use base64::{Engine, prelude::BASE64_STANDARD};
use blockraft_primitives::limits::UPSTREAM_RESPONSE_BYTES_MAX;
use bytes::Bytes;
use futures::future::join_all;
use http::{
    HeaderMap, HeaderValue, Request,
    header::{AUTHORIZATION, CONTENT_TYPE, RETRY_AFTER},
};
use http_body_util::{BodyExt, Full, Limited};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};
use jsonrpsee::{
    core::{ClientError, client::ClientT, traits::ToRpcParams},
    ws_client::{WsClient, WsClientBuilder},
};
use percent_encoding::percent_decode_str;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json, value::RawValue};
use std::{
    error::Error,
    fmt,
    net::SocketAddr,
    str::FromStr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{sync::Mutex, time::timeout};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use url::Url;

/// Parts of a URL or header that are shorter than this are not taken for keys.
const SECRET_LEN_MIN: usize = 8;

/// The result of one call, as the upstream wrote it.
pub type Outcome = Result<Box<RawValue>, ForkError>;

/// The URL of an endpoint. It prints as scheme, host and port, because the rest may hold a key.
#[derive(Clone, PartialEq, Eq)]
pub struct EndpointUrl(Url);

impl EndpointUrl {
    /// Returns the whole URL, keys included.
    pub fn expose(&self) -> &str {
        self.0.as_str()
    }

    /// Returns whether the URL leads to a server of this machine that listens at `address`.
    pub fn leads_to(&self, address: SocketAddr) -> bool {
        let is_here = |ip: std::net::IpAddr| {
            ip == address.ip() || (ip.is_loopback() && address.ip().is_unspecified())
        };
        let host = self.0.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let ip = if host == "localhost" { Ok([127, 0, 0, 1].into()) } else { host.parse() };
        self.0.port_or_known_default() == Some(address.port()) && ip.is_ok_and(is_here)
    }
}

impl FromStr for EndpointUrl {
    type Err = ForkError;

    /// `host:port` without a scheme is HTTP.
    fn from_str(text: &str) -> Result<Self, ForkError> {
        let text = text.trim();
        let url = match (text.contains("://"), text.contains(':')) {
            (false, true) => Url::parse(&format!("http://{text}")),
            _ => Url::parse(text),
        };
        let is_known = |url: &Url| matches!(url.scheme(), "http" | "https" | "ws" | "wss");
        url.ok().filter(is_known).map(Self).ok_or(ForkError::Url)
    }
}

impl fmt::Display for EndpointUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.origin().ascii_serialization())
    }
}

impl fmt::Debug for EndpointUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

pub(crate) struct Endpoint {
    pub(crate) url: EndpointUrl,
    /// The URL without its login, which is in `headers`.
    target: Url,
    headers: HeaderMap,
    timeout: Duration,
    tls: ClientConfig,
    http: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    socket: Mutex<Option<Arc<WsClient>>>,
    refuses_batches: AtomicBool,
}

#[derive(Deserialize)]
struct Response {
    #[serde(default)]
    id: Value,
    /// `null` is a result; a missing one is none.
    #[serde(default, deserialize_with = "present")]
    result: Option<Box<RawValue>>,
    error: Option<RemoteError>,
}

fn present<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Box<RawValue>>, D::Error> {
    Box::deserialize(deserializer).map(Some)
}

impl ToRpcParams for &Call {
    fn to_rpc_params(self) -> Result<Option<Box<RawValue>>, serde_json::Error> {
        serde_json::value::to_raw_value(&self.params).map(Some)
    }
}

impl Endpoint {
    pub(crate) fn new(url: EndpointUrl, mut headers: HeaderMap, timeout: Duration) -> Self {
        let mut target = url.0.clone();
        if !target.username().is_empty() || target.password().is_some() {
            let login = format!("{}:{}", target.username(), target.password().unwrap_or_default());
            let login = BASE64_STANDARD.encode(percent_decode_str(&login).collect::<Vec<u8>>());
            let value = HeaderValue::try_from(format!("Basic {login}")).expect("base64 is ASCII");
            headers.entry(AUTHORIZATION).or_insert(value);
            target
                .set_username("")
                .and_then(|()| target.set_password(None))
                .expect("it has a host");
        }
        // The built-in authorities serve a container without certificate files; the system's add private ones.
        let mut roots = RootCertStore { roots: webpki_roots::TLS_SERVER_ROOTS.to_vec() };
        if matches!(target.scheme(), "https" | "wss") {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
        let tls = ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        tcp.enforce_http(false);
        let connector = HttpsConnectorBuilder::new().with_tls_config(tls.clone()).https_or_http();
        let http = Client::builder(TokioExecutor::new())
            .build(connector.enable_http1().wrap_connector(tcp));
        let (socket, refuses_batches) = (Mutex::default(), AtomicBool::new(false));
        Self { url, target, headers, timeout, tls, http, socket, refuses_batches }
    }

    /// Makes the calls once, in one round trip, and returns an outcome for each.
    pub(crate) async fn send(&self, calls: &[&Call]) -> Vec<Outcome> {
        let is_http = self.target.scheme().starts_with("http");
        if is_http && calls.len() > 1 && !self.refuses_batches.load(Ordering::Relaxed) {
            match self.within_timeout(self.post_batch(calls)).await {
                Ok(outcomes) => return outcomes,
                Err(error)
                    if error.is_unsupported() && !matches!(error, ForkError::Refused { .. }) =>
                {
                    self.refuses_batches.store(true, Ordering::Relaxed);
                }
                Err(error) => return calls.iter().map(|_| Err(error.clone())).collect(),
            }
        }
        let single = async |call: &Call| match is_http {
            true => self.outcome(self.parse(&self.post(&request(0, call)).await?)?),
            false => self.call_socket(call).await,
        };
        join_all(calls.iter().map(|call| self.within_timeout(single(call)))).await
    }

    async fn within_timeout<T>(
        &self,
        work: impl Future<Output = Result<T, ForkError>>,
    ) -> Result<T, ForkError> {
        timeout(self.timeout, work).await.unwrap_or_else(|_| {
            let reason = format!("no response within {} ms", self.timeout.as_millis());
            Err(ForkError::Unreachable { host: self.url.to_string(), reason })
        })
    }

    async fn post_batch(&self, calls: &[&Call]) -> Result<Vec<Outcome>, ForkError> {
        let requests = calls.iter().enumerate().map(|(id, call)| request(id, call)).collect();
        let body = self.post(&requests).await?;
        if body.trim_ascii_start().starts_with(b"{") {
            self.outcome(self.parse(&body)?)?;
        }
        let mut outcomes: Vec<Option<Outcome>> = calls.iter().map(|_| None).collect();
        for response in self.parse::<Vec<Response>>(&body)? {
            let place = response.id.as_u64().and_then(|id| outcomes.get_mut(id as usize));
            match place {
                Some(place) => *place = Some(self.outcome(response)),
                None => drop(self.outcome(response)?),
            }
        }
        let outcomes: Option<_> = outcomes.into_iter().collect();
        outcomes.ok_or_else(|| self.malformed("a call of the batch has no response"))
    }

    async fn post(&self, json: &Value) -> Result<Bytes, ForkError> {
        let body = Full::new(Bytes::from(json.to_string()));
        let mut request =
            Request::post(self.target.as_str()).body(body).map_err(|_| ForkError::Url)?;
        *request.headers_mut() = self.headers.clone();
        request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        let response =
            self.http.request(request).await.map_err(|error| self.unreachable(&error))?;
        let (head, body) = response.into_parts();
        let body = Limited::new(body, UPSTREAM_RESPONSE_BYTES_MAX).collect().await;
        let body = body.map_err(|error| self.unreachable(&*error))?.to_bytes();
        let (host, status) = (self.url.to_string(), head.status.as_u16());
        // Some providers send a JSON-RPC error with status 400.
        let has_error = || serde_json::from_slice(&body).is_ok_and(|r: Response| r.error.is_some());
        match status {
            200..=299 => Ok(body),
            401 | 403 => Err(ForkError::Refused { host, status }),
            400 | 404 | 413 | 422 if has_error() => Ok(body),
            _ => {
                let seconds = head
                    .headers
                    .get(RETRY_AFTER)
                    .and_then(|value| value.to_str().ok()?.parse().ok());
                Err(ForkError::Status {
                    host,
                    status,
                    retry_after: seconds.map(Duration::from_secs),
                })
            }
        }
    }

    async fn call_socket(&self, call: &Call) -> Outcome {
        let client = self.connected_socket().await?;
        client.request(&call.method, call).await.map_err(|error| match error {
            ClientError::Call(error) => {
                let data = error.data().and_then(|data| serde_json::from_str(data.get()).ok());
                self.remote(RemoteError {
                    code: error.code(),
                    message: error.message().to_owned(),
                    data,
                })
            }
            error => self.unreachable(&error),
        })
    }

    async fn connected_socket(&self) -> Result<Arc<WsClient>, ForkError> {
        let mut socket = self.socket.lock().await;
        if let Some(client) = socket.clone().filter(|client| client.is_connected()) {
            return Ok(client);
        }
        let builder = WsClientBuilder::default()
            .set_headers(self.headers.clone())
            .with_custom_cert_store(self.tls.clone())
            .max_response_size(UPSTREAM_RESPONSE_BYTES_MAX as u32)
            .request_timeout(self.timeout);
        let client =
            builder.build(self.target.as_str()).await.map_err(|error| self.unreachable(&error))?;
        Ok(socket.insert(Arc::new(client)).clone())
    }

    fn parse<'a, T: Deserialize<'a>>(&self, body: &'a [u8]) -> Result<T, ForkError> {
        serde_json::from_slice(body).map_err(|error| self.malformed(&error.to_string()))
    }

    fn outcome(&self, response: Response) -> Outcome {
        match (response.error, response.result) {
            (Some(error), _) => Err(self.remote(error)),
            (None, result) => {
                result.ok_or_else(|| self.malformed("it has neither result nor error"))
            }
        }
    }

    fn remote(&self, mut error: RemoteError) -> ForkError {
        error.message = self.redact(&error.message);
        let redact = |data: Value| serde_json::from_str(&self.redact(&data.to_string())).ok();
        error.data = error.data.and_then(redact);
        ForkError::Remote { host: self.url.to_string(), error: Box::new(error) }
    }

    fn malformed(&self, reason: &str) -> ForkError {
        ForkError::Malformed { host: self.url.to_string(), reason: self.redact(reason) }
    }

    fn unreachable(&self, error: &(dyn Error + 'static)) -> ForkError {
        let cause =
            std::iter::successors(Some(error), |error| (*error).source()).last().unwrap_or(error);
        ForkError::Unreachable {
            host: self.url.to_string(),
            reason: self.redact(&cause.to_string()),
        }
    }

    /// Removes the parts of the URL and the headers that may be keys: providers repeat them in their errors.
    fn redact(&self, text: &str) -> String {
        let url = &self.url.0;
        let headers = self.headers.values().filter_map(|value| value.to_str().ok());
        let parts = [
            url.username(),
            url.password().unwrap_or_default(),
            url.path(),
            url.query().unwrap_or_default(),
        ];
        let words =
            parts.into_iter().chain(headers).flat_map(|part| part.split(['/', '&', '=', ' ']));
        words
            .filter(|word| word.len() >= SECRET_LEN_MIN)
            .fold(text.to_owned(), |text, word| text.replace(word, "[hidden]"))
    }
}

fn request(id: usize, call: &Call) -> Value {
    json!({ "jsonrpc": "2.0", "id": id, "method": call.method, "params": call.params })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_scheme_host_and_port_are_shown() {
        let url: EndpointUrl =
            "https://me:password-1@rpc.example.org:8443/v2/0123456789?key=abcdefghij"
                .parse()
                .unwrap();
        assert_eq!(
            format!("{url} {url:?}"),
            "https://rpc.example.org:8443 https://rpc.example.org:8443"
        );
        let endpoint = Endpoint::new(url, HeaderMap::new(), Duration::ZERO);
        assert_eq!(endpoint.headers[AUTHORIZATION], "Basic bWU6cGFzc3dvcmQtMQ==");
        assert_eq!(
            endpoint.redact("bad 0123456789, abcdefghij or password-1 in v2"),
            "bad [hidden], [hidden] or [hidden] in v2"
        );
        assert_eq!(
            "localhost:8545".parse::<EndpointUrl>().unwrap().expose(),
            "http://localhost:8545/"
        );
        for wrong in ["mainnet", "ftp://a", "/tmp/geth.ipc"] {
            assert!(wrong.parse::<EndpointUrl>().is_err(), "{wrong}");
        }
    }
}
