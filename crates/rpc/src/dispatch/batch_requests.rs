//! Middleware that runs a batch in its order, within its limits of time and size.

use super::{InnerRpcService, method_routes::MethodRoutes, notification_to_call};
use crate::{
    context::workers::read_timeout_error,
    error::{RESPONSE_TOO_LARGE_CODE, RpcError, RpcResult},
    methods::{
        eth::send_transaction::SEND_RAW_TRANSACTION_METHOD,
        method_metadata::{RpcMethodCredential, RpcMethodSideEffect},
    },
};
use blockraft_primitives::limits::RPC_BUFFERED_BYTES_MAX;
use blockraft_rpc_transport::{
    connections::{ClientConnection, MemoryReservation},
    error_objects::invalid_request_response,
    request_ids::into_response_text,
    request_parser::JsonRpcRequestEntry,
};
use futures::{StreamExt, stream};
use jsonrpsee::{
    MethodResponse,
    core::middleware::{Batch, BatchEntry, BatchEntryErr, Notification, RpcServiceT},
    types::{ErrorObjectOwned, Id, Request},
};
use std::{iter, sync::Arc, time::Duration};
use tokio::time::{Instant, timeout_at};

/// The maximum number of reads of one batch that run concurrently. More would only hold more
/// responses in memory.
const BATCH_CONCURRENT_READS_MAX: usize = 4;

/// The outermost middleware layer, which executes JSON-RPC batches.
pub(super) struct BatchLayer<S> {
    inner: S,
    routes: Arc<MethodRoutes>,
    response_bytes_max: usize,
    timeout: Duration,
}

impl<S> BatchLayer<S> {
    pub(super) fn new(
        inner: S,
        routes: Arc<MethodRoutes>,
        response_bytes_max: usize,
        timeout: Duration,
    ) -> Self {
        Self { inner, routes, response_bytes_max, timeout }
    }
}

impl<S: InnerRpcService> RpcServiceT for BatchLayer<S> {
    type MethodResponse = MethodResponse;
    type NotificationResponse = ();
    /// The JSON text of a batch's response; `None` for a batch of notifications.
    type BatchResponse = Option<String>;

    fn call<'a>(&self, request: Request<'a>) -> impl Future<Output = MethodResponse> + Send + 'a {
        self.inner.call(request)
    }

    fn notification<'a>(
        &self,
        notification: Notification<'a>,
    ) -> impl Future<Output = ()> + Send + 'a {
        self.inner.notification(notification)
    }

    /// Executes a JSON-RPC batch. When the response is full or the time is over, the remaining
    /// calls are not run, and each gets an error.
    fn batch<'a>(&self, mut batch: Batch<'a>) -> impl Future<Output = Option<String>> + Send + 'a {
        let connection = batch.extensions().get::<Arc<ClientConnection>>().cloned();
        let (ids, entries) = batch.into_iter().map(with_response_id).unzip();
        let mut responses = BatchResponseWriter::new(ids, self.response_bytes_max, connection);
        let inner = self.inner.clone();
        let routes = self.routes.clone();
        let batch_timeout = self.timeout;
        async move {
            let deadline = Instant::now() + batch_timeout;
            if let Err(error) = run_batch(&inner, &routes, entries, &mut responses, deadline).await
            {
                responses.fail_remaining(&error.into());
            }
            responses.finish()
        }
    }
}

/// Pairs a batch entry with the id of its response; `None` for a notification.
fn with_response_id(entry: JsonRpcRequestEntry<'_>) -> (Option<Id<'_>>, JsonRpcRequestEntry<'_>) {
    match entry {
        Ok(BatchEntry::Call(call)) => (Some(call.id()), Ok(BatchEntry::Call(call))),
        Ok(notification) => (None, Ok(notification)),
        Err(invalid) => {
            let (error, id) = invalid.into_parts();
            (Some(id.clone()), Err(BatchEntryErr::new(id, error)))
        }
    }
}

/// How an entry of a JSON-RPC batch is ordered against its neighbours. Entries of different kinds
/// never overlap.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BatchEntryKind {
    /// Runs concurrently with neighbouring reads.
    Read,
    /// A signed transaction. Neighbours are submitted together, so that the leader admits them as
    /// one batch.
    Submission,
    /// Any other call may change the chain, and runs alone.
    Exclusive,
}

impl BatchEntryKind {
    fn classify(entry: &JsonRpcRequestEntry<'_>, routes: &MethodRoutes) -> Self {
        let Some(route) = routes.get(entry_method_name(entry)) else { return Self::Exclusive };
        match route.declaration.effect {
            RpcMethodSideEffect::SubmitTransaction => Self::Submission,
            RpcMethodSideEffect::Read
                if route.declaration.access == RpcMethodCredential::Public =>
            {
                Self::Read
            }
            RpcMethodSideEffect::Read | RpcMethodSideEffect::ChangeChain => Self::Exclusive,
        }
    }
}

/// Runs a JSON-RPC batch's entries until the response is full. A call sees the effects of the calls
/// before it. The deadline does not cancel submissions: each has its own timeout, and its response
/// says whether the transaction is pooled.
async fn run_batch(
    inner: &impl InnerRpcService,
    routes: &MethodRoutes,
    entries: Vec<JsonRpcRequestEntry<'_>>,
    responses: &mut BatchResponseWriter<'_>,
    deadline: Instant,
) -> RpcResult<()> {
    let mut entries = entries.into_iter().peekable();
    while let Some(kind) = entries.peek().map(|entry| BatchEntryKind::classify(entry, routes)) {
        if Instant::now() >= deadline {
            return Err(read_timeout_error());
        }

        let group: Vec<_> = iter::from_fn(|| {
            entries.next_if(|entry| BatchEntryKind::classify(entry, routes) == kind)
        })
        .collect();
        let run = run_group(inner, kind, group, responses);
        if kind == BatchEntryKind::Submission {
            run.await?;
        } else {
            timeout_at(deadline, run).await.map_err(|_| read_timeout_error())??;
        }
    }
    Ok(())
}

