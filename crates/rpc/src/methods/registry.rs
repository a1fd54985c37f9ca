//! How methods are registered: by name, with the number of arguments that they take.

use crate::{
    context::{api::Api, workers::CancelToken},
    error::{INTERNAL, RESPONSE_TOO_LARGE, RpcError, RpcResult},
    methods::args::Args,
};
use blockraft_primitives::limits::{ENGINE_RESPONSE_BYTES_MAX, RPC_RESPONSE_BYTES_MAX};
use futures::{FutureExt, future::BoxFuture};
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};
use std::{
    collections::BTreeMap,
    future::{Future, ready},
    io,
    sync::Arc,
};

/// The result of a method: JSON, encoded by the worker thread.
pub(crate) type Answer = RpcResult<String>;

/// A method that answers at once.
type SyncHandler = dyn Fn(Option<&RawValue>) -> Answer + Send + Sync;
/// A method that answers later.
type AsyncHandler = dyn Fn(Option<&RawValue>) -> BoxFuture<'static, Answer> + Send + Sync;
/// A read with its encoding. All reads have this one type, so the code around them is compiled once.
type ReadFn = dyn Fn(&Api, &Args) -> Answer + Send + Sync;

/// A method as it is called, with the `params` of the call.
pub(crate) enum Method {
    /// Answers from memory, at once.
    Quick(Box<SyncHandler>),
    /// Reads on a worker thread; the answer may be long.
    Read(Box<AsyncHandler>),
    /// Waits for something.
    Wait(Box<AsyncHandler>),
    /// `eth_subscribe`, which the connection answers.
    Subscribe,
    /// `eth_unsubscribe`, likewise.
    Unsubscribe,
}

/// The methods of a port by name.
pub(crate) type Methods = BTreeMap<&'static str, Arc<Method>>;

/// Methods that share a context.
pub(crate) struct RpcModule<C> {
    context: Arc<C>,
    methods: Methods,
}

/// The public methods.
pub(crate) type Registry = RpcModule<Api>;

impl<C: Send + Sync + 'static> RpcModule<C> {
    pub(crate) fn new(context: Arc<C>) -> Self {
        Self { context, methods: Methods::new() }
    }

    pub(crate) fn into_methods(self) -> Methods {
        self.methods
    }

    pub(crate) fn insert(&mut self, name: &'static str, method: Method) {
        let before = self.methods.insert(name, Arc::new(method));
        assert!(before.is_none(), "method names are unique: {name}");
    }

    /// A method as [`Method::Read`] and [`Method::Wait`] have it.
    fn async_handler<F, Fut>(&self, arg_count_max: usize, method: F) -> Box<AsyncHandler>
    where
        F: Fn(Arc<C>, Args) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Answer> + Send + 'static,
    {
        let context = self.context.clone();
        Box::new(move |params| match Args::parse(params, arg_count_max) {
            Ok(args) => method(context.clone(), args).boxed(),
            Err(error) => ready(Err(error)).boxed(),
        })
    }
}

