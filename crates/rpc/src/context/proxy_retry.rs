//! Support for a request that a proxy sends again because it lost the response.

pub(crate) mod cursor_exchange;
pub(crate) mod idempotency_key;

use blockraft_api::RequestContext;

/// Returns whether the running call belongs to a retried request.
pub(crate) fn is_retried_request() -> bool {
    RequestContext::with_current(|request| request.is_retry)
}
