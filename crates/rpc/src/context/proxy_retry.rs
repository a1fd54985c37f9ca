//! Marks the calls of a request that a proxy sends again because it lost the response.

pub(crate) mod cursor_exchange;
pub(crate) mod idempotency_key;

tokio::task_local! {
    static RETRYING: ();
}

/// Runs the calls of a retried request, which must not leave this task.
pub(crate) fn run_as_retry<F: Future>(calls: F) -> impl Future<Output = F::Output> {
    RETRYING.scope((), calls)
}

/// Returns whether the running call belongs to a retried request.
pub(crate) fn is_retried_request() -> bool {
    RETRYING.try_with(|()| ()).is_ok()
}
