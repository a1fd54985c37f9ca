//! Filters that clients poll. This file has the filters that one member owns, which are dropped
//! when they are not polled; `failover.rs` serves them at every member, and continues them when
//! their owner fails.

mod arrivals;
mod checkpoint;
mod cluster;
mod deliveries;
mod progress;
mod records;

pub(crate) use cluster::ClusterFilters;

use crate::{
    context::{api::Api, convert, retry::stamp::RequestId, workers::CancelToken},
    error::{RpcError, RpcResult},
    methods::{
        declaration::{
            BlockParam, Declaration, ForkRoute, LOCAL_READ, RangeRoute, ResponseLimit, read_of,
        },
        eth::logs::LogFilter,
        module::{Module, raw_json},
    },
};
use alloy_primitives::{B128, U128};
use arrivals::Arrivals;
use blockraft_primitives::{
    Transaction,
    limits::{RPC_FILTER_COUNT_MAX, RPC_FILTER_IDLE_MS, RPC_RESPONSE_BYTES_MAX},
};
use checkpoint::Checkpoint;
use deliveries::DeliveryRecord;
use parking_lot::Mutex;
use progress::Progress;
use records::{Process, Record};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::Instant;

/// The number of low bits of a filter id that identify the member that created it.
const MEMBER_BITS: usize = 16;
/// The maximum JSON size of the pending transactions in one poll. Half a response leaves room for
/// the other calls of a batch.
const POLL_BYTES_MAX: usize = RPC_RESPONSE_BYTES_MAX as usize / 2;

/// Methods that a member forwards to the one that has the filter.
pub(crate) const FORWARDED_METHODS: [&str; 3] =
    ["eth_getFilterChanges", "eth_getFilterLogs", "eth_uninstallFilter"];

/// An RPC method that operates on an installed filter. The variants are in the order of
/// [`FORWARDED_METHODS`].
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum FilterMethod {
    Changes,
    Logs,
    Uninstall,
}

impl FilterMethod {
    fn name(self) -> &'static str {
        FORWARDED_METHODS[self as usize]
    }

    /// Returns the response for an unknown filter.
    fn without_filter(self) -> RpcResult<Box<RawValue>> {
        if self == Self::Uninstall { raw_json(&false) } else { Err(not_found()) }
    }
}

pub(crate) fn register(module: &mut Module) {
    type SharedFilters = Arc<ClusterFilters>;
    let new_filter = read_of(BlockParam::Range(0), ForkRoute::Range(RangeRoute::NewFilter));
    module.add_async_with(
        "eth_newFilter",
        new_filter,
        |_, filters: SharedFilters, (filter,): (LogFilter,)| async move {
            filters.install(Kind::Logs(Arc::new(filter.checked()?))).await
        },
    );
    module.add_async_with("eth_newBlockFilter", LOCAL_READ, |_, filters: SharedFilters, ()| {
        filters.install(Kind::Blocks)
    });
    module.add_async_with(
        "eth_newPendingTransactionFilter",
        LOCAL_READ,
        |_, filters: SharedFilters, (full,): (Option<bool>,)| {
            filters.install(Kind::Pending { position: 0, full: full.unwrap_or(false) })
        },
    );
    for (method, fork, response) in [
        (
            FilterMethod::Changes,
            ForkRoute::Range(RangeRoute::FilterChanges),
            ResponseLimit::WholeBlock,
        ),
        (FilterMethod::Logs, ForkRoute::Range(RangeRoute::FilterLogs), ResponseLimit::WholeBlock),
        (FilterMethod::Uninstall, ForkRoute::Local, ResponseLimit::Standard),
    ] {
        let declaration = Declaration { fork, response, ..LOCAL_READ };
        module.add_async_with(
            method.name(),
            declaration,
            move |_, filters: SharedFilters, (id,): (U128,)| filters.call(id, method),
        );
    }
}

/// Returns the low 16 bits of this member's node id, which filter ids include.
fn own_bits(api: &Api) -> u64 {
    api.cluster.borrow().node_id & u64::from(u16::MAX)
}

/// The filters of this member. Locks are taken in this order: `installed`, a filter,
/// `pending_queue`.
#[derive(Debug, Default)]
struct Filters {
    /// The installed filters by id. As in geth, an id is a quantity.
    installed: Mutex<BTreeMap<U128, Slot>>,
    arrivals: Mutex<Arrivals>,
}

