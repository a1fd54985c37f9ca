//! Registers typed functions as jsonrpsee methods.
//!
//! A method takes the [`Api`] and a tuple of its parameters (see [`params`]). Only decoding and encoding are generic; the code
//! that runs a method is compiled once.

use super::params::{self, FromParams};
use crate::{
    context::{
        abandonment::unless_abandoned,
        api::Api,
        fork::{self, TrialScope},
        workers::{CancelToken, ReadClass},
    },
    error::{RpcError, RpcResult},
};
use blockraft_fork::Trial;
use futures::{
    FutureExt,
    future::{BoxFuture, ready},
};
use jsonrpsee::{
    MethodCallback, MethodResponse, Methods, ResponsePayload,
    types::{Id, Params, error::OVERSIZED_RESPONSE_CODE},
};
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};
use std::{collections::BTreeSet, sync::Arc};

/// Where a synchronous method runs. Its result is encoded on the same thread.
#[derive(Clone, Copy)]
pub(crate) enum Run {
    /// On the connection's task. For results that are in memory.
    Inline,
    /// On the connection's task if a thread is spare, otherwise on a worker for short reads. For reads of a few values.
    ShortRead,
    /// As [`Self::ShortRead`] if the predicate holds, otherwise as [`Self::Read`]. The predicate must not read a block's body.
    ShortReadIf(fn(&Api, &Params<'_>) -> bool),
    /// As [`Self::ShortRead`] if the predicate holds, otherwise on a worker of its own kind. For reads of one transaction or receipt.
    Excerpt(fn(&Api, &Params<'_>) -> bool),
    /// As [`Self::ShortRead`] if the predicate holds, otherwise on a worker of its own kind. For reads of a whole block or the mempool.
    Bulk(fn(&Api, &Params<'_>) -> bool),
    /// On a read worker. The method runs again if the head was replaced meanwhile.
    Read,
    /// On a read worker, once. For reads of many blocks, which check their [`CancelToken`].
    Scan,
    /// On a call worker, within the time limit of `eth_call`. For the EVM and the trie.
    Call,
    /// As [`Self::Call`], for methods that obey `timeout`. Fewer of them are started at once.
    Trace,
}

impl Run {
    /// A bulk read that is never short.
    pub(crate) const BULK: Self = Self::Bulk(|_, _| false);
}

/// The name of a method, or an array of its name and aliases.
pub(crate) trait Names {
    fn names(&self) -> &[&'static str];
}

impl Names for &'static str {
    fn names(&self) -> &[&'static str] {
        std::slice::from_ref(self)
    }
}

impl<const N: usize> Names for [&'static str; N] {
    fn names(&self) -> &[&'static str] {
        self
    }
}

/// The methods of a port.
pub(crate) struct Module {
    pub(crate) api: Arc<Api>,
    pub(crate) methods: Methods,
    /// Methods whose responses may be large. Over a WebSocket they wait for a permit.
    pub(crate) reads: BTreeSet<&'static str>,
    /// Methods that every client may call: they read, or submit a signed transaction. Any other method is privileged: it needs
    /// the test key where there is one, and runs alone in a batch.
    pub(crate) public: BTreeSet<&'static str>,
}

/// A synchronous method with its decoding and encoding.
type Handler =
    dyn Fn(&Api, &Params<'_>, &CancelToken, &Responder<'_>) -> MethodResponse + Send + Sync;
/// An asynchronous method with its decoding and encoding. The error is that of its parameters.
type AsyncHandler = dyn Fn(Arc<Api>, &Params<'_>, Responder<'static>) -> RpcResult<BoxFuture<'static, MethodResponse>>
    + Send
    + Sync;

impl Module {
    pub(crate) fn new(api: Arc<Api>) -> Self {
        Self { api, methods: Methods::new(), reads: BTreeSet::new(), public: BTreeSet::new() }
    }

    /// Makes public the methods that `register` adds.
    pub(crate) fn add_public(&mut self, register: impl FnOnce(&mut Self)) {
        let before: BTreeSet<_> = self.methods.method_names().collect();
        register(self);
        self.public.extend(self.methods.method_names().filter(|name| !before.contains(name)));
    }

    /// Adds a synchronous method.
    pub(crate) fn add<P: FromParams, T: Serialize>(
        &mut self,
        run: Run,
        names: impl Names,
        method: impl Fn(&Api, P) -> RpcResult<T> + Send + Sync + 'static,
    ) {
        self.add_cancellable(run, names, move |api, params, _| method(api, params));
    }

    /// Adds a synchronous method that may run long, and checks its [`CancelToken`].
    pub(crate) fn add_cancellable<P: FromParams, T: Serialize>(
        &mut self,
        run: Run,
        names: impl Names,
        method: impl Fn(&Api, P, &CancelToken) -> RpcResult<T> + Send + Sync + 'static,
    ) {
        let handler: Box<Handler> = Box::new(move |api, params, cancel, responder| {
            responder.respond(match params::parse(params) {
                Ok(params) => method(api, params, cancel),
                Err(error) => Err(error),
            })
        });
        self.add_handler(run, names.names(), handler);
    }

    /// Adds a method that waits. It runs on the connection's task, so it must not block.
    pub(crate) fn add_async<P: FromParams, T: Serialize, F>(
        &mut self,
        names: impl Names,
        method: impl Fn(Arc<Api>, P) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = RpcResult<T>> + Send + 'static,
    {
        let handler: Box<AsyncHandler> = Box::new(move |api, params, responder| {
            let result = method(api, params::parse(params)?);
            Ok(Box::pin(async move { responder.respond(result.await) }))
        });
        self.add_async_handler(names.names(), handler);
    }

    /// Adds a callback as jsonrpsee has it.
    pub(crate) fn insert(&mut self, names: &[&'static str], callback: &MethodCallback) {
        for name in names {
            self.methods
                .verify_and_insert(name, callback.clone())
                .expect("method names are unique");
        }
    }

    /// Returns the methods of the namespaces that the configuration enables.
    pub(crate) fn served(&self) -> Self {
        let namespace = |method: &'static str| method.split(['_', '.']).next().unwrap_or_default();
        let known: BTreeSet<&str> = self.methods.method_names().map(namespace).collect();
        for unknown in self.api.namespaces.iter().filter(|name| !known.contains(name.as_str())) {
            tracing::warn!(%unknown, ?known, "ignoring an unknown RPC namespace; check --http.api");
        }
        let mut served = Self {
            reads: self.reads.clone(),
            public: self.public.clone(),
            ..Self::new(self.api.clone())
        };
        for name in self.methods.method_names().filter(|name| self.api.serves(namespace(name))) {
            served
                .insert(&[name], self.methods.method(name).expect("the name is from this module"));
        }
        served
    }

    fn add_handler(&mut self, run: Run, names: &[&'static str], handler: Box<Handler>) {
        if !matches!(run, Run::Inline | Run::ShortRead) {
            self.reads.extend(names);
        }
        let method = Arc::new(Method { api: self.api.clone(), run, handler });
        let callback = match run {
            Run::Inline => MethodCallback::Sync(Arc::new(move |id, params, bytes_max, _| {
                (method.handler)(
                    &method.api,
                    &params,
                    &CancelToken::NEVER,
                    &Responder::new(id, bytes_max),
                )
            })),
            _ => MethodCallback::Async(Arc::new(move |id, params, _, bytes_max, _| {
                method.clone().call(params, Responder::new(id, bytes_max)).boxed()
            })),
        };
        self.insert(names, &callback);
    }

    fn add_async_handler(&mut self, names: &[&'static str], handler: Box<AsyncHandler>) {
        let api = self.api.clone();
        let callback = MethodCallback::Async(Arc::new(move |id, params, _, bytes_max, _| {
            handler(api.clone(), &params, Responder::new(id.clone(), bytes_max))
                .unwrap_or_else(|error| ready(error.into_response(id)).boxed())
        }));
        self.insert(names, &callback);
    }
}

/// A synchronous method.
struct Method {
    api: Arc<Api>,
    run: Run,
    handler: Box<Handler>,
}

impl Method {
    async fn call(
        self: Arc<Self>,
        params: Params<'static>,
        responder: Responder<'static>,
    ) -> MethodResponse {
        let Self { api, run, handler } = &*self;
        if let Some(base) = api.fork() {
            let id = responder.id.clone();
            let run = |trial| {
                let responder = Responder::new(id.clone(), responder.bytes_max);
                self.clone().call_on_worker(params.clone(), responder, Some(trial), false)
            };
            let response = Box::pin(fork::repeat((&base, Trial::new(&base)), run)).await;
            return response.unwrap_or_else(|error| error.into_response(id));
        }
        let is_short = match run {
            Run::Inline | Run::ShortRead => true,
            Run::ShortReadIf(is_short) | Run::Excerpt(is_short) | Run::Bulk(is_short) => {
                is_short(api, &params)
            }
            Run::Read | Run::Scan | Run::Call | Run::Trace => false,
        };
        if is_short {
            // Do not block here during a multi-step head change. Only a worker thread may wait for it.
            let read = || {
                Ok(api
                    .store
                    .try_read_stable(|| handler(api, &params, &CancelToken::NEVER, &responder)))
            };
            match api.workers.short_read(read).await {
                Ok(Some(response)) => return response,
                Ok(None) => {}
                Err(error) => return responder.error(error),
            }
        }
        let id = responder.id.clone();
        let response = Box::pin(self.call_on_worker(params, responder, None, is_short)).await;
        response.unwrap_or_else(|error| error.into_response(id))
    }

    async fn call_on_worker(
        self: Arc<Self>,
        params: Params<'static>,
        responder: Responder<'static>,
        trial: Option<Arc<Trial>>,
        is_short: bool,
    ) -> RpcResult<MethodResponse> {
        let method = self.clone();
        let work = move |cancel: &CancelToken| {
            let _scope = trial.map(TrialScope::enter);
            let call = || (method.handler)(&method.api, &params, cancel, &responder);
            Ok(if matches!(method.run, Run::Scan) {
                call()
            } else {
                method.api.store.read_stable(call)
            })
        };
        let workers = &self.api.workers;
        let response = async {
            let class = match self.run {
                Run::Call => return workers.call(work).await,
                Run::Trace => return workers.trace(work).await,
                _ if is_short => ReadClass::Lookup,
                Run::Excerpt(_) => ReadClass::Excerpt,
                Run::Bulk(_) => ReadClass::Bulk,
                _ => ReadClass::General,
            };
            workers.read_as(class, work).await
        };
        unless_abandoned(workers, response).await
    }
}

/// Encodes the response to one call.
pub(crate) struct Responder<'a> {
    id: Id<'a>,
    bytes_max: usize,
}

impl<'a> Responder<'a> {
    pub(crate) fn new(id: Id<'a>, bytes_max: usize) -> Self {
        Self { id, bytes_max }
    }

    /// Encoding stops as soon as the response exceeds its limit.
    pub(crate) fn respond<T: Serialize>(&self, result: RpcResult<T>) -> MethodResponse {
        match result {
            Ok(value) => {
                let payload = ResponsePayload::success(&value);
                self.check_size(MethodResponse::response(self.id.clone(), payload, self.bytes_max))
            }
            Err(error) => self.error(error),
        }
    }

    fn error(&self, error: RpcError) -> MethodResponse {
        error.into_response(self.id.clone())
    }

    /// Replaces jsonrpsee's error for an oversized response with geth's.
    fn check_size(&self, response: MethodResponse) -> MethodResponse {
        match response.as_error_code() {
            Some(OVERSIZED_RESPONSE_CODE) => {
                self.error(RpcError::response_too_large(self.bytes_max))
            }
            _ => response,
        }
    }
}

/// Encodes a value whose size its method has limited.
pub(crate) fn raw_json(value: &impl Serialize) -> RpcResult<Box<RawValue>> {
    to_raw_value(value).map_err(RpcError::internal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_encoding_stops_at_the_size_limit() {
        struct InfiniteSequence;
        impl Serialize for InfiniteSequence {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_seq(std::iter::repeat("0x00"))
            }
        }
        let response = Responder::new(Id::Number(7), 1000).respond(Ok(InfiniteSequence));
        let error = r#"{"code":-32003,"message":"response too large: more than 1000 bytes"}"#;
        assert_eq!(response.to_string(), format!(r#"{{"jsonrpc":"2.0","id":7,"error":{error}}}"#));
    }
}
