//! Filters across members (decision 0030).
//!
//! One member owns a filter, and the others relay calls to it. The owner publishes a [`Record`]
//! with the position before its last poll, whose response may never reach the client. A member that
//! cannot reach the owner continues the filter from that record. `delivery_tracking.rs` avoids that
//! repetition for polls through the cluster address.

use super::{
    FilterMethod, Filters, Kind, Position, has_events, not_found,
    records::{Process, Record, Records},
};
use crate::{
    context::{
        abandonment::unless_abandoned,
        api::Api,
        retry::is_retry,
        retry::stamp::{RequestId, request_id},
        workers::ReadClass,
    },
    error::{RpcError, RpcResult},
    methods::module::raw_json,
};
use alloy_primitives::{B64, U128};
use futures::future::{join, join_all};
use jsonrpsee::types::ErrorObjectOwned;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{json, value::RawValue};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout};

/// The timeout for a short message, after which a member is treated as failed. A false positive
/// repeats one poll's events.
const PEER_TIMEOUT: Duration = Duration::from_millis(600);
/// How long a call waits for the other members to store a record.
const PUBLISH_TIMEOUT: Duration = Duration::from_millis(250);
/// The interval between pings of an owner that is executing a call.
const PING_INTERVAL: Duration = Duration::from_millis(50);
/// Minimum time between two publications of a filter without events.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// The interval between removals of idle filters in a cluster. The same ticks also detect stalls.
const CLUSTER_TICK: Duration = Duration::from_millis(250);
/// The interval between removals of idle filters on a standalone node.
const SINGLE_TICK: Duration = Duration::from_secs(1);
/// The shortest pause of this process that counts as a stall. A load balancer may have given up on
/// it by then.
const STALL_MIN: Duration = Duration::from_millis(1250);
/// Time after a stall in which the requests that queued up during it arrive.
const STALL_BACKLOG: Duration = Duration::from_millis(500);
/// The maximum number of owner changes that one call follows.
const ATTEMPT_COUNT_MAX: usize = 4;

/// A message about filters between members. Members of 0.3.0 and earlier refuse it.
#[derive(Serialize, Deserialize)]
enum Message {
    /// Requests the receiver's [`Process`].
    Ping,
    /// Stores a record. Returns the receiver's record if that is newer.
    Store(Record),
    /// Requests a filter's record, if there is one.
    Find(U128),
    /// Requests a page of filter records.
    List {
        from: U128,
    },
    Remove(U128),
    /// Relays a client's call to the filter's owner, which returns a [`CallOutcome`].
    Call(Call),
}

/// A client's call about one filter.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Call {
    id: U128,
    method: FilterMethod,
    /// The process that has the client's connection.
    gateway: Process,
    is_retry: bool,
    /// The id that the cluster address gave the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    request: Option<RequestId>,
}

#[derive(Serialize, Deserialize)]
enum CallOutcome<E> {
    Served(Result<Box<RawValue>, E>),
    /// This process does not have the filter.
    NotOwner(Process),
}

/// The filters of this member, and the records of all members' filters.
pub(crate) struct ClusterFilters {
    api: Arc<Api>,
    run: B64,
    local: Arc<Filters>,
    records: Mutex<Records>,
    stalls: Mutex<StallDetector>,
}

impl ClusterFilters {
    pub(crate) fn new(api: Arc<Api>) -> Self {
        let stalls = Mutex::new(StallDetector { ticked_at: Instant::now(), resumed_at: None });
        Self { api, run: B64::random(), local: Arc::default(), records: Mutex::default(), stalls }
    }