#[derive(Debug)]
struct Slot {
    /// The filter, which stays locked for the whole of a poll.
    filter: Arc<Mutex<InstalledFilter>>,
    /// The process that relayed the last response to the client, if that response had events.
    last_gateway: Option<Process>,
}

impl Filters {
    /// Removes idle filters, and the pending transactions that no filter has left to report.
    fn sweep(&self, now: Instant) {
        let idle = Duration::from_millis(RPC_FILTER_IDLE_MS);
        let mut positions = Vec::new();
        let mut installed = self.installed.lock();
        installed.retain(|_, Slot { filter, .. }| {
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
    /// The number of [`Position`]s that were taken of this filter.
    sequence: u64,
}

/// The state of a filter after a call, for its record.
struct Position {
    sequence: u64,
    checkpoint: Checkpoint,
    delivered: Option<DeliveryRecord>,
}

impl InstalledFilter {
    fn position(&mut self, api: &Api) -> Position {
        self.sequence += 1;
        let checkpoint = self.progress.checkpoint(api);
        Position {
            sequence: self.sequence,
            checkpoint,
            delivered: self.progress.delivery_record(api),
        }
    }
}

#[derive(Debug)]
enum Kind {
    Logs(Arc<LogFilter>),
    Blocks,
    Pending {
        /// The position of the next transaction to report, in [`Arrivals`].
        position: u64,
        full: bool,
    },
}

impl Filters {
    fn install(&self, api: &Api, kind: Kind) -> RpcResult<(U128, Checkpoint)> {
        let progress = match kind {
            Kind::Pending { .. } => Progress::default(),
            _ => Progress::new(api, kind.first_block(api).unwrap_or(u64::MAX))?,
        };
        let random = U128::from_be_bytes(B128::random().0);
        let id = (random << MEMBER_BITS) | U128::from(own_bits(api));
        let checkpoint = progress.checkpoint(api);
        self.insert(api, id, kind, progress);
        Ok((id, checkpoint))
    }

    /// Installs the filter of a failed owner. It continues after the last response if the forwarder
    /// of `request` has tracked that.
    fn adopt(
        &self,
        api: &Api,
        record: Record,
        unwind_count: usize,
        request: Option<RequestId>,
        cancel: &CancelToken,
    ) -> RpcResult<()> {
        let Record { id, criteria, checkpoint, delivered, .. } = record;
        let log_filter = criteria.as_deref();
        let progress = if let (Some(delivered), Some(request)) = (delivered, request)
            && delivered.deliveries.are_tracked_by(request)
            && let Some(progress) =
                Progress::resume_after(api, delivered, unwind_count, log_filter, cancel)?
        {
            progress
        } else {
            Progress::resume(api, checkpoint, unwind_count, log_filter, cancel)?
        };
        self.insert(api, id, criteria.map_or(Kind::Blocks, Kind::Logs), progress);
        Ok(())
    }

    fn insert(&self, api: &Api, id: U128, mut kind: Kind, progress: Progress) {
        let mut filters = self.installed.lock();
        // Under that lock: a sweep before the filter is inserted would drop its transactions.
        if let Kind::Pending { position, .. } = &mut kind {
            *position = self.arrivals.lock().subscribe(&api.pending);
        }
        // Scripts forget their filters, so the least recently polled one is evicted.
        if filters.len() >= RPC_FILTER_COUNT_MAX {
            let used = filters
                .iter()
                .filter_map(|(id, slot)| Some((slot.filter.try_lock()?.used_at, *id)));
            if let Some((_, id)) = used.min() {
                filters.remove(&id);
            }
        }
        let filter = Arc::new(Mutex::new(InstalledFilter {
            kind,
            progress,
            used_at: Instant::now(),
            sequence: 0,
        }));
        filters.entry(id).or_insert(Slot { filter, last_gateway: None });
    }

    fn filter(&self, id: U128) -> RpcResult<Arc<Mutex<InstalledFilter>>> {
        Ok(self.installed.lock().get(&id).ok_or_else(not_found)?.filter.clone())
    }

    fn has(&self, id: U128) -> bool {
        self.installed.lock().contains_key(&id)
    }

    /// Returns [`Slot::last_gateway`], if the filter is installed.
    fn last_gateway(&self, id: U128) -> Option<Option<Process>> {
        self.installed.lock().get(&id).map(|slot| slot.last_gateway)
    }

    fn uninstall(&self, id: U128) {
        self.installed.lock().remove(&id);
    }

    /// Returns all logs that match a filter.
    fn logs(
        &self,
        api: &Api,
        id: U128,
        cancel: &CancelToken,
    ) -> RpcResult<(Box<RawValue>, Position)> {
        let filter = self.filter(id)?;
        let mut filter = cancel.lock(&filter)?;
        filter.used_at = Instant::now();
        let Kind::Logs(log_filter) = &filter.kind else { return Err(not_found()) };
        Ok((raw_json(&api.logs(log_filter, cancel)?)?, filter.position(api)))
    }

    /// Returns the changes since a filter's last poll. See [`Progress::begin_poll`] for the events
    /// that are repeated.
    fn changes(
        &self,
        api: &Api,
        id: U128,
        gateway: Process,
        request: Option<RequestId>,
        may_be_lost: bool,
        cancel: &CancelToken,
    ) -> RpcResult<(Box<RawValue>, Position)> {
        let filter = self.filter(id)?;
        let mut filter = cancel.lock(&filter)?;
        filter.used_at = Instant::now();
        let InstalledFilter { kind, progress, .. } = &mut *filter;
        if !progress.begin_poll(api, request, may_be_lost)? {
            return Ok((raw_json(&[(); 0])?, filter.position(api)));
        }
        let response = match kind {
            Kind::Logs(log_filter) => raw_json(&progress.logs(api, log_filter, cancel)?)?,
            Kind::Blocks => raw_json(&progress.blocks(api)?)?,
            Kind::Pending { position, full } => {
                let unread = self.arrivals.lock().unread(position);
                let transactions = pending_that_fit(&unread, *full)?;
                *position += transactions.len() as u64;
                raw_json(&transactions)?
            }
        };
        let has_events = has_events(&response);
        progress.end_poll(request, has_events);
        let position = filter.position(api);
        drop(filter);
        if let Some(slot) = self.installed.lock().get_mut(&id) {
            slot.last_gateway = has_events.then_some(gateway);
        }
        Ok((response, position))
    }
}

fn has_events(response: &RawValue) -> bool {
    response.get() != "[]"
}

/// Encodes the first transactions or their hashes: as many as fit into a poll's response, and at
/// least one.
fn pending_that_fit(unread: &[Transaction], full: bool) -> RpcResult<Vec<Box<RawValue>>> {
    let mut encoded = Vec::new();
    let mut bytes = 0;
    for tx in unread {
        let json = if full {
            raw_json(&convert::pending_transaction(tx))?
        } else {
            raw_json(tx.tx_hash())?
        };
        bytes += json.get().len() + 1;
        if bytes > POLL_BYTES_MAX && !encoded.is_empty() {
            break;
        }
        encoded.push(json);
    }
    Ok(encoded)
}

impl Kind {
    /// Returns the block whose logs the first poll begins with, if the rules allow an earlier one.
    fn first_block(&self, api: &Api) -> Option<u64> {
        let Self::Logs(log_filter) = self else { return None };
        let from = log_filter.blocks().get_from_block()?.as_number()?;
        api.rules.first_poll_has_past_logs.then(|| from.max(api.store.genesis().header.number))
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
    fn idle_filter_is_expired_and_unsubscribed() {
        let filters = Filters::default();
        let pending = broadcast::Sender::new(1);
        let kind =
            Kind::Pending { position: filters.arrivals.lock().subscribe(&pending), full: false };
        let used_at = Instant::now();
        let filter = InstalledFilter { kind, progress: Progress::default(), used_at, sequence: 0 };
        filters
            .installed
            .lock()
            .insert(U128::ZERO, Slot { filter: Arc::new(Mutex::new(filter)), last_gateway: None });
        for (idle_ms, count) in [(RPC_FILTER_IDLE_MS - 1, 1), (RPC_FILTER_IDLE_MS, 0)] {
            filters.sweep(used_at + Duration::from_millis(idle_ms));
            assert_eq!((filters.installed.lock().len(), pending.receiver_count()), (count, count));
        }
    }
}
