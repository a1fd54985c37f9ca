//! The RPC server: one port for HTTP and WebSocket, and one for the Engine API.

mod access_responses;
mod engine_auth;
mod http_middleware;
mod listener;
mod min_block_headers;
mod probe_disclosure;
mod proxied_requests;
mod request_target;
mod tokio_runtime_selection;
mod websocket;

use crate::{
    context::{
        RpcApi, allowed_hosts::is_allowed_origin, config::RpcConfig,
        proxy_retry::idempotency_key::RequestDeadlines,
    },
    dispatch::{ForwardedRpcHandler, RpcDispatcher},
    methods::{
        self, TestMethodProvider,
        anvil::{self, RecentBlobCache},
        engine,
        filters::ReplicatedEthFilters,
        registry::MethodRegistry,
    },
    pages::web_ui::WebUi,
};
use blockraft_api::RpcContext;
use blockraft_dialler::bind_tcp_listener;
use blockraft_primitives::limits;
use blockraft_rpc_transport::{
    connection_draining::{DrainState, ShutdownDrainPolicy, ShutdownTokens},
    connections::RpcPortConnections,
    forwarder_admission::ForwarderAdmission,
    idempotent_requests::MethodClassifier,
    timeouts::RpcTimeouts,
    tls::{CertificateError, ReloadingTlsAcceptor},
};
use blockraft_upstream::UpstreamCallBudget;
use engine_auth::EngineJwtAuth;
use futures::future::{BoxFuture, OptionFuture};
use http::{HeaderValue, Method, header::RETRY_AFTER};
use http_middleware::{
    HEAD_BLOCK_HEADER, HttpAccessMiddleware, RAFT_ROLE_HEADER, RAFT_TERM_HEADER,
};
use std::{collections::BTreeSet, io, net::SocketAddr, sync::Arc, time::Duration};
use tokio::{net::TcpListener, sync::Notify, time::Instant};
use tokio_runtime_selection::TokioRuntimeSelector;
use tokio_util::task::TaskTracker;
use tower_http::cors::{AllowHeaders, AllowOrigin, CorsLayer};

/// How long browsers may cache a CORS preflight (geth: 10 minutes).
const PREFLIGHT_MAX_AGE: Duration = Duration::from_secs(600);

/// Why the RPC server failed to start.
#[derive(Debug, thiserror::Error)]
pub enum RpcServerError {
    /// The port is in use.
    #[error("RPC address {addr} is already in use by another process")]
    AddressInUse {
        /// The configured listen address.
        addr: SocketAddr,
    },
    /// Binding the listen address failed.
    #[error("cannot listen for RPC at {addr}: {source}")]
    Listen {
        /// The configured listen address.
        addr: SocketAddr,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A configured CORS origin is not a valid header value.
    #[error(
        "invalid CORS origin {origin:?}: expected an origin such as https://example.org, or `*`"
    )]
    CorsOrigin {
        /// The invalid origin.
        origin: String,
    },
    /// TLS is enabled, but its files cannot be used.
    #[error("cannot set up TLS for the RPC port: {0}")]
    Certificate(#[from] CertificateError),
}

/// The JSON-RPC server's entry point: see [`RpcServer::start`].
#[derive(Debug)]
pub struct RpcServer;

/// One listening RPC port, with its access rules, methods and connections.
struct RpcPort {
    filter: HttpAccessMiddleware,
    engine_auth: Option<EngineJwtAuth>,
    /// The budget of upstream calls that a fork's guests share.
    guest_budget: UpstreamCallBudget,
    /// The blobs for the Beacon API's paths, which only `blockraft anvil` serves.
    blobs: Option<Arc<RecentBlobCache>>,
    tls: Option<Arc<ReloadingTlsAcceptor>>,
    forwarder_admission: Option<Arc<ForwarderAdmission>>,
    dispatcher: Arc<RpcDispatcher>,
    classify_method: MethodClassifier,
    request_bytes_max: usize,
    timeouts: RpcTimeouts,
    /// Whether clients that accept gzip get large responses compressed.
    compresses_responses: bool,
    /// The CORS rules for browsers.
    cors: Option<CorsLayer>,
    /// The CORS rules for requests with a key, whose own origins replace the port's.
    key_cors: CorsLayer,
    connections: Arc<RpcPortConnections>,
    runtime_selector: TokioRuntimeSelector,
    /// A task for each connection and each subscription.
    tasks: TaskTracker,
    shutdown: ShutdownTokens,
}

