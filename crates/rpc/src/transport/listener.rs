//! Serves one RPC port: accepts connections and responds to their HTTP requests.

use super::{
    RpcPort,
    access_responses::{
        browser_refusal_response, forbidden_page_response, guest_page_response, mark_rate_exceeded,
        refusal_response,
    },
    min_block_headers::ReadFreshnessRequirement,
    request_target::{Page, RequestTarget},
    tokio_runtime_selection::SocketWithRuntime,
    websocket,
};
use crate::{
    context::{
        access::{AccessRefusal, ClientGrant},
        websocket_session::WebSocketMessageContext,
        workers::ReadCostClass,
    },
    methods::anvil::RecentBlobCache,
    pages::beacon_api::{self, BeaconApiError},
};
use blockraft_api::RequestContext;
use blockraft_primitives::AccessGroup;
use blockraft_rpc_transport::{
    client_address::note_forwarder_probe,
    client_stream::MaybeTlsSocket,
    connections::{
        ACCEPT_ERROR_BACKOFF, ClientConnection, ClientCredentials, ConnectionPermit,
        LARGE_BUFFER_BYTES,
    },
    error_objects::{PARSE_ERROR_CODE, error_object},
    error_responses::{
        CONNECTION_LIMIT_RESPONSE, body_error_response, http_error_response,
        memory_exhausted_response, response_dropped_error, stopping_response,
    },
    http_connection::{CLIENT_HEADER_COUNT_MAX, serve_http},
    http_response::{
        HttpResponse, HttpResponseBody, JSON_CONTENT_TYPE, accepts_gzip, gzip, new_http_response,
        with_connection_close,
    },
    protocol::{
        BEHIND_HEADER, CURSORS_HEADER, MIN_POSITION_HEADER, MinPosition, RETRY_HEADER,
        ReturnedCursors, STAMP_HEADER, from_json_header, to_json_header,
    },
    request_body::{HttpRequest, RequestBuffer},
    tls::accept_optional_tls,
};
use bytes::Bytes;
use flate2::Compression;
use futures::{FutureExt, future::BoxFuture};
use http::{
    HeaderValue, Method, StatusCode,
    header::{ACCEPT, ALLOW, CONTENT_ENCODING, CONTENT_TYPE, LOCATION, VARY},
};
use hyper::body::Body;
use soketto::handshake::http::is_upgrade_request;
use std::{
    convert::Infallible,
    mem::take,
    net::SocketAddr,
    sync::{Arc, atomic::Ordering::Relaxed},
};
use tokio::net::{TcpListener, TcpStream};
use tower::{Layer, ServiceExt};
use tower_http::cors::CorsLayer;

/// The minimum size of a response that is compressed with gzip. Below it, compression would take
/// longer than it saves.
const GZIP_BYTES_MIN: usize = 8 * 1024;
/// The response size from which compression takes milliseconds, and so runs in the worker pool for
/// bulk reads.
const GZIP_BULK_BYTES_MIN: usize = 512 * 1024;
/// The maximum number of headers of a request: a client's, and those that the cluster address adds.
const REQUEST_HEADER_COUNT_MAX: usize = CLIENT_HEADER_COUNT_MAX + 8;

/// A client's rights, or the refusal of its whole request.
type AccessDecision = Result<ClientGrant, AccessRefusal>;

impl RpcPort {
    /// Accepts connections in an endless loop.
    pub(super) async fn listen(self: Arc<Self>, listener: TcpListener) {
        loop {
            match listener.accept().await {
                Ok((socket, peer)) => self.spawn_connection(socket, peer),
                Err(error) => {
                    tracing::debug!(%error, "failed to accept an RPC connection");
                    self.connections.evict_idle();
                    tokio::time::sleep(ACCEPT_ERROR_BACKOFF).await;
                }
            }
        }
    }

    /// Returns the response to the calls of a request or a WebSocket message. They run in
    /// `context`, with the rights of `grant`.
    pub(super) async fn respond(
        &self,
        mut context: RequestContext,
        text: &[u8],
        grant: &ClientGrant,
        connection: &Arc<ClientConnection>,
        message: Option<&Arc<WebSocketMessageContext>>,
    ) -> Option<String> {
        let api = &self.filter.api;
        let mut settled = None;
        if grant.is_provisional && self.dispatcher.calls_test_method(text) {
            settled = Some(Box::pin(api.access.settled_local_grant()).await);
        }
        let grant = settled.as_ref().unwrap_or(grant);

        context.has_test_access = grant.allows(AccessGroup::Test);
        context.client_name = Some(grant.label().clone());
        context.key_hash = grant.key().map(|key| key.hash);
        let is_guest_of_fork =
            !context.has_test_access && grant.key().is_none() && api.fork_backend().is_some();

        // The large future is built where it is awaited, so that it is stored only once.
        let calls =
            || context.scope(self.dispatcher.respond(text, Some(grant), Some(connection), message));
        if is_guest_of_fork {
            Box::pin(self.guest_budget.run_charged(calls())).await
        } else {
            calls().await
        }
    }

