//! Filters across members (decision 0030).
//!
//! One member owns a filter, and the others relay calls to it. The owner publishes a
//! [`FilterRecord`] with the position before its last poll, whose response may never reach the
//! client. A member that cannot reach the owner continues the filter from that record.
//!
//! A call through the cluster address is not relayed. Its member has the position that the client
//! must see, so it takes the filter over, or installs it again from the forwarder's record.

use super::{
    FilterCall, FilterKind, FilterMethod, LocalEthFilters, ServedFilterCall,
    changes::read_changes,
    current_key_hash, decode_criteria,
    failover_records::{EthFilterRecordTable, FilterRecord, MemberProcessId},
    filter_not_found_error, has_events, no_events,
    progress::{FilterProgress, PollSource},
};
use crate::{
    context::{
        RpcApi,
        cancel_on_disconnect::cancel_if_abandoned,
        proxy_retry::{
            cursor_exchange::{
                claim_poll, forwarded_filter, forwarder_holds_cursors, return_cursor,
            },
            is_retried_request,
        },
        workers::ReadCostClass,
    },
    error::{RpcError, RpcResult},
    methods::eth::logs::LogFilter,
    response::to_raw_json,
};
use alloy_primitives::{B64, U128};
use blockraft_rpc_transport::protocol::{FilterCriteria, FilterCursor, ForwardedFilter, PollStart};
use futures::future::{join, join_all};
use jsonrpsee::types::ErrorObjectOwned;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{json, value::RawValue};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout};

/// The timeout for a short filter message to another member, after which a member is treated as
/// failed. A false positive repeats one poll's events.
const PEER_TIMEOUT: Duration = Duration::from_millis(600);
/// How long another member may take to pass a read barrier and read the events of one poll.
const PEER_READ_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a call waits for the other members to store a filter's record.
const PUBLISH_TIMEOUT: Duration = Duration::from_millis(250);
/// The interval between pings of a filter's owning member while it executes a relayed call.
const PING_INTERVAL: Duration = Duration::from_millis(50);
/// The time without events after which a filter's record is replicated again.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of blocks without events after which a filter's record is replicated again.
const REFRESH_BLOCK_COUNT_MAX: u64 = 64;
/// The interval between removals of idle filters in a cluster. The same ticks also detect stalls.
const CLUSTER_SWEEP_INTERVAL: Duration = Duration::from_millis(250);
/// The interval between removals of idle filters on a standalone node.
const STANDALONE_SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest pause of this process that counts as a stall. A load balancer may have given up on
/// it by then.
const STALL_DURATION_MIN: Duration = Duration::from_millis(1250);
/// How long after a pause of this process the requests that queued up during the pause may still
/// arrive.
const STALL_BACKLOG_WINDOW: Duration = Duration::from_millis(500);
/// The maximum number of times that one call looks for a filter's owner.
const OWNER_LOOKUP_COUNT_MAX: usize = 6;

/// A message about filters between members.
#[derive(Serialize, Deserialize)]
enum FilterPeerMessage {
    /// Requests the receiver's [`MemberProcessId`].
    Ping,
    /// Stores a filter's record on the receiver. Returns the receiver's record if that is newer.
    Store(Box<FilterRecord>),
    /// Requests a filter's record, if there is one.
    Find(U128),
    /// Requests a page of filter records.
    List {
        from: U128,
    },
    Remove(U128),
    /// Relays a client's call to the filter's owner, which returns a [`FilterCallOutcome`].
    Call(FilterCall),
    /// Requests the events after a cursor, and the cursor after them.
    Read {
        criteria: Option<Arc<LogFilter>>,
        cursor: FilterCursor,
    },
}

#[derive(Serialize, Deserialize)]
enum FilterCallOutcome<E> {
    Served(Result<Box<RawValue>, E>),
    /// The responding member process does not own the filter.
    NotOwner(MemberProcessId),
}

/// The `eth_newFilter` filters that this member owns, and replicated records of all members'
/// filters for failover.
pub(crate) struct ReplicatedEthFilters {
    api: Arc<RpcApi>,
    run_id: B64,
    local: Arc<LocalEthFilters>,
    records: Mutex<EthFilterRecordTable>,
    stall_detector: Mutex<ProcessPauseDetector>,
}

