//! Cancels the reads of an HTTP client that has disconnected.
//!
//! A closed connection looks like one whose client has only finished sending, and still waits for
//! its response (RFC 9112, 9.6). So a read is cancelled only after a grace period, and only while
//! other reads wait for a thread. Writes are never cancelled.

use super::workers::{RpcWorkers, read_timeout_error};
use crate::error::RpcResult;
use blockraft_rpc_transport::connections::{ABANDONMENT_CHECK_INTERVAL, ClientConnection};
use std::{cell::Cell, sync::Arc, time::Duration};

/// How long the reads of a request continue after the client has closed its side of the connection.
const ABANDONMENT_GRACE_PERIOD: Duration = Duration::from_secs(1);

tokio::task_local! {
    static REQUEST: ClientDisconnectTracker;
}

/// Tracks whether the client has abandoned the running HTTP request.
struct ClientDisconnectTracker {
    connection: Arc<ClientConnection>,
    /// Whether the request was found abandoned. It stays set, so that the remaining reads of a
    /// batch do not start when the contention ends.
    is_cancelled: Cell<bool>,
}

impl ClientDisconnectTracker {
    fn is_abandoned(&self, workers: &RpcWorkers) -> bool {
        let closed_at = self.connection.input_closed_at.get();
        if closed_at.is_some_and(|closed_at| closed_at.elapsed() >= ABANDONMENT_GRACE_PERIOD)
            && workers.is_contended()
        {
            self.is_cancelled.set(true);
        }
        self.is_cancelled.get()
    }
}

/// Runs the calls of an HTTP request that arrived on `connection`, so that [`cancel_if_abandoned`]
/// can cancel their reads if the client disconnects.
pub(crate) fn run_with_abandonment_check<F: Future>(
    connection: Arc<ClientConnection>,
    calls: F,
) -> impl Future<Output = F::Output> {
    REQUEST.scope(ClientDisconnectTracker { connection, is_cancelled: Cell::new(false) }, calls)
}

/// Runs a read, and cancels it if the client of the current request has disconnected. It never
/// cancels outside [`run_with_abandonment_check`].
pub(crate) async fn cancel_if_abandoned<T>(
    workers: &RpcWorkers,
    read: impl Future<Output = RpcResult<T>> + Send,
) -> RpcResult<T> {
    let abandoned = async {
        let Ok(connection) = REQUEST.try_with(|request| request.connection.clone()) else {
            return std::future::pending().await;
        };
        connection.wait_for_input_closed().await;
        while !REQUEST.try_with(|request| request.is_abandoned(workers)).unwrap_or(false) {
            tokio::time::sleep(ABANDONMENT_CHECK_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        () = abandoned => Err(read_timeout_error()),
        result = read => result,
    }
}
