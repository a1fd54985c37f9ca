//! The handle through which the Engine API's methods call the node's engine task.

use crate::error::RpcResult;
use blockraft_api::{EngineApiCall, EngineApiError, EngineApiResponder};
use blockraft_primitives::limits::ENGINE_RESPONSE_TIMEOUT_MS;
use std::time::Duration;
use tokio::{
    sync::mpsc,
    time::{Instant, timeout_at},
};

/// The channel to the node's task that executes Engine API calls.
#[derive(Clone)]
pub(super) struct EngineTaskHandle(pub(super) mpsc::Sender<EngineApiCall>);

impl EngineTaskHandle {
    /// Sends a call to the node and waits for the result. A call that is queued for too long is
    /// cancelled and never starts. Once started, a payload's execution has no timeout.
    pub(super) async fn request<T>(
        &self,
        call: impl FnOnce(EngineApiResponder<T>) -> EngineApiCall,
    ) -> RpcResult<T> {
        let shutdown_error = || EngineApiError::Unavailable("the node is shutting down".to_owned());
        let deadline = Instant::now() + Duration::from_millis(ENGINE_RESPONSE_TIMEOUT_MS);
        let (responder, start_receiver, result_receiver) = EngineApiResponder::new(deadline);
        let started = async {
            self.0.send(call(responder)).await.map_err(|_| shutdown_error())?;
            start_receiver.await.map_err(|_| shutdown_error())
        };
        let timeout_error = || {
            EngineApiError::Unavailable(
                "timed out waiting for earlier Engine API calls to finish: try again".to_owned(),
            )
        };
        timeout_at(deadline, started).await.unwrap_or_else(|_| Err(timeout_error()))?;
        Ok(result_receiver.await.map_err(|_| shutdown_error())??)
    }
}