impl ReplicatedEthFilters {
    pub(crate) fn new(api: Arc<RpcApi>) -> Self {
        let stall_detector =
            Mutex::new(ProcessPauseDetector { ticked_at: Instant::now(), resumed_at: None });
        Self {
            api,
            run_id: B64::random(),
            local: Arc::default(),
            records: Mutex::default(),
            stall_detector,
        }
    }

    /// Removes idle filters, and fetches each other member's filter records once. Never returns.
    pub(crate) async fn run_maintenance(self: Arc<Self>) {
        let sweep = async {
            loop {
                sleep(if self.peers().is_empty() {
                    STANDALONE_SWEEP_INTERVAL
                } else {
                    CLUSTER_SWEEP_INTERVAL
                })
                .await;
                let now = Instant::now();
                self.stall_detector.lock().tick(now);
                self.local.remove_idle(now);
                self.records.lock().remove_idle(now, REFRESH_INTERVAL);
                self.remove_filters_of_revoked_keys();
            }
        };
        let fetch = async {
            let mut fetched = BTreeSet::new();
            let mut backoff = PING_INTERVAL;
            loop {
                for peer in self.peers() {
                    if !fetched.contains(&peer) && self.fetch_records(peer).await.is_some() {
                        fetched.insert(peer);
                    }
                }
                sleep(backoff).await;
                backoff = (backoff * 5 / 4).min(REFRESH_INTERVAL);
            }
        };
        let ((), ()) = join(sweep, fetch).await;
    }

    /// Returns the response to another member's message about filters; `None` if the text is not
    /// one.
    pub(crate) async fn handle_peer_message(&self, text: &str) -> Option<String> {
        use serde_json::to_string;
        let response = match serde_json::from_str(text).ok()? {
            FilterPeerMessage::Ping => to_string(&self.local_process()),
            FilterPeerMessage::Store(record) => {
                let id = record.id;
                to_string(&if self.store_record(*record) { None } else { self.record(id) })
            }
            FilterPeerMessage::Find(id) => to_string(&self.record(id)),
            FilterPeerMessage::List { from } => {
                let page = self.records.lock().page(from);
                to_string(&page)
            }
            FilterPeerMessage::Remove(id) => {
                self.remove(id);
                to_string(&None::<FilterRecord>)
            }
            FilterPeerMessage::Read { criteria, cursor } => {
                to_string(&self.read_for_peer(criteria, cursor).await)
            }
            FilterPeerMessage::Call(call) => to_string(&match self.serve_if_owner(call).await {
                Some(result) => {
                    FilterCallOutcome::<ErrorObjectOwned>::Served(result.map_err(Into::into))
                }
                None => FilterCallOutcome::NotOwner(self.local_process()),
            }),
        };
        response.ok()
    }

    /// Returns the criteria of a log filter as JSON, whichever member owns it.
    pub(crate) fn log_criteria(&self, id: U128) -> Option<serde_json::Value> {
        let criteria = self.record(id)?.criteria?;
        serde_json::to_value(&*criteria).ok()
    }

    /// Installs a filter that this member owns.
    pub(super) async fn install(self: Arc<Self>, kind: FilterKind) -> RpcResult<U128> {
        let criteria = match &kind {
            FilterKind::Logs(criteria) => Some(criteria.clone()),
            FilterKind::Blocks => None,
            FilterKind::PendingTransactions { .. } => {
                return Ok(self.local.install(&self.api, kind, current_key_hash())?.0);
            }
        };
        let (id, checkpoint) = self.local.install(&self.api, kind, current_key_hash())?;
        return_cursor(id, checkpoint);
        let owner = self.local_process();
        self.publish_record(FilterRecord {
            id,
            criteria,
            owner,
            epoch: 0,
            sequence: 0,
            checkpoint,
            age_ms: 0,
            key_hash: current_key_hash(),
        })
        .await;
        Ok(id)
    }

