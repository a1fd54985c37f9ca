//! Middleware that runs a batch in its order, within its limits of time and size.

use super::{
    InnerRpcService,
    batch_edits::{has_shared_edits, share_account_edits},
    batch_submissions::BatchSubmissions,
    entry_method_name,
    method_routes::MethodRoutes,
    run_batch_entry,
};
use crate::{
    context::{RpcApi, workers::read_timeout_error},
    error::{RESPONSE_TOO_LARGE_CODE, RpcError, RpcResult},
    methods::method_metadata::{RpcMethodCredential, RpcMethodSideEffect},
    response::CallResponse,
};
use blockraft_primitives::limits::RPC_BUFFERED_BYTES_MAX;
use blockraft_rpc_transport::{
    connections::{ClientConnection, MemoryReservation},
    request_parser::JsonRpcRequestEntry,
};
use futures::{StreamExt, stream};
use jsonrpsee::{
    core::middleware::{Batch, BatchEntry, BatchEntryErr},
    types::{ErrorObjectOwned, Id, Request},
};
use std::{
    collections::{BTreeMap, VecDeque},
    mem::take,
    ops::Range,
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, timeout_at};

/// The maximum number of reads of one batch that run concurrently. More would only hold more
/// responses in memory.
const BATCH_CONCURRENT_READS_MAX: usize = 4;

/// The outermost middleware layer, which executes JSON-RPC batches.
pub(super) struct BatchLayer<S> {
    inner: S,
    api: Arc<RpcApi>,
    routes: Arc<MethodRoutes>,
    response_bytes_max: usize,
    timeout: Duration,
}

impl<S: InnerRpcService> BatchLayer<S> {
    pub(super) fn new(
        inner: S,
        api: Arc<RpcApi>,
        routes: Arc<MethodRoutes>,
        response_bytes_max: usize,
        timeout: Duration,
    ) -> Self {
        Self { inner, api, routes, response_bytes_max, timeout }
    }

    pub(super) fn call<'a>(
        &self,
        request: Request<'a>,
    ) -> impl Future<Output = CallResponse> + Send + 'a {
        self.inner.call(request)
    }

    /// Executes a JSON-RPC batch. When the response is full or the time is over, the remaining
    /// calls are not run, and each gets an error. Returns the JSON text of the response; `None` for
    /// a batch of notifications.
    pub(super) fn batch<'a>(
        &self,
        mut batch: Batch<'a>,
    ) -> impl Future<Output = Option<String>> + Send + 'a {
        let connection = batch.extensions().get::<Arc<ClientConnection>>().cloned();
        let (ids, mut entries): (_, Vec<_>) = batch.into_iter().map(with_response_id).unzip();
        share_account_edits(&mut entries, &self.api, &self.routes);
        let mut responses = BatchResponseWriter::new(ids, self.response_bytes_max, connection);
        let inner = self.inner.clone();
        let api = self.api.clone();
        let routes = self.routes.clone();
        let batch_timeout = self.timeout;
        async move {
            let deadline = Instant::now() + batch_timeout;
            let mut submissions = BatchSubmissions::new(&api, entries.len());
            let groups = BatchGroup::split(entries, &routes);
            let result =
                run_batch(&inner, groups, &mut submissions, &mut responses, deadline).await;
            if let Err(error) = result {
                responses.fail_remaining(&error.into(), submissions.finish().await);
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
/// overlap only behind a nonce gap: see [`run_batch`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum BatchEntryKind {
    /// Runs concurrently with neighbouring reads.
    Read,
    /// A signed transaction. Neighbours are submitted together, so that the leader admits them as
    /// one batch.
    Submission,
    /// Any other call may change the chain, and runs alone. The first of several neighbouring
    /// account edits may log them all.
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

/// Neighbouring entries of one kind.
struct BatchGroup<'a> {
    kind: BatchEntryKind,
    /// The positions of the entries in their batch.
    indices: Range<usize>,
    /// The entries; empty once they have started.
    entries: Vec<JsonRpcRequestEntry<'a>>,
}

impl<'a> BatchGroup<'a> {
    fn split(entries: Vec<JsonRpcRequestEntry<'a>>, routes: &MethodRoutes) -> VecDeque<Self> {
        let mut groups = VecDeque::<Self>::new();
        for (index, entry) in entries.into_iter().enumerate() {
            let kind = BatchEntryKind::classify(&entry, routes);
            match groups.back_mut().filter(|group| group.kind == kind) {
                Some(group) => {
                    group.indices.end += 1;
                    group.entries.push(entry);
                }
                None => {
                    groups.push_back(Self { kind, indices: index..index + 1, entries: vec![entry] })
                }
            }
        }
        groups
    }

    fn has_unstarted_submissions(&self) -> bool {
        self.kind == BatchEntryKind::Submission && !self.entries.is_empty()
    }
}

/// Runs a JSON-RPC batch's entries until the response is full. A call sees the effects of the calls
/// before it. The deadline does not cancel submissions: each has its own timeout, and its response
/// says whether the transaction is pooled.
///
/// While a synchronous send waits behind a nonce gap, later submissions start ahead of the reads
/// before them, because one may close the gap. Nothing starts ahead of an exclusive call.
async fn run_batch<'a>(
    inner: &'a impl InnerRpcService,
    mut groups: VecDeque<BatchGroup<'a>>,
    submissions: &mut BatchSubmissions<'a>,
    responses: &mut BatchResponseWriter<'_>,
    deadline: Instant,
) -> RpcResult<()> {
    while let Some(BatchGroup { kind, indices, entries }) = groups.pop_front() {
        if Instant::now() >= deadline {
            return Err(read_timeout_error());
        }

        if kind != BatchEntryKind::Submission {
            let run = timeout_at(deadline, run_group(inner, kind, entries, responses));
            submissions.run_beside(run).await.map_err(|_| read_timeout_error())??;
            continue;
        }

        if !entries.is_empty() {
            submissions.start(inner, indices.start, entries);
        }
        for index in indices {
            let response = wait_for_submission(inner, index, &mut groups, submissions, deadline);
            responses.push(response.await)?;
        }
    }
    Ok(())
}

