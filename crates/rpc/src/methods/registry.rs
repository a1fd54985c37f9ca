//! Registers typed functions as RPC methods, each with its [`RpcMethodProperties`].
//!
//! A method takes the [`RpcApi`] and a tuple of its parameters (see [`params`]). Only decoding and
//! encoding are generic; the code that runs a method is compiled once. A registration holds nothing
//! of a node until it is bound, so the forwarder and the reference read the same table as a server.

use super::{
    method_metadata::RpcMethodProperties,
    params::{self, FromParams},
};
use crate::{
    context::{
        RpcApi,
        cancel_on_disconnect::cancel_if_abandoned,
        forked_state_reads::{self, ForkPrefetchScope},
        workers::{CancelToken, ReadCostClass},
    },
    error::RpcResult,
    response::{CallResponse, ResponseEncoder, RpcMethodResult},
};
use blockraft_primitives::AccountEdit;
use blockraft_upstream::SpeculativeForkStateReader;
use futures::{
    FutureExt,
    future::{BoxFuture, ready},
};
use http::Extensions;
use jsonrpsee::types::{Id, Params};
use std::{
    any::type_name,
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

/// The thread or worker pool on which a synchronous RPC method runs. Its result is encoded on the
/// same thread.
#[derive(Clone, Copy, Debug)]
pub enum RpcMethodThreadPolicy {
    /// Runs on the connection's task. For results that are in memory.
    Inline,
    /// Runs on the connection's task if a thread is spare, otherwise on a worker for short reads.
    /// For reads of a few values.
    ShortRead,
    /// Runs like [`Self::ShortRead`] if the predicate holds, otherwise like [`Self::Read`]. The
    /// predicate must not read a block's body.
    ShortReadIf(fn(&RpcApi, &Params<'_>) -> bool),
    /// Runs like [`Self::ShortRead`] if the predicate holds, otherwise on a dedicated worker. For
    /// reads of one transaction or receipt.
    TransactionRead(fn(&RpcApi, &Params<'_>) -> bool),
    /// Runs like [`Self::ShortRead`] if the predicate holds, otherwise on a worker for bulk reads.
    /// For reads of a whole block or the mempool.
    BulkRead(fn(&RpcApi, &Params<'_>) -> bool),
    /// Runs on a read worker. The method runs again if the head was replaced meanwhile.
    Read,
    /// Runs once on a read worker. For reads of many blocks, which check their [`CancelToken`].
    Scan,
    /// Runs like [`Self::Scan`]. While the read workers are busy, a call runs in the first of
    /// `SEARCH_TIERS` whose limits the predicate confirms. The predicate runs there too, so it
    /// must cost no more than a search within those limits.
    Search(fn(&RpcApi, &Params<'_>, SearchLimits) -> bool),
    /// Runs on a call worker, within the time limit of `eth_call`. For the EVM and the trie.
    EvmCall,
    /// Runs like [`Self::EvmCall`], after an attempt as a [`Self::ShortRead`] if the predicate
    /// holds. Only a success counts there, and `CancelToken::ensure_on_worker` guards long work.
    EvmCallUnless(fn(&Params<'_>) -> bool),
    /// Runs like [`Self::EvmCall`], for methods that obey `timeout`. Fewer of them are started at
    /// once.
    Trace,
}

impl RpcMethodThreadPolicy {
    /// The run mode of a read of a whole block or the mempool that always runs on a worker thread.
    pub(crate) const LONG_BULK_READ: Self = Self::BulkRead(|_, _| false);
}

/// The size up to which a search may run on the workers of one of `SEARCH_TIERS`.
#[derive(Clone, Copy, Debug)]
pub struct SearchLimits {
    pub(crate) param_bytes_max: usize,
    /// The maximum number of blocks that the index selects.
    pub(crate) block_count_max: usize,
    pub(crate) result_count_max: usize,
}

/// The worker pools for searches that bypass the general reads, cheapest first. With the first, a
/// typical poll does not wait behind hundreds of searches of a millisecond each.
const SEARCH_TIERS: [(ReadCostClass, SearchLimits); 2] = [
    (
        ReadCostClass::QuickSearch,
        SearchLimits { param_bytes_max: 2048, block_count_max: 2, result_count_max: 50 },
    ),
    (
        ReadCostClass::SmallSearch,
        SearchLimits { param_bytes_max: usize::MAX, block_count_max: 64, result_count_max: 999 },
    ),
];

/// The name of a method, or an array of its name and aliases.
pub trait RpcMethodNames {
    /// Returns the name and the aliases.
    fn names(&self) -> &[&'static str];
}

impl RpcMethodNames for &'static str {
    fn names(&self) -> &[&'static str] {
        std::slice::from_ref(self)
    }
}

impl<const N: usize> RpcMethodNames for [&'static str; N] {
    fn names(&self) -> &[&'static str] {
        self
    }
}

/// Whether an added method has its own declaration (access and routing properties), or inherits
/// that of the method that it replaces.
#[derive(Clone, Copy, Debug)]
pub enum RpcMethodDeclarationSource {
    /// The method is new, and has this declaration.
    New(RpcMethodProperties),
    /// The method replaces a registered one, and inherits its declaration.
    Replacement,
}

impl From<RpcMethodProperties> for RpcMethodDeclarationSource {
    fn from(declaration: RpcMethodProperties) -> Self {
        Self::New(declaration)
    }
}

/// The node services that RPC methods use, looked up by Rust type.
#[derive(Clone, Debug, Default)]
pub(crate) struct RpcMethodDependencies(Extensions);

impl RpcMethodDependencies {
    pub(crate) fn api(&self) -> &Arc<RpcApi> {
        self.get()
    }

    pub(crate) fn get<S: Send + Sync + 'static>(&self) -> &S {
        self.0.get().expect("a service is provided before its methods are bound")
    }
}

/// The function that responds to a method's calls. It gets the id, the parameters, the size limit
/// of the response, and the request's extensions.
#[derive(Clone)]
pub(crate) enum RpcCallback {
    Sync(Arc<SyncRpcCallback>),
    Async(Arc<AsyncRpcCallback>),
}

type SyncRpcCallback = dyn Fn(Id<'_>, Params<'_>, usize, Extensions) -> CallResponse + Send + Sync;
type AsyncRpcCallback = dyn Fn(Id<'static>, Params<'static>, usize, Extensions) -> BoxFuture<'static, CallResponse>
    + Send
    + Sync;

/// Creates the callback of a method for one node.
type RpcCallbackFactory = dyn Fn(&RpcMethodDependencies) -> RpcCallback + Send + Sync;

/// Returns the account edits that the parameters of a call request.
pub(crate) type AccountEditDecoder =
    dyn Fn(&RpcApi, &Params<'_>) -> RpcResult<Vec<AccountEdit>> + Send + Sync;

/// A registered RPC method: its access and routing properties, and the factory of its callback.
#[derive(Clone)]
pub(crate) struct RegisteredMethod {
    pub(crate) declaration: RpcMethodProperties,
    /// The Rust type of the parameters, with which tests check the declaration.
    pub(crate) params_type: &'static str,
    pub(crate) has_long_responses: bool,
    /// The decoder of a call's edits, if the method only edits accounts.
    pub(crate) edit_decoder: Option<Arc<AccountEditDecoder>>,
    callback_factory: Arc<RpcCallbackFactory>,
}

/// The registered methods by name.
#[derive(Clone, Default)]
pub struct RpcMethodTable(BTreeMap<&'static str, RegisteredMethod>);

impl fmt::Debug for RpcMethodTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RpcMethodTable").finish_non_exhaustive()
    }
}

impl RpcMethodTable {
    pub(crate) fn get(&self, name: &str) -> Option<&RegisteredMethod> {
        self.0.get(name)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&'static str, &RegisteredMethod)> {
        self.0.iter().map(|(name, method)| (*name, method))
    }

    pub(crate) fn method_names(&self) -> impl Iterator<Item = &'static str> {
        self.0.keys().copied()
    }
}

/// The RPC methods that a port serves, and the node services that they use.
#[derive(Clone, Debug, Default)]
pub struct MethodRegistry {
    pub(crate) methods: RpcMethodTable,
    services: RpcMethodDependencies,
}

/// A type-erased synchronous RPC method, which decodes its parameters and encodes its result.
type SyncMethodHandler = dyn Fn(&BoundSyncMethod, &Params<'_>, &CancelToken, &ResponseEncoder<'_>) -> CallResponse
    + Send
    + Sync;
/// A type-erased asynchronous RPC method, which decodes its parameters and encodes its result. It
/// fails if the parameters are invalid.
type AsyncMethodHandler = dyn Fn(
        &RpcMethodDependencies,
        Arc<RpcApi>,
        &Params<'_>,
        ResponseEncoder<'static>,
    ) -> RpcResult<BoxFuture<'static, CallResponse>>
    + Send
    + Sync;

impl MethodRegistry {
    pub(crate) fn api(&self) -> &Arc<RpcApi> {
        self.services.api()
    }

    /// Makes a service available to the methods that take its type.
    pub(crate) fn provide_service<S: Clone + Send + Sync + 'static>(&mut self, service: S) {
        self.services.0.insert(service);
    }

    /// Registers a synchronous RPC method.
    pub fn add<P: FromParams, T: RpcMethodResult>(
        &mut self,
        run_mode: RpcMethodThreadPolicy,
        names: impl RpcMethodNames,
        declared: impl Into<RpcMethodDeclarationSource>,
        method: impl Fn(&RpcApi, P) -> RpcResult<T> + Send + Sync + 'static,
    ) {
        self.add_typed(run_mode, names, declared, move |bound, params, _| {
            method(&bound.api, params)
        });
    }

    /// Registers a synchronous RPC method that uses a node service of type `S`.
    pub(crate) fn add_with_service<S: Send + Sync + 'static, P: FromParams, T: RpcMethodResult>(
        &mut self,
        run_mode: RpcMethodThreadPolicy,
        names: impl RpcMethodNames,
        declared: impl Into<RpcMethodDeclarationSource>,
        method: impl Fn(&S, &RpcApi, P) -> RpcResult<T> + Send + Sync + 'static,
    ) {
        self.add_typed(run_mode, names, declared, move |bound, params, _| {
            method(bound.services.get(), &bound.api, params)
        });
    }

    /// Adds a synchronous method that may run long, and checks its [`CancelToken`].
    pub fn add_cancellable<P: FromParams, T: RpcMethodResult>(
        &mut self,
        run_mode: RpcMethodThreadPolicy,
        names: impl RpcMethodNames,
        declared: impl Into<RpcMethodDeclarationSource>,
        method: impl Fn(&RpcApi, P, &CancelToken) -> RpcResult<T> + Send + Sync + 'static,
    ) {
        self.add_typed(run_mode, names, declared, move |bound, params, cancel| {
            method(&bound.api, params, cancel)
        });
    }

    /// Adds an asynchronous method. It runs on the connection's task, so it must not block.
    pub fn add_async<P: FromParams, T: RpcMethodResult, F>(
        &mut self,
        names: impl RpcMethodNames,
        declared: impl Into<RpcMethodDeclarationSource>,
        method: impl Fn(Arc<RpcApi>, P) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = RpcResult<T>> + Send + 'static,
    {
        self.add_typed_async(names, declared, move |_, api, params| method(api, params));
    }

    /// Registers an asynchronous RPC method that uses a node service of type `S`.
    pub(crate) fn add_async_with_service<S, P: FromParams, T: RpcMethodResult, F>(
        &mut self,
        names: impl RpcMethodNames,
        declared: impl Into<RpcMethodDeclarationSource>,
        method: impl Fn(Arc<RpcApi>, S, P) -> F + Send + Sync + 'static,
    ) where
        S: Clone + Send + Sync + 'static,
        F: Future<Output = RpcResult<T>> + Send + 'static,
    {
        self.add_typed_async(names, declared, move |services, api, params| {
            method(api, services.get::<S>().clone(), params)
        });
    }

    /// Adds a method whose callback decodes its own parameters, of type `P`.
    pub(crate) fn add_callback<P>(
        &mut self,
        name: &'static str,
        declaration: RpcMethodProperties,
        bind: impl Fn(&RpcMethodDependencies) -> RpcCallback + Send + Sync + 'static,
    ) {
        self.insert(&[name], declaration.into(), type_name::<P>(), false, Arc::new(bind));
    }

    /// Declares that a registered method only edits accounts.
    pub(super) fn set_edit_decoder(&mut self, name: &str, decoder: Arc<AccountEditDecoder>) {
        let method = self.methods.0.get_mut(name).expect("the method is registered");
        method.edit_decoder = Some(decoder);
    }

    /// Wraps the callback of every RPC method with `wrap` when the methods are bound to a node.
    pub(crate) fn wrap_callbacks(
        &mut self,
        wrap: fn(&Arc<RpcApi>, &str, RpcCallback) -> RpcCallback,
    ) {
        for (&name, method) in &mut self.methods.0 {
            let inner = method.callback_factory.clone();
            method.callback_factory =
                Arc::new(move |services| wrap(services.api(), name, inner(services)));
        }
    }

    /// Returns each method with its callback for this node.
    pub(crate) fn bind_callbacks(
        &self,
    ) -> impl Iterator<Item = (&'static str, &RegisteredMethod, RpcCallback)> {
        self.methods
            .iter()
            .map(|(name, method)| (name, method, (method.callback_factory)(&self.services)))
    }

    /// Returns the methods of the namespaces that the configuration enables.
    pub(crate) fn with_enabled_namespaces(&self) -> Self {
        let api = self.api();
        let namespace = |method: &'static str| method.split(['_', '.']).next().unwrap_or_default();
        let known: BTreeSet<&str> = self.methods.method_names().map(namespace).collect();
        let is_missing = |name: &&String| !name.is_empty() && !known.contains(name.as_str());
        for missing in api.namespaces.iter().filter(is_missing) {
            tracing::warn!(
                %missing, ?known,
                "this port has no methods of a namespace in --http.api: they need a development \
                 chain, --admin-key or the Engine API's port"
            );
        }
        let mut served = self.clone();
        served.methods.0.retain(|name, _| api.serves_namespace(namespace(name)));
        served
    }

    fn add_typed<P: FromParams, T: RpcMethodResult>(
        &mut self,
        run_mode: RpcMethodThreadPolicy,
        names: impl RpcMethodNames,
        declared: impl Into<RpcMethodDeclarationSource>,
        method: impl Fn(&BoundSyncMethod, P, &CancelToken) -> RpcResult<T> + Send + Sync + 'static,
    ) {
        let handler: Arc<SyncMethodHandler> = Arc::new(move |bound, params, cancel, responder| {
            responder.respond(match params::parse_with_server_rules(&bound.api, params) {
                Ok(params) => method(bound, params, cancel),
                Err(error) => Err(error),
            })
        });
        let is_long =
            !matches!(run_mode, RpcMethodThreadPolicy::Inline | RpcMethodThreadPolicy::ShortRead);
        self.insert(
            names.names(),
            declared.into(),
            type_name::<P>(),
            is_long,
            sync_callback_factory(run_mode, handler),
        );
    }

    fn add_typed_async<P: FromParams, T: RpcMethodResult, F>(
        &mut self,
        names: impl RpcMethodNames,
        declared: impl Into<RpcMethodDeclarationSource>,
        method: impl Fn(&RpcMethodDependencies, Arc<RpcApi>, P) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = RpcResult<T>> + Send + 'static,
    {
        let handler: Arc<AsyncMethodHandler> = Arc::new(move |services, api, params, responder| {
            let params = params::parse_with_server_rules(&api, params)?;
            let result = method(services, api, params);
            Ok(Box::pin(async move { responder.respond(result.await) }))
        });
        self.insert(
            names.names(),
            declared.into(),
            type_name::<P>(),
            false,
            async_callback_factory(handler),
        );
    }

    fn insert(
        &mut self,
        names: &[&'static str],
        declared: RpcMethodDeclarationSource,
        params_type: &'static str,
        has_long_responses: bool,
        callback_factory: Arc<RpcCallbackFactory>,
    ) {
        for name in names {
            let declaration = match (declared, self.methods.get(name)) {
                (RpcMethodDeclarationSource::New(declaration), None) => declaration,
                (RpcMethodDeclarationSource::Replacement, Some(replaced)) => replaced.declaration,
                (RpcMethodDeclarationSource::New(_), Some(_)) => panic!("{name} is declared twice"),
                (RpcMethodDeclarationSource::Replacement, None) => {
                    panic!("{name} replaces no method")
                }
            };
            let callback_factory = callback_factory.clone();
            let method = RegisteredMethod {
                declaration,
                params_type,
                has_long_responses,
                edit_decoder: None,
                callback_factory,
            };
            self.methods.0.insert(name, method);
        }
    }
}

fn sync_callback_factory(
    run_mode: RpcMethodThreadPolicy,
    handler: Arc<SyncMethodHandler>,
) -> Arc<RpcCallbackFactory> {
    Arc::new(move |services| {
        let api = services.api().clone();
        let method = Arc::new(BoundSyncMethod {
            api,
            services: services.clone(),
            run_mode,
            handler: handler.clone(),
        });
        match run_mode {
            RpcMethodThreadPolicy::Inline => {
                RpcCallback::Sync(Arc::new(move |id, params, bytes_max, _| {
                    method.handle(
                        &params,
                        &CancelToken::NEVER,
                        &ResponseEncoder::new(id, bytes_max),
                    )
                }))
            }
            _ => RpcCallback::Async(Arc::new(move |id, params, bytes_max, _| {
                method.clone().call(params, ResponseEncoder::new(id, bytes_max)).boxed()
            })),
        }
    })
}

fn async_callback_factory(handler: Arc<AsyncMethodHandler>) -> Arc<RpcCallbackFactory> {
    Arc::new(move |services| {
        let api = services.api().clone();
        let services = services.clone();
        let handler = handler.clone();
        RpcCallback::Async(Arc::new(move |id, params, bytes_max, _| {
            handler(&services, api.clone(), &params, ResponseEncoder::new(id.clone(), bytes_max))
                .unwrap_or_else(|error| ready(error.into_response(id)).boxed())
        }))
    })
}

/// A synchronous RPC method together with the node state that it runs on.
struct BoundSyncMethod {
    api: Arc<RpcApi>,
    services: RpcMethodDependencies,
    run_mode: RpcMethodThreadPolicy,
    handler: Arc<SyncMethodHandler>,
}

impl BoundSyncMethod {
    fn handle(
        &self,
        params: &Params<'_>,
        cancel: &CancelToken,
        responder: &ResponseEncoder<'_>,
    ) -> CallResponse {
        (self.handler)(self, params, cancel, responder)
    }

    async fn call(
        self: Arc<Self>,
        params: Params<'static>,
        responder: ResponseEncoder<'static>,
    ) -> CallResponse {
        let Self { api, run_mode, .. } = &*self;
        if let Some(base) = api.fork_backend() {
            let id = responder.id.clone();
            let attempt = |trial| {
                let responder = ResponseEncoder::new(id.clone(), responder.bytes_max);
                self.clone().call_on_worker(params.clone(), responder, Some(trial), false)
            };
            let response = Box::pin(forked_state_reads::retry_until_fetched(
                &base,
                SpeculativeForkStateReader::new(&base),
                attempt,
            ))
            .await;
            return response.unwrap_or_else(|error| error.into_response(id));
        }
        let is_short = match run_mode {
            RpcMethodThreadPolicy::Inline | RpcMethodThreadPolicy::ShortRead => true,
            RpcMethodThreadPolicy::ShortReadIf(is_short)
            | RpcMethodThreadPolicy::TransactionRead(is_short)
            | RpcMethodThreadPolicy::BulkRead(is_short) => is_short(api, &params),
            RpcMethodThreadPolicy::EvmCallUnless(may_be_short) => may_be_short(&params),
            RpcMethodThreadPolicy::Read
            | RpcMethodThreadPolicy::Scan
            | RpcMethodThreadPolicy::Search(_)
            | RpcMethodThreadPolicy::EvmCall
            | RpcMethodThreadPolicy::Trace => false,
        };
        if is_short {
            // Do not block here during a multi-step head change. Only a worker thread may wait for
            // it.
            let read = || {
                Ok(api.store.try_read_with_stable_head(|| {
                    self.handle(&params, &CancelToken::NEVER, &responder)
                }))
            };
            let repeats_errors = matches!(run_mode, RpcMethodThreadPolicy::EvmCallUnless(_));
            match api.workers.try_read_inline(read).await {
                Ok(Some(response)) if response.is_success() || !repeats_errors => return response,
                Ok(_) => {}
                Err(error) => return responder.error_response(error),
            }
        }
        let id = responder.id.clone();
        let response = Box::pin(self.call_on_worker(params, responder, None, is_short)).await;
        response.unwrap_or_else(|error| error.into_response(id))
    }

    async fn call_on_worker(
        self: Arc<Self>,
        params: Params<'static>,
        responder: ResponseEncoder<'static>,
        trial: Option<Arc<SpeculativeForkStateReader>>,
        is_short: bool,
    ) -> RpcResult<CallResponse> {
        let workers = &self.api.workers;
        if let RpcMethodThreadPolicy::Search(is_within) = self.run_mode
            && workers.is_busy(ReadCostClass::General)
        {
            for (class, limits) in SEARCH_TIERS {
                if params.len_bytes() > limits.param_bytes_max {
                    continue;
                }
                let method = self.clone();
                let params = params.clone();
                let responder = responder.clone();
                let search = workers.run_read_in_class(class, move |cancel| {
                    let is_within = is_within(&method.api, &params, limits);
                    Ok(is_within.then(|| method.handle(&params, cancel, &responder)))
                });
                if let Some(response) = Box::pin(cancel_if_abandoned(workers, search)).await? {
                    return Ok(response);
                }
            }
        }
        let method = self.clone();
        let work = move |cancel: &CancelToken| {
            let _scope = trial.map(ForkPrefetchScope::enter);
            let call = || method.handle(&params, cancel, &responder);
            Ok(
                if matches!(
                    method.run_mode,
                    RpcMethodThreadPolicy::Scan | RpcMethodThreadPolicy::Search(_)
                ) {
                    call()
                } else {
                    method.api.store.read_with_stable_head(call)
                },
            )
        };
        let response = async {
            let class = match self.run_mode {
                RpcMethodThreadPolicy::EvmCall | RpcMethodThreadPolicy::EvmCallUnless(_) => {
                    return workers.run_call(work).await;
                }
                RpcMethodThreadPolicy::Trace => return workers.run_trace(work).await,
                _ if is_short => ReadCostClass::Lookup,
                RpcMethodThreadPolicy::TransactionRead(_) => ReadCostClass::SingleTransaction,
                RpcMethodThreadPolicy::BulkRead(_) => ReadCostClass::Bulk,
                _ => ReadCostClass::General,
            };
            workers.run_read_in_class(class, work).await
        };
        cancel_if_abandoned(workers, response).await
    }
}