    /// Executes a client's call on the member that owns the filter, and takes the filter over if
    /// the owner has failed.
    pub(super) async fn handle_client_call(
        self: Arc<Self>,
        id: U128,
        method: FilterMethod,
    ) -> RpcResult<Box<RawValue>> {
        let local_process = self.local_process();
        let is_retry = is_retried_request();
        let call = FilterCall { id, method, gateway: local_process, is_retry };

        // The claim precedes every wait, so that the first poll of a batch gets the events.
        let claim = if method == FilterMethod::Changes { claim_poll(id) } else { Some(None) };
        let is_missing = || !self.local.contains(id) && !self.records.lock().is_uninstalled(id);
        match forwarded_filter(id) {
            Some(ForwardedFilter::Ended) => return method.unknown_filter_response(),
            Some(ForwardedFilter::Active { criteria, checkpoint }) if is_missing() => {
                self.install_again(id, criteria, checkpoint).await?;
            }
            Some(ForwardedFilter::Omitted) if is_missing() => match self.record(id) {
                Some(record) => self.take_over(record, None).await,
                None => return method.postponed_response(),
            },
            _ => {}
        }
        if forwarder_holds_cursors() && method != FilterMethod::Uninstall {
            let Some(cursor) = claim else { return no_events() };
            return self.serve_forwarded(call, cursor).await;
        }
        // Concurrent polls may change the owner faster than a call can follow.
        if forwarder_holds_cursors() && self.record(id).is_some() {
            return self.uninstall(id).await;
        }

        for _ in 0..OWNER_LOOKUP_COUNT_MAX {
            // A retry must return the events that its earlier attempt has consumed.
            if !is_retry && self.may_be_abandoned(method) {
                return no_events();
            }
            if let Some(result) = self.serve_if_owner(call).await {
                return result;
            }

            if self.record(id).is_none() {
                self.broadcast(&FilterPeerMessage::Find(id), None, PEER_TIMEOUT).await;
            }
            let Some(FilterRecord { owner, epoch, .. }) = self.record(id) else {
                return self.forward_to_creator(call).await;
            };
            let responder = if owner.member == local_process.member {
                Some(local_process)
            } else {
                match self.relay_to_owner(owner.member, call).await {
                    Some(FilterCallOutcome::Served(result)) => {
                        return self.pass_on(call, result?).await;
                    }
                    Some(FilterCallOutcome::NotOwner(process)) => Some(process),
                    None => None,
                }
            };

            let failed_member = responder.is_none().then_some(owner.member);
            self.broadcast(&FilterPeerMessage::Find(id), failed_member, PEER_TIMEOUT).await;
            let Some(record) = self.record(id).filter(|it| (it.owner, it.epoch) == (owner, epoch))
            else {
                continue;
            };

            if responder == Some(owner) {
                if !self.local.contains(id) {
                    // The owner is running, and has evicted or uninstalled the filter.
                    break;
                }
            } else {
                self.take_over(record, failed_member).await;
            }
        }
        method.unknown_filter_response()
    }

    /// Makes this member the owner of a filter that a forwarder has kept.
    async fn install_again(
        &self,
        id: U128,
        criteria: FilterCriteria,
        checkpoint: FilterCursor,
    ) -> RpcResult<()> {
        if self.record(id).is_none() {
            let criteria = decode_criteria(&self.api, criteria)?;
            let owner = self.local_process();
            self.store_record(FilterRecord {
                id,
                criteria,
                owner,
                epoch: 0,
                sequence: 0,
                checkpoint,
                age_ms: 0,
                key_hash: current_key_hash(),
            });
        }
        if let Some(record) = self.record(id) {
            self.take_over(record, None).await;
        }
        Ok(())
    }

    /// Executes a poll or a request for all logs that has come through the cluster address.
    async fn serve_forwarded(
        &self,
        call: FilterCall,
        cursor: Option<FilterCursor>,
    ) -> RpcResult<Box<RawValue>> {
        let FilterCall { id, method, .. } = call;

        // A late poll at the former primary may take the filter back in between.
        let epoch = || self.record(id).map(|record| record.epoch);
        let first_epoch = epoch();
        for _ in 0..OWNER_LOOKUP_COUNT_MAX {
            let epoch_before = epoch();
            if self.local.contains(id) {
                let result = self.serve(call, PollSource::Forwarder(cursor)).await;
                let cannot_continue =
                    result.as_ref().is_err_and(|error| error.is_same_as(&filter_not_found_error()));
                if cannot_continue
                    && let Some(cursor) = cursor
                    && let Some(events) = self.poll_at_peers(id, cursor).await
                {
                    return Ok(events);
                }
                if result.is_ok() || (self.local.contains(id) && epoch() == epoch_before) {
                    return result;
                }
            }

            if self.record(id).is_none() {
                self.broadcast(&FilterPeerMessage::Find(id), None, PEER_TIMEOUT).await;
            }
            let Some(record) = self.record(id) else { return self.forward_to_creator(call).await };
            // An owner that lacks the filter has evicted it.
            if record.owner != self.local_process() {
                self.take_over(record, None).await;
            }
        }

        // A filter that keeps changing its owner still exists, and the next poll gets its events.
        if epoch() > first_epoch {
            return method.postponed_response();
        }
        method.unknown_filter_response()
    }

