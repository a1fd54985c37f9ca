//! The forwarder's cursor and criteria of each filter. A cursor advances only with a response that
//! is passed on to the client, so a lost or late poll consumes no events. From the criteria, a
//! member that lacks the filter installs it again.

use alloy_primitives::U128;
use blockraft_primitives::limits::{
    RPC_FILTER_IDLE_TIMEOUT_MS, RPC_FORWARDER_CRITERIA_BYTES_MAX, RPC_FORWARDER_CURSOR_COUNT_MAX,
    RPC_FORWARDER_FILTER_BYTES_MAX,
};
use blockraft_rpc_transport::{
    idempotent_requests::{FilterCalls, installed_filters},
    protocol::{
        FilterCriteria, FilterCursor, ForwardedFilter, ForwardedFilters, GrantedPolls,
        ReturnedCursors, to_json_header,
    },
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

/// An upper bound on the encoded size of a [`ForwardedFilter`] without its criteria, in bytes.
const RECORD_OVERHEAD_BYTES: usize = 300;
const IDLE_TIMEOUT: Duration = Duration::from_millis(RPC_FILTER_IDLE_TIMEOUT_MS);

/// The log and block filters that clients use through this forwarder.
#[derive(Clone, Default)]
pub(super) struct FilterCursors(Arc<Mutex<FilterTable>>);

#[derive(Default)]
struct FilterTable {
    filters: BTreeMap<U128, HeldFilter>,
    by_last_use: BTreeSet<(Instant, U128)>,
    record_bytes: usize,
    /// The filters that a request is polling.
    leased: BTreeSet<U128>,
}

struct HeldFilter {
    /// The cursor after the last delivered response; `None` if that is in doubt.
    cursor: Option<FilterCursor>,
    /// The cursor before the last delivered response.
    checkpoint: FilterCursor,
    /// `None` if the filter was installed elsewhere, or is too large.
    criteria: Option<FilterCriteria>,
    /// The encoded size of the record with the criteria.
    record_bytes: usize,
    /// The generation that the filter belongs to; `None` once it is uninstalled.
    generation: Option<u64>,
    used_at: Instant,
    criteria_sent_at: Option<Instant>,
}

/// The exclusive right to poll some filters, until it is dropped.
pub(super) struct PollPermit {
    table: FilterCursors,
    ids: BTreeSet<U128>,
}

/// A request's use of filters.
pub(super) struct FilterLease {
    table: FilterCursors,
    calls: FilterCalls,
    /// The generation of the running attempt.
    generation: Option<u64>,
    leased_at: Instant,
    /// The permit for the request's polls. It may be dropped early once the client has left.
    pub(super) permit: Option<PollPermit>,
}

impl FilterCursors {
    /// Marks a request's filters as used, and leases those that no other request is polling.
    pub(super) fn lease(&self, mut calls: FilterCalls, now: Instant) -> FilterLease {
        let mut table = self.0.lock();
        table.evict(now);
        for id in &calls.named {
            if let Some(filter) = table.remove(*id) {
                table.insert(*id, HeldFilter { used_at: now, ..filter });
            }
        }
        calls.polled.retain(|id| table.leased.insert(*id));
        let permit = Some(PollPermit { table: self.clone(), ids: calls.polled.clone() });
        FilterLease { table: self.clone(), calls, generation: None, leased_at: now, permit }
    }

    /// Drops the cursors of filters, so that their next polls repeat the last response.
    pub(super) fn forget(&self, ids: &BTreeSet<U128>) {
        let mut table = self.0.lock();
        for id in ids {
            if let Some(filter) = table.filters.get_mut(id) {
                filter.cursor = None;
            }
        }
    }
}

impl FilterLease {
    /// Returns whether a polled filter is unknown, and so may be one of pending transactions.
    pub(super) fn may_poll_pool(&self) -> bool {
        let table = self.table.0.lock();
        self.calls.polled.iter().any(|id| !table.filters.contains_key(id))
    }

    /// Returns the cursors and records for an attempt in `generation`. If not all criteria fit into
    /// a request's head, they take turns.
    pub(super) fn start_attempt(
        &mut self,
        generation: Option<u64>,
    ) -> (GrantedPolls, ForwardedFilters) {
        self.generation = generation;
        let mut table = self.table.0.lock();
        let mut named = Vec::from_iter(self.calls.named.iter().copied());
        named.sort_by_key(|id| table.filters.get(id).map(|filter| filter.criteria_sent_at));

        let mut polls: GrantedPolls = self.calls.polled.iter().map(|id| (*id, None)).collect();
        let mut records = ForwardedFilters::new();
        let mut free_bytes = RPC_FORWARDER_FILTER_BYTES_MAX;
        for id in named {
            let Some(filter) = table.filters.get_mut(&id) else { continue };
            if filter.generation != generation {
                records.insert(id, ForwardedFilter::Ended);
                continue;
            }
            if let Some(cursor) = polls.get_mut(&id) {
                *cursor = filter.cursor;
            }

            let Some(criteria) = &filter.criteria else { continue };
            let record = if filter.record_bytes <= free_bytes {
                free_bytes -= filter.record_bytes;
                filter.criteria_sent_at = Some(self.leased_at);
                ForwardedFilter::Active {
                    criteria: criteria.clone(),
                    checkpoint: filter.checkpoint,
                }
            } else {
                ForwardedFilter::Omitted
            };
            records.insert(id, record);
        }
        (polls, records)
    }

    /// Records the effects of a response. Polls count only if the client `is_connected`. A member
    /// that is another forwarder returns no cursors, and keeps the position itself.
    pub(super) fn deliver(
        self,
        request: &[u8],
        response: &[u8],
        mut returned: ReturnedCursors,
        is_connected: bool,
    ) {
        let mut installed = if self.calls.installs {
            installed_filters(request, response)
        } else {
            BTreeMap::new()
        };
        let mut table = self.table.0.lock();
        for id in &self.calls.polled {
            if !is_connected {
                returned.remove(id);
            } else if let Some(filter) = table.filters.get_mut(id)
                && filter.generation == self.generation
            {
                filter.checkpoint = filter.cursor.unwrap_or(filter.checkpoint);
                filter.cursor = returned.remove(id);
            }
        }

        for (id, cursor) in returned {
            table.insert(id, self.new_filter(cursor, installed.remove(&id)));
        }
        for id in &self.calls.uninstalled {
            if let Some(filter) = table.remove(*id) {
                table.insert(
                    *id,
                    HeldFilter { generation: None, criteria: None, record_bytes: 0, ..filter },
                );
            }
        }
        table.evict(self.leased_at);
    }

    fn new_filter(&self, cursor: FilterCursor, criteria: Option<FilterCriteria>) -> HeldFilter {
        let bytes = RECORD_OVERHEAD_BYTES + to_json_header(&criteria).len();
        let criteria = criteria.filter(|_| bytes <= RPC_FORWARDER_FILTER_BYTES_MAX);
        HeldFilter {
            cursor: Some(cursor),
            checkpoint: cursor,
            record_bytes: if criteria.is_some() { bytes } else { 0 },
            criteria,
            generation: self.generation,
            used_at: self.leased_at,
            criteria_sent_at: None,
        }
    }
}

impl Drop for PollPermit {
    fn drop(&mut self) {
        let mut table = self.table.0.lock();
        for id in &self.ids {
            table.leased.remove(id);
        }
    }
}

impl FilterTable {
    fn insert(&mut self, id: U128, filter: HeldFilter) {
        self.remove(id);
        self.by_last_use.insert((filter.used_at, id));
        self.record_bytes += filter.record_bytes;
        self.filters.insert(id, filter);
    }

    fn remove(&mut self, id: U128) -> Option<HeldFilter> {
        let filter = self.filters.remove(&id)?;
        self.by_last_use.remove(&(filter.used_at, id));
        self.record_bytes -= filter.record_bytes;
        Some(filter)
    }

    /// Removes the filters that have expired, and the least recently used beyond the limits.
    fn evict(&mut self, now: Instant) {
        while let Some(&(used_at, id)) = self.by_last_use.first()
            && (now - used_at >= IDLE_TIMEOUT
                || self.filters.len() > RPC_FORWARDER_CURSOR_COUNT_MAX
                || self.record_bytes > RPC_FORWARDER_CRITERIA_BYTES_MAX)
        {
            self.remove(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn cursor(next_block: u64) -> FilterCursor {
        FilterCursor { next_block, ..FilterCursor::default() }
    }

    fn polls(ids: &[usize]) -> FilterCalls {
        let named: BTreeSet<_> = ids.iter().map(|id| U128::from(*id)).collect();
        FilterCalls { polled: named.clone(), named, ..FilterCalls::default() }
    }

    fn install(cursors: &FilterCursors, id: usize, bytes: usize, now: Instant) {
        let id = U128::from(id);
        let params = ["a".repeat(bytes)];
        let request =
            json!({ "jsonrpc": "2.0", "id": 1, "method": "eth_newFilter", "params": params })
                .to_string();
        let response = json!({ "result": id }).to_string();
        let mut lease =
            cursors.lease(FilterCalls { installs: true, ..FilterCalls::default() }, now);
        lease.start_attempt(Some(0));
        lease.deliver(request.as_bytes(), response.as_bytes(), [(id, cursor(1))].into(), true);
    }

    /// Returns the initial of each record that a poll of these filters brings.
    fn records(cursors: &FilterCursors, ids: &[usize], generation: u64, now: Instant) -> String {
        let (_, records) = cursors.lease(polls(ids), now).start_attempt(Some(generation));
        records.values().map(|record| format!("{record:?}").remove(0)).collect()
    }

    #[test]
    fn one_request_at_a_time_gets_the_cursor_of_the_last_delivered_response() {
        for (returned, is_connected, expected) in
            [(Some(2), true, Some(2)), (Some(2), false, Some(1)), (None, true, None)]
        {
            let cursors = FilterCursors::default();
            let now = Instant::now();
            let granted = || cursors.lease(polls(&[0]), now).start_attempt(Some(0)).0;
            install(&cursors, 0, 0, now);

            let mut running = cursors.lease(polls(&[0]), now);
            running.start_attempt(Some(0));
            assert_eq!(granted(), GrantedPolls::new());
            let returned = returned.map(|block| (U128::ZERO, cursor(block)));
            running.deliver(b"", b"", returned.into_iter().collect(), is_connected);
            assert_eq!(granted()[&U128::ZERO], expected.map(cursor));
        }
    }

    #[test]
    fn abandoned_poll_neither_blocks_nor_affects_the_next_one() {
        for is_delivered in [false, true] {
            let cursors = FilterCursors::default();
            let now = Instant::now();
            let granted = || cursors.lease(polls(&[0]), now).start_attempt(Some(0)).0;
            install(&cursors, 0, 0, now);
            let mut abandoned = cursors.lease(polls(&[0]), now);
            abandoned.start_attempt(Some(0));
            drop(abandoned.permit.take());

            let mut next = cursors.lease(polls(&[0]), now);
            assert_eq!(next.start_attempt(Some(0)).0[&U128::ZERO], Some(cursor(1)));
            if is_delivered {
                abandoned.deliver(b"", b"", [(U128::ZERO, cursor(2))].into(), false);
            } else {
                drop(abandoned);
            }
            assert_eq!(granted(), GrantedPolls::new());

            drop(next);
            assert_eq!(granted()[&U128::ZERO], Some(cursor(1)));
        }
    }

    #[test]
    fn filter_ends_with_its_generation_and_when_it_is_uninstalled_or_idle() {
        let cursors = FilterCursors::default();
        let now = Instant::now();
        for id in 0..3 {
            install(&cursors, id, 0, now);
        }
        let uninstall = FilterCalls { uninstalled: [U128::ZERO].into(), ..FilterCalls::default() };
        cursors.lease(uninstall, now).deliver(b"", b"", ReturnedCursors::new(), true);

        assert_eq!(records(&cursors, &[0, 1], 0, now + IDLE_TIMEOUT / 2), "EA");
        assert_eq!(records(&cursors, &[0, 1, 2], 0, now + IDLE_TIMEOUT), "EA");
        assert_eq!(records(&cursors, &[0, 1, 2], 1, now + IDLE_TIMEOUT), "EE");
    }

    #[test]
    fn criteria_that_exceed_one_request_take_turns() {
        let cursors = FilterCursors::default();
        let now = Instant::now();
        for (id, divisor) in [(0, 2), (1, 2), (2, 1)] {
            install(&cursors, id, RPC_FORWARDER_FILTER_BYTES_MAX / divisor, now);
        }
        let turns =
            [1, 2, 3].map(|s| records(&cursors, &[0, 1, 2], 0, now + Duration::from_secs(s)));
        assert_eq!(turns, ["AO", "OA", "AO"]);
    }

    #[test]
    fn least_recently_used_filter_is_evicted_at_either_limit() {
        let large = RPC_FORWARDER_FILTER_BYTES_MAX / 2;
        for (bytes, count) in
            [(0, RPC_FORWARDER_CURSOR_COUNT_MAX), (large, RPC_FORWARDER_CRITERIA_BYTES_MAX / large)]
        {
            let cursors = FilterCursors::default();
            let now = Instant::now();
            install(&cursors, 0, bytes, now + Duration::from_secs(1));
            for id in 1..=count {
                install(&cursors, id, bytes, now);
            }
            assert_eq!([0, 1, count].map(|id| records(&cursors, &[id], 0, now)), ["A", "", "A"]);
        }
    }
}
