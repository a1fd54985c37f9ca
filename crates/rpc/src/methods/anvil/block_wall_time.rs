//! `anvil_getLastBlockWallTime`: the wall-clock time at which the head block became the head,
//! regardless of its timestamp.

use crate::{
    context::RpcApi,
    error::RpcResult,
    methods::{
        method_metadata::LOCAL_READ,
        registry::{MethodRegistry, RpcMethodThreadPolicy},
    },
};
use alloy_primitives::B256;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::broadcast::error::RecvError;

/// Records the wall-clock time at which the head block was first seen.
#[derive(Debug, Default)]
pub(crate) struct HeadWallTimeRecorder(Mutex<ObservedHead>);

#[derive(Debug, Default)]
struct ObservedHead {
    hash: B256,
    /// The time at which the block was first seen, in milliseconds since 1970.
    first_seen_ms: u64,
}

pub(super) fn register(module: &mut MethodRegistry) {
    module.add_with_service(
        RpcMethodThreadPolicy::Inline,
        "anvil_getLastBlockWallTime",
        LOCAL_READ,
        |time: &Arc<HeadWallTimeRecorder>, api, ()| time.observe_head(api),
    );
}

impl HeadWallTimeRecorder {
    /// Records the wall-clock time of every new head. Never returns.
    pub(crate) async fn run(self: Arc<Self>, api: Arc<RpcApi>) {
        let mut heads = api.head_history.updates.subscribe();
        while self.observe_head(&api).is_ok()
            && !matches!(heads.recv().await, Err(RecvError::Closed))
        {}
        // Never return, because the port closes when this task ends.
        std::future::pending().await
    }

    fn observe_head(&self, api: &RpcApi) -> RpcResult<u64> {
        let mut seen = self.0.lock();
        let head = api.store.head().hash();
        if seen.hash != head {
            *seen = ObservedHead { hash: head, first_seen_ms: api.development_backend()?.now_ms() };
        }
        Ok(seen.first_seen_ms)
    }
}