    /// Returns the events after a forwarder's cursor from another member. That one may retain an
    /// unwind which this member has forgotten in a restart.
    async fn poll_at_peers(&self, id: U128, cursor: FilterCursor) -> Option<Box<RawValue>> {
        let message = FilterPeerMessage::Read { criteria: self.record(id)?.criteria, cursor };
        for peer in self.peers() {
            let read = self.query_member::<(Box<RawValue>, FilterCursor)>(peer, &message);
            let Ok(Some((events, end))) = timeout(PEER_READ_TIMEOUT, read).await else { continue };

            // The response carries this member's position, which must cover the events.
            if self.api.backend.read_barrier().await.is_err() {
                return no_events().ok();
            }
            return_cursor(id, end);
            return Some(events);
        }
        None
    }

    async fn read_for_peer(
        &self,
        criteria: Option<Arc<LogFilter>>,
        cursor: FilterCursor,
    ) -> Option<(Box<RawValue>, FilterCursor)> {
        self.api.backend.read_barrier().await.ok()?;
        let api = self.api.clone();
        let start = PollStart { cursor, is_in_doubt: false };
        let read = self.api.workers.run_read_in_class(ReadCostClass::General, move |cancel| {
            read_changes(&api, criteria.as_deref(), start, true, cancel)
        });
        let changes = read.await.ok()??;
        Some((changes.events, changes.cursor))
    }

    /// Returns another member's response, once this member has applied its events. The client's
    /// next read here would otherwise go back.
    async fn pass_on(&self, call: FilterCall, response: Box<RawValue>) -> RpcResult<Box<RawValue>> {
        if call.method != FilterMethod::Uninstall
            && has_events(&response)
            && self.api.cluster_status().leader.is_some()
        {
            let _no_leader = self.api.backend.read_barrier().await;
        }
        Ok(response)
    }

    /// Returns whether a call is a poll that may have been queued while this process was paused.
    /// The load balancer has then retried it elsewhere, and events in this response would be lost.
    fn may_be_abandoned(&self, method: FilterMethod) -> bool {
        method == FilterMethod::Changes
            && self.stall_detector.lock().may_have_backlog(Instant::now())
            && !self.peers().is_empty()
    }

    /// Executes a filter call locally; `None` unless this member owns the filter.
    async fn serve_if_owner(&self, call: FilterCall) -> Option<RpcResult<Box<RawValue>>> {
        let FilterCall { id, method, gateway, is_retry } = call;
        let last_gateway = self.local.last_gateway(id)?;
        if method == FilterMethod::Uninstall {
            return Some(self.uninstall(id).await);
        }
        let is_poll = method == FilterMethod::Changes;
        let may_have_lost_response =
            match last_gateway.filter(|last| ![gateway, self.local_process()].contains(last)) {
                Some(last) if is_poll && !is_retry => self.ping(last.member).await != Some(last),
                _ => is_retry,
            };
        let result = self.serve(call, PollSource::Direct { may_have_lost_response }).await;
        // The publication of the record may have revealed a newer owner.
        self.local.contains(id).then_some(result)
    }

    /// Executes a poll or a request for all logs, and sends the filter's position to the other
    /// members if events have moved it, or if its record is old.
    async fn serve(&self, call: FilterCall, source: PollSource) -> RpcResult<Box<RawValue>> {
        let id = call.id;
        let had_events = self.local.last_gateway(id).flatten().is_some();
        let is_poll = call.method == FilterMethod::Changes;
        let ServedFilterCall { response, end, sequence, confirmed } = if is_poll {
            self.poll(call, source).await?
        } else {
            let api = self.api.clone();
            let local = self.local.clone();
            let read = self.api.workers.run_read_in_class(ReadCostClass::General, move |cancel| {
                local.all_logs(&api, id, cancel)
            });
            cancel_if_abandoned(&self.api.workers, read).await?
        };

        let has_moved = is_poll && (had_events || has_events(&response));
        if let Some(record) = self.record(id).filter(|record| record.owner == self.local_process())
            && (has_moved || self.is_stale(&record, confirmed.next_block))
        {
            self.publish_record(FilterRecord {
                sequence,
                checkpoint: confirmed,
                age_ms: 0,
                ..record
            })
            .await;
        }
        if let Some(end) = end {
            return_cursor(id, end);
        }
        Ok(response)
    }