    /// Removes idle filters, and fetches each other member's records once. Never returns.
    pub(crate) async fn maintain(self: Arc<Self>) {
        let sweep = async {
            loop {
                sleep(if self.peers().is_empty() { SINGLE_TICK } else { CLUSTER_TICK }).await;
                let now = Instant::now();
                self.stalls.lock().tick(now);
                self.local.sweep(now);
                self.records.lock().sweep(now, REFRESH_INTERVAL);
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

    /// Returns the response to another member's message; `None` if the text is not one.
    pub(crate) async fn respond(&self, text: &str) -> Option<String> {
        use serde_json::to_string;
        let response = match serde_json::from_str(text).ok()? {
            Message::Ping => to_string(&self.process()),
            Message::Store(record) => {
                let id = record.id;
                to_string(&if self.store(record) { None } else { self.record(id) })
            }
            Message::Find(id) => to_string(&self.record(id)),
            Message::List { from } => {
                let page = self.records.lock().page(from);
                to_string(&page)
            }
            Message::Remove(id) => {
                self.remove(id);
                to_string(&None::<Record>)
            }
            Message::Call(call) => to_string(&match self.serve(call).await {
                Some(result) => CallOutcome::<ErrorObjectOwned>::Served(result.map_err(Into::into)),
                None => CallOutcome::NotOwner(self.process()),
            }),
        };
        response.ok()
    }

    /// Installs a filter that this member owns.
    pub(super) async fn install(self: Arc<Self>, kind: Kind) -> RpcResult<U128> {
        let criteria = match &kind {
            Kind::Logs(criteria) => Some(criteria.clone()),
            Kind::Blocks => None,
            Kind::Pending { .. } => return Ok(self.local.install(&self.api, kind)?.0),
        };
        let (id, checkpoint) = self.local.install(&self.api, kind)?;
        let owner = self.process();
        self.publish(Record {
            id,
            criteria,
            owner,
            epoch: 0,
            sequence: 0,
            checkpoint,
            delivered: None,
            age_ms: 0,
        })
        .await;
        Ok(id)
    }

    /// Executes a client's call at the filter's owner, and takes the filter over if the owner has
    /// failed.
    pub(super) async fn call(
        self: Arc<Self>,
        id: U128,
        method: FilterMethod,
    ) -> RpcResult<Box<RawValue>> {
        let local_process = self.process();
        let is_retry = is_retry();
        // The forwarder cannot track a response that a proxy in front of it has lost.
        let request = request_id().filter(|request| request.attempt > 0 || !is_retry);
        let call = Call { id, method, gateway: local_process, is_retry, request };
        for _ in 0..ATTEMPT_COUNT_MAX {
            if self.may_be_abandoned(method) {
                return raw_json(&[(); 0]);
            }
            if let Some(result) = self.serve(call).await {
                return result;
            }
            if self.record(id).is_none() {
                self.broadcast(&Message::Find(id), None, PEER_TIMEOUT).await;
            }
            let Some(Record { owner, epoch, .. }) = self.record(id) else {
                return self.call_creator(call).await;
            };
            let responder = if owner.member == local_process.member {
                Some(local_process)
            } else {
                match self.relay(owner.member, call).await {
                    Some(CallOutcome::Served(result)) => return result,
                    Some(CallOutcome::NotOwner(process)) => Some(process),
                    None => None,
                }
            };
            let failed_member = responder.is_none().then_some(owner.member);
            self.broadcast(&Message::Find(id), failed_member, PEER_TIMEOUT).await;
            let Some(record) = self.record(id).filter(|it| (it.owner, it.epoch) == (owner, epoch))
            else {
                continue;
            };
            if responder != Some(owner) {
                self.take_over(record, request).await?;
            } else if !self.local.has(id) {
                // The owner is running, and has evicted or uninstalled the filter.
                break;
            }
        }
        method.without_filter()
    }

    /// Returns whether a call is a poll that may have waited out a stall of this process. Its
    /// balancer has then retried it elsewhere, and events in this response would be lost.
    fn may_be_abandoned(&self, method: FilterMethod) -> bool {
        method == FilterMethod::Changes
            && self.stalls.lock().has_backlog(Instant::now())
            && !self.peers().is_empty()
    }

    /// Executes a call here; `None` unless this member owns the filter.
    async fn serve(&self, call: Call) -> Option<RpcResult<Box<RawValue>>> {
        let Call { id, method, gateway, request, .. } = call;
        let last_gateway = self.local.last_gateway(id)?;
        if method == FilterMethod::Uninstall {
            self.remove(id);
            self.broadcast(&Message::Remove(id), None, PUBLISH_TIMEOUT).await;
            return Some(raw_json(&true));
        }
        let is_poll = method == FilterMethod::Changes;
        let may_be_lost = match last_gateway
            .filter(|last| ![gateway, self.process()].contains(last))
        {
            Some(last) if is_poll && !call.is_retry => self.ping(last.member).await != Some(last),
            _ => call.is_retry,
        };
        let api = self.api.clone();
        let local = self.local.clone();
        let read = self.api.workers.read_as(ReadClass::General, move |cancel| {
            if is_poll {
                local.changes(&api, id, gateway, request, may_be_lost, cancel)
            } else {
                local.logs(&api, id, cancel)
            }
        });
        // A poll advances its filter, so it is never cancelled.
        let result =
            if is_poll { read.await } else { unless_abandoned(&self.api.workers, read).await };
        let result = match result {
            Ok((response, position)) => {
                let has_events = last_gateway.is_some() || (is_poll && has_events(&response));
                self.refresh(id, position, has_events).await;
                Ok(response)
            }
            Err(error) => Err(error),
        };
        // The publication may have revealed a newer owner.
        self.local.has(id).then_some(result)
    }

    /// Publishes a filter's checkpoint if one of its last two polls had events, or if its record is
    /// old.
    async fn refresh(&self, id: U128, position: Position, has_events: bool) {
        let Position { sequence, checkpoint, delivered } = position;
        if let Some(record) = self.record(id).filter(|record| record.owner == self.process())
            && (has_events || Duration::from_millis(record.age_ms) >= REFRESH_INTERVAL)
        {
            self.publish(Record { sequence, checkpoint, delivered, age_ms: 0, ..record }).await;
        }
    }

    async fn take_over(&self, record: Record, request: Option<RequestId>) -> RpcResult<()> {
        // The owner may have reported blocks that this member has not applied yet. Without a
        // leader, they are reported again.
        let head = self.api.store.head_number();
        if record.delivered.as_ref().is_some_and(|it| it.end.next_block > head + 1) {
            let _no_leader = self.api.backend.read_barrier().await;
        }
        let unwind_count = self.records.lock().unwind_count(record.id).ok_or_else(not_found)?;
        let api = self.api.clone();
        let local = self.local.clone();
        let adopted = record.clone();
        self.api
            .workers
            .read_as(ReadClass::General, move |cancel| {
                local.adopt(&api, adopted, unwind_count, request, cancel)
            })
            .await?;
        let id = record.id;
        let failed_member = record.owner.member;
        let owner = self.process();
        let record = Record { owner, epoch: record.epoch + 1, sequence: 0, age_ms: 0, ..record };
        if self.store(record.clone()) {
            self.broadcast(&Message::Store(record), Some(failed_member), PUBLISH_TIMEOUT).await;
        } else if self.record(id).is_none_or(|newer| newer.owner != owner) {
            self.local.uninstall(id);
        }
        Ok(())
    }

    /// Sends a call to the owner; `None` if it is dead or hangs. A call may take long, so pings
    /// detect the hang.
    async fn relay(&self, owner: u64, call: Call) -> Option<CallOutcome<RpcError>> {
        let hangs = async {
            sleep(PING_INTERVAL).await;
            while self.ping(owner).await.is_some() {
                sleep(PING_INTERVAL).await;
            }
        };
        let message = Message::Call(call);
        tokio::select! {
            biased;
            outcome = self.ask(owner, &message) => outcome,
            () = hangs => None,
        }
    }

    /// Sends a call to the member that the id names. Filters of pending transactions, and those of
    /// earlier releases, have no record.
    async fn call_creator(&self, Call { id, method, .. }: Call) -> RpcResult<Box<RawValue>> {
        #[derive(Deserialize)]
        struct Response {
            result: Option<Box<RawValue>>,
            error: Option<RpcError>,
        }
        let member = (id & U128::from(u16::MAX)).to::<u64>();
        if !self.peers().contains(&member) {
            return method.without_filter();
        }
        let request = json!({ "jsonrpc": "2.0", "id": 1, "method": method.name(), "params": [id] });
        match self.ask(member, &request).await {
            Some(Response { result: Some(result), .. }) => Ok(result),
            Some(Response { error: Some(error), .. }) => Err(error),
            _ => method.without_filter(),
        }
    }

    async fn publish(&self, record: Record) {
        self.store(record.clone());
        self.broadcast(&Message::Store(record), None, PUBLISH_TIMEOUT).await;
    }

    /// Sends a message to the other members, and stores the records that they return within
    /// `time_limit`.
    async fn broadcast(&self, message: &Message, except: Option<u64>, time_limit: Duration) {
        let mut responses = Vec::new();
        for peer in self.peers() {
            if Some(peer) != except {
                responses.push(timeout(time_limit, self.ask::<Option<Record>>(peer, message)));
            }
        }
        for response in join_all(responses).await {
            if let Ok(Some(Some(record))) = response {
                self.store(record);
            }
        }
    }

    async fn fetch_records(&self, peer: u64) -> Option<()> {
        let mut next = Some(U128::ZERO);
        while let Some(from) = next {
            let page: Vec<Record> =
                timeout(PEER_TIMEOUT, self.ask(peer, &Message::List { from })).await.ok()??;
            next = page.last().and_then(|record| record.id.checked_add(U128::ONE));
            for record in page {
                self.store(record);
            }
        }
        Some(())
    }

    async fn ping(&self, member: u64) -> Option<Process> {
        timeout(PEER_TIMEOUT, self.ask(member, &Message::Ping)).await.ok()?
    }

    async fn ask<T: DeserializeOwned>(
        &self,
        member: u64,
        message: &(impl Serialize + Sync),
    ) -> Option<T> {
        let request = serde_json::to_string(message).ok()?;
        serde_json::from_str(&self.api.backend.forward(member, request).await?).ok()
    }

    /// Stores a record, and returns whether it is the newest. This member gives up a filter that
    /// has another owner.
    fn store(&self, record: Record) -> bool {
        let id = record.id;
        let owner = record.owner;
        let local_process = self.process();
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

    fn record(&self, id: U128) -> Option<Record> {
        self.records.lock().get(id)
    }

    fn process(&self) -> Process {
        Process { member: self.api.cluster.borrow().node_id, run: self.run }
    }

    fn peers(&self) -> BTreeSet<u64> {
        let cluster = self.api.cluster.borrow();
        cluster.members.iter().map(|member| member.id).filter(|id| *id != cluster.node_id).collect()
    }
}

/// Detects that this process was paused, from the gaps between regular ticks.
struct StallDetector {
    ticked_at: Instant,
    resumed_at: Option<Instant>,
}

impl StallDetector {
    fn tick(&mut self, now: Instant) {
        if now - self.ticked_at >= STALL_MIN {
            self.resumed_at = Some(now);
        }
        self.ticked_at = now;
    }

    /// Returns whether a request that is handled now may have arrived during a stall.
    fn has_backlog(&self, now: Instant) -> bool {
        now - self.ticked_at >= STALL_MIN
            || self.resumed_at.is_some_and(|at| now - at < STALL_BACKLOG)
    }
}