/// Runs neighbouring entries of one kind.
async fn run_group(
    inner: &impl InnerRpcService,
    kind: BatchEntryKind,
    group: Vec<JsonRpcRequestEntry<'_>>,
    responses: &mut BatchResponseWriter<'_>,
) -> RpcResult<()> {
    if group.iter().all(|entry| entry_method_name(entry) == SEND_RAW_TRANSACTION_METHOD) {
        for response in inner.batch(Batch::from(group)).await {
            responses.push(response)?;
        }
        return Ok(());
    }

    let concurrency = match kind {
        BatchEntryKind::Read => BATCH_CONCURRENT_READS_MAX,
        BatchEntryKind::Submission => group.len(),
        BatchEntryKind::Exclusive => 1,
    };
    let calls: Vec<_> = group.into_iter().map(|entry| run_batch_entry(inner, entry)).collect();
    let mut calls = stream::iter(calls).buffered(concurrency);
    while let Some(response) = calls.next().await {
        responses.push(response)?;
    }
    Ok(())
}

/// Runs one entry of a JSON-RPC batch. A notification has a response too, which is not sent.
pub(super) async fn run_batch_entry(
    service: &impl InnerRpcService,
    entry: JsonRpcRequestEntry<'_>,
) -> MethodResponse {
    let request = match entry {
        Ok(BatchEntry::Call(request)) => request,
        Ok(BatchEntry::Notification(notification)) => notification_to_call(notification),
        Err(invalid) => return invalid_request_response(invalid),
    };
    service.call(request).await
}

/// Returns the method name of a batch entry; empty for an invalid one.
pub(super) fn entry_method_name<'a>(entry: &'a JsonRpcRequestEntry<'_>) -> &'a str {
    entry.as_ref().map_or("", BatchEntry::method_name)
}

/// Builds the JSON text of a batch's response, within the size limit and the memory budget.
struct BatchResponseWriter<'a> {
    text: String,
    /// Ids of the batch entries that have no response yet; `None` for a notification.
    remaining_ids: std::vec::IntoIter<Option<Id<'a>>>,
    bytes_max: usize,
    /// The connection whose memory budget is charged for the response's text.
    connection: Option<Arc<ClientConnection>>,
    reservation: Option<MemoryReservation>,
}

impl<'a> BatchResponseWriter<'a> {
    fn new(
        ids: Vec<Option<Id<'a>>>,
        bytes_max: usize,
        connection: Option<Arc<ClientConnection>>,
    ) -> Self {
        Self {
            text: String::new(),
            remaining_ids: ids.into_iter(),
            bytes_max,
            connection,
            reservation: None,
        }
    }

    /// Adds the response to the next entry, if it fits. The first response is subject only to its
    /// method's size limit.
    fn push(&mut self, response: MethodResponse) -> RpcResult<()> {
        if matches!(self.remaining_ids.as_slice(), [Some(_), ..]) {
            let bytes = self.text.len() + response.as_json().get().len() + 2;
            if bytes > self.bytes_max && !self.text.is_empty() {
                return Err(RpcError::response_too_large(self.bytes_max));
            }
            if let Some(connection) = &self.connection
                && !connection.try_grow_request_reservation(&mut self.reservation, bytes)
            {
                let text = format!(
                    "response too large: the {RPC_BUFFERED_BYTES_MAX} bytes of memory that all \
                     clients share are in use; try again"
                );
                return Err(RpcError::new(RESPONSE_TOO_LARGE_CODE, text));
            }
            self.append(response);
        }
        self.remaining_ids.next();
        Ok(())
    }

    fn append(&mut self, response: MethodResponse) {
        self.text.push(if self.text.is_empty() { '[' } else { ',' });
        self.text += &into_response_text(response);
    }

    /// Responds with `error` to all calls that have no response yet.
    fn fail_remaining(&mut self, error: &ErrorObjectOwned) {
        for id in std::mem::take(&mut self.remaining_ids).flatten() {
            self.append(MethodResponse::error(id, error.borrow()));
        }
    }

    /// Returns the JSON text of the batch's response; `None` if there were only notifications.
    fn finish(self) -> Option<String> {
        (!self.text.is_empty()).then(|| self.text + "]")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blockraft_rpc_transport::connections::RpcPortConnections;
    use jsonrpsee::ResponsePayload;

    #[test]
    fn in_flight_batches_share_a_per_port_memory_budget() {
        const MIB: usize = 1 << 20;
        let client = RpcPortConnections::new(1, Default::default()).register().unwrap();
        let _others = client.0.try_reserve_response(RPC_BUFFERED_BYTES_MAX - 3 * MIB).unwrap();
        let [mut first, mut second] = [(); 2].map(|()| {
            BatchResponseWriter::new(vec![Some(Id::Null)], 9 * MIB, Some(client.0.clone()))
        });
        let response = || {
            MethodResponse::response(
                Id::Null,
                ResponsePayload::success("0".repeat(2 * MIB)),
                9 * MIB,
            )
        };
        assert!(first.push(response()).is_ok());
        assert!(second.push(response()).is_err());
        drop(first);
        assert!(second.push(response()).is_ok());
    }
}