    /// Polls a filter that this member owns, after a read barrier if it needs one. A direct poll
    /// advances its filter, so a poll is never cancelled.
    async fn poll(&self, call: FilterCall, source: PollSource) -> RpcResult<ServedFilterCall> {
        let mut barrier = None;
        loop {
            let api = self.api.clone();
            let local = self.local.clone();
            let read = self.api.workers.run_read_in_class(ReadCostClass::General, move |cancel| {
                local.poll_changes(&api, call, source, barrier, cancel)
            });
            if let Some(served) = read.await? {
                return Ok(served);
            }
            barrier = Some(self.api.backend.read_barrier().await.is_ok());
        }
    }

    /// Returns whether the record of a filter that has reached `next_block` must be renewed before
    /// it expires, or before its position is pruned.
    fn is_stale(&self, record: &FilterRecord, next_block: u64) -> bool {
        let lag_max = (self.api.store.retained_block_count() / 4).clamp(1, REFRESH_BLOCK_COUNT_MAX);
        Duration::from_millis(record.age_ms) >= REFRESH_INTERVAL
            || next_block.saturating_sub(record.checkpoint.next_block) >= lag_max
    }

    /// Makes this member the filter's owner, unless a newer record has arrived meanwhile.
    async fn take_over(&self, record: FilterRecord, failed_member: Option<u64>) {
        let kind = record.criteria.clone().map_or(FilterKind::Blocks, FilterKind::Logs);
        let progress = FilterProgress::taken_over(record.checkpoint);
        let version = record.version();
        let owner = self.local_process();
        let record =
            FilterRecord { owner, epoch: record.epoch + 1, sequence: 0, age_ms: 0, ..record };
        {
            // The lock keeps concurrent takeovers apart.
            let mut records = self.records.lock();
            if records.get(record.id).is_none_or(|known| known.version() != version) {
                return;
            }
            self.local.insert(&self.api, record.id, kind, progress);
            records.insert(&self.api, record.clone());
        }

        let message = FilterPeerMessage::Store(Box::new(record));
        self.broadcast(&message, failed_member, PUBLISH_TIMEOUT).await;
    }

    /// Sends a filter call to the member that owns the filter; `None` if it is dead or hangs. A
    /// call may take long, so pings detect the hang.
    async fn relay_to_owner(
        &self,
        owner: u64,
        call: FilterCall,
    ) -> Option<FilterCallOutcome<RpcError>> {
        let hangs = async {
            sleep(PING_INTERVAL).await;
            while self.ping(owner).await.is_some() {
                sleep(PING_INTERVAL).await;
            }
        };
        let message = FilterPeerMessage::Call(call);
        tokio::select! {
            biased;
            outcome = self.query_member(owner, &message) => outcome,
            () = hangs => None,
        }
    }

    /// Sends a filter call to the member that created the filter, which its id encodes. Filters of
    /// pending transactions have no record.
    async fn forward_to_creator(
        &self,
        call @ FilterCall { id, method, .. }: FilterCall,
    ) -> RpcResult<Box<RawValue>> {
        #[derive(Deserialize)]
        struct ForwardedCallResponse {
            result: Option<Box<RawValue>>,
            error: Option<RpcError>,
        }
        let member = (id & U128::from(u16::MAX)).to::<u64>();
        if !self.peers().contains(&member) {
            return method.unknown_filter_response();
        }
        let request = json!({ "jsonrpc": "2.0", "id": 1, "method": method.name(), "params": [id] });
        match self.query_member(member, &request).await {
            Some(ForwardedCallResponse { result: Some(result), .. }) => {
                self.pass_on(call, result).await
            }
            Some(ForwardedCallResponse { error: Some(error), .. }) => Err(error),
            _ => method.unknown_filter_response(),
        }
    }

