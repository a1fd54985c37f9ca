//! Middleware that runs a batch in its order, within its limits of time and size.

use super::{Entry, Service, as_call, ids::into_text, reject, routes::Routes};
use crate::{
    context::{
        connections::{Connection, MemoryReservation},
        workers::read_timeout_error,
    },
    error::{RESPONSE_TOO_LARGE, RpcError, RpcResult},
    methods::{
        declaration::{Access, Effect},
        eth::submit::SEND_RAW,
    },
};
use blockraft_primitives::limits::RPC_WAITING_BYTES_MAX;
use futures::{StreamExt, stream};
use jsonrpsee::{
    MethodResponse,
    core::middleware::{Batch, BatchEntry, BatchEntryErr, Notification, RpcServiceT},
    types::{ErrorObjectOwned, Id, Request},
};
use std::{iter, sync::Arc, time::Duration};
use tokio::time::timeout;

/// The maximum number of reads of one batch that run concurrently. More would only hold more
/// responses in memory.
const READ_WIDTH: usize = 4;

/// The outermost middleware layer, which executes JSON-RPC batches.
pub(super) struct Batches<S> {
    inner: S,
    routes: Arc<Routes>,
    response_bytes_max: usize,
    timeout: Duration,
}

impl<S> Batches<S> {
    pub(super) fn new(
        inner: S,
        routes: Arc<Routes>,
        response_bytes_max: usize,
        timeout: Duration,
    ) -> Self {
        Self { inner, routes, response_bytes_max, timeout }
    }
}

impl<S: Service> RpcServiceT for Batches<S> {
    type MethodResponse = MethodResponse;
    type NotificationResponse = ();
    /// `None` for a batch of notifications.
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

    /// When the response is full or the time is over, the remaining calls are not run, and each
    /// gets an error.
    fn batch<'a>(&self, mut batch: Batch<'a>) -> impl Future<Output = Option<String>> + Send + 'a {
        let connection = batch.extensions().get::<Arc<Connection>>().cloned();
        let (ids, entries) = batch.into_iter().map(with_response_id).unzip();
        let mut responses = Responses::new(ids, self.response_bytes_max, connection);
        let inner = self.inner.clone();
        let routes = self.routes.clone();
        let batch_timeout = self.timeout;
        async move {
            let outcome =
                timeout(batch_timeout, run(&inner, &routes, entries, &mut responses)).await;
            if let Err(error) = outcome.unwrap_or_else(|_| Err(read_timeout_error())) {
                responses.fail_rest(&error.into());
            }
            responses.finish()
        }
    }
}

/// Returns an entry with the id of its response; `None` for a notification.
fn with_response_id(entry: Entry<'_>) -> (Option<Id<'_>>, Entry<'_>) {
    match entry {
        Ok(BatchEntry::Call(call)) => (Some(call.id()), Ok(BatchEntry::Call(call))),
        Ok(notification) => (None, Ok(notification)),
        Err(invalid) => {
            let (error, id) = invalid.into_parts();
            (Some(id.clone()), Err(BatchEntryErr::new(id, error)))
        }
    }
}

/// How an entry is ordered against its neighbours. Entries of different kinds never overlap.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Runs concurrently with neighbouring reads.
    Read,
    /// A signed transaction. Neighbours are submitted together, so that they are one admission.
    Send,
    /// Any other call may change the chain, and runs alone.
    Exclusive,
}

impl Kind {
    fn of(entry: &Entry<'_>, routes: &Routes) -> Self {
        let Some(route) = routes.get(method(entry)) else { return Self::Exclusive };
        match route.declaration.effect {
            Effect::Submit => Self::Send,
            Effect::Read if route.declaration.access == Access::Public => Self::Read,
            Effect::Read | Effect::Change => Self::Exclusive,
        }
    }
}

