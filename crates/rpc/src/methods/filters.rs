//! Filters that clients poll. They live on one member and are dropped when they are not polled; a filter's id names its
//! member, so that the others find it.

mod arrivals;

use crate::{
    context::{api::Api, convert, members::ask_member, workers::CancelToken},
    error::{RpcError, RpcResult},
    methods::{
        args::Args,
        eth::logs::LogFilter,
        registry::{Registry, raw_json},
    },
};
use alloy_primitives::{B128, B256, U128};
use alloy_rpc_types_eth::{FilterBlockOption, Log};
use arrivals::Arrivals;
use blockraft_primitives::{
    Transaction,
    limits::{
        ENGINE_REORG_BLOCK_COUNT_MAX, RPC_FILTER_COUNT_MAX, RPC_FILTER_IDLE_MS, RPC_LOGS_COUNT_MAX,
        RPC_RESPONSE_BYTES_MAX,
    },
};
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::value::RawValue;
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
/// JSON of the pending transactions of one poll. Half an answer leaves room for the other calls of a batch.
const POLL_BYTES_MAX: usize = RPC_RESPONSE_BYTES_MAX as usize / 2;

pub(crate) fn register(registry: &mut Registry) {
    registry.quick("eth_newFilter", 1, |api, args| {
        api.install(Kind::Logs(Box::new(LogFilter::required(args, 0)?)))
    });
    registry.quick("eth_newBlockFilter", 0, |api, _| api.install(Kind::Blocks));
    registry.quick("eth_newPendingTransactionFilter", 1, |api, args| {
        let full = args.optional(0)?.unwrap_or(false);
        api.install(Kind::Pending { position: 0, full })
    });
    registry.wait("eth_uninstallFilter", 1, |api, args| {
        route_to_owner(api, args, "eth_uninstallFilter", |api, id, _| {
            raw_json(&api.filters.installed.lock().remove(&id).is_some())
        })
    });
    registry.wait("eth_getFilterChanges", 1, |api, args| {
        route_to_owner(api, args, "eth_getFilterChanges", |api, id, cancel| {
            raw_json(&changes(api, id, cancel)?)
        })
    });
    registry.wait("eth_getFilterLogs", 1, |api, args| {
        route_to_owner(api, args, "eth_getFilterLogs", |api, id, cancel| {
            let filter = api.filter(id)?;
            let filter = filter.lock();
            let Kind::Logs(wanted) = &filter.kind else { return Err(not_found()) };
            raw_json(&api.logs(wanted, cancel)?)
        })
    });
}

/// Sweeps the filters regularly, for as long as it is polled.
pub(crate) async fn keep_swept(api: Arc<Api>) {
    loop {
        sleep(SWEEP_INTERVAL).await;
        api.filters.sweep(Instant::now());
    }
}

/// Answers a call about a filter, or has the member answer it that has the filter.
async fn route_to_owner(
    api: Arc<Api>,
    args: Args,
    method: &'static str,
    answer: fn(&Api, U128, &CancelToken) -> RpcResult<Box<RawValue>>,
) -> RpcResult<Box<RawValue>> {
    let id: U128 = args.required(0)?;
    let member = (id & U128::from(u16::MAX)).to::<u64>();
    let is_other = member != own_bits(&api);
    if is_other && api.cluster.borrow().members.iter().any(|other| other.id == member) {
        return ask_member(&api, member, method, &[id]).await.unwrap_or_else(|| Err(not_found()));
    }
    let reader = api.clone();
    api.workers.long_read(move |cancel| answer(&reader, id, cancel)).await
}

/// This member's number, as far as ids have it.
fn own_bits(api: &Api) -> u64 {
    api.cluster.borrow().node_id & u64::from(u16::MAX)
}

/// The filters of this member. Locks are taken in this order: `installed`, a filter, `arrivals`.
#[derive(Debug, Default)]
pub(crate) struct Filters {
    /// By id: a quantity, as in geth.
    installed: Mutex<BTreeMap<U128, Arc<Mutex<InstalledFilter>>>>,
    arrivals: Mutex<Arrivals>,
}