    async fn publish_record(&self, record: FilterRecord) {
        self.store_record(record.clone());
        self.broadcast(&FilterPeerMessage::Store(Box::new(record)), None, PUBLISH_TIMEOUT).await;
    }

    /// Sends a filter message to the other members, and stores the filter records that they return
    /// within `time_limit`.
    async fn broadcast(
        &self,
        message: &FilterPeerMessage,
        except: Option<u64>,
        time_limit: Duration,
    ) {
        let mut responses = Vec::new();
        for peer in self.peers() {
            if Some(peer) != except {
                responses.push(timeout(
                    time_limit,
                    self.query_member::<Option<FilterRecord>>(peer, message),
                ));
            }
        }
        for response in join_all(responses).await {
            if let Ok(Some(Some(record))) = response {
                self.store_record(record);
            }
        }
    }

    async fn fetch_records(&self, peer: u64) -> Option<()> {
        let mut next = Some(U128::ZERO);
        while let Some(from) = next {
            let page: Vec<FilterRecord> =
                timeout(PEER_TIMEOUT, self.query_member(peer, &FilterPeerMessage::List { from }))
                    .await
                    .ok()??;
            next = page.last().and_then(|record| record.id.checked_add(U128::ONE));
            for record in page {
                self.store_record(record);
            }
        }
        Some(())
    }

    async fn ping(&self, member: u64) -> Option<MemberProcessId> {
        timeout(PEER_TIMEOUT, self.query_member(member, &FilterPeerMessage::Ping)).await.ok()?
    }

    async fn query_member<T: DeserializeOwned>(
        &self,
        member: u64,
        message: &(impl Serialize + Sync),
    ) -> Option<T> {
        let request = serde_json::to_string(message).ok()?;
        serde_json::from_str(&self.api.backend.forward_to_member(member, request).await?).ok()
    }

    /// Stores a filter's record, and returns whether it is the newest. This member gives up a
    /// filter that has another owner.
    fn store_record(&self, record: FilterRecord) -> bool {
        let id = record.id;
        let owner = record.owner;
        let local_process = self.local_process();
        let mut records = self.records.lock();
        let was_local_owner = records.get(id).is_some_and(|known| known.owner == local_process);
        let is_newest = records.insert(&self.api, record);
        if is_newest && was_local_owner && owner != local_process {
            self.local.uninstall(id);
        }
        is_newest
    }

    async fn uninstall(&self, id: U128) -> RpcResult<Box<RawValue>> {
        self.remove(id);
        self.broadcast(&FilterPeerMessage::Remove(id), None, PUBLISH_TIMEOUT).await;
        to_raw_json(&true)
    }

    fn remove_filters_of_revoked_keys(&self) {
        for key_hash in self.api.access.take_revoked_keys() {
            let recorded = self.records.lock().ids_of_key(key_hash);
            for id in recorded.into_iter().chain(self.local.ids_of_key(key_hash)) {
                self.remove(id);
            }
        }
    }

    fn remove(&self, id: U128) {
        // The record goes first, because a takeover would install the filter from it again.
        self.records.lock().uninstall(id);
        self.local.uninstall(id);
    }

    fn record(&self, id: U128) -> Option<FilterRecord> {
        self.records.lock().get(id)
    }

    fn local_process(&self) -> MemberProcessId {
        MemberProcessId { member: self.api.cluster_status.borrow().node_id, run: self.run_id }
    }

    fn peers(&self) -> BTreeSet<u64> {
        self.api.cluster_status.borrow().peers()
    }
}

/// Detects that this process was paused, from the gaps between regular ticks.
struct ProcessPauseDetector {
    ticked_at: Instant,
    resumed_at: Option<Instant>,
}

impl ProcessPauseDetector {
    fn tick(&mut self, now: Instant) {
        if now - self.ticked_at >= STALL_DURATION_MIN {
            self.resumed_at = Some(now);
        }
        self.ticked_at = now;
    }

    /// Returns whether a request that is handled now may have arrived while this process was
    /// paused.
    fn may_have_backlog(&self, now: Instant) -> bool {
        now - self.ticked_at >= STALL_DURATION_MIN
            || self.resumed_at.is_some_and(|at| now - at < STALL_BACKLOG_WINDOW)
    }
}
