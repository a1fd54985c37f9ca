//! The base state of a persistent fork. A fetched value is readable at once, and stays in memory
//! until the Raft log has it. An entry that depends on base values is proposed only after that, so
//! applying an entry needs no upstream.

use crate::{
    ForkBackend, ForkOriginBlock, LoggedBaseValueReader, UpstreamClient,
    state_cache::{UpstreamValueCache, origin_block_tag},
};
use blockraft_primitives::{ForkBaseValue, StateReadError, limits::NO_LEADER_TIMEOUT_MS};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::{oneshot, watch},
    task::block_in_place,
    time::timeout,
};

/// Counters that track how many values fetched from a fork's upstream have reached the Raft log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BaseValueLogProgress {
    pub(crate) added_count: u64,
    /// The number of additions to the upstream value cache whose values are all in the Raft log.
    logged_count: u64,
    /// Whether the task that writes fetched values to the Raft log has stopped.
    is_closed: bool,
}

/// The queue of fetched values that are not yet in the log, owned by the task that logs them.
/// Dropping it releases all waiters.
#[derive(Debug)]
pub struct BaseValueLogQueue {
    backend: ForkBackend,
    progress: watch::Sender<BaseValueLogProgress>,
    /// Receives the queue of the backend that replaces this one at a reset.
    successor: Option<oneshot::Receiver<Self>>,
}

impl ForkBackend {
    /// Creates a persistent backend that reads values from the Raft log, and starts with the values
    /// of another backend's [`Self::in_memory_values`].
    pub fn new_persistent(
        origin: ForkOriginBlock,
        upstream: Arc<UpstreamClient>,
        known: Vec<ForkBaseValue>,
        logged: LoggedBaseValueReader,
    ) -> (Self, BaseValueLogQueue) {
        let mut values = UpstreamValueCache::new(origin.number, Some(logged));
        values.extend(known);
        let progress = watch::Sender::new(BaseValueLogProgress {
            added_count: 1,
            logged_count: 0,
            is_closed: false,
        });
        let backend = Self::with_values(origin, upstream, values, None, Some(progress.clone()));
        let (sender, successor) = oneshot::channel();
        *backend.successor_sender().lock() = Some(sender);
        (backend.clone(), BaseValueLogQueue { backend, progress, successor: Some(successor) })
    }

    /// Creates a persistent backend for another origin block on the same upstream. Any thread may
    /// call it.
    pub fn persistent_at_origin(
        &self,
        origin: ForkOriginBlock,
        known: Vec<ForkBaseValue>,
        logged: LoggedBaseValueReader,
    ) -> (Self, BaseValueLogQueue) {
        let _runtime = self.runtime().enter();
        Self::new_persistent(origin, self.upstream(), known, logged)
    }

    /// Returns whether this backend is persistent, that is, whether its values are written to the
    /// Raft log.
    pub fn is_persistent(&self) -> bool {
        self.log_progress().is_some()
    }

    /// Stops writing this backend's upstream values to the Raft log, and switches the logging task
    /// to the backend that replaces it.
    pub fn switch_replication_to(&self, successor: BaseValueLogQueue) {
        // Without a receiver the node is stopping.
        let _ = self.successor_sender().lock().take().map(|sender| sender.send(successor));
    }

    /// Returns whether the values of a log entry belong to this backend's origin block. An entry
    /// may have been proposed before a reset and be applied after it. Entries of earlier releases
    /// name no origin.
    pub fn matches_origin_tag(&self, values: &[ForkBaseValue]) -> bool {
        let tag = origin_block_tag(self.origin().hash);
        values.last().is_none_or(|last| last.key != tag.key || *last == tag)
    }

    /// Returns the fetched values that are in memory. On a persistent fork, these are not yet in
    /// the log.
    pub fn in_memory_values(&self) -> Vec<ForkBaseValue> {
        self.values().in_memory_values()
    }

    /// Waits until every upstream value that this member has read is in an applied Raft log entry.
    /// Returns at once on a temporary fork.
    pub async fn wait_until_replicated(&self) -> Result<(), StateReadError> {
        let Some(mut progress) = self.log_progress().map(watch::Sender::subscribe) else {
            return Ok(());
        };
        let added = progress.borrow().added_count;
        let logged_or_closed = async {
            progress
                .wait_for(|now| now.logged_count >= added || now.is_closed)
                .await
                .map(|now| now.logged_count)
        };
        match timeout(Duration::from_millis(NO_LEADER_TIMEOUT_MS), logged_or_closed).await {
            Ok(Ok(logged)) if logged >= added => Ok(()),
            _ => Err(StateReadError::Remote(
                "cannot record the state fetched from the forked chain, because no leader accepted \
                 it in time: try again".to_owned(),
            )),
        }
    }

    /// Blocks the thread until [`Self::wait_until_replicated`] has ended.
    pub fn block_until_replicated(&self) -> Result<(), StateReadError> {
        let _runtime = self.runtime().enter();
        block_in_place(|| futures::executor::block_on(self.wait_until_replicated()))
    }
}

impl BaseValueLogQueue {
    /// Passes values to `log` as they are fetched, and never returns. Values that are still missing
    /// from the log afterwards are retried. The second argument of `log` must be the last value of
    /// each entry, see [`ForkBackend::matches_origin_tag`].
    pub async fn replicate_values<F: Future<Output = ()> + Send>(
        mut self,
        log: impl Fn(Vec<ForkBaseValue>, ForkBaseValue) -> F + Send + Sync,
    ) {
        while let Some(successor) = self.successor.take() {
            self = tokio::select! {
                biased;
                Ok(successor) = successor => successor,
                () = self.log_fetched_values(&log) => return,
            };
        }
    }

    async fn log_fetched_values<F: Future<Output = ()> + Send>(
        &self,
        log: &(impl Fn(Vec<ForkBaseValue>, ForkBaseValue) -> F + Sync),
    ) {
        let mut progress = self.progress.subscribe();
        loop {
            let added = progress
                .wait_for(|now| now.added_count > now.logged_count)
                .await
                .map(|now| now.added_count);
            let added = added.expect("this holds a sender");
            self.evict_logged();
            let mut missing = self.backend.in_memory_values();
            while !missing.is_empty() {
                log(missing.clone(), origin_block_tag(self.backend.origin().hash)).await;
                self.evict_logged();
                let values = self.backend.values();
                missing.retain(|value| values.is_in_memory(&value.key));
            }
            self.progress.send_modify(|progress| progress.logged_count = added);
        }
    }

    fn evict_logged(&self) {
        let mut values = self.backend.values_mut();
        let conflicts = values.evict_logged();
        metrics::gauge!("blockraft_fork_base_values").set(values.in_memory_count() as f64);
        if conflicts > 0 {
            metrics::counter!("blockraft_fork_conflicts_total").increment(conflicts as u64);
            let upstream = self.backend.upstream().host();
            tracing::error!(
                conflicts,
                upstream,
                "the upstream returned fork state that conflicts with the Raft log; using the values in the log. Check \
                 that --fork-url points to the same chain on all members"
            );
        }
    }
}

impl Drop for BaseValueLogQueue {
    fn drop(&mut self) {
        self.progress.send_modify(|progress| progress.is_closed = true);
    }
}
