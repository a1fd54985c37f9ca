//! The base state of a persistent fork. A fetched value is readable at once, and stays in memory
//! until the Raft log has it. An entry that depends on base values is proposed only after that, so
//! applying an entry needs no upstream.

use crate::{
    Base, LoggedValues, Origin, Upstream,
    values::{Values, origin_tag},
};
use blockraft_primitives::{BaseValue, StateError, limits::LEADER_WAIT_MS};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::{oneshot, watch},
    task::block_in_place,
    time::timeout,
};

/// Counters that track how many fetched values have reached the log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogProgress {
    pub(crate) added: u64,
    /// The number of additions whose values are all in the log.
    logged: u64,
    /// Whether logging has stopped.
    is_closed: bool,
}

/// The queue of fetched values that are not yet in the log, owned by the task that logs them.
/// Dropping it releases all waiters.
#[derive(Debug)]
pub struct UnloggedValues {
    base: Base,
    progress: watch::Sender<LogProgress>,
    /// Receives the queue of the backend that replaces this one at a reset.
    successor: Option<oneshot::Receiver<Self>>,
}

impl Base {
    /// Creates a persistent backend that reads values from the Raft log, and starts with the values
    /// of another backend's [`Self::in_memory`].
    pub fn lasting(
        origin: Origin,
        upstream: Arc<Upstream>,
        known: Vec<BaseValue>,
        logged: LoggedValues,
    ) -> (Self, UnloggedValues) {
        let mut values = Values::new(origin.number, Some(logged));
        values.extend(known);
        let progress = watch::Sender::new(LogProgress { added: 1, logged: 0, is_closed: false });
        let backend = Self::with_values(origin, upstream, values, None, Some(progress.clone()));
        let (sender, successor) = oneshot::channel();
        *backend.successor().lock() = Some(sender);
        (backend.clone(), UnloggedValues { base: backend, progress, successor: Some(successor) })
    }

    /// Creates a persistent backend for another origin block on the same upstream. Any thread may
    /// call it.
    pub fn at_origin(
        &self,
        origin: Origin,
        known: Vec<BaseValue>,
        logged: LoggedValues,
    ) -> (Self, UnloggedValues) {
        let _runtime = self.runtime().enter();
        Self::lasting(origin, self.upstream(), known, logged)
    }

    /// Returns whether this backend is persistent, that is, whether its values are written to the
    /// Raft log.
    pub fn is_lasting(&self) -> bool {
        self.progress().is_some()
    }

    /// Stops logging this backend's values, and switches the logging task to the backend that
    /// replaces it.
    pub fn hand_over(&self, successor: UnloggedValues) {
        // Without a receiver the node is stopping.
        let _ = self.successor().lock().take().map(|sender| sender.send(successor));
    }

    /// Returns whether the values of a log entry belong to this backend's origin block. An entry
    /// may have been proposed before a reset and be applied after it. Entries of earlier releases
    /// name no origin.
    pub fn owns(&self, values: &[BaseValue]) -> bool {
        let tag = origin_tag(self.origin().hash);
        values.last().is_none_or(|last| last.key != tag.key || *last == tag)
    }

    /// Returns the fetched values that are in memory. On a persistent fork, these are not yet in
    /// the log.
    pub fn in_memory(&self) -> Vec<BaseValue> {
        self.values().in_memory()
    }

    /// Waits until every value that this member has read is in an applied entry. Returns at once on
    /// a temporary fork.
    pub async fn wait_until_logged(&self) -> Result<(), StateError> {
        let Some(mut progress) = self.progress().map(watch::Sender::subscribe) else {
            return Ok(());
        };
        let added = progress.borrow().added;
        let logged_or_closed = async {
            progress
                .wait_for(|now| now.logged >= added || now.is_closed)
                .await
                .map(|now| now.logged)
        };
        match timeout(Duration::from_millis(LEADER_WAIT_MS), logged_or_closed).await {
            Ok(Ok(logged)) if logged >= added => Ok(()),
            _ => Err(StateError::Remote(
                "no leader has taken the values of the forked chain".to_owned(),
            )),
        }
    }

    /// Blocks the thread until [`Self::wait_until_logged`] has ended.
    pub fn block_until_logged(&self) -> Result<(), StateError> {
        let _runtime = self.runtime().enter();
        block_in_place(|| futures::executor::block_on(self.wait_until_logged()))
    }
}

impl UnloggedValues {
    /// Passes values to `log` as they are fetched, and never returns. Values that are still missing
    /// from the log afterwards are retried. The second argument of `log` must be the last value of
    /// each entry, see [`Base::owns`].
    pub async fn keep_logged<F: Future<Output = ()> + Send>(
        mut self,
        log: impl Fn(Vec<BaseValue>, BaseValue) -> F + Send + Sync,
    ) {
        while let Some(successor) = self.successor.take() {
            self = tokio::select! {
                biased;
                Ok(successor) = successor => successor,
                () = self.log_own(&log) => return,
            };
        }
    }

    async fn log_own<F: Future<Output = ()> + Send>(
        &self,
        log: &(impl Fn(Vec<BaseValue>, BaseValue) -> F + Sync),
    ) {
        let mut progress = self.progress.subscribe();
        loop {
            let added = progress.wait_for(|now| now.added > now.logged).await.map(|now| now.added);
            let added = added.expect("this holds a sender");
            self.evict_logged();
            let mut missing = self.base.in_memory();
            while !missing.is_empty() {
                log(missing.clone(), origin_tag(self.base.origin().hash)).await;
                self.evict_logged();
                let values = self.base.values();
                missing.retain(|value| values.is_in_memory(&value.key));
            }
            self.progress.send_modify(|progress| progress.logged = added);
        }
    }

    fn evict_logged(&self) {
        let mut values = self.base.values_mut();
        let conflicts = values.evict_logged();
        metrics::gauge!("blockraft_fork_base_values").set(values.count() as f64);
        if conflicts > 0 {
            metrics::counter!("blockraft_fork_conflicts_total").increment(conflicts as u64);
            let upstream = self.base.upstream().host();
            tracing::error!(
                conflicts,
                upstream,
                "the upstream returned fork state that conflicts with the Raft log; using the values in the log. Check \
                 that --fork-url points to the same chain on all members"
            );
        }
    }
}

impl Drop for UnloggedValues {
    fn drop(&mut self) {
        self.progress.send_modify(|progress| progress.is_closed = true);
    }
}