impl RpcServer {
    /// Listens and serves until the returned handle is stopped or dropped. Each connection is a
    /// task on the caller's runtime, or on [`RpcConfig::runtime`]. The test methods are served only
    /// on a development chain.
    pub fn start(
        config: RpcConfig,
        context: RpcContext,
        test_methods: TestMethodProvider,
    ) -> BoxFuture<'static, Result<RpcServerHandle, RpcServerError>> {
        // Boxed, so that it is compiled here and not in the calling crate.
        Box::pin(Self::start_unboxed(config, context, test_methods))
    }

    async fn start_unboxed(
        config: RpcConfig,
        context: RpcContext,
        test_methods: TestMethodProvider,
    ) -> Result<RpcServerHandle, RpcServerError> {
        let cors = build_cors_layer(&config.cors_origins)?;
        let tls =
            config.certificate.clone().map(ReloadingTlsAcceptor::new).transpose()?.map(Arc::new);
        let rules = anvil::rpc_rules_for_chain(&context.store, config.gas_cap);
        let api = Arc::new(RpcApi::new(&config, context, rules));
        let filters = Arc::new(ReplicatedEthFilters::new(api.clone()));
        let drain_state = Arc::new(DrainState::default());
        let mut module = methods::register(api.clone(), &filters, &config, test_methods);
        let recorders = anvil::install(&mut module, test_methods);
        methods::chain_replacement_log::install(&mut module);
        let classify_method = test_methods.classify;
        if let Some(admin) = &config.admin {
            methods::permissioning::register(&mut module, &admin.allowlists);
        }
        let public = RpcPortHandle::start(RpcPortConfig {
            listen: config.listen,
            filter: HttpAccessMiddleware {
                api: api.clone(),
                drain_state: drain_state.clone(),
                allowed_hosts: config.allowed_hosts,
                allowed_origins: config.cors_origins,
                metrics: config.metrics,
                ui: config.serves_ui.then(|| WebUi::new(api.clone())),
                deadlines: RequestDeadlines::default(),
            },
            cors: Some(cors),
            engine_auth: None,

            blobs: recorders.as_ref().map(|(blobs, _)| blobs.clone()),
            tls,
            forwarder_admission: config.forwarder_admission.clone(),
            module: module.with_enabled_namespaces(),
            classify_method,
            filters: filters.clone(),
            request_bytes_max: api.rules.request_bytes_max,
            response_bytes_max: api.rules.response_bytes_max,
            connection_count_max: config.connection_count_max,
            runtime: config.runtime.clone(),
            timeouts: config.timeouts,
            compresses_responses: true,
            delays_serving: config.delays_serving,
        });
        let public = public.await?;
        public.tasks.spawn(public.shutdown.run_critical(filters.clone().run_maintenance()));
        if let Some((blobs, wall_time)) = recorders {
            public.tasks.spawn(public.shutdown.run_critical(wall_time.run(api.clone())));
            public.tasks.spawn(public.shutdown.run_critical(blobs.run()));
        }
        public.tasks.spawn(public.shutdown.run_critical(api.clone().run_relays()));
        public.tasks.spawn(public.shutdown.run_critical(api.clone().run_key_exchange()));
        let watching = api.clone();
        public
            .tasks
            .spawn(public.shutdown.run_critical(async move { watching.access.watch_keys().await }));
        let Some(config) = config.engine else {
            return Ok(RpcServerHandle { api, drain_state, public, engine: None });
        };
        engine::register(&mut module, &config);
        // This port has a single, trusted consensus client, which sends large blocks.
        let engine = RpcPortHandle::start(RpcPortConfig {
            listen: config.listen,
            filter: HttpAccessMiddleware {
                api: api.clone(),
                drain_state: drain_state.clone(),
                allowed_hosts: config.allowed_hosts,
                allowed_origins: Vec::new(),
                metrics: None,
                ui: None,
                deadlines: RequestDeadlines::default(),
            },
            cors: None,
            engine_auth: Some(EngineJwtAuth { secret: config.secret, clock: config.clock }),

            blobs: None,
            tls: None,
            forwarder_admission: None,
            module,
            classify_method,
            filters,
            request_bytes_max: limits::ENGINE_REQUEST_BYTES_MAX,
            response_bytes_max: limits::ENGINE_RESPONSE_BYTES_MAX,
            connection_count_max: limits::ENGINE_CONNECTION_COUNT_MAX,
            runtime: None,
            timeouts: RpcTimeouts::default(),
            compresses_responses: false,
            delays_serving: false,
        });
        Ok(RpcServerHandle { api, drain_state, public, engine: Some(engine.await?) })
    }
}