impl Filters {
    /// Removes idle filters, and the pending transactions that no filter has left to report.
    fn sweep(&self, now: Instant) {
        let idle = Duration::from_millis(RPC_FILTER_IDLE_MS);
        let mut positions = Vec::new();
        let mut installed = self.installed.lock();
        installed.retain(|_, filter| {
            // One that is locked is being polled, and may be at any position.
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
        /// Of the next transaction to report, in [`Arrivals`].
        position: u64,
        full: bool,
    },
}

/// The changes since a filter's last poll.
#[derive(Serialize)]
#[serde(untagged)]
enum Changes {
    Logs(Vec<Log>),
    Hashes(Vec<B256>),
    /// Hashes or whole transactions.
    Pending(Vec<Box<RawValue>>),
}

impl Api {
    fn install(&self, mut kind: Kind) -> RpcResult<U128> {
        let unwind_count = self.store.unwind_count();
        let mut progress = Progress { unwind_count, ..Progress::default() };
        if !matches!(kind, Kind::Pending { .. }) {
            // The chain so far counts as reported, so that blocks which replace its last ones are noticed.
            progress.report(self, 0..=self.store.head_number(), &[])?;
        }
        let mut filters = self.filters.installed.lock();
        // Under that lock: a sweep before the filter is inserted would drop its transactions.
        if let Kind::Pending { position, .. } = &mut kind {
            *position = self.filters.arrivals.lock().subscribe(&self.pending);
        }
        let installed = InstalledFilter { kind, progress, used_at: Instant::now() };
        // Scripts forget theirs: the one that nothing has polled for longest gives way.
        if filters.len() >= RPC_FILTER_COUNT_MAX {
            let used =
                filters.iter().filter_map(|(id, filter)| Some((filter.try_lock()?.used_at, *id)));
            if let Some((_, id)) = used.min() {
                filters.remove(&id);
            }
        }
        let random = U128::from_be_bytes(B128::random().0);
        let id = (random << MEMBER_BITS) | U128::from(own_bits(self));
        filters.insert(id, Arc::new(Mutex::new(installed)));
        Ok(id)
    }

    fn filter(&self, id: U128) -> RpcResult<Arc<Mutex<InstalledFilter>>> {
        let filter = self.filters.installed.lock().get(&id).cloned().ok_or_else(not_found)?;
        filter.lock().used_at = Instant::now();
        Ok(filter)
    }
}

fn changes(api: &Api, id: U128, cancel: &CancelToken) -> RpcResult<Changes> {
    let filter = api.filter(id)?;
    let mut filter = filter.lock();
    let InstalledFilter { kind, progress, .. } = &mut *filter;
    match kind {
        Kind::Logs(wanted) => progress.logs(api, wanted, cancel).map(Changes::Logs),
        Kind::Blocks => progress.blocks(api).map(Changes::Hashes),
        Kind::Pending { position, full } => {
            let unread = api.filters.arrivals.lock().unread(position);
            let answer = pending_that_fit(&unread, *full)?;
            *position += answer.len() as u64;
            Ok(Changes::Pending(answer))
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

/// How far a client has been told of the chain.
#[derive(Debug, Default)]
struct Progress {
    next_block: u64,
    /// The store's count of unwinds at the last poll.
    unwind_count: usize,
    /// The last blocks that were reported, on a chain that may go back.
    reported: VecDeque<ReportedBlock>,
    /// Logs of blocks that were taken back, the last one first. They stay until a poll succeeds.
    removed: Vec<Log>,
}

#[derive(Debug)]
struct ReportedBlock {
    number: u64,
    hash: B256,
    logs: Vec<Log>,
}

impl Progress {
    /// New logs, as many as fit into an answer: the next poll goes on behind them. Before them the logs of blocks that were
    /// taken back, as removed.
    fn logs(&mut self, api: &Api, wanted: &LogFilter, cancel: &CancelToken) -> RpcResult<Vec<Log>> {
        self.take_back(api)?;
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
        self.take_back(api)?;
        let head = api.store.head_number();
        self.check_history(api, head)?;
        let new = self.next_block..=head.min(self.next_block + RPC_LOGS_COUNT_MAX as u64);
        let hash = |number| api.store.header(number)?.map(|h| h.hash()).ok_or_else(not_found);
        let hashes = new.clone().map(hash).collect::<RpcResult<_>>()?;
        self.report(api, new, &[])?;
        Ok(hashes)
    }

    /// Goes back to where the chain is still the one that was reported. The logs above it become removed ones.
    fn take_back(&mut self, api: &Api) -> RpcResult<()> {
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
            self.reported.push_back(ReportedBlock { number, hash: header.hash(), logs: of_block });
        }
        let surplus = self.reported.len().saturating_sub(ENGINE_REORG_BLOCK_COUNT_MAX as usize);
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