    /// Returns the current rights of a WebSocket's client.
    pub(super) fn websocket_grant(&self, connection: &ClientConnection) -> ClientGrant {
        match connection.handshake_credentials.get() {
            Some(credentials) => {
                self.filter.api.access.authorize(credentials).unwrap_or_else(ClientGrant::refused)
            }
            None if self.engine_auth.is_some() => ClientGrant::for_consensus_client(),
            None => ClientGrant::refused(AccessRefusal::KeyRequired),
        }
    }

    fn spawn_connection(self: &Arc<Self>, socket: TcpStream, peer: SocketAddr) {
        let placed = socket.set_nodelay(true).and_then(|()| self.runtime_selector.assign(socket));
        let SocketWithRuntime { socket, runtime, permit } = match placed {
            Ok(placed) => placed,
            Err(error) => {
                return tracing::debug!(%error, "RPC client disconnected before it was served");
            }
        };
        if let Some(connection_permit) = self.connections.register() {
            connection_permit.0.set_peer(peer);
            let serve = self
                .clone()
                .serve_connection(socket, connection_permit)
                .map(move |()| drop(permit));
            self.tasks.spawn_on(serve, &runtime);
        } else if self.tls.is_none() {
            let _gone = socket.try_write(CONNECTION_LIMIT_RESPONSE);
        }
    }

    /// Serves a connection until it closes or is evicted.
    async fn serve_connection(
        self: Arc<Self>,
        socket: TcpStream,
        connection_permit: ConnectionPermit,
    ) {
        let connection = connection_permit.0.clone();
        tokio::select! {
            () = connection.close_token.cancelled() => {}
            () = self.serve_requests(socket, &connection) => {}
        }
    }

    async fn serve_requests(
        self: Arc<Self>,
        socket: TcpStream,
        connection: &Arc<ClientConnection>,
    ) {
        let Some(socket) = Box::pin(self.accept(socket, connection)).await else { return };
        let port = &*self;
        let respond = move |request| port.handle_http_request(request, connection);
        let http = serve_http(
            socket,
            connection,
            self.timeouts,
            REQUEST_HEADER_COUNT_MAX,
            &self.shutdown,
            respond,
        );
        if !http.await {
            return;
        }

        let upgrade = connection.upgrade.lock().take();
        if let Some(upgrade) = upgrade
            && let Ok(socket) = upgrade.await
        {
            websocket::serve_websocket(self.clone(), socket, connection.clone()).await;
        }
    }

    /// Performs the TLS handshake, if there is one. Returns `None` unless the peer is admitted.
    async fn accept(
        &self,
        socket: TcpStream,
        connection: &ClientConnection,
    ) -> Option<MaybeTlsSocket> {
        let Some(admission) = &self.forwarder_admission else {
            let is_own = socket.peer_addr().ok()?.ip() == socket.local_addr().ok()?.ip();
            connection.is_own_or_admitted.store(is_own, Relaxed);
            return accept_optional_tls(self.tls.as_deref(), socket).await;
        };
        let admitted = admission.admit(socket, self.timeouts.idle);
        let socket = self.shutdown.requests.run_until_cancelled(admitted).await??;
        connection.is_own_or_admitted.store(true, Relaxed);
        connection.is_trusted_forwarder.store(matches!(socket, MaybeTlsSocket::Right(_)), Relaxed);
        Some(socket)
    }