/// The configuration of one listening RPC port.
struct RpcPortConfig {
    listen: SocketAddr,
    filter: HttpAccessMiddleware,
    cors: Option<CorsLayer>,
    engine_auth: Option<EngineJwtAuth>,

    blobs: Option<Arc<RecentBlobCache>>,
    tls: Option<Arc<ReloadingTlsAcceptor>>,
    forwarder_admission: Option<Arc<ForwarderAdmission>>,
    module: MethodRegistry,
    classify_method: MethodClassifier,
    filters: Arc<ReplicatedEthFilters>,
    request_bytes_max: u32,
    response_bytes_max: u32,
    connection_count_max: usize,
    runtime: Option<tokio::runtime::Handle>,
    timeouts: RpcTimeouts,
    compresses_responses: bool,
    delays_serving: bool,
}

/// A handle to one listening port. Dropping it closes the port's connections.
#[derive(Debug)]
struct RpcPortHandle {
    local_addr: SocketAddr,
    member_call_handler: ForwardedRpcHandler,
    method_names: BTreeSet<&'static str>,
    /// Notifies a port that is holding back its clients to start serving them.
    start_signal: Arc<Notify>,
    tasks: TaskTracker,
    shutdown: ShutdownTokens,
}

impl RpcPortHandle {
    async fn start(config: RpcPortConfig) -> Result<Self, RpcServerError> {
        let addr = config.listen;
        let listen = |source: io::Error| match source.kind() {
            io::ErrorKind::AddrInUse => RpcServerError::AddressInUse { addr },
            _ => RpcServerError::Listen { addr, source },
        };
        let listener = bind_tcp_listener(addr).and_then(TcpListener::from_std).map_err(listen)?;
        let local_addr = listener.local_addr().map_err(listen)?;
        let method_names = config.module.methods.method_names().collect();
        let tasks = TaskTracker::new();
        let shutdown = ShutdownTokens::default();
        let dispatcher = Arc::new(RpcDispatcher::new(
            config.module,
            config.filters.clone(),
            config.response_bytes_max as usize,
            config.timeouts.batch,
        ));
        let member_call_handler = ForwardedRpcHandler::new(&dispatcher, &config.filters);
        let request_bytes_max = config.request_bytes_max as usize;
        let port = Arc::new(RpcPort {
            filter: config.filter,
            engine_auth: config.engine_auth,
            guest_budget: UpstreamCallBudget::default(),
            blobs: config.blobs,
            tls: config.tls,
            forwarder_admission: config.forwarder_admission,
            dispatcher,
            classify_method: config.classify_method,
            request_bytes_max,
            timeouts: config.timeouts,
            compresses_responses: config.compresses_responses,
            cors: config.cors,
            key_cors: cors_layer(AllowOrigin::mirror_request()),
            connections: RpcPortConnections::new(
                config.connection_count_max,
                shutdown.connections.clone(),
            ),
            runtime_selector: TokioRuntimeSelector::new(config.runtime),
            tasks: tasks.clone(),
            shutdown: shutdown.clone(),
        });
        if let Some(tls) = port.tls.clone() {
            tasks.spawn(shutdown.run_critical(tls.reload_periodically()));
        }
        let start_signal = Arc::new(Notify::new());
        let start_notified = config.delays_serving.then(|| start_signal.clone().notified_owned());
        tasks.spawn(shutdown.run_critical(async move {
            OptionFuture::from(start_notified).await;
            port.listen(listener).await;
        }));
        tasks.close();
        Ok(Self { local_addr, member_call_handler, method_names, start_signal, tasks, shutdown })
    }
}

