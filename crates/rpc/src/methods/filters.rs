//! Filters that clients poll. This file has the filters that one member owns, which are dropped
//! when they are not polled; `failover.rs` serves them at every member, and continues them when
//! their owner fails.

mod changes;
mod failover;
mod failover_records;
mod pending_tx_queue;
mod progress;

pub(crate) use failover::ReplicatedEthFilters;

use crate::{
    context::{RpcApi, json_conversion, workers::CancelToken},
    error::{RpcError, RpcResult},
    methods::{
        eth::logs::LogFilter,
        method_metadata::{
            BlockParamLocation, BlockRangeQuery, ForkRpcRouting, LOCAL_READ, MemberAffinity,
            ResponseSizeLimit, RpcMethodProperties, read_with_block_param,
        },
        params,
        registry::MethodRegistry,
    },
    response::to_raw_json,
};
use alloy_primitives::{B128, B256, U128};
use blockraft_api::RequestContext;
use blockraft_primitives::{
    Transaction,
    limits::{RPC_FILTER_COUNT_MAX, RPC_FILTER_IDLE_TIMEOUT_MS, RPC_RESPONSE_BYTES_MAX},
};
use blockraft_rpc_transport::{
    error_objects::UNAVAILABLE_CODE,
    protocol::{FilterCriteria, FilterCursor},
};
use changes::{initial_cursor, read_changes};
use failover_records::MemberProcessId;
use jsonrpsee::types::Params;
use parking_lot::Mutex;
use pending_tx_queue::PendingTxQueue;
use progress::{FilterProgress, PollSource};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::Instant;

/// The number of low bits of a filter id that identify the member that created it.
const FILTER_ID_MEMBER_BITS: usize = 16;
/// The maximum JSON size of the pending transactions in one poll. Half a response leaves room for
/// the other calls of a batch.
const PENDING_POLL_BYTES_MAX: usize = RPC_RESPONSE_BYTES_MAX as usize / 2;

/// The filter methods that a member forwards to the member that owns the filter.
pub(crate) const FORWARDED_FILTER_METHODS: [&str; 3] =
    ["eth_getFilterChanges", "eth_getFilterLogs", "eth_uninstallFilter"];

/// An RPC method that operates on an installed filter. The variants are in the order of
/// [`FORWARDED_FILTER_METHODS`].
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum FilterMethod {
    Changes,
    Logs,
    Uninstall,
}

impl FilterMethod {
    fn name(self) -> &'static str {
        FORWARDED_FILTER_METHODS[self as usize]
    }

    /// Returns the response for a filter that exists, but that only a later request can use.
    fn postponed_response(self) -> RpcResult<Box<RawValue>> {
        match self {
            Self::Changes => no_events(),
            Self::Uninstall => to_raw_json(&true),
            Self::Logs => Err(RpcError::new(
                UNAVAILABLE_CODE,
                "the filter is being installed again; try again",
            )),
        }
    }

    /// Returns the response for an unknown filter.
    fn unknown_filter_response(self) -> RpcResult<Box<RawValue>> {
        if self == Self::Uninstall { to_raw_json(&false) } else { Err(filter_not_found_error()) }
    }
}

/// A client's RPC call on one installed filter, as it is relayed to the member that owns the
/// filter.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct FilterCall {
    id: U128,
    method: FilterMethod,
    /// The member process that the client is connected to.
    gateway: MemberProcessId,
    is_retry: bool,
}

