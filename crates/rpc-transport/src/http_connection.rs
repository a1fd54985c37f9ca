//! Serves the HTTP requests of one connection.

use crate::{
    client_stream::{ClientStream, MaybeTlsSocket},
    connection_draining::ShutdownTokens,
    connections::ClientConnection,
    http_response::HttpResponse,
    request_body::HttpRequest,
    timeouts::RpcTimeouts,
};
use futures::FutureExt;
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use std::{convert::Infallible, pin::pin, sync::Arc};

/// The maximum number of headers that a client may send to the cluster address.
pub const CLIENT_HEADER_COUNT_MAX: usize = 100;

/// Responds to requests until the connection ends or is upgraded. Once the port stops accepting
/// requests, it finishes the running one. Returns `false` if the connection has failed or was cut.
pub async fn serve_http<F: Future<Output = HttpResponse> + Send>(
    socket: MaybeTlsSocket,
    connection: &Arc<ClientConnection>,
    timeouts: RpcTimeouts,
    header_count_max: usize,
    shutdown: &ShutdownTokens,
    respond: impl Fn(HttpRequest) -> F + Send,
) -> bool {
    let stream = ClientStream::new(socket, connection.clone(), timeouts.write_stall);
    let service = service_fn(move |request| {
        connection.record_request();
        respond(request).map(Ok::<_, Infallible>)
    });
    let http = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(timeouts.idle)
        .max_headers(header_count_max)
        // A client may close its sending side and still read (RFC 9112, 9.6). The reads of one
        // that has disconnected are cancelled separately, as abandoned.
        .half_close(true)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    let mut http = pin!(http);

    // Each poll of a token takes its lock, so connections do not share one.
    let stop_requests = shutdown.requests.child_token();
    let result = tokio::select! {
        biased;
        result = http.as_mut() => result,
        () = stop_requests.cancelled() => {
            if !connection.has_sent_request() {
                return false;
            }
            http.as_mut().graceful_shutdown();
            http.await
        }
    };
    if let Err(error) = &result {
        tracing::debug!(%error, "RPC connection closed with an error");
    }
    result.is_ok()
}
