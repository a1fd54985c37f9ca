//! Starts a forwarder, and accepts its clients.

use super::{RpcForwarderConfig, http_relay::HttpRelay, member_connections::RpcForwarderBackends};
use blockraft_primitives::limits::RPC_CONNECTION_COUNT_MAX;
use blockraft_rpc_transport::{
    client_stream::ClientStream,
    connections::{ACCEPT_ERROR_BACKOFF, ConnectionPermit, RpcPortConnections},
    error_responses::CONNECTION_LIMIT_RESPONSE,
    timeouts::RpcTimeouts,
    tls::{CertificateError, ReloadingTlsAcceptor, accept_optional_tls},
};
use futures::{FutureExt, future::BoxFuture};
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use nix::sys::resource::{Resource::RLIMIT_NOFILE, getrlimit};
use std::{convert::Infallible, sync::Arc};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

/// The open files that one client may need: its own socket, two handles of its connection to a
/// member, and its part of the connections to other members.
const FILES_PER_CLIENT: u64 = 4;
/// The open files that are left to the rest of the process, and to health probes.
const RESERVED_FILE_COUNT: u64 = 64;

/// Returns a future that forwards the clients of `listener` to the members, until it is dropped.
///
/// # Panics
///
/// If the configuration has no member.
pub fn run_rpc_forwarder(
    listener: TcpListener,
    config: RpcForwarderConfig,
) -> Result<BoxFuture<'static, Infallible>, CertificateError> {
    assert!(!config.members.is_empty(), "a forwarder needs a member");
    let tls = config.certificate.clone().map(ReloadingTlsAcceptor::new).transpose()?.map(Arc::new);
    Ok(Box::pin(async move {
        let stopped = CancellationToken::new();
        let _stop = stopped.drop_guard_ref();
        let file_count_max = getrlimit(RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft);
        let client_count_max = client_count_max(file_count_max);
        let members = RpcForwarderBackends::start(&config, client_count_max, &stopped);
        let connections = RpcPortConnections::new(client_count_max, stopped.clone());
        if let Some(tls) = tls.clone() {
            members
                .tasks
                .spawn(stopped.clone().run_until_cancelled_owned(tls.reload_periodically()));
        }

        loop {
            match listener.accept().await {
                Ok((socket, _)) => match connections.register() {
                    Some(permit) => {
                        let close_token = permit.0.close_token.clone();
                        let client =
                            serve_forwarder_client(members.clone(), tls.clone(), socket, permit);
                        members.tasks.spawn(close_token.run_until_cancelled_owned(client));
                    }
                    None if tls.is_some() => {}
                    None => drop(socket.try_write(CONNECTION_LIMIT_RESPONSE)),
                },
                Err(error) => {
                    tracing::debug!(%error, "failed to accept a connection on the cluster address");
                    connections.evict_idle();
                    tokio::time::sleep(ACCEPT_ERROR_BACKOFF).await;
                }
            }
        }
    }))
}

/// Returns the number of clients that a process with this limit on open files can serve.
fn client_count_max(file_count_max: u64) -> usize {
    let count = file_count_max.saturating_sub(RESERVED_FILE_COUNT) / FILES_PER_CLIENT;
    count.clamp(1, RPC_CONNECTION_COUNT_MAX as u64) as usize
}

/// Serves the requests of one client, and then its WebSocket if it opens one.
async fn serve_forwarder_client(
    members: Arc<RpcForwarderBackends>,
    tls: Option<Arc<ReloadingTlsAcceptor>>,
    socket: TcpStream,
    permit: ConnectionPermit,
) {
    if socket.set_nodelay(true).is_err() {
        return;
    }
    let Some(socket) = accept_optional_tls(tls.as_deref(), socket).await else { return };
    let timeouts = RpcTimeouts::default();
    let stream = ClientStream::new(socket, permit.0.clone(), timeouts.write_stall);
    let relay = &HttpRelay::new(members, permit.0.clone());
    let service =
        service_fn(move |request| relay.respond(request).map(Ok::<_, Infallible>).boxed());
    let http = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(timeouts.idle)
        .half_close(true)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    if http.await.is_ok() {
        relay.serve_websocket().await;
    }
}
