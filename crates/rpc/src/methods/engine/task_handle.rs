//! The handle through which the Engine API's methods call the node's engine task.

use crate::error::RpcResult;
use blockraft_api::{EngineCall, EngineError, EngineResponder};
use blockraft_primitives::limits::ENGINE_RESPONSE_TIMEOUT_MS;
use std::time::Duration;
use tokio::{
    sync::mpsc,
    time::{Instant, timeout_at},
};

/// The channel to the node's task that executes Engine API calls.
#[derive(Clone)]
pub(super) struct EngineTaskHandle(pub(super) mpsc::Sender<EngineCall>);

impl EngineTaskHandle {
    /// Sends a call to the node and waits for the result. A call that is queued for too long is
    /// cancelled and never starts. Once started, a payload's execution has no timeout.
    pub(super) async fn request<T>(
        &self,
        call: impl FnOnce(EngineResponder<T>) -> EngineCall,
    ) -> RpcResult<T> {
        let shutdown_error = || EngineError::Unavailable("the node is shutting down".to_owned());
        let deadline = Instant::now() + Duration::from_millis(ENGINE_RESPONSE_TIMEOUT_MS);
        let (responder, start_receiver, result_receiver) = EngineResponder::new(deadline);
        let started = async {
            self.0.send(call(responder)).await.map_err(|_| shutdown_error())?;
            start_receiver.await.map_err(|_| shutdown_error())
        };
        let timeout_error =
            || EngineError::Unavailable("earlier calls are not done yet".to_owned());
        timeout_at(deadline, started).await.unwrap_or_else(|_| Err(timeout_error()))?;
        Ok(result_receiver.await.map_err(|_| shutdown_error())??)
    }
}