/// Waits for the response to the submission at position `index`, and starts those of `later_groups`
/// that a nonce gap calls for.
async fn wait_for_submission<'a>(
    inner: &'a impl InnerRpcService,
    index: usize,
    later_groups: &mut VecDeque<BatchGroup<'a>>,
    submissions: &mut BatchSubmissions<'a>,
    deadline: Instant,
) -> CallResponse {
    loop {
        if let Some(response) = submissions.take_response(index) {
            return response;
        }

        let next_group = later_groups
            .iter_mut()
            .take_while(|group| group.kind != BatchEntryKind::Exclusive)
            .find(|group| group.has_unstarted_submissions());
        if let Some(group) = next_group
            && Instant::now() < deadline
            && submissions.waits_behind_nonce_gap()
        {
            submissions.start(inner, group.indices.start, take(&mut group.entries));
        }
        submissions.advance().await;
    }
}

/// Runs neighbouring reads, or neighbouring exclusive calls.
async fn run_group(
    inner: &impl InnerRpcService,
    kind: BatchEntryKind,
    group: Vec<JsonRpcRequestEntry<'_>>,
    responses: &mut BatchResponseWriter<'_>,
) -> RpcResult<()> {
    let concurrency = if kind == BatchEntryKind::Read { BATCH_CONCURRENT_READS_MAX } else { 1 };
    let shared_flags: Vec<_> = group.iter().map(has_shared_edits).collect();
    let calls: Vec<_> = group.into_iter().map(|entry| run_batch_entry(inner, entry)).collect();
    let mut calls = stream::iter(calls).buffered(concurrency).zip(stream::iter(shared_flags));
    while let Some((response, is_shared)) = calls.next().await {
        if is_shared {
            responses.push_beyond_limits(response);
        } else {
            responses.push(response)?;
        }
    }
    Ok(())
}

/// Builds the JSON text of a batch's response, within the size limit and the memory budget.
struct BatchResponseWriter<'a> {
    text: String,
    entry_count: usize,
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
            entry_count: ids.len(),
            remaining_ids: ids.into_iter(),
            bytes_max,
            connection,
            reservation: None,
        }
    }

    /// Adds the response to the next entry, if it fits. The first response is subject only to its
    /// method's size limit.
    fn push(&mut self, response: CallResponse) -> RpcResult<()> {
        if matches!(self.remaining_ids.as_slice(), [Some(_), ..]) {
            let bytes = self.text.len() + response.as_json().len() + 2;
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

    /// Adds the response to an edit that shares its log entry, because an error in its place would
    /// hide that it was applied. It is about as short as such an error.
    fn push_beyond_limits(&mut self, response: CallResponse) {
        if let Some(Some(_)) = self.remaining_ids.next() {
            self.append(response);
        }
    }

    fn append(&mut self, response: CallResponse) {
        self.text.push(if self.text.is_empty() { '[' } else { ',' });
        self.text += &response.into_text();
    }

    /// Responds with `error` to all calls that have no response yet. A submission that has started
    /// gets its own response from `submitted`, by position, if that fits.
    fn fail_remaining(
        &mut self,
        error: &ErrorObjectOwned,
        mut submitted: BTreeMap<usize, CallResponse>,
    ) {
        for index in self.entry_count - self.remaining_ids.len()..self.entry_count {
            if let Some(response) = submitted.remove(&index)
                && self.push(response).is_ok()
            {
                continue;
            }
            if let Some(Some(id)) = self.remaining_ids.next() {
                self.append(CallResponse::error(id, error.clone()));
            }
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
    use crate::response::ResponseEncoder;
    use blockraft_rpc_transport::connections::RpcPortConnections;

    #[test]
    fn in_flight_batches_share_a_per_port_memory_budget() {
        const MIB: usize = 1 << 20;
        let client = RpcPortConnections::new(1, Default::default()).register().unwrap();
        let _others = client.0.try_reserve_response(RPC_BUFFERED_BYTES_MAX - 3 * MIB).unwrap();
        let [mut first, mut second] = [(); 2].map(|()| {
            BatchResponseWriter::new(vec![Some(Id::Null)], 9 * MIB, Some(client.0.clone()))
        });
        let response = || ResponseEncoder::new(Id::Null, 9 * MIB).respond(Ok("0".repeat(2 * MIB)));
        assert!(first.push(response()).is_ok());
        assert!(second.push(response()).is_err());
        drop(first);
        assert!(second.push(response()).is_ok());
    }
}