    async fn handle_http_request(
        &self,
        mut request: HttpRequest,
        connection: &Arc<ClientConnection>,
    ) -> HttpResponse {
        connection.has_unread_body.store(!request.body().is_end_stream(), Relaxed);
        note_forwarder_probe(request.headers(), connection);
        let access = &self.filter.api.access;
        let target = RequestTarget::take(&mut request, || access.has_keys());
        let credentials = access.credentials(request.headers(), connection, target.secret);
        let decision = if self.engine_auth.is_some() {
            Ok(ClientGrant::for_consensus_client())
        } else if target.is_probe() {
            access.authorize(&credentials)
        } else {
            access.authorize_after_catch_up(&credentials).await
        };

        let key_decides = match &decision {
            Ok(grant) => grant.key().is_some(),
            Err(refusal) => *refusal != AccessRefusal::KeysNotLearned,
        };
        let refused =
            self.engine_auth.as_ref().and_then(|auth| auth.refuse_if_unauthorized(&request));
        let non_rpc_response = refused
            .or_else(|| self.serve_page(&request, connection, &target, &credentials, &decision))
            .or_else(|| self.filter.refuse_if_forbidden(&request, key_decides));
        let response = if let Some(non_rpc_response) = non_rpc_response {
            non_rpc_response
        } else {
            let cors = self.cors_for(&request, &credentials, key_decides);
            let mut response = match cors {
                Some(cors) => {
                    handle_cors_request(self, cors, request, &credentials, &decision, connection)
                        .await
                }
                None => {
                    handle_rpc_request(self, request, &credentials, &decision, connection).await
                }
            };
            self.filter.add_state_headers(&mut response);
            response
        };
        let is_last = connection.has_unread_body.load(Relaxed) || self.filter.is_stopping();
        let is_upgrade = response.status() == StatusCode::SWITCHING_PROTOCOLS;
        if is_last && !is_upgrade { with_connection_close(response) } else { response }
    }

    /// Responds to a request for a page, or refuses it. Returns `None` for JSON-RPC and the Beacon
    /// API, and for a page that this port does not have.
    fn serve_page(
        &self,
        request: &HttpRequest,
        connection: &ClientConnection,
        target: &RequestTarget,
        credentials: &ClientCredentials,
        decision: &AccessDecision,
    ) -> Option<HttpResponse> {
        if let Err(refusal) = decision
            && matches!(target.page, None | Some(Page::LiveFile))
            && is_navigation(request)
        {
            return Some(browser_refusal_response(refusal));
        }

        let grant = decision.as_ref().ok();
        let may_inspect = grant.is_some_and(|grant| grant.allows(AccessGroup::Inspect));
        let wants_live_page =
            || self.filter.ui.is_some() && (may_inspect || is_navigation(request));
        let Some(page) = target.page else {
            let is_redirected = grant?.key().is_some() && wants_live_page();
            return is_redirected.then(|| redirect_to_live_page(request))?;
        };
        if page == Page::Root && grant.is_none() && wants_live_page() {
            return Some(guest_page_response());
        }

        let is_scrape = page == Page::Metrics && credentials.is_operator;
        if !target.is_probe() && !is_scrape {
            match (decision, page.group()) {
                // Without its scripts, the live page could not show the refusal of its calls.
                (Err(AccessRefusal::ForeignOrigin { .. }), _) if page == Page::LiveFile => {}
                (Err(refusal), _) => return Some(refusal_response(refusal)),
                (Ok(grant), Some(group)) if !grant.allows(group) => {
                    return Some(forbidden_page_response(grant, group));
                }
                (Ok(_), _) => {}
            }
        }

        let closing = &self.shutdown.websockets;
        let is_live_page = page != Page::Root || wants_live_page();
        let live_page = is_live_page.then(|| self.filter.serve_ui(request, credentials, closing));
        live_page.flatten().or_else(|| {
            self.filter.serve_probe_or_metrics(request, connection, may_inspect || is_scrape)
        })
    }

    /// Returns the CORS rules for a browser's request. A page may read its key's responses and its
    /// refusals. A preflight has no bearer token, so it passes for the origins of every key.
    fn cors_for(
        &self,
        request: &HttpRequest,
        credentials: &ClientCredentials,
        key_decides: bool,
    ) -> Option<&CorsLayer> {
        let is_preflight = request.method() == Method::OPTIONS;
        let origin = credentials.origin.as_deref();
        let cors = self.cors.as_ref().filter(|_| is_preflight || origin.is_some())?;
        let is_listed = |origin| self.filter.api.access.is_origin_of_a_key(origin);
        let uses_key = key_decides || (is_preflight && origin.is_some_and(is_listed));
        Some(if uses_key { &self.key_cors } else { cors })
    }
}

/// Returns whether a request asks for a web page, as a browser's navigation does.
fn is_navigation(request: &HttpRequest) -> bool {
    let types = request.headers().get(ACCEPT);
    request.method() == Method::GET
        && !is_upgrade_request(request)
        && types.is_some_and(|types| types.as_bytes().starts_with(b"text/html"))
}

