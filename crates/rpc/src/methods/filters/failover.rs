//! Filters across members (decision 0030).
//!
//! One member owns a filter, and the others relay calls to it. The owner publishes a
//! [`FilterRecord`] with the position before its last poll, whose response may never reach the
//! client. A member that cannot reach the owner continues the filter from that record.
//! `delivery_tracking.rs` avoids that repetition for polls through the cluster address.

use super::{
    FilterCall, FilterKind, FilterMethod, FilterProgressSnapshot, LocalEthFilters,
    delivery_tracking::NewestFilterPolls,
    failover_records::{EthFilterRecordTable, FilterRecord, MemberProcessId},
    filter_not_found_error, has_events,
};
use crate::{
    context::{
        cancel_on_disconnect::cancel_if_abandoned,
        proxy_retry::{
            idempotency_key::{
                ForwardedRequestId, acquire_poll_number, current_abandoned_polls,
                forwarded_request_id,
            },
            is_retried_request,
        },
        shared_state::RpcApi,
        workers::ReadCostClass,
    },
    error::{RpcError, RpcResult},
    methods::registry::to_raw_json,
};
use alloy_primitives::{B64, U128};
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

/// A message about filters between members. Members of release 0.3.0 and earlier refuse it.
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
                return Ok(self.local.install(&self.api, kind)?.0);
            }
        };
        let (id, checkpoint) = self.local.install(&self.api, kind)?;
        let owner = self.local_process();
        self.publish_record(FilterRecord {
            id,
            criteria,
            owner,
            epoch: 0,
            sequence: 0,
            checkpoint,
            delivered: None,
            newest_polls: NewestFilterPolls::default(),
            age_ms: 0,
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
        // The forwarder cannot track a response that a proxy in front of it has lost.
        let request = forwarded_request_id().filter(|request| request.attempt > 0 || !is_retry);
        let poll_guard =
            if method == FilterMethod::Changes { acquire_poll_number(id).await } else { None };
        let call = FilterCall {
            id,
            method,
            gateway: local_process,
            is_retry,
            request,
            abandoned_polls: current_abandoned_polls(),
            poll_number: poll_guard.as_deref().copied(),
        };

        let mut has_tried_to_catch_up = false;
        for _ in 0..OWNER_LOOKUP_COUNT_MAX {
            // A retry must return the events that its earlier attempt has consumed.
            if !is_retry && self.may_be_abandoned(method) {
                return to_raw_json(&[(); 0]);
            }
            if let Some(result) = self.serve_if_owner(call.clone()).await {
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
                match self.relay_to_owner(owner.member, call.clone()).await {
                    Some(FilterCallOutcome::Served(result)) => return result,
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
            } else if !has_tried_to_catch_up && self.lacks_reported_blocks(&record) {
                // Without a leader, those blocks are reported again. Another member may serve a
                // retry of this call meanwhile, so the owner and the record are looked up again.
                let _no_leader = self.api.backend.read_barrier().await;
                has_tried_to_catch_up = true;
            } else {
                self.take_over(record, request).await?;
            }
        }
        method.unknown_filter_response()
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
        let FilterCall { id, method, gateway, is_retry, poll_number, .. } = call;
        let last_gateway = self.local.last_gateway(id)?;
        if method == FilterMethod::Uninstall {
            self.remove(id);
            self.broadcast(&FilterPeerMessage::Remove(id), None, PUBLISH_TIMEOUT).await;
            return Some(to_raw_json(&true));
        }
        let is_poll = method == FilterMethod::Changes;
        let may_be_lost =
            match last_gateway.filter(|last| ![gateway, self.local_process()].contains(last)) {
                Some(last) if is_poll && !is_retry => self.ping(last.member).await != Some(last),
                _ => is_retry,
            };
        let api = self.api.clone();
        let local = self.local.clone();
        let read = self.api.workers.run_read_in_class(ReadCostClass::General, move |cancel| {
            if is_poll {
                local.poll_changes(&api, call, may_be_lost, cancel)
            } else {
                local.all_logs(&api, id, cancel)
            }
        });
        // A poll advances its filter, so it is never cancelled.
        let result =
            if is_poll { read.await } else { cancel_if_abandoned(&self.api.workers, read).await };
        let result = match result {
            Ok((response, position)) => {
                // After a retry, the next owner must recognise the abandoned attempt too.
                let starts_retry = is_retry && poll_number.is_none_or(|number| number == 1);
                let has_changed =
                    last_gateway.is_some() || (is_poll && (starts_retry || has_events(&response)));
                self.refresh_record(id, position, has_changed).await;
                Ok(response)
            }
            Err(error) => Err(error),
        };
        // The publication may have revealed a newer owner.
        self.local.contains(id).then_some(result)
    }

    /// Sends a filter's position to the other members if it has changed, or if its record is old.
    async fn refresh_record(&self, id: U128, position: FilterProgressSnapshot, has_changed: bool) {
        let FilterProgressSnapshot { sequence, checkpoint, delivered, newest_polls } = position;
        if let Some(record) = self.record(id).filter(|record| record.owner == self.local_process())
            && (has_changed || self.is_stale(&record, checkpoint.next_block))
        {
            self.publish_record(FilterRecord {
                sequence,
                checkpoint,
                delivered,
                newest_polls,
                age_ms: 0,
                ..record
            })
            .await;
        }
    }

    /// Returns whether the record of a filter that has reached `next_block` must be renewed before
    /// it expires, or before its position is pruned.
    fn is_stale(&self, record: &FilterRecord, next_block: u64) -> bool {
        let lag_max = (self.api.store.retained_block_count() / 4).clamp(1, REFRESH_BLOCK_COUNT_MAX);
        Duration::from_millis(record.age_ms) >= REFRESH_INTERVAL
            || next_block.saturating_sub(record.checkpoint.next_block) >= lag_max
    }

    /// Returns whether the filter's owner has reported blocks that this member has not applied.
    fn lacks_reported_blocks(&self, record: &FilterRecord) -> bool {
        let head = self.api.store.head_number();
        record.delivered.as_ref().is_some_and(|it| it.end.next_block > head + 1)
    }

    /// Makes this member the filter's owner, unless a newer record arrives meanwhile: with the old
    /// one, an abandoned poll would not be recognised, and would consume events.
    async fn take_over(
        &self,
        record: FilterRecord,
        request: Option<ForwardedRequestId>,
    ) -> RpcResult<()> {
        let unwind_count =
            self.records.lock().unwind_count(record.id).ok_or_else(filter_not_found_error)?;
        let api = self.api.clone();
        let adopted = record.clone();
        let (kind, progress) = self
            .api
            .workers
            .run_read_in_class(ReadCostClass::General, move |cancel| {
                LocalEthFilters::rebuild_from_record(&api, adopted, unwind_count, request, cancel)
            })
            .await?;

        let version = record.version();
        let failed_member = record.owner.member;
        let owner = self.local_process();
        let record =
            FilterRecord { owner, epoch: record.epoch + 1, sequence: 0, age_ms: 0, ..record };
        {
            // The lock keeps concurrent takeovers apart.
            let mut records = self.records.lock();
            if records.get(record.id).is_none_or(|known| known.version() != version) {
                return Ok(());
            }
            self.local.insert(&self.api, record.id, kind, progress);
            records.insert(&self.api, record.clone());
        }

        let message = FilterPeerMessage::Store(Box::new(record));
        self.broadcast(&message, Some(failed_member), PUBLISH_TIMEOUT).await;
        Ok(())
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
    /// pending transactions, and those of earlier releases, have no record.
    async fn forward_to_creator(
        &self,
        FilterCall { id, method, .. }: FilterCall,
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
            Some(ForwardedCallResponse { result: Some(result), .. }) => Ok(result),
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

    fn remove(&self, id: U128) {
        self.local.uninstall(id);
        self.records.lock().remove(id);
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
