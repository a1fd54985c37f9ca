//! Cancels the reads of an HTTP client that has disconnected.
//!
//! A closed connection looks like one whose client has only finished sending, and still waits for
//! its response (RFC 9112, 9.6). So a read is cancelled only after a grace period, and only while
//! other reads wait for a thread. Writes are never cancelled.

use super::workers::{RpcWorkers, read_timeout_error};
use crate::error::RpcResult;
use blockraft_api::RequestContext;
use blockraft_rpc_transport::connections::{ABANDONMENT_CHECK_INTERVAL, ClientConnection};
use std::{sync::atomic::Ordering::Relaxed, time::Duration};

/// How long the reads of a request continue after the client has closed its side of the connection.
const ABANDONMENT_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Runs a read, and cancels it if the client of the current request has disconnected. It never
/// cancels outside an HTTP request.
pub(crate) async fn cancel_if_abandoned<T>(
    workers: &RpcWorkers,
    read: impl Future<Output = RpcResult<T>> + Send,
) -> RpcResult<T> {
    let abandoned = async {
        let Some(connection) =
            RequestContext::with_current(|request| request.http_connection.clone())
        else {
            return std::future::pending().await;
        };
        connection.wait_for_input_closed().await;
        while !RequestContext::with_current(|request| is_abandoned(request, &connection, workers)) {
            tokio::time::sleep(ABANDONMENT_CHECK_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        () = abandoned => Err(read_timeout_error()),
        result = read => result,
    }
}

fn is_abandoned(
    request: &RequestContext,
    connection: &ClientConnection,
    workers: &RpcWorkers,
) -> bool {
    let closed_at = connection.input_closed_at.get();
    if closed_at.is_some_and(|closed_at| closed_at.elapsed() >= ABANDONMENT_GRACE_PERIOD)
        && workers.is_contended()
    {
        request.is_abandoned.store(true, Relaxed);
    }
    request.is_abandoned.load(Relaxed)
}