pub(crate) fn register(module: &mut MethodRegistry) {
    type SharedEthFilters = Arc<ReplicatedEthFilters>;
    let new_filter = read_with_block_param(
        BlockParamLocation::Range(0),
        ForkRpcRouting::SplitRange(BlockRangeQuery::NewFilter),
    );
    module.add_async_with_service(
        "eth_newFilter",
        RpcMethodProperties { affinity: MemberAffinity::Primary, ..new_filter },
        |_, filters: SharedEthFilters, (filter,): (LogFilter,)| async move {
            filters.install(FilterKind::Logs(Arc::new(filter.validated()?))).await
        },
    );
    module.add_async_with_service(
        "eth_newBlockFilter",
        LOCAL_READ,
        |_, filters: SharedEthFilters, ()| filters.install(FilterKind::Blocks),
    );
    module.add_async_with_service(
        "eth_newPendingTransactionFilter",
        LOCAL_READ,
        |_, filters: SharedEthFilters, (full,): (Option<bool>,)| {
            filters.install(FilterKind::PendingTransactions {
                position: 0,
                full: full.unwrap_or(false),
            })
        },
    );
    for (method, fork_route, response_limit) in [
        (
            FilterMethod::Changes,
            ForkRpcRouting::SplitRange(BlockRangeQuery::FilterChanges),
            ResponseSizeLimit::WholeBlock,
        ),
        (
            FilterMethod::Logs,
            ForkRpcRouting::SplitRange(BlockRangeQuery::FilterLogs),
            ResponseSizeLimit::WholeBlock,
        ),
        (FilterMethod::Uninstall, ForkRpcRouting::Local, ResponseSizeLimit::Standard),
    ] {
        let declaration = RpcMethodProperties { fork_route, response_limit, ..LOCAL_READ };
        module.add_async_with_service(
            method.name(),
            declaration,
            move |_, filters: SharedEthFilters, (id,): (U128,)| {
                filters.handle_client_call(id, method)
            },
        );
    }
}

/// Returns the low 16 bits of this member's node id, which filter ids include.
fn local_member_bits(api: &RpcApi) -> u64 {
    api.cluster_status.borrow().node_id & u64::from(u16::MAX)
}

/// The `eth_newFilter` filters that are installed on this member. Locks are taken in this order:
/// `installed`, a filter, `pending_queue`.
#[derive(Debug, Default)]
struct LocalEthFilters {
    /// The installed filters by id. As in geth, an id is a quantity.
    installed: Mutex<BTreeMap<U128, LocalFilterEntry>>,
    pending_queue: Mutex<PendingTxQueue>,
}

#[derive(Debug)]
struct LocalFilterEntry {
    /// The filter, which stays locked for the whole of a poll.
    filter: Arc<Mutex<InstalledFilter>>,
    /// The member process that relayed the last poll response to the client, if that response had
    /// events.
    last_gateway: Option<MemberProcessId>,
    /// The hash of the key that has installed the filter at this member.
    key_hash: Option<B256>,
}

impl LocalEthFilters {
    /// Removes idle filters, and the pending transactions that no filter has left to report.
    fn remove_idle(&self, now: Instant) {
        let idle = Duration::from_millis(RPC_FILTER_IDLE_TIMEOUT_MS);
        let mut positions = Vec::new();
        let mut installed = self.installed.lock();
        installed.retain(|_, LocalFilterEntry { filter, .. }| {
            // A locked filter is being polled, and may be at any position.
            let Some(filter) = filter.try_lock() else {
                positions.push(0);
                return true;
            };
            let is_used = now.duration_since(filter.last_used_at) < idle;
            if is_used && let FilterKind::PendingTransactions { position, .. } = filter.kind {
                positions.push(position);
            }
            is_used
        });
        self.pending_queue.lock().trim(positions.into_iter().min());
    }
}

#[derive(Debug)]
struct InstalledFilter {
    kind: FilterKind,
    progress: FilterProgress,
    last_used_at: Instant,
    /// The number of calls that were served, which orders the replicated records.
    sequence: u64,
}

/// The result of a call at a filter's owner.
struct ServedFilterCall {
    response: Box<RawValue>,
    /// The cursor after a poll's response; `None` if nothing was read.
    end: Option<FilterCursor>,
    /// The values of the record for the other members.
    sequence: u64,
    confirmed: FilterCursor,
}

impl InstalledFilter {
    fn finish_call(
        &mut self,
        response: Box<RawValue>,
        end: Option<FilterCursor>,
    ) -> ServedFilterCall {
        self.sequence += 1;
        ServedFilterCall {
            response,
            end,
            sequence: self.sequence,
            confirmed: self.progress.confirmed,
        }
    }
}

#[derive(Debug)]
enum FilterKind {
    Logs(Arc<LogFilter>),
    Blocks,
    PendingTransactions {
        /// The position of the next transaction to report, in [`PendingTxQueue`].
        position: u64,
        full: bool,
    },
}

