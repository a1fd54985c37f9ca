//! Filters that clients poll. They live on one member and are dropped when they are not polled; a filter's id names its
//! member, so that the others find it.

mod arrivals;

use crate::{
    context::{api::Api, convert, workers::CancelToken},
    error::{RpcError, RpcResult},
    methods::{
        eth::logs::LogFilter,
        module::{Module, Run, raw_json},
    },
};
use alloy_primitives::{B128, B256, U128};
use alloy_rpc_types_eth::{FilterBlockOption, Log};
use arrivals::Arrivals;
use blockraft_primitives::{
    Transaction,
    limits::{
        ENGINE_REORG_BLOCK_COUNT_MAX, RPC_FILTER_COUNT_MAX, RPC_FILTER_IDLE_MS,
        RPC_FILTER_REPORTED_BYTES_MAX, RPC_LOGS_COUNT_MAX, RPC_RESPONSE_BYTES_MAX,
    },
    log_memory_bytes,
};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{json, value::RawValue};
use std::{
    collections::{BTreeMap, VecDeque},
    mem::take,
    ops::RangeInclusive,
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// Bits of an id that name the member.
const MEMBER_BITS: usize = 16;
/// Time between two sweeps of the filters.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// JSON of the pending transactions of one poll. Half a response leaves room for the other calls of a batch.
const POLL_BYTES_MAX: usize = RPC_RESPONSE_BYTES_MAX as usize / 2;

/// Methods that a member forwards to the one that has the filter.
pub(crate) const FORWARDED_METHODS: [&str; 3] =
    ["eth_getFilterChanges", "eth_getFilterLogs", "eth_uninstallFilter"];

/// A method about one filter of this member.
type FilterMethod = fn(&Filters, &Api, U128, &CancelToken) -> RpcResult<Box<RawValue>>;

pub(crate) fn register(module: &mut Module, filters: &Arc<Filters>) {
    let [logs, blocks, pending] = [(); 3].map(|()| filters.clone());
    module.add(Run::Inline, "eth_newFilter", move |api, (filter,): (LogFilter,)| {
        logs.install(api, Kind::Logs(Box::new(filter.checked()?)))
    });
    module.add(Run::Inline, "eth_newBlockFilter", move |api, ()| blocks.install(api, Kind::Blocks));
    module.add(
        Run::Inline,
        "eth_newPendingTransactionFilter",
        move |api, (full,): (Option<bool>,)| {
            pending.install(api, Kind::Pending { position: 0, full: full.unwrap_or(false) })
        },
    );
    let methods: [FilterMethod; 3] = [Filters::changes, Filters::logs, Filters::uninstall];
    for (name, method) in FORWARDED_METHODS.into_iter().zip(methods) {
        let filters = filters.clone();
        module.add_async(name, move |api, (id,): (U128,)| {
            route_to_owner(api, filters.clone(), id, name, method)
        });
    }
}

/// Runs a method on the member that has the filter.
async fn route_to_owner(
    api: Arc<Api>,
    filters: Arc<Filters>,
    id: U128,
    name: &'static str,
    method: FilterMethod,
) -> RpcResult<Box<RawValue>> {
    let member = (id & U128::from(u16::MAX)).to::<u64>();
    let is_other = member != own_bits(&api);
    if is_other && api.cluster.borrow().members.iter().any(|other| other.id == member) {
        let request = json!({ "jsonrpc": "2.0", "id": 1, "method": name, "params": [id] });
        let response = api.backend.forward(member, request.to_string()).await;
        return match response.and_then(|response| serde_json::from_str(&response).ok()) {
            Some(ForwardedResponse { result: Some(result), .. }) => Ok(result),
            Some(ForwardedResponse { error: Some(error), .. }) => Err(error),
            _ => Err(not_found()),
        };
    }
    let reader = api.clone();
    api.workers.long_read(move |cancel| method(&filters, &reader, id, cancel)).await
}

#[derive(Deserialize)]
struct ForwardedResponse {
    result: Option<Box<RawValue>>,
    error: Option<RpcError>,
}

/// Returns the low 16 bits of this member's node id, which filter ids include.
fn own_bits(api: &Api) -> u64 {
    api.cluster.borrow().node_id & u64::from(u16::MAX)
}

/// The filters of this member. Locks are taken in this order: `installed`, a filter, `arrivals`.
#[derive(Debug, Default)]
pub(crate) struct Filters {
    /// The installed filters by id. As in geth, an id is a quantity.
    installed: Mutex<BTreeMap<U128, Arc<Mutex<InstalledFilter>>>>,
    arrivals: Mutex<Arrivals>,
}

impl Filters {
    /// Sweeps the filters regularly, for as long as it is polled.
    pub(crate) async fn keep_swept(self: Arc<Self>) {
        loop {
            sleep(SWEEP_INTERVAL).await;
            self.sweep(Instant::now());
        }
    }

    /// Removes idle filters, and the pending transactions that no filter has left to report.
    fn sweep(&self, now: Instant) {
        let idle = Duration::from_millis(RPC_FILTER_IDLE_MS);
        let mut positions = Vec::new();
        let mut installed = self.installed.lock();
        installed.retain(|_, filter| {
            // A locked filter is being polled, and may be at any position.
            let Some(filter) = filter.try_lock() else {
                positions.push(0);
                return true;
            };
            let is_used = now.duration_since(filter.used_at) < idle;
            if is_used && let Kind::Pending { position, .. } = filter.kind {
                positions.push(position);
            }
            is_used
        });
        self.arrivals.lock().trim(positions.into_iter().min());
    }
}

#[derive(Debug)]
struct InstalledFilter {
    kind: Kind,
    progress: Progress,
    used_at: Instant,
}

#[derive(Debug)]
enum Kind {
    Logs(Box<LogFilter>),
    Blocks,
    Pending {
        /// The position of the next transaction to report, in [`Arrivals`].
        position: u64,
        full: bool,
    },
}

impl Filters {
    fn install(&self, api: &Api, mut kind: Kind) -> RpcResult<U128> {
        let unwind_count = api.store.unwind_count();
        let mut progress = Progress { unwind_count, ..Progress::default() };
        if !matches!(kind, Kind::Pending { .. }) {
            // The chain so far counts as reported, so that blocks which replace its last ones are noticed.
            let next = kind.first_block(api).unwrap_or(u64::MAX).min(api.store.head_number() + 1);
            if let Some(last) = next.checked_sub(1) {
                progress.report(api, 0..=last, &[])?;
            }
        }
        let mut filters = self.installed.lock();
        // Under that lock: a sweep before the filter is inserted would drop its transactions.
        if let Kind::Pending { position, .. } = &mut kind {
            *position = self.arrivals.lock().subscribe(&api.pending);
        }
        let installed = InstalledFilter { kind, progress, used_at: Instant::now() };
        // Scripts forget their filters, so the least recently polled one is evicted.
        if filters.len() >= RPC_FILTER_COUNT_MAX {
            let used =
                filters.iter().filter_map(|(id, filter)| Some((filter.try_lock()?.used_at, *id)));
            if let Some((_, id)) = used.min() {
                filters.remove(&id);
            }
        }
        let random = U128::from_be_bytes(B128::random().0);
        let id = (random << MEMBER_BITS) | U128::from(own_bits(api));
        filters.insert(id, Arc::new(Mutex::new(installed)));
        Ok(id)
    }

    fn filter(&self, id: U128) -> RpcResult<Arc<Mutex<InstalledFilter>>> {
        let filter = self.installed.lock().get(&id).cloned().ok_or_else(not_found)?;
        filter.lock().used_at = Instant::now();
        Ok(filter)
    }

    fn uninstall(&self, _: &Api, id: U128, _: &CancelToken) -> RpcResult<Box<RawValue>> {
        raw_json(&self.installed.lock().remove(&id).is_some())
    }

    /// Returns all logs that match a filter.
    fn logs(&self, api: &Api, id: U128, cancel: &CancelToken) -> RpcResult<Box<RawValue>> {
        let filter = self.filter(id)?;
        let filter = filter.lock();
        let Kind::Logs(wanted) = &filter.kind else { return Err(not_found()) };
        raw_json(&api.logs(wanted, cancel)?)
    }

    /// Returns the changes since a filter's last poll.
    fn changes(&self, api: &Api, id: U128, cancel: &CancelToken) -> RpcResult<Box<RawValue>> {
        let filter = self.filter(id)?;
        let mut filter = filter.lock();
        let InstalledFilter { kind, progress, .. } = &mut *filter;
        match kind {
            Kind::Logs(wanted) => raw_json(&progress.logs(api, wanted, cancel)?),
            Kind::Blocks => raw_json(&progress.blocks(api)?),
            Kind::Pending { position, full } => {
                let unread = self.arrivals.lock().unread(position);
                let transactions = pending_that_fit(&unread, *full)?;
                *position += transactions.len() as u64;
                raw_json(&transactions)
            }
        }
    }
}

/// The first transactions or their hashes, as many as fit into a poll and at least one.
fn pending_that_fit(unread: &[Transaction], full: bool) -> RpcResult<Vec<Box<RawValue>>> {
    let (mut answer, mut bytes) = (Vec::new(), 0);
    for tx in unread {
        let json = match full {
            true => raw_json(&convert::pending_transaction(tx))?,
            false => raw_json(tx.tx_hash())?,
        };
        bytes += json.get().len() + 1;
        if bytes > POLL_BYTES_MAX && !answer.is_empty() {
            break;
        }
        answer.push(json);
    }
    Ok(answer)
}

/// The blocks that a filter has reported.
#[derive(Debug, Default)]
struct Progress {
    next_block: u64,
    /// The store's count of unwinds at the last poll.
    unwind_count: usize,
    /// The last blocks that were reported, on a chain that may go back.
    reported: VecDeque<ReportedBlock>,
    /// Logs of blocks that were unwound, newest first. They stay until a poll succeeds.
    removed: Vec<Log>,
}

#[derive(Debug)]
struct ReportedBlock {
    number: u64,
    hash: B256,
    logs: Vec<Log>,
    /// The memory of `logs`.
    bytes: usize,
}

impl Kind {
    /// Returns the block whose logs the first poll begins with, if the rules allow an earlier one.
    fn first_block(&self, api: &Api) -> Option<u64> {
        let Self::Logs(wanted) = self else { return None };
        let from = wanted.blocks().get_from_block()?.as_number()?;
        api.rules.first_poll_has_past_logs.then(|| from.max(api.store.genesis().header.number))
    }
}

impl Progress {
    /// Returns as many new logs as fit into a response, and the next poll continues after them. Logs of unwound blocks come first,
    /// marked as removed.
    fn logs(&mut self, api: &Api, wanted: &LogFilter, cancel: &CancelToken) -> RpcResult<Vec<Log>> {
        self.rewind(api)?;
        let head = api.store.head_number();
        self.check_history(api, head)?;
        let FilterBlockOption::Range { from_block, to_block } = wanted.blocks() else {
            return Ok(take(&mut self.removed));
        };
        let number =
            |tag: Option<alloy_eips::BlockNumberOrTag>| tag.and_then(|tag| tag.as_number());
        let first = number(from_block).map_or(self.next_block, |from| from.max(self.next_block));
        let last = number(to_block).map_or(head, |to| to.min(head));
        if first > last {
            return Ok(take(&mut self.removed));
        }
        let (new, last) = api.logs_that_fit(wanted, first..=last, cancel)?;
        self.report(api, first..=last, &new)?;
        Ok(take(&mut self.removed).into_iter().chain(new).collect())
    }

    /// Hashes of new blocks, also of those that replaced others.
    fn blocks(&mut self, api: &Api) -> RpcResult<Vec<B256>> {
        self.rewind(api)?;
        let head = api.store.head_number();
        self.check_history(api, head)?;
        let new = self.next_block..=head.min(self.next_block + RPC_LOGS_COUNT_MAX as u64);
        let hash = |number| api.store.header(number)?.map(|h| h.hash()).ok_or_else(not_found);
        let hashes = new.clone().map(hash).collect::<RpcResult<_>>()?;
        self.report(api, new, &[])?;
        Ok(hashes)
    }

    /// Rewinds the filter to the last reported block that is still in the chain. Logs reported above it are marked as removed.
    fn rewind(&mut self, api: &Api) -> RpcResult<()> {
        let store = &api.store;
        let (count, unwound_to) =
            store.read_stable(|| (store.unwind_count(), store.unwound_since(self.unwind_count)));
        let first_replaced = unwound_to.map_or(u64::MAX, |to| to + 1);
        while let Some(last) = self.reported.back() {
            // A snapshot replaces blocks without an unwind.
            let is_same = store.header(last.number)?.is_some_and(|now| now.hash() == last.hash);
            if is_same && last.number < first_replaced {
                break;
            }
            self.next_block = last.number;
            let logs = self.reported.pop_back().map(|block| block.logs).unwrap_or_default();
            self.removed.extend(logs.into_iter().rev().map(|log| Log { removed: true, ..log }));
        }
        self.next_block = self.next_block.min(first_replaced).min(store.head_number() + 1);
        self.unwind_count = count;
        Ok(())
    }

    /// Fails where blocks that were not reported can no longer be read.
    fn check_history(&self, api: &Api, head: u64) -> RpcResult<()> {
        match self.next_block <= head && api.store.header(self.next_block)?.is_none() {
            true => Err(not_found()),
            false => Ok(()),
        }
    }

    /// Notes that blocks were reported with these logs.
    fn report(&mut self, api: &Api, blocks: RangeInclusive<u64>, logs: &[Log]) -> RpcResult<()> {
        let (first, last) = blocks.into_inner();
        if first > last {
            return Ok(());
        }
        self.next_block = last + 1;
        if !api.may_go_back() {
            return Ok(());
        }
        let mut logs = logs.iter().cloned().peekable();
        for number in first.max(last.saturating_sub(ENGINE_REORG_BLOCK_COUNT_MAX))..=last {
            let Some(header) = api.store.header(number)? else { continue };
            let mut of_block = Vec::new();
            while let Some(log) = logs.next_if(|log| log.block_number <= Some(number)) {
                of_block.extend(Some(log).filter(|log| log.block_number == Some(number)));
            }
            let bytes = of_block.iter().map(|log| size_of::<Log>() + log_memory_bytes(&log.inner));
            let (hash, bytes) = (header.hash(), bytes.sum());
            self.reported.push_back(ReportedBlock { number, hash, logs: of_block, bytes });
        }
        let mut bytes = 0;
        let fitting = self.reported.iter().rev().take_while(|block| {
            bytes += block.bytes;
            bytes <= RPC_FILTER_REPORTED_BYTES_MAX
        });
        let kept = fitting.count().clamp(1, ENGINE_REORG_BLOCK_COUNT_MAX as usize);
        let surplus = self.reported.len().saturating_sub(kept);
        self.reported.drain(..surplus);
        Ok(())
    }
}

fn not_found() -> RpcError {
    RpcError::server("filter not found")
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::broadcast;

    #[test]
    fn a_sweep_removes_an_idle_filter_and_stops_listening_for_it() {
        let (filters, pending) = (Filters::default(), broadcast::Sender::new(1));
        let kind =
            Kind::Pending { position: filters.arrivals.lock().subscribe(&pending), full: false };
        let used_at = Instant::now();
        let filter = InstalledFilter { kind, progress: Progress::default(), used_at };
        filters.installed.lock().insert(U128::ZERO, Arc::new(Mutex::new(filter)));
        for (idle_ms, count) in [(RPC_FILTER_IDLE_MS - 1, 1), (RPC_FILTER_IDLE_MS, 0)] {
            filters.sweep(used_at + Duration::from_millis(idle_ms));
            assert_eq!((filters.installed.lock().len(), pending.receiver_count()), (count, count));
        }
    }
}
