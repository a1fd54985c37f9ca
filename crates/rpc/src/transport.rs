//! The RPC server: one port for HTTP and WebSocket, and one for the Engine API.

mod auth;
mod body;
mod filter;
mod forwarded;
mod forwarder;
mod frames;
mod freshness;
mod hosts;
mod jwt;
mod placement;
mod port;
mod stream;
mod tls;
mod websocket;

pub use forwarder::forward;
pub use jwt::{JwtSecret, JwtSecretError};
pub use tls::{Certificate, CertificateError, CertificateSource};

use crate::{
    config::{RpcConfig, Timeouts},
    context::{
        admin_key::AdminKey, api::Api, connections::Connections, guests::Guests,
        head_event::CursorRelay, retry::stamp::Deadlines,
    },
    dispatch::{Dispatcher, MemberCalls},
    methods::{
        self,
        anvil::{self, Blobs},
        development::state_files::SavedStates,
        engine,
        filters::ClusterFilters,
        module::Module,
    },
    pages::{
        drain::{Drain, Probes},
        ui::Ui,
    },
};
use auth::TokenCheck;
use blockraft_api::RpcContext;
use blockraft_primitives::limits;
use filter::{BLOCK, HttpFilter, ROLE, TERM};
use futures::future::{BoxFuture, OptionFuture};
use hosts::is_allowed_origin;
use http::{HeaderValue, Method};
use placement::Placement;
use port::{Port, ShutdownTokens};
use std::{collections::BTreeSet, fmt, io, net::SocketAddr, sync::Arc, time::Duration};
use tls::Tls;
use tokio::{net::TcpListener, sync::Notify, time::Instant};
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
    #[error("invalid CORS origin {origin:?}")]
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

impl RpcServer {
    /// Listens and serves until the returned handle is stopped or dropped. Each connection is a
    /// task on the caller's runtime, or on [`RpcConfig::runtime`].
    pub async fn start(
        config: RpcConfig,
        context: RpcContext,
    ) -> Result<RunningRpc, RpcServerError> {
        let cors = cors(&config.cors_origins)?;
        let tls = config.certificate.clone().map(Tls::new).transpose()?.map(Arc::new);
        let rules = anvil::rules(&context.store);
        let api = Arc::new(Api::new(&config, context, rules));
        let filters = Arc::new(ClusterFilters::new(api.clone()));
        let drain_state = Arc::new(Probes::default());
        let mut module = methods::register(api.clone(), &filters, &config);
        let recorders = anvil::install(&mut module);
        if let Some(admin) = &config.admin {
            methods::perm::register(&mut module, &admin.allowlists);
        }
        let cursor_relay = Arc::new(CursorRelay::of(api.backend.head_history()));
        let public = PortServer::start(PortConfig {
            listen: config.listen,
            filter: HttpFilter {
                api: api.clone(),
                probes: drain_state.clone(),
                hosts: config.hosts,
                origins: config.cors_origins,
                metrics: config.metrics,
                ui: config.ui.then(|| Ui::new(api.clone())),
                deadlines: Deadlines::default(),
                cursor_relay: cursor_relay.clone(),
            },
            cors: Some(cors),
            auth: None,
            guests: config.test_key.map(Guests::new),
            admin_key: config.admin.map(|admin| admin.key),
            blobs: recorders.as_ref().map(|(blobs, _)| blobs.clone()),
            tls,
            module: module.served(),
            filters: filters.clone(),
            request_bytes_max: api.rules.request_bytes_max,
            response_bytes_max: api.rules.response_bytes_max,
            connection_count_max: config.connection_count_max,
            runtime: config.runtime.clone(),
            timeouts: config.timeouts,
            compresses: true,
            holds_clients: config.holds_clients,
        });
        let public = public.await?;
        public.tasks.spawn(public.stop.close_after(filters.clone().maintain()));
        if let Some((blobs, wall_time)) = recorders {
            public.tasks.spawn(public.stop.close_after(wall_time.keep_current(api.clone())));
            public.tasks.spawn(public.stop.close_after(blobs.keep_current()));
        }
        public.tasks.spawn(public.stop.close_after(api.clone().run_relays()));
        let relay = cursor_relay.clone();
        public.tasks.spawn(public.stop.close_after(async move { relay.run().await }));
        let Some(config) = config.engine else {
            return Ok(RunningRpc { api, probes: drain_state, public, engine: None });
        };
        engine::register(&mut module, &config);
        // This port has a single, trusted consensus client, which sends large blocks.
        let engine = PortServer::start(PortConfig {
            listen: config.listen,
            filter: HttpFilter {
                api: api.clone(),
                probes: drain_state.clone(),
                hosts: config.hosts,
                origins: Vec::new(),
                metrics: None,
                ui: None,
                deadlines: Deadlines::default(),
                cursor_relay: cursor_relay.clone(),
            },
            cors: None,
            auth: Some(TokenCheck { secret: config.secret, clock: config.clock }),
            guests: None,
            admin_key: None,
            blobs: None,
            tls: None,
            module,
            filters,
            request_bytes_max: limits::ENGINE_REQUEST_BYTES_MAX,
            response_bytes_max: limits::ENGINE_RESPONSE_BYTES_MAX,
            connection_count_max: limits::ENGINE_CONNECTION_COUNT_MAX,
            runtime: None,
            timeouts: Timeouts::default(),
            compresses: false,
            holds_clients: false,
        });
        Ok(RunningRpc { api, probes: drain_state, public, engine: Some(engine.await?) })
    }
}