impl LocalEthFilters {
    fn install(
        &self,
        api: &RpcApi,
        kind: FilterKind,
        key_hash: Option<B256>,
    ) -> RpcResult<(U128, FilterCursor)> {
        let cursor = initial_cursor(api, kind.first_poll_block(api).unwrap_or(u64::MAX))?;
        let random = U128::from_be_bytes(B128::random().0);
        let id = (random << FILTER_ID_MEMBER_BITS) | U128::from(local_member_bits(api));
        self.insert(api, id, kind, FilterProgress::installed(cursor));
        if let Some(entry) = self.installed.lock().get_mut(&id) {
            entry.key_hash = key_hash;
        }
        Ok((id, cursor))
    }

    fn insert(&self, api: &RpcApi, id: U128, mut kind: FilterKind, progress: FilterProgress) {
        let mut filters = self.installed.lock();
        // Under that lock: a sweep before the filter is inserted would drop its transactions.
        if let FilterKind::PendingTransactions { position, .. } = &mut kind {
            *position = self.pending_queue.lock().subscribe(&api.pending_transactions);
        }
        // Scripts forget their filters, so the least recently polled one is evicted.
        if filters.len() >= RPC_FILTER_COUNT_MAX {
            let used = filters
                .iter()
                .filter_map(|(id, slot)| Some((slot.filter.try_lock()?.last_used_at, *id)));
            if let Some((_, id)) = used.min() {
                filters.remove(&id);
            }
        }
        let filter = Arc::new(Mutex::new(InstalledFilter {
            kind,
            progress,
            last_used_at: Instant::now(),
            sequence: 0,
        }));
        filters.entry(id).or_insert(LocalFilterEntry {
            filter,
            last_gateway: None,
            key_hash: None,
        });
    }

    fn get(&self, id: U128) -> RpcResult<Arc<Mutex<InstalledFilter>>> {
        Ok(self.installed.lock().get(&id).ok_or_else(filter_not_found_error)?.filter.clone())
    }

    /// Returns the ids of the filters that a key has installed here.
    fn ids_of_key(&self, key_hash: B256) -> Vec<U128> {
        let installed = self.installed.lock();
        let owned = installed.iter().filter(|(_, entry)| entry.key_hash == Some(key_hash));
        owned.map(|(id, _)| *id).collect()
    }

    fn contains(&self, id: U128) -> bool {
        self.installed.lock().contains_key(&id)
    }

    /// Returns the member process that relayed a filter's last poll response, if that had events
    /// and the filter is installed.
    fn last_gateway(&self, id: U128) -> Option<Option<MemberProcessId>> {
        self.installed.lock().get(&id).map(|slot| slot.last_gateway)
    }

    fn uninstall(&self, id: U128) {
        self.installed.lock().remove(&id);
    }

    /// Returns all logs that match a filter.
    fn all_logs(
        &self,
        api: &RpcApi,
        id: U128,
        cancel: &CancelToken,
    ) -> RpcResult<ServedFilterCall> {
        let filter = self.get(id)?;
        let mut filter = cancel.lock(&filter)?;
        filter.last_used_at = Instant::now();
        let FilterKind::Logs(log_filter) = &filter.kind else {
            return Err(filter_not_found_error());
        };
        let response = to_raw_json(&api.get_logs(log_filter, cancel)?.0)?;
        Ok(filter.finish_call(response, None))
    }

    /// Returns the changes since a filter's last poll. `barrier` says whether this member has
    /// passed a read barrier for the poll. If it has not tried and needs one, the result is `None`.
    fn poll_changes(
        &self,
        api: &RpcApi,
        FilterCall { id, gateway, .. }: FilterCall,
        source: PollSource,
        barrier: Option<bool>,
        cancel: &CancelToken,
    ) -> RpcResult<Option<ServedFilterCall>> {
        let filter = self.get(id)?;
        let mut filter = cancel.lock(&filter)?;
        filter.last_used_at = Instant::now();
        let criteria = match &mut filter.kind {
            FilterKind::Logs(criteria) => Some(criteria.clone()),
            FilterKind::Blocks => None,
            FilterKind::PendingTransactions { position, full } => {
                let unread = self.pending_queue.lock().read_from(position);
                let transactions = encode_pending_up_to_limit(&unread, *full)?;
                *position += transactions.len() as u64;
                return Ok(Some(filter.finish_call(to_raw_json(&transactions)?, None)));
            }
        };

        // A client in doubt may have logs from a member that was ahead of this one.
        let start = filter.progress.start_poll(source);
        if start.is_in_doubt && barrier.is_none() {
            return Ok(None);
        }
        let (response, end) =
            match read_changes(api, criteria.as_deref(), start, barrier == Some(true), cancel)? {
                Some(changes) => (changes.events, Some(changes.cursor)),
                None if barrier.is_none() => return Ok(None),
                None => (no_events()?, None),
            };

        let has_events = has_events(&response);
        filter.progress.finish_poll(source, end, has_events);
        let served = filter.finish_call(response, end);
        drop(filter);
        if let Some(slot) = self.installed.lock().get_mut(&id) {
            slot.last_gateway = has_events.then_some(gateway);
        }
        Ok(Some(served))
    }
}

