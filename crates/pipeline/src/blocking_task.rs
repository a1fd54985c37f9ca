//! Runs blocking work on the data directory outside the async runtime.

use crate::error::ChainError;

/// Runs `work` on a blocking thread. A panic in it becomes an error.
pub async fn run_blocking_task<T: Send + 'static, E: From<ChainError> + Send + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, E> {
    tokio::task::spawn_blocking(work)
        .await
        .unwrap_or_else(|_| Err(ChainError::TaskEnded("healing").into()))
}
