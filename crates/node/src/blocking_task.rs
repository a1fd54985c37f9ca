//! Runs blocking work on the data directory outside the async runtime.

use crate::error::NodeError;

/// Runs `work` on a blocking thread. A panic in it becomes an error.
pub(crate) async fn run_blocking_task<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, NodeError> + Send + 'static,
) -> Result<T, NodeError> {
    tokio::task::spawn_blocking(work).await.unwrap_or(Err(NodeError::TaskEnded("healing")))
}