impl Drop for RpcPortHandle {
    fn drop(&mut self) {
        self.shutdown.connections.cancel();
    }
}

/// A handle to a running RPC server. Dropping it stops the server.
#[derive(Debug)]
pub struct RpcServerHandle {
    api: Arc<RpcApi>,
    drain_state: Arc<DrainState>,
    public: RpcPortHandle,
    engine: Option<RpcPortHandle>,
}

impl RpcServerHandle {
    /// The listening address, with the chosen port if the configured one was 0.
    pub fn local_addr(&self) -> SocketAddr {
        self.public.local_addr
    }

    /// Starts serving clients, if [`RpcConfig::delays_serving`] has delayed that.
    pub fn start_serving(&self) {
        self.public.start_signal.notify_one();
    }

    /// Returns the state that the methods share.
    pub fn api(&self) -> Arc<RpcApi> {
        self.api.clone()
    }

    /// Returns a handle for calls that other members forward, and for calls within this process.
    pub fn forwarded_rpc_handler(&self) -> ForwardedRpcHandler {
        self.public.member_call_handler.clone()
    }

    /// Returns the names of the methods served on the public port.
    pub fn method_names(&self) -> &BTreeSet<&'static str> {
        &self.public.method_names
    }

    /// The address of the Engine API, if it is served.
    pub fn engine_addr(&self) -> Option<SocketAddr> {
        self.engine.as_ref().map(|engine| engine.local_addr)
    }

    /// Reports on `/readyz` that the node is stopping, and returns once load balancers have had
    /// time to notice. Requests are served until then. WebSockets are then closed with code 1012,
    /// which makes clients reconnect to another node.
    pub async fn drain(&self, drain: ShutdownDrainPolicy) {
        tokio::time::sleep(self.drain_state.start_drain(drain, Instant::now())).await;
        self.public.shutdown.websockets.cancel();
    }

    /// Closes the Engine API port and drops its connections without responding to running calls. A
    /// consensus client fails over to another node when its connection breaks, but not when it
    /// receives an error.
    pub fn stop_engine_api(&self) {
        if let Some(engine) = &self.engine {
            engine.shutdown.connections.cancel();
        }
    }

    /// Completes when a port stops accepting requests. Before shutdown, this means that one of its
    /// tasks has failed.
    pub async fn closed(&self) {
        let engine = self.engine.as_ref().unwrap_or(&self.public);
        tokio::select! {
            () = self.public.shutdown.requests.cancelled() => {}
            () = engine.shutdown.requests.cancelled() => {}
        }
    }

    /// Stops accepting requests and lets running ones finish. This is idempotent.
    pub fn stop(&self) {
        self.stop_engine_api();
        self.public.shutdown.requests.cancel();
    }

    /// Resolves when the last connection is closed. It has no timeout, so callers that need one
    /// must add it.
    pub async fn stopped(self) {
        self.public.tasks.wait().await;
        if let Some(engine) = &self.engine {
            engine.tasks.wait().await;
        }
    }
}

fn build_cors_layer(origins: &[String]) -> Result<CorsLayer, RpcServerError> {
    if let Some(origin) = origins.iter().find(|origin| HeaderValue::from_str(origin).is_err()) {
        return Err(RpcServerError::CorsOrigin { origin: origin.clone() });
    }

    let origins = origins.to_vec();
    let allowed = if origins.iter().any(|origin| origin == "*") {
        AllowOrigin::any()
    } else {
        AllowOrigin::predicate(move |origin, _| {
            origin.to_str().is_ok_and(|origin| is_allowed_origin(&origins, origin))
        })
    };
    Ok(cors_layer(allowed))
}

fn cors_layer(allowed: AllowOrigin) -> CorsLayer {
    CorsLayer::new()
        .allow_origin(allowed)
        .allow_methods([Method::GET, Method::POST])
        // A wildcard would not cover `Authorization`.
        .allow_headers(AllowHeaders::mirror_request())
        .max_age(PREFLIGHT_MAX_AGE)
        .expose_headers([HEAD_BLOCK_HEADER, RAFT_TERM_HEADER, RAFT_ROLE_HEADER, RETRY_AFTER])
}