/// Sends a browser from `/KEY` to `/KEY/`, so that the live page's relative URLs keep the key.
fn redirect_to_live_page(request: &HttpRequest) -> Option<HttpResponse> {
    let segment = request.uri().path().strip_prefix('/').filter(|path| !path.contains('/'))?;
    if request.method() != Method::GET || is_upgrade_request(request) {
        return None;
    }
    let mut response = new_http_response(StatusCode::TEMPORARY_REDIRECT, "text/plain", "");
    response.headers_mut().insert(LOCATION, format!("./{segment}/").parse().ok()?);
    Some(response)
}

/// Serves JSON-RPC with CORS headers, which only browsers need.
fn handle_cors_request<'a>(
    port: &'a RpcPort,
    cors: &CorsLayer,
    request: HttpRequest,
    credentials: &'a ClientCredentials,
    decision: &'a AccessDecision,
    connection: &'a Arc<ClientConnection>,
) -> BoxFuture<'a, HttpResponse> {
    let calls = move |request| {
        handle_rpc_request(port, request, credentials, decision, connection)
            .map(Ok::<_, Infallible>)
    };
    cors.layer(tower::service_fn(calls)).oneshot(request).map(|Ok(response)| response).boxed()
}

/// Serves a JSON-RPC request over HTTP, or upgrades to a WebSocket.
async fn handle_rpc_request(
    port: &RpcPort,
    request: HttpRequest,
    credentials: &ClientCredentials,
    decision: &AccessDecision,
    connection: &Arc<ClientConnection>,
) -> HttpResponse {
    let request_bytes_max = port.request_bytes_max;
    let no_rights;
    let grant = match decision {
        Ok(grant) => grant,
        // A forwarder's own check of this member's position has no key, and needs only the status.
        Err(AccessRefusal::KeyRequired)
            if request.headers().contains_key(MIN_POSITION_HEADER)
                && !request.headers().contains_key(STAMP_HEADER) =>
        {
            no_rights = ClientGrant::refused(AccessRefusal::KeyRequired);
            &no_rights
        }
        Err(refusal) => return refusal_response(refusal),
    };
    let freshness = match ReadFreshnessRequirement::from_headers(request.headers()) {
        Ok(freshness) => freshness,
        Err(text) => return new_http_response(StatusCode::BAD_REQUEST, "text/plain", text + "\n"),
    };
    if freshness != ReadFreshnessRequirement::default() {
        let _busy = connection.start_call();
        if let Err(error) = Box::pin(freshness.wait_until_met(&port.filter.api)).await {
            return http_error_response(StatusCode::SERVICE_UNAVAILABLE, error.into());
        }
    }
    if is_upgrade_request(&request) {
        if port.shutdown.websockets.is_cancelled() {
            return stopping_response();
        }
        let response = websocket::upgrade_to_websocket(connection, request);
        if response.status() == StatusCode::SWITCHING_PROTOCOLS && port.engine_auth.is_none() {
            connection.handshake_credentials.get_or_init(|| credentials.clone());
        }
        return response;
    }
    if let Some(blobs) = &port.blobs
        && request.method() == Method::GET
        && request.uri().path().starts_with(beacon_api::BEACON_PATH_PREFIX)
    {
        return Box::pin(handle_beacon_request(port, blobs.clone(), request, connection)).await;
    }
    if request.method() != Method::POST {
        let text = "JSON-RPC requests must use POST\n";
        let mut response = new_http_response(StatusCode::METHOD_NOT_ALLOWED, "text/plain", text);
        response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD, OPTIONS, POST"));
        return response;
    }
    if !has_json_content_type(&request) {
        let text = "JSON-RPC requests must have the content type application/json\n";
        return new_http_response(StatusCode::UNSUPPORTED_MEDIA_TYPE, "text/plain", text);
    }
    let is_retry = request.headers().contains_key(RETRY_HEADER);
    let stamp = from_json_header(request.headers(), STAMP_HEADER);
    let min_position = from_json_header::<MinPosition>(request.headers(), MIN_POSITION_HEADER);
    let compresses = port.compresses_responses && accepts_gzip(request.headers());
    let mut text = match RequestBuffer::read(
        request,
        request_bytes_max,
        port.timeouts.request_body,
        connection,
    )
    .await
    {
        Ok(text) => text,
        Err(reason) => return body_error_response(&reason, request_bytes_max),
    };
    connection.has_unread_body.store(false, Relaxed);
    if !matches!(text.bytes.trim_ascii_start().first(), Some(b'{' | b'['))
        && serde_json::from_slice::<serde::de::IgnoredAny>(&text.bytes).is_err()
    {
        return http_error_response(
            StatusCode::BAD_REQUEST,
            error_object(PARSE_ERROR_CODE, "parse error"),
        );
    }
    let _busy = connection.start_call();
    if let Some(min) = min_position
        && let Err(miss) =
            port.filter.api.backend.catch_up_to(min, tokio::time::Instant::now()).await
    {
        let mut response = new_http_response(StatusCode::SERVICE_UNAVAILABLE, "text/plain", "");
        response.headers_mut().insert(BEHIND_HEADER, to_json_header(&miss));
        return response;
    }

    let context = RequestContext {
        is_retry,
        http_connection: Some(connection.clone()),
        ..RequestContext::default()
    };
    let (response, cursors) = match stamp {
        Some(stamp) => {
            port.respond_stamped(context, stamp, &text.bytes, grant, connection, None).boxed().await
        }
        None => (
            port.respond(context, &text.bytes, grant, connection, None).await,
            ReturnedCursors::new(),
        ),
    };
    let response = response.unwrap_or_default();
    let request = take(&mut text.bytes);
    drop(text);

    let response = if response.len() < GZIP_BYTES_MIN {
        Some(new_http_response(StatusCode::OK, JSON_CONTENT_TYPE, response))
    } else {
        Box::pin(large_response(port, response.into(), compresses, connection)).await
    };
    let Some(mut response) = response else {
        return response_dropped_error(&request, port.classify_method);
    };
    if let Some(wait) = grant.retry_after.get() {
        mark_rate_exceeded(&mut response, *wait);
    }
    if !cursors.is_empty() {
        response.headers_mut().insert(CURSORS_HEADER, to_json_header(&cursors));
    }
    response
}