/// The configuration of one port.
struct PortConfig {
    listen: SocketAddr,
    filter: HttpFilter,
    cors: Option<CorsLayer>,
    auth: Option<TokenCheck>,
    guests: Option<Guests>,
    admin_key: Option<AdminKey>,
    blobs: Option<Arc<Blobs>>,
    tls: Option<Arc<Tls>>,
    module: Module,
    filters: Arc<ClusterFilters>,
    request_bytes_max: u32,
    response_bytes_max: u32,
    connection_count_max: usize,
    runtime: Option<tokio::runtime::Handle>,
    timeouts: Timeouts,
    compresses: bool,
    holds_clients: bool,
}

/// A handle to one listening port. Dropping it closes the port's connections.
#[derive(Debug)]
struct PortServer {
    local_addr: SocketAddr,
    calls: MemberCalls,
    method_names: BTreeSet<&'static str>,
    /// Notifies a port that is holding back its clients to start serving them.
    admit: Arc<Notify>,
    tasks: TaskTracker,
    stop: ShutdownTokens,
}

impl PortServer {
    async fn start(config: PortConfig) -> Result<Self, RpcServerError> {
        let addr = config.listen;
        let listen = |source: io::Error| match source.kind() {
            io::ErrorKind::AddrInUse => RpcServerError::AddressInUse { addr },
            _ => RpcServerError::Listen { addr, source },
        };
        let listener = TcpListener::bind(addr).await.map_err(listen)?;
        let local_addr = listener.local_addr().map_err(listen)?;
        let method_names = config.module.methods.method_names().collect();
        let tasks = TaskTracker::new();
        let stop = ShutdownTokens::new();
        let dispatcher = Arc::new(Dispatcher::new(
            config.module,
            config.response_bytes_max as usize,
            config.timeouts.batch,
        ));
        let member_call_handler = MemberCalls::new(&dispatcher, &config.filters);
        let request_bytes_max = config.request_bytes_max as usize;
        let port = Arc::new(Port {
            filter: config.filter,
            auth: config.auth,
            guests: config.guests,
            admin_key: config.admin_key,
            blobs: config.blobs,
            tls: config.tls,
            dispatcher,
            request_bytes_max,
            timeouts: config.timeouts,
            compresses: config.compresses,
            cors: config.cors,
            connections: Connections::new(config.connection_count_max, stop.connections.clone()),
            placement: Placement::new(config.runtime),
            tasks: tasks.clone(),
            stop: stop.clone(),
        });
        if let Some(tls) = port.tls.clone() {
            tasks.spawn(stop.close_after(tls.keep_renewed()));
        }
        let start_signal = Arc::new(Notify::new());
        let start_notified = config.holds_clients.then(|| start_signal.clone().notified_owned());
        tasks.spawn(stop.close_after(async move {
            OptionFuture::from(start_notified).await;
            port.listen(listener).await;
        }));
        tasks.close();
        Ok(Self {
            local_addr,
            calls: member_call_handler,
            method_names,
            admit: start_signal,
            tasks,
            stop,
        })
    }
}

impl Drop for PortServer {
    fn drop(&mut self) {
        self.stop.connections.cancel();
    }
}

/// A handle to a running RPC server. Dropping it stops the server.
pub struct RunningRpc {
    api: Arc<Api>,
    probes: Arc<Probes>,
    public: PortServer,
    engine: Option<PortServer>,
}

impl fmt::Debug for RunningRpc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RunningRpc").field("public", &self.public).finish_non_exhaustive()
    }
}

impl RunningRpc {
    /// The listening address, with the chosen port if the configured one was 0.
    pub fn local_addr(&self) -> SocketAddr {
        self.public.local_addr
    }

    /// Starts serving clients, if [`RpcConfig::holds_clients`] has delayed that.
    pub fn admit_clients(&self) {
        self.public.admit.notify_one();
    }

    /// Sends a line for every block to the configured terminal, for as long as it is polled.
    pub fn tell_activity(&self) -> BoxFuture<'static, ()> {
        Box::pin(self.api.clone().tell_activity())
    }

    /// Returns a handle for calls that other members forward, and for calls within this process.
    pub fn member_calls(&self) -> MemberCalls {
        self.public.calls.clone()
    }

    /// Returns a handle that saves and loads states without the limits of a request.
    pub fn saved_states(&self) -> SavedStates {
        SavedStates::new(self.api.clone())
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
    pub async fn drain(&self, drain: Drain) {
        tokio::time::sleep(self.probes.begin_drain(drain, Instant::now())).await;
        self.public.stop.sockets.cancel();
    }

    /// Closes the Engine API port and drops its connections without responding to running calls. A
    /// consensus client fails over to another node when its connection breaks, but not when it
    /// receives an error.
    pub fn stop_engine(&self) {
        if let Some(engine) = &self.engine {
            engine.stop.connections.cancel();
        }
    }

    /// Completes when a port stops accepting requests. Before shutdown, this means that one of its
    /// tasks has failed.
    pub async fn closed(&self) {
        let engine = self.engine.as_ref().unwrap_or(&self.public);
        tokio::select! {
            () = self.public.stop.requests.cancelled() => {}
            () = engine.stop.requests.cancelled() => {}
        }
    }

    /// Stops accepting requests and lets running ones finish. This is idempotent.
    pub fn stop(&self) {
        self.stop_engine();
        self.public.stop.requests.cancel();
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

fn cors(origins: &[String]) -> Result<CorsLayer, RpcServerError> {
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
    Ok(CorsLayer::new()
        .allow_origin(allowed)
        .allow_methods([Method::GET, Method::POST])
        // A wildcard would not cover `Authorization`.
        .allow_headers(AllowHeaders::mirror_request())
        .max_age(PREFLIGHT_MAX_AGE)
        .expose_headers([BLOCK, TERM, ROLE]))
}
