//! In-process calls from other members and from the program that runs the node.

use super::Dispatcher;
use crate::methods::filters::{ClusterFilters, FORWARDED_METHODS};
use futures::future::BoxFuture;
use jsonrpsee::{
    core::middleware::RpcServiceT,
    types::{Id, Request, Response, ResponsePayload},
};
use serde_json::{Value, value::to_raw_value};
use std::{
    fmt,
    sync::{Arc, Weak},
};
use tokio_util::task::AbortOnDropHandle;

/// A handle to the public port's methods that does not keep the server alive.
#[derive(Clone)]
pub struct MemberCalls(Weak<Dispatcher>, Weak<ClusterFilters>);

impl fmt::Debug for MemberCalls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemberCalls").finish_non_exhaustive()
    }
}

impl MemberCalls {
    pub(crate) fn new(dispatcher: &Arc<Dispatcher>, filters: &Arc<ClusterFilters>) -> Self {
        Self(Arc::downgrade(dispatcher), Arc::downgrade(filters))
    }

    /// Returns the response to another member's call or message about a filter; `None` for any other request.
    pub fn answer<'a>(&'a self, request: &'a str) -> BoxFuture<'a, Option<String>> {
        // Boxed here and below, so that the crates of callers do not compile the dispatcher again.
        Box::pin(async move {
            // The caller runs beside Raft's tasks, and a response may hold the logs of many blocks.
            let (dispatcher, filters) = (self.0.upgrade()?, self.1.upgrade()?);
            let (runtime, request) = (dispatcher.api.workers.runtime.clone(), request.to_owned());
            let task = runtime.spawn(async move {
                let Ok(call) = serde_json::from_str::<Request<'_>>(&request) else {
                    return filters.respond(&request).await;
                };
                if !FORWARDED_METHODS.contains(&call.method_name()) {
                    return None;
                }
                dispatcher.respond(request.as_bytes(), None, None).await
            });
            AbortOnDropHandle::new(task).await.ok()?
        })
    }

    /// Calls any method in this process. The error is the method's message.
    pub fn call<'a>(
        &'a self,
        method: &'a str,
        params: Value,
    ) -> BoxFuture<'a, Result<Value, String>> {
        Box::pin(async move {
            let dispatcher = self.0.upgrade().ok_or("the node is shutting down")?;
            let params = to_raw_value(&params).map_err(|error| error.to_string())?;
            let response =
                dispatcher.service.call(Request::borrowed(method, Some(&params), Id::Null)).await;
            let response: Response<'_, Value> =
                serde_json::from_str(response.as_ref()).map_err(|error| error.to_string())?;
            match response.payload {
                ResponsePayload::Success(result) => Ok(result.into_owned()),
                ResponsePayload::Error(error) => Err(error.message().to_owned()),
            }
        })
    }
}
