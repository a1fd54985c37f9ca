//! Gives the calls of a forwarded request its filter cursors, and collects those that they reach.

use alloy_primitives::U128;
use blockraft_rpc_transport::protocol::{
    FilterCursor, ForwardedFilter, ForwardedFilters, GrantedPolls, ReturnedCursors,
};
use parking_lot::Mutex;

tokio::task_local! {
    static EXCHANGE: Mutex<CursorExchange>;
}

struct CursorExchange {
    unclaimed: GrantedPolls,
    filters: ForwardedFilters,
    returned: ReturnedCursors,
}

/// Runs the calls of a forwarded request, which must not leave this task. Also returns the cursors
/// that they have reached.
pub(crate) async fn run_with_cursors<T>(
    granted: GrantedPolls,
    filters: ForwardedFilters,
    calls: impl Future<Output = T> + Send,
) -> (T, ReturnedCursors) {
    let exchange = CursorExchange { unclaimed: granted, filters, returned: ReturnedCursors::new() };
    let run = async { (calls.await, EXCHANGE.with(|it| std::mem::take(&mut it.lock().returned))) };
    EXCHANGE.scope(Mutex::new(exchange), run).await
}

/// Returns whether the running request comes from a forwarder that holds cursors.
pub(crate) fn forwarder_holds_cursors() -> bool {
    EXCHANGE.try_with(|_| ()).is_ok()
}

/// Takes a filter's entry of [`GrantedPolls`]. Returns `None` for a poll that overlaps another, or
/// that is not the first of its batch.
pub(crate) fn claim_poll(filter: U128) -> Option<Option<FilterCursor>> {
    EXCHANGE.try_with(|it| it.lock().unclaimed.remove(&filter)).ok()?
}

/// Returns the forwarder's record of a filter, if the running request has brought one.
pub(crate) fn forwarded_filter(filter: U128) -> Option<ForwardedFilter> {
    EXCHANGE.try_with(|exchange| exchange.lock().filters.get(&filter).cloned()).ok()?
}

/// Adds a cursor to the response, if the running request was forwarded.
pub(crate) fn return_cursor(filter: U128, cursor: FilterCursor) {
    let _direct = EXCHANGE.try_with(|it| it.lock().returned.insert(filter, cursor));
}
