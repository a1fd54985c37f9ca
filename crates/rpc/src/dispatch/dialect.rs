//! Middleware that accepts the parameter forms of anvil's dialect. It precedes the routing of a fork, which reads parameters too.

use super::{Service, as_call};
use crate::methods::anvil;
use blockraft_primitives::Dialect;
use futures::FutureExt;
use jsonrpsee::{
    MethodResponse,
    core::middleware::{Batch, Notification, RpcServiceT},
    types::Request,
};
use std::borrow::Cow;

#[derive(Clone)]
pub(super) struct Normalize<S> {
    pub(super) inner: S,
    pub(super) dialect: Dialect,
}

impl<S: Service> Service for Normalize<S> {}

impl<S: Service> RpcServiceT for Normalize<S> {
    type MethodResponse = MethodResponse;
    type NotificationResponse = ();
    type BatchResponse = Vec<MethodResponse>;

    fn call<'a>(
        &self,
        mut request: Request<'a>,
    ) -> impl Future<Output = MethodResponse> + Send + 'a {
        let params = request
            .params
            .as_deref()
            .filter(|_| self.dialect.ne(&blockraft_primitives::Dialect::Geth));
        if let Some(params) = params.and_then(|params| anvil::normalize(&request.method, params)) {
            request.params = Some(Cow::Owned(params));
        }
        self.inner.call(request)
    }

    fn notification<'a>(
        &self,
        notification: Notification<'a>,
    ) -> impl Future<Output = ()> + Send + 'a {
        self.call(as_call(notification)).map(drop)
    }

    /// Only raw transactions are grouped, and they have one form.
    fn batch<'a>(&self, batch: Batch<'a>) -> impl Future<Output = Vec<MethodResponse>> + Send + 'a {
        self.inner.batch(batch)
    }
}
