//! The forwarder's cursor of each filter. It advances only with a response that is passed on to the
//! client, so a lost or late poll consumes no events.

use alloy_primitives::U128;
use blockraft_primitives::limits::RPC_FORWARDER_CURSOR_COUNT_MAX;
use blockraft_rpc_transport::protocol::{FilterCursor, GrantedPolls, ReturnedCursors};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The cursors of the filters that clients poll through this forwarder.
#[derive(Clone, Default)]
pub(super) struct FilterCursors(Arc<Mutex<CursorTable>>);

#[derive(Default)]
struct CursorTable {
    /// Each filter's cursor, and its key in `by_age`.
    cursors: BTreeMap<U128, (FilterCursor, u64)>,
    by_age: BTreeMap<u64, U128>,
    /// The filters that a request is polling.
    leased: BTreeSet<U128>,
}

/// A request's exclusive right to poll some filters, until it is dropped.
pub(super) struct PollLease {
    table: FilterCursors,
    pub(super) granted: GrantedPolls,
}

impl FilterCursors {
    /// Leases those of `filters` that no other request is polling.
    pub(super) fn lease(&self, filters: &BTreeSet<U128>) -> PollLease {
        let mut table = self.0.lock();
        let mut granted = GrantedPolls::new();
        for filter in filters {
            if table.leased.insert(*filter) {
                granted.insert(*filter, table.cursors.get(filter).map(|(cursor, _)| *cursor));
            }
        }
        PollLease { table: self.clone(), granted }
    }

    /// Drops the cursors of filters, so that their next polls repeat the last response.
    pub(super) fn forget(&self, filters: &BTreeSet<U128>) {
        let mut table = self.0.lock();
        filters.iter().for_each(|filter| table.remove(filter));
    }
}

impl PollLease {
    /// Stores the cursors of a response that the client gets. A member before release 0.6.0 returns
    /// none, and keeps the position itself.
    pub(super) fn deliver(self, returned: ReturnedCursors) {
        let mut table = self.table.0.lock();
        self.granted.keys().for_each(|filter| table.remove(filter));
        for (filter, cursor) in returned {
            let age = table.by_age.last_key_value().map_or(0, |(newest, _)| newest + 1);
            table.by_age.insert(age, filter);
            table.cursors.insert(filter, (cursor, age));
        }

        while table.by_age.len() > RPC_FORWARDER_CURSOR_COUNT_MAX
            && let Some((_, oldest)) = table.by_age.pop_first()
        {
            table.cursors.remove(&oldest);
        }
    }
}

impl Drop for PollLease {
    fn drop(&mut self) {
        let mut table = self.table.0.lock();
        for filter in self.granted.keys() {
            table.leased.remove(filter);
        }
    }
}

impl CursorTable {
    fn remove(&mut self, filter: &U128) {
        if let Some((_, age)) = self.cursors.remove(filter) {
            self.by_age.remove(&age);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_request_at_a_time_gets_the_cursor_of_the_last_delivered_response() {
        let cursors = FilterCursors::default();
        let cursor = FilterCursor::default();
        let lease = |filter: usize| cursors.lease(&[U128::from(filter)].into());
        let granted = |filter| lease(filter).granted.values().next().copied();

        let running = lease(0);
        assert_eq!((granted(0), granted(0), granted(1)), (None, None, Some(None)));
        running.deliver([(U128::ZERO, cursor)].into());
        assert_eq!([granted(0), granted(0)], [Some(Some(cursor)); 2]);
        lease(0).deliver(ReturnedCursors::new());
        assert_eq!(granted(0), Some(None));

        for filter in (0..RPC_FORWARDER_CURSOR_COUNT_MAX).chain([0, usize::MAX]) {
            lease(filter).deliver([(U128::from(filter), cursor)].into());
        }
        assert_eq!((granted(0), granted(1)), (Some(Some(cursor)), Some(None)));
    }
}