impl RpcModule<Api> {
    /// A method that answers from memory, at once.
    pub(crate) fn quick<T, F>(&mut self, name: &'static str, arg_count_max: usize, method: F)
    where
        T: Serialize,
        F: Fn(&Api, &Args) -> RpcResult<T> + Send + Sync + 'static,
    {
        let api = self.context.clone();
        let quick = move |params: Option<&RawValue>| {
            let args = Args::parse(params, arg_count_max)?;
            json(&method(&api, &args)?, RPC_RESPONSE_BYTES_MAX)
        };
        self.insert(name, Method::Quick(Box::new(quick)));
    }

    /// A method that reads a few values from the store, on the thread that has read the request.
    pub(crate) fn short_read<T, F>(&mut self, name: &'static str, arg_count_max: usize, method: F)
    where
        T: Serialize,
        F: Fn(&Api, &Args) -> RpcResult<T> + Copy + Send + Sync + 'static,
    {
        let read = self.read_handler(arg_count_max, |_, _| true, read_fn(method));
        self.insert(name, Method::Wait(read));
    }

    /// A method that reads from blocks: as [`Self::short_read`] where `is_short` says so, otherwise on a worker thread.
    pub(crate) fn block_read<T, F>(
        &mut self,
        name: &'static str,
        arg_count_max: usize,
        is_short: fn(&Api, &Args) -> bool,
        method: F,
    ) where
        T: Serialize,
        F: Fn(&Api, &Args) -> RpcResult<T> + Copy + Send + Sync + 'static,
    {
        let read = self.read_handler(arg_count_max, is_short, read_fn(method));
        self.insert(name, Method::Read(read));
    }

    /// A method that reads from the store, on a worker thread.
    pub(crate) fn read<T, F>(&mut self, name: &'static str, arg_count_max: usize, method: F)
    where
        T: Serialize,
        F: Fn(&Api, &Args) -> RpcResult<T> + Copy + Send + Sync + 'static,
    {
        self.block_read(name, arg_count_max, |_, _| false, method);
    }

    /// A read that runs again if the head changes meanwhile in several steps; only a worker thread waits for the end of that.
    fn read_handler(
        &self,
        arg_count_max: usize,
        is_short: fn(&Api, &Args) -> bool,
        method: Arc<ReadFn>,
    ) -> Box<AsyncHandler> {
        self.async_handler(arg_count_max, move |api, args| {
            let method = method.clone();
            async move {
                let read = || api.store.try_read_stable(|| method(&api, &args)).transpose();
                if is_short(&api, &args)
                    && let Some(answer) = api.workers.short_read(read).await?
                {
                    return Ok(answer);
                }
                let reader = api.clone();
                let read = move || reader.store.read_stable(|| method(&reader, &args));
                Box::pin(api.workers.read(read)).await
            }
        })
    }

    /// A method that reads from the store for as long as it is asked to, but not without end.
    pub(crate) fn long_read<T, F>(&mut self, name: &'static str, arg_count_max: usize, method: F)
    where
        T: Serialize,
        F: Fn(&Api, &Args, &CancelToken) -> RpcResult<T> + Copy + Send + Sync + 'static,
    {
        let read = self.async_handler(arg_count_max, move |api, args| async move {
            let reader = api.clone();
            let read = move |cancel: &CancelToken| {
                json(&method(&reader, &args, cancel)?, RPC_RESPONSE_BYTES_MAX)
            };
            api.workers.long_read(read).await
        });
        self.insert(name, Method::Read(read));
    }

    /// A method that runs the EVM or the trie, on a worker thread, for a limited time.
    pub(crate) fn call<T, F>(&mut self, name: &'static str, arg_count_max: usize, method: F)
    where
        T: Serialize,
        F: Fn(&Api, &Args, &CancelToken) -> RpcResult<T> + Copy + Send + Sync + 'static,
    {
        let call = self.async_handler(arg_count_max, move |api, args| async move {
            let caller = api.clone();
            let call = move |cancel: &CancelToken| {
                let answer = caller.store.read_stable(|| method(&caller, &args, cancel))?;
                json(&answer, RPC_RESPONSE_BYTES_MAX)
            };
            api.workers.call(call).await
        });
        self.insert(name, Method::Read(call));
    }

    /// A method that waits for something.
    pub(crate) fn wait<T, F, Fut>(&mut self, name: &'static str, arg_count_max: usize, method: F)
    where
        T: Serialize,
        F: Fn(Arc<Api>, Args) -> Fut + Copy + Send + Sync + 'static,
        Fut: Future<Output = RpcResult<T>> + Send + 'static,
    {
        let wait = self.async_handler(arg_count_max, move |api, args| async move {
            json(&method(api, args).await?, RPC_RESPONSE_BYTES_MAX)
        });
        self.insert(name, Method::Wait(wait));
    }
}

fn read_fn<T: Serialize>(
    method: impl Fn(&Api, &Args) -> RpcResult<T> + Send + Sync + 'static,
) -> Arc<ReadFn> {
    Arc::new(move |api, args| json(&method(api, args)?, RPC_RESPONSE_BYTES_MAX))
}

/// Registers a method of the Engine API, which waits for something.
pub(crate) fn add<C, T, F, Fut>(
    module: &mut RpcModule<C>,
    name: &'static str,
    arg_count_max: usize,
    method: F,
) where
    C: Send + Sync + 'static,
    T: Serialize,
    F: Fn(Arc<C>, Args) -> Fut + Copy + Send + Sync + 'static,
    Fut: Future<Output = RpcResult<T>> + Send + 'static,
{
    let wait = module.async_handler(arg_count_max, move |context, args| async move {
        json(&method(context, args).await?, ENGINE_RESPONSE_BYTES_MAX)
    });
    module.insert(name, Method::Wait(wait));
}

/// The JSON of a value. It is given up as soon as it is longer than an answer may be.
pub(crate) fn json(value: &impl Serialize, bytes_max: u32) -> Answer {
    let mut text = BoundedText { bytes: Vec::with_capacity(256), bytes_max: bytes_max as usize };
    match serde_json::to_writer(&mut text, value) {
        Ok(()) => Ok(String::from_utf8(text.bytes).expect("JSON is UTF-8")),
        Err(error) if error.is_io() => Err(RpcError::new(RESPONSE_TOO_LARGE, "response too large")),
        Err(error) => Err(RpcError::new(INTERNAL, error.to_string())),
    }
}

/// The JSON of a value whose size its method has limited.
pub(crate) fn raw_json(value: &impl Serialize) -> RpcResult<Box<RawValue>> {
    to_raw_value(value).map_err(|error| RpcError::new(INTERNAL, error.to_string()))
}

struct BoundedText {
    bytes: Vec<u8>,
    bytes_max: usize,
}

impl io::Write for BoundedText {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_all(bytes).map(|()| bytes.len())
    }

    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.bytes.len() + bytes.len() > self.bytes_max {
            return Err(io::Error::other("the text is too long"));
        }
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_that_is_too_long_is_given_up_while_it_is_made() {
        struct InfiniteSequence;
        impl Serialize for InfiniteSequence {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_seq(std::iter::repeat("0x00"))
            }
        }
        let error =
            serde_json::to_value(json(&InfiniteSequence, 1000).expect_err("too long")).unwrap();
        assert_eq!(error, serde_json::json!({"code": -32003, "message": "response too large"}));
        assert_eq!(json(&["0x00"], 8).unwrap(), r#"["0x00"]"#);
    }
}