/// Runs entries until the response is full. A call sees the effects of the calls before it.
async fn run(
    inner: &impl Service,
    routes: &Routes,
    entries: Vec<Entry<'_>>,
    responses: &mut Responses<'_>,
) -> RpcResult<()> {
    let mut entries = entries.into_iter().peekable();
    while let Some(kind) = entries.peek().map(|entry| Kind::of(entry, routes)) {
        let group: Vec<_> =
            iter::from_fn(|| entries.next_if(|entry| Kind::of(entry, routes) == kind)).collect();
        if group.iter().all(|entry| method(entry) == SEND_RAW) {
            for response in inner.batch(Batch::from(group)).await {
                responses.push(response)?;
            }
            continue;
        }
        let concurrency = match kind {
            Kind::Read => READ_WIDTH,
            Kind::Send => group.len(),
            Kind::Exclusive => 1,
        };
        let calls: Vec<_> = group.into_iter().map(|entry| run_entry(inner, entry)).collect();
        let mut calls = stream::iter(calls).buffered(concurrency);
        while let Some(response) = calls.next().await {
            responses.push(response)?;
        }
    }
    Ok(())
}

/// Runs one entry. A notification has a response too, which is not sent.
pub(super) async fn run_entry(service: &impl Service, entry: Entry<'_>) -> MethodResponse {
    let request = match entry {
        Ok(BatchEntry::Call(request)) => request,
        Ok(BatchEntry::Notification(notification)) => as_call(notification),
        Err(invalid) => return reject(invalid),
    };
    service.call(request).await
}

/// Returns the method of an entry; empty for an invalid one.
pub(super) fn method<'a>(entry: &'a Entry<'_>) -> &'a str {
    entry.as_ref().map_or("", BatchEntry::method_name)
}

/// Builds the JSON text of a batch's response, within the size limit and the memory budget.
struct Responses<'a> {
    text: String,
    /// Ids of the entries that have no response yet; `None` for a notification.
    ids: std::vec::IntoIter<Option<Id<'a>>>,
    bytes_max: usize,
    /// The connection whose memory budget is charged for the text.
    connection: Option<Arc<Connection>>,
    held: Option<MemoryReservation>,
}

impl<'a> Responses<'a> {
    fn new(
        ids: Vec<Option<Id<'a>>>,
        bytes_max: usize,
        connection: Option<Arc<Connection>>,
    ) -> Self {
        Self { text: String::new(), ids: ids.into_iter(), bytes_max, connection, held: None }
    }

    /// Adds the response to the next entry, if it fits. The first response is subject only to its
    /// method's size limit.
    fn push(&mut self, response: MethodResponse) -> RpcResult<()> {
        if matches!(self.ids.as_slice(), [Some(_), ..]) {
            let bytes = self.text.len() + response.as_json().get().len() + 2;
            if bytes > self.bytes_max && !self.text.is_empty() {
                return Err(RpcError::response_too_large(self.bytes_max));
            }
            if let Some(connection) = &self.connection
                && !connection.hold_growing(&mut self.held, bytes)
            {
                let text = format!(
                    "response too large: all clients share {RPC_WAITING_BYTES_MAX} bytes; try again"
                );
                return Err(RpcError::new(RESPONSE_TOO_LARGE, text));
            }
            self.append(response);
        }
        self.ids.next();
        Ok(())
    }

    fn append(&mut self, response: MethodResponse) {
        self.text.push(if self.text.is_empty() { '[' } else { ',' });
        self.text += &into_text(response);
    }

    /// Responds with `error` to all calls that have no response yet.
    fn fail_rest(&mut self, error: &ErrorObjectOwned) {
        for id in std::mem::take(&mut self.ids).flatten() {
            self.append(MethodResponse::error(id, error.borrow()));
        }
    }

    /// Returns the text; `None` if there were only notifications.
    fn finish(self) -> Option<String> {
        (!self.text.is_empty()).then(|| self.text + "]")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::connections::Connections;
    use jsonrpsee::ResponsePayload;

    #[test]
    fn in_flight_batches_share_a_per_port_memory_budget() {
        const MIB: usize = 1 << 20;
        let client = Connections::new(1, Default::default()).open().unwrap();
        let _others = client.0.hold(RPC_WAITING_BYTES_MAX - 3 * MIB).unwrap();
        let [mut first, mut second] =
            [(); 2].map(|()| Responses::new(vec![Some(Id::Null)], 9 * MIB, Some(client.0.clone())));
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
