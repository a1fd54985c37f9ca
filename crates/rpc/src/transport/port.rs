//! Serves one RPC port: accepts connections and responds to their HTTP requests.

use super::{
    auth::TokenCheck,
    body::{BodyError, HttpRequest, RequestText},
    filter::HttpFilter,
    freshness::Freshness,
    placement::{Placed, Placement},
    stream::{Socket, Stream},
    tls::Tls,
    websocket,
};
use crate::{
    config::Timeouts,
    context::{
        abandonment,
        admin_key::{AdminKey, run_as_admin},
        connections::{Connection, ConnectionPermit, Connections, LONG_BYTES},
        guests::Guests,
        retry::{
            RETRY, run_as_retry,
            stamp::{STAMP, from_header},
        },
        session::Message,
        workers::ReadClass,
    },
    dispatch::{Dispatcher, error_response},
    error::{PARSE_ERROR, RpcError, UNAVAILABLE},
    methods::anvil::Blobs,
    pages::{
        beacon::{self, BeaconError},
        response::{HttpResponse, ResponseBody, accepts_gzip, gzip, page, with_close},
    },
};
use bytes::Bytes;
use flate2::Compression;
use futures::{FutureExt, future::BoxFuture};
use http::{
    HeaderValue, Method, StatusCode,
    header::{ALLOW, CONTENT_ENCODING, CONTENT_TYPE, ORIGIN, VARY},
};
use hyper::{body::Body, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use soketto::handshake::http::is_upgrade_request;
use std::{
    convert::Infallible,
    pin::pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tower::{Layer, ServiceExt};
use tower_http::cors::CorsLayer;

/// Content type of JSON-RPC.
pub(super) const JSON: &str = "application/json; charset=utf-8";
/// Smaller responses are sent uncompressed: compression would take longer than it saves.
const GZIP_BYTES_MIN: usize = 8 * 1024;
/// Compressing a response of this size takes milliseconds, so it counts as a bulk read.
const GZIP_BULK_BYTES_MIN: usize = 512 * 1024;
/// Delay after a failure to accept a connection: the process may have too many files open.
pub(super) const ACCEPT_PAUSE: Duration = Duration::from_millis(20);
/// The response to a new client while every connection is busy.
pub(super) const ALL_BUSY: &[u8] =
    b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";

/// One listening RPC port, with its access rules, methods and connections.
pub(crate) struct Port {
    pub(super) filter: HttpFilter,
    pub(super) auth: Option<TokenCheck>,
    /// The test key check; `None` if the node has no test key, so that every client may call every
    /// method.
    pub(super) guests: Option<Guests>,
    pub(super) admin_key: Option<AdminKey>,
    /// The source of the beacon paths, which only `blockraft anvil` serves.
    pub(super) blobs: Option<Arc<Blobs>>,
    pub(super) tls: Option<Arc<Tls>>,
    pub(super) dispatcher: Arc<Dispatcher>,
    pub(super) request_bytes_max: usize,
    pub(super) timeouts: Timeouts,
    /// Whether clients that accept gzip get large responses compressed.
    pub(super) compresses: bool,
    /// The CORS rules for browsers.
    pub(super) cors: Option<CorsLayer>,
    pub(super) connections: Arc<Connections>,
    pub(super) placement: Placement,
    /// A task for each connection and each subscription.
    pub(super) tasks: TaskTracker,
    pub(super) stop: ShutdownTokens,
}

/// The cancellation tokens for the stages of a port's shutdown. Each stage includes those before
/// it.
#[derive(Clone, Debug)]
pub(crate) struct ShutdownTokens {
    /// Cancelled to close all WebSockets and refuse new ones.
    pub(crate) sockets: CancellationToken,
    /// Cancelled to stop accepting requests.
    pub(crate) requests: CancellationToken,
    /// Cancelled to close all connections.
    pub(crate) connections: CancellationToken,
}

impl ShutdownTokens {
    pub(super) fn new() -> Self {
        let connections = CancellationToken::new();
        let requests = connections.child_token();
        Self { sockets: requests.child_token(), requests, connections }
    }

    /// Runs a task that the port needs until the port closes. If the task ends or panics first, the
    /// port closes.
    pub(super) fn close_after<F: Future<Output = ()> + Send>(
        &self,
        task: F,
    ) -> impl Future<Output = ()> + Send + use<F> {
        let requests = self.requests.clone();
        async move {
            let _closes = requests.drop_guard_ref();
            requests.run_until_cancelled(task).await;
        }
    }
}

impl Port {
    /// Accepts connections in an endless loop.
    pub(super) async fn listen(self: Arc<Self>, listener: TcpListener) {
        loop {
            match listener.accept().await {
                Ok((socket, _)) => self.take(socket),
                Err(error) => {
                    tracing::debug!(%error, "failed to accept an RPC connection");
                    self.connections.make_room();
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    /// Returns the response to the calls of a request or a WebSocket message.
    pub(super) async fn respond(
        &self,
        text: &[u8],
        connection: &Arc<Connection>,
        message: Option<&Arc<Message>>,
    ) -> Option<String> {
        let response = || self.dispatcher.respond(text, Some(connection), message);
        let test_key_auth = self.guests.as_ref().filter(|_| !connection.has_key.load(Relaxed));
        match (test_key_auth, connection.has_admin_key.load(Relaxed)) {
            (Some(test_key_auth), true) => {
                Box::pin(run_as_admin(test_key_auth.run(response()))).await
            }
            (Some(test_key_auth), false) => Box::pin(test_key_auth.run(response())).await,
            (None, true) => Box::pin(run_as_admin(response())).await,
            (None, false) => response().await,
        }
    }

    fn take(self: &Arc<Self>, socket: TcpStream) {
        let placed = socket.set_nodelay(true).and_then(|()| self.placement.place(socket));
        let Placed { socket, runtime, permit } = match placed {
            Ok(placed) => placed,
            Err(error) => {
                return tracing::debug!(%error, "RPC client disconnected before it was served");
            }
        };
        if let Some(connection_permit) = self.connections.open() {
            let serve = self.clone().serve(socket, connection_permit).map(move |()| drop(permit));
            self.tasks.spawn_on(serve, &runtime);
        } else if self.tls.is_none() {
            let _gone = socket.try_write(ALL_BUSY);
        }
    }

    /// Serves a connection until it closes or is evicted.
    async fn serve(self: Arc<Self>, socket: TcpStream, connection_permit: ConnectionPermit) {
        let connection = connection_permit.0.clone();
        tokio::select! {
            () = connection.cut.cancelled() => {}
            () = self.serve_requests(socket, &connection) => {}
        }
    }

    async fn serve_requests(self: Arc<Self>, socket: TcpStream, connection: &Arc<Connection>) {
        let socket = match &self.tls {
            None => Socket::Left(socket),
            Some(tls) => match tls.accept(socket).await {
                Ok(socket) => Socket::Right(Box::new(socket)),
                Err(error) => {
                    return tracing::debug!(%error, "TLS handshake with an RPC client failed");
                }
            },
        };
        let port = &*self;
        let service = service_fn(move |request| async move {
            Ok::<_, Infallible>(port.answer(request, connection).await)
        });
        // Each poll of a token takes its lock, so connections do not share one.
        let stop_requests = self.stop.requests.child_token();
        let http = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(self.timeouts.idle)
            // A client may close its sending side and still read (RFC 9112, 9.6). The reads of one
            // that has disconnected are cancelled separately, as abandoned.
            .half_close(true)
            .serve_connection(
                TokioIo::new(Stream::new(socket, connection.clone(), self.timeouts.stall)),
                service,
            )
            .with_upgrades();
        let mut http = pin!(http);
        let result = tokio::select! {
            result = http.as_mut() => result,
            () = stop_requests.cancelled() => {
                if !connection.has_asked() {
                    return;
                }
                http.as_mut().graceful_shutdown();
                http.await
            }
        };
        if let Err(error) = result {
            return tracing::debug!(%error, "RPC connection closed with an error");
        }
        let upgrade = connection.upgrade.lock().take();
        if let Some(upgrade) = upgrade
            && let Ok(socket) = upgrade.await
        {
            websocket::serve(self.clone(), socket, connection.clone()).await;
        }
    }

    async fn answer(&self, request: HttpRequest, connection: &Arc<Connection>) -> HttpResponse {
        connection.record_request();
        connection.has_unread_body.store(!request.body().is_end_stream(), Relaxed);
        let refused = self.auth.as_ref().and_then(|auth| auth.refuse(&request));
        let non_rpc_response = refused
            .or_else(|| self.filter.ui(&request, &self.stop.sockets))
            .or_else(|| self.filter.page(&request))
            .or_else(|| self.filter.refuse(&request));
        let response = if let Some(non_rpc_response) = non_rpc_response {
            non_rpc_response
        } else {
            let is_from_browser =
                request.headers().contains_key(ORIGIN) || request.method() == Method::OPTIONS;
            let mut response = match self.cors.as_ref().filter(|_| is_from_browser) {
                Some(cors) => answer_browser(self, cors, request, connection).await,
                None => answer_calls(self, request, connection).await,
            };
            self.filter.name_state(&mut response);
            response
        };
        let is_last = connection.has_unread_body.load(Relaxed) || self.filter.is_stopping();
        let is_upgrade = response.status() == StatusCode::SWITCHING_PROTOCOLS;
        if is_last && !is_upgrade { with_close(response) } else { response }
    }
}

/// Serves JSON-RPC with CORS headers, which only browsers need.
fn answer_browser<'a>(
    port: &'a Port,
    cors: &CorsLayer,
    request: HttpRequest,
    connection: &'a Arc<Connection>,
) -> BoxFuture<'a, HttpResponse> {
    let calls = move |request| answer_calls(port, request, connection).map(Ok::<_, Infallible>);
    cors.layer(tower::service_fn(calls)).oneshot(request).map(|Ok(response)| response).boxed()
}

/// Serves a JSON-RPC request over HTTP, or upgrades to a WebSocket.
async fn answer_calls(
    port: &Port,
    request: HttpRequest,
    connection: &Arc<Connection>,
) -> HttpResponse {
    let request_bytes_max = port.request_bytes_max;
    if let Some(test_key_auth) = &port.guests {
        connection.has_key.store(test_key_auth.has_key(&request), Relaxed);
    }
    if let Some(key) = &port.admin_key {
        connection.has_admin_key.store(key.is_in(&request), Relaxed);
    }
    let freshness = match Freshness::from_headers(request.headers()) {
        Ok(freshness) => freshness,
        Err(text) => return page(StatusCode::BAD_REQUEST, "text/plain", text + "\n"),
    };
    if freshness != Freshness::default() {
        let _busy = connection.begin_call();
        if let Err(error) = Box::pin(freshness.reach(&port.filter.api)).await {
            return failure(StatusCode::SERVICE_UNAVAILABLE, error);
        }
    }
    if is_upgrade_request(&request) {
        if port.stop.sockets.is_cancelled() {
            let text = "this node is stopping\n";
            return page(StatusCode::SERVICE_UNAVAILABLE, "text/plain", text);
        }
        return websocket::upgrade(connection, request);
    }
    if let Some(blobs) = &port.blobs
        && request.method() == Method::GET
        && request.uri().path().starts_with(beacon::PREFIX)
    {
        return Box::pin(answer_beacon(port, blobs.clone(), request, connection)).await;
    }
    if request.method() != Method::POST {
        let text = "JSON-RPC is asked by POST\n";
        let mut response = page(StatusCode::METHOD_NOT_ALLOWED, "text/plain", text);
        response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD, OPTIONS, POST"));
        return response;
    }
    if !is_json(&request) {
        let text = "the content type of JSON-RPC is application/json\n";
        return page(StatusCode::UNSUPPORTED_MEDIA_TYPE, "text/plain", text);
    }
    let is_retry = request.headers().contains_key(RETRY);
    let stamp = from_header(request.headers(), STAMP);
    let compresses = port.compresses && accepts_gzip(request.headers());
    let text =
        match RequestText::read(request, request_bytes_max, port.timeouts.request_body, connection)
            .await
        {
            Ok(text) => text,
            Err(reason) => return body_error_response(&reason, request_bytes_max),
        };
    connection.has_unread_body.store(false, Relaxed);
    if !matches!(text.bytes.trim_ascii_start().first(), Some(b'{' | b'['))
        && serde_json::from_slice::<serde::de::IgnoredAny>(&text.bytes).is_err()
    {
        return failure(StatusCode::BAD_REQUEST, RpcError::new(PARSE_ERROR, "parse error"));
    }
    let _busy = connection.begin_call();
    let respond = || match stamp {
        Some(stamp) => {
            port.respond_stamped(stamp, &text.bytes, connection, None).boxed().left_future()
        }
        None => port.respond(&text.bytes, connection, None).right_future(),
    };
    let calls = || abandonment::run_for(connection.clone(), respond());
    let response = if is_retry { Box::pin(run_as_retry(calls())).await } else { calls().await };
    let response = response.unwrap_or_default();
    drop(text);
    if response.len() < GZIP_BYTES_MIN {
        return page(StatusCode::OK, JSON, response);
    }
    Box::pin(long_response(port, response.into(), compresses, connection)).await
}

/// Serves a path of the Beacon API.
async fn answer_beacon(
    port: &Port,
    blobs: Arc<Blobs>,
    request: HttpRequest,
    connection: &Arc<Connection>,
) -> HttpResponse {
    let api = port.filter.api.clone();
    let (head, _) = request.into_parts();
    let _busy = connection.begin_call();
    let read = move || Ok(beacon::respond(&api, &blobs, &head.uri, &head.headers));
    match port.filter.api.workers.read(read).await {
        Ok(Ok((content_type, body))) => {
            let mut response = long_response(port, body.into(), false, connection).await;
            if response.status().is_success() {
                response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
            }
            response
        }
        Ok(Err(error)) => error.into(),
        Err(error) => BeaconError(StatusCode::SERVICE_UNAVAILABLE, error.to_string()).into(),
    }
}

/// Returns a response that may need compression, or memory from the port's budget.
async fn long_response(
    port: &Port,
    text: Bytes,
    compresses: bool,
    connection: &Arc<Connection>,
) -> HttpResponse {
    let encode =
        move |text: Bytes| if compresses { gzip(&text, Compression::fast()) } else { text };
    let body = if text.len() < LONG_BYTES {
        ResponseBody::short(encode(text))
    } else {
        let Some(mut reservation) = connection.hold_answer(text.len()).await else {
            return response_dropped();
        };
        let class =
            if text.len() < GZIP_BULK_BYTES_MIN { ReadClass::General } else { ReadClass::Bulk };
        let bytes = if compresses {
            port.filter.api.workers.read_as(class, move |_| Ok(encode(text))).await
        } else {
            Ok(text)
        };
        match bytes {
            Ok(bytes) => {
                reservation.shrink_to(bytes.len());
                ResponseBody::long(bytes, reservation)
            }
            Err(error) => return failure(StatusCode::SERVICE_UNAVAILABLE, error),
        }
    };
    let mut response = page(StatusCode::OK, JSON, "").map(|_| body);
    if compresses {
        response.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        response.headers_mut().insert(VARY, HeaderValue::from_static("accept-encoding"));
    }
    response
}

/// Returns whether the request has a JSON content type that geth accepts, with any parameters.
fn is_json(request: &HttpRequest) -> bool {
    let value = request.headers().get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let name = value.and_then(|value| value.split(';').next()).unwrap_or_default().trim();
    ["application/json", "application/json-rpc", "application/jsonrequest"]
        .iter()
        .any(|known| known.eq_ignore_ascii_case(name))
}

/// Returns the error response for a request whose body could not be read completely.
pub(super) fn body_error_response(reason: &BodyError, bytes_max: usize) -> HttpResponse {
    match reason {
        BodyError::TooLong => {
            failure(StatusCode::PAYLOAD_TOO_LARGE, RpcError::request_too_big(bytes_max))
        }
        BodyError::TooSlow => {
            let error = RpcError::new(UNAVAILABLE, "the request did not arrive in time");
            failure(StatusCode::REQUEST_TIMEOUT, error)
        }
        BodyError::NoRoom => no_room(),
        BodyError::Gone => page(StatusCode::BAD_REQUEST, "text/plain", ""),
    }
}

fn no_room() -> HttpResponse {
    let text = "too much waits for slow clients: try again";
    failure(StatusCode::SERVICE_UNAVAILABLE, RpcError::new(UNAVAILABLE, text))
}

/// Returns the error for a request that has run, and whose response exceeds the free memory.
pub(super) fn response_dropped() -> HttpResponse {
    let text = "too much waits for slow clients: the request has run, but its response was dropped. Try again \
                only if it does not change the chain";
    failure(StatusCode::SERVICE_UNAVAILABLE, RpcError::new(UNAVAILABLE, text))
}

pub(super) fn failure(status: StatusCode, error: RpcError) -> HttpResponse {
    page(status, JSON, error_response(error))
}