/// Decodes the criteria that a forwarder has kept, as `eth_newFilter` did; `None` for blocks.
fn decode_criteria(api: &RpcApi, criteria: FilterCriteria) -> RpcResult<Option<Arc<LogFilter>>> {
    let FilterCriteria::Logs(json) = criteria else { return Ok(None) };
    let json = RawValue::from_string(json).map_err(|_| filter_not_found_error())?;
    let normalized =
        api.rules.normalize_params.and_then(|normalize| normalize("eth_newFilter", &json));
    let json = normalized.unwrap_or(json);
    let (filter,): (LogFilter,) =
        params::parse_with_server_rules(api, &Params::new(Some(json.get())))?;
    Ok(Some(Arc::new(filter.validated()?)))
}

/// Returns the hash of the key of the running call.
fn current_key_hash() -> Option<B256> {
    RequestContext::with_current(|request| request.key_hash)
}

fn no_events() -> RpcResult<Box<RawValue>> {
    to_raw_json(&[(); 0])
}

fn has_events(response: &RawValue) -> bool {
    response.get() != "[]"
}

/// Encodes the first unread pending transactions or their hashes: as many as fit into a poll's
/// response, and at least one.
fn encode_pending_up_to_limit(unread: &[Transaction], full: bool) -> RpcResult<Vec<Box<RawValue>>> {
    let mut encoded = Vec::new();
    let mut bytes = 0;
    for tx in unread {
        let json = if full {
            to_raw_json(&json_conversion::to_rpc_pool_transaction(tx))?
        } else {
            to_raw_json(tx.tx_hash())?
        };
        bytes += json.get().len() + 1;
        if bytes > PENDING_POLL_BYTES_MAX && !encoded.is_empty() {
            break;
        }
        encoded.push(json);
    }
    Ok(encoded)
}

impl FilterKind {
    /// Returns the block whose logs a filter's first poll begins with, if the RPC rules let it
    /// include past logs.
    fn first_poll_block(&self, api: &RpcApi) -> Option<u64> {
        let Self::Logs(log_filter) = self else { return None };
        let from = log_filter.block_option().get_from_block()?.as_number()?;
        api.rules.first_poll_has_past_logs.then(|| from.max(api.store.genesis().header.number))
    }
}

fn filter_not_found_error() -> RpcError {
    RpcError::server("filter not found")
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::broadcast;

    #[test]
    fn idle_filter_is_expired_and_unsubscribed() {
        let filters = LocalEthFilters::default();
        let pending = broadcast::Sender::new(1);
        let kind = FilterKind::PendingTransactions {
            position: filters.pending_queue.lock().subscribe(&pending),
            full: false,
        };
        let last_used_at = Instant::now();
        let filter = InstalledFilter {
            kind,
            progress: FilterProgress::default(),
            last_used_at,
            sequence: 0,
        };
        filters.installed.lock().insert(
            U128::ZERO,
            LocalFilterEntry {
                filter: Arc::new(Mutex::new(filter)),
                last_gateway: None,
                key_hash: None,
            },
        );
        for (idle_ms, count) in
            [(RPC_FILTER_IDLE_TIMEOUT_MS - 1, 1), (RPC_FILTER_IDLE_TIMEOUT_MS, 0)]
        {
            filters.remove_idle(last_used_at + Duration::from_millis(idle_ms));
            assert_eq!((filters.installed.lock().len(), pending.receiver_count()), (count, count));
        }
    }
}
