//! State reads on a forked chain. A method runs as a trial, which guesses missing base values
//! instead of waiting for the upstream, and runs again once they are fetched. Fetching therefore
//! occupies no worker, and does not count against the call's timeout.

use super::RpcApi;
use crate::error::{RpcError, RpcResult};
use blockraft_storage::StateView;
use blockraft_upstream::{ForkBackend, SpeculativeForkStateReader};
use std::{cell::RefCell, future::ready, sync::Arc};
use tokio::task::block_in_place;

thread_local! {
    /// The trial run of this thread's RPC method, which guesses a fork's unfetched upstream state
    /// instead of waiting for it.
    static TRIAL: RefCell<Option<Arc<SpeculativeForkStateReader>>> = const { RefCell::new(None) };
}

/// A guard that makes this thread's state views guess a fork's unfetched upstream state, until it
/// is dropped.
#[derive(Debug)]
pub struct ForkPrefetchScope(());

impl ForkPrefetchScope {
    /// Makes this thread read a fork's state through `trial`, until the scope is dropped.
    pub fn enter(trial: Arc<SpeculativeForkStateReader>) -> Self {
        TRIAL.set(Some(trial));
        Self(())
    }
}

impl Drop for ForkPrefetchScope {
    fn drop(&mut self) {
        TRIAL.set(None);
    }
}

/// Makes a state view guess a fork's unfetched upstream values, if this thread is in a trial run.
/// Outside a trial, a view waits for each missing value.
pub(crate) fn attach_current_trial(view: StateView) -> StateView {
    match TRIAL.with_borrow(Clone::clone) {
        // A reset may have replaced the chain since the trial began. The view then reads its own
        // base.
        Some(trial)
            if view.fork_block_hash().is_none_or(|hash| hash == trial.fork_block_hash()) =>
        {
            view.with_fork_base(trial)
        }
        _ => view,
    }
}

/// Returns whether this thread's method has guessed an unfetched value of a fork's upstream state,
/// in which case its result is discarded.
pub(crate) fn has_guessed_base_value() -> bool {
    TRIAL.with_borrow(|trial| trial.as_ref().is_some_and(|trial| trial.has_unfetched_reads()))
}

/// Repeats `run`, fetching the values of a fork's upstream state that it guessed, until it needs no
/// guess. `run` must enter the trial on the thread that reads.
pub async fn retry_until_fetched<T, F: Future<Output = RpcResult<T>>>(
    base: &ForkBackend,
    trial: Arc<SpeculativeForkStateReader>,
    run: impl Fn(Arc<SpeculativeForkStateReader>) -> F,
) -> RpcResult<T> {
    loop {
        let result = run(trial.clone()).await;
        match trial.take_missing_keys() {
            missing if missing.is_empty() => return result,
            missing => base.fetch_speculated_keys(&missing).await?,
        }
    }
}

impl RpcApi {
    /// Returns the source of the upstream chain's state, if this chain is a fork.
    pub fn fork_backend(&self) -> Option<ForkBackend> {
        self.dev_chain_backend.as_ref()?.fork_backend()
    }

    /// Runs `mine`, which mines blocks on a client's request. On a fork it fails rather than leave
    /// out a pooled transaction that waits for the upstream.
    pub async fn mine_with_base_values<T>(
        &self,
        mine: impl Future<Output = RpcResult<T>>,
    ) -> RpcResult<T> {
        let Some(base) = self.fork_backend() else { return mine.await };
        let pooled = self.pool.read().executable_and_queued_counts().0;
        if pooled > 0 {
            let run = |trial| {
                // Only the reads matter. The builder reports a block that cannot be built.
                let _ = block_in_place(|| self.build_pending(Some(trial)));
                ready(Ok(()))
            };
            Box::pin(retry_until_fetched(
                &base,
                SpeculativeForkStateReader::for_block(&base, pooled),
                run,
            ))
            .await?;
            base.wait_until_replicated().await?;
        }
        let mined = mine.await?;
        let held = base.deferred_sender_reasons();
        let pool = self.pool.read();
        let waiting =
            pool.transactions().find_map(|tx| Some((tx.tx_hash(), held.get(&tx.signer())?)));
        waiting.map_or(Ok(mined), |(hash, reason)| {
            Err(RpcError::server(format!(
                "the block was mined without transaction {hash}, which is waiting for state from \
                 the forked chain: {reason}"
            )))
        })
    }
}
