//! Turns the text of a request into the text of its response.
//!
//! Every call passes a stack of jsonrpsee middleware:
//!
//! ```text
//! parse -> batches -> metrics -> read permits -> fork routing -> the method's callback
//! ```
//!
//! No layer matches on the name of a method: each reads the method's declaration.

mod batches;
mod follow;
mod fork;
mod ids;
mod members;
mod metrics;
mod parse;
mod pool_reads;
mod read_permits;
pub(crate) mod repeatable;
mod routes;
mod service;

pub use members::MemberCalls;

use self::metrics::Metrics;
use crate::{
    context::{api::Api, connections::Connection, session::Message},
    error::RpcError,
    methods::module::Module,
};
use batches::Batches;
use fork::Fork;
use ids::into_text;
use jsonrpsee::{
    MethodResponse,
    core::middleware::{Batch, BatchEntry, BatchEntryErr, Notification, RpcServiceT},
    types::{Id, Request},
};
use parse::Parsed;
use read_permits::ReadPermits;
use routes::Routes;
use service::MethodService;
use std::{sync::Arc, time::Duration};

/// A call, a notification, or an invalid request.
type Entry<'a> = Result<BatchEntry<'a>, BatchEntryErr<'a>>;

/// A middleware layer or service below [`Batches`]. Its `batch` gets calls that may run together,
/// and returns one response for each, in order.
trait Service:
    RpcServiceT<
        MethodResponse = MethodResponse,
        NotificationResponse = (),
        BatchResponse = Vec<MethodResponse>,
    > + Clone
    + Send
    + Sync
    + 'static
{
}

/// The methods of one port, behind their middleware.
pub(crate) struct Dispatcher {
    service: Batches<Metrics<ReadPermits<Fork<MethodService>>>>,
    api: Arc<Api>,
    routes: Arc<Routes>,
}

impl Dispatcher {
    pub(crate) fn new(module: Module, response_bytes_max: usize, batch_timeout: Duration) -> Self {
        let api = module.api().clone();
        let routes = Arc::new(routes::routes(&module, response_bytes_max));
        let service = MethodService::new(api.clone(), routes.clone(), response_bytes_max);
        let service = Fork::new(service, api.clone(), routes.clone(), response_bytes_max);
        let service = Metrics::new(ReadPermits::new(service, routes.clone()), &routes);
        let service = Batches::new(service, routes.clone(), response_bytes_max, batch_timeout);
        Self { service, api, routes }
    }

    /// Returns the response to a call or batch; `None` if there are only notifications.
    ///
    /// `connection` is charged for the memory of a batch. `message` is the WebSocket message that
    /// brought the request.
    pub(crate) async fn respond(
        &self,
        text: &[u8],
        connection: Option<&Arc<Connection>>,
        message: Option<&Arc<Message>>,
    ) -> Option<String> {
        let mut parsed = parse::parse(text, message);
        if let Some(normalize) = self.api.rules.normalize_params {
            parsed.normalize(normalize);
        }
        if pool_reads::must_catch_up(&self.api, &self.routes, &parsed) {
            self.api.backend.apply_logged_entries().await;
        }
        match parsed {
            Parsed::Single(Ok(BatchEntry::Call(request))) => {
                Some(into_text(self.service.call(request).await))
            }
            // The other futures are boxed: every single call would move them otherwise.
            Parsed::Single(Ok(BatchEntry::Notification(notification))) => {
                Box::pin(self.service.notification(notification)).await;
                None
            }
            Parsed::Single(Err(invalid)) => Some(into_text(reject(invalid))),
            Parsed::Batch(entries) => {
                let mut batch = Batch::from(entries);
                if let Some(connection) = connection {
                    batch.extensions_mut().insert(connection.clone());
                }
                Box::pin(self.service.batch(batch)).await
            }
            Parsed::BatchTooLarge(invalid) => Some(format!("[{}]", into_text(reject(invalid)))),
        }
    }
}

/// Returns an error response with a null id, for a request whose id is not known.
pub(crate) fn error_response(error: RpcError) -> String {
    into_text(MethodResponse::error(Id::Null, error))
}

fn reject(invalid: BatchEntryErr<'_>) -> MethodResponse {
    let (error, id) = invalid.into_parts();
    MethodResponse::error(id, error)
}

/// Converts a notification to a call with a null id, so that it can be executed.
fn as_call(notification: Notification<'_>) -> Request<'_> {
    let Notification { jsonrpc, method, params, extensions } = notification;
    Request { jsonrpc, id: Id::Null, method, params, extensions }
}
