//! Gives the calls of a forwarded request its filter cursors, and collects those that they reach.

use alloy_primitives::U128;
use blockraft_api::RequestContext;
use blockraft_rpc_transport::protocol::{FilterCursor, ForwardedFilter};

/// Returns whether the running request comes from a forwarder that holds cursors.
pub(crate) fn forwarder_holds_cursors() -> bool {
    RequestContext::with_current(|request| request.cursors.is_some())
}

/// Takes a filter's granted poll. Returns `None` for a poll that overlaps another, or
/// that is not the first of its batch.
pub(crate) fn claim_poll(filter: U128) -> Option<Option<FilterCursor>> {
    RequestContext::with_current(|request| {
        request.cursors.as_ref()?.lock().unclaimed.remove(&filter)
    })
}

/// Returns the forwarder's record of a filter, if the running request has brought one.
pub(crate) fn forwarded_filter(filter: U128) -> Option<ForwardedFilter> {
    RequestContext::with_current(|request| {
        request.cursors.as_ref()?.lock().filters.get(&filter).cloned()
    })
}

/// Adds a cursor to the response, if the running request was forwarded.
pub(crate) fn return_cursor(filter: U128, cursor: FilterCursor) {
    RequestContext::with_current(|request| {
        if let Some(exchange) = &request.cursors {
            exchange.lock().returned.insert(filter, cursor);
        }
    });
}