/// Serves a path of the Beacon API.
async fn handle_beacon_request(
    port: &RpcPort,
    blobs: Arc<RecentBlobCache>,
    request: HttpRequest,
    connection: &Arc<ClientConnection>,
) -> HttpResponse {
    let api = port.filter.api.clone();
    let (head, _) = request.into_parts();
    let _busy = connection.start_call();
    let read =
        move || Ok(beacon_api::respond_to_beacon_request(&api, &blobs, &head.uri, &head.headers));
    match port.filter.api.workers.run_read(read).await {
        Ok(Ok((content_type, body))) => {
            let Some(mut response) = large_response(port, body.into(), false, connection).await
            else {
                return memory_exhausted_response();
            };
            response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
            response
        }
        Ok(Err(error)) => error.into(),
        Err(error) => BeaconApiError(StatusCode::SERVICE_UNAVAILABLE, error.to_string()).into(),
    }
}

/// Builds the HTTP response for a large body, which may need compression, or memory from the port's
/// budget. Returns `None` if the port has no capacity for either.
async fn large_response(
    port: &RpcPort,
    text: Bytes,
    compresses: bool,
    connection: &Arc<ClientConnection>,
) -> Option<HttpResponse> {
    let encode =
        move |text: Bytes| if compresses { gzip(&text, Compression::fast()) } else { text };
    let body = if text.len() < LARGE_BUFFER_BYTES {
        HttpResponseBody::unreserved(encode(text))
    } else {
        let mut reservation = connection.reserve_response(text.len()).await?;
        let class = if text.len() < GZIP_BULK_BYTES_MIN {
            ReadCostClass::General
        } else {
            ReadCostClass::Bulk
        };
        let bytes = if compresses {
            let workers = &port.filter.api.workers;
            workers.run_read_in_class(class, move |_| Ok(encode(text))).await.ok()?
        } else {
            text
        };
        reservation.shrink_to(bytes.len());
        HttpResponseBody::reserved(bytes, reservation)
    };
    let mut response = new_http_response(StatusCode::OK, JSON_CONTENT_TYPE, "").map(|_| body);
    if compresses {
        response.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        response.headers_mut().insert(VARY, HeaderValue::from_static("accept-encoding"));
    }
    Some(response)
}

/// Returns whether the request has a JSON content type that geth accepts, with any parameters.
fn has_json_content_type(request: &HttpRequest) -> bool {
    let value = request.headers().get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let name = value.and_then(|value| value.split(';').next()).unwrap_or_default().trim();
    ["application/json", "application/json-rpc", "application/jsonrequest"]
        .iter()
        .any(|known| known.eq_ignore_ascii_case(name))
}
