//! Defers the requests that carry nothing but a new commit index.
//!
//! openraft sends one to every follower after each commit, which doubles the messages of an
//! unbatched entry. If no follower waits for the committed entries, the request is held until the
//! next append supersedes it. Heartbeats carry the commit index as well, which bounds the delay.

use crate::{
    RaftApplication,
    types::{EntryPayload, RaftEntry, TypeConfig},
};
use blockraft_primitives::NodeId;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Weak},
};
use tokio::sync::{Notify, oneshot};

/// Releases the commit notifications (appends with only a new commit index) that a leader has
/// deferred.
pub(crate) struct CommitAnnouncer {
    application: Arc<dyn RaftApplication>,
    /// The signal that releases the deferred commit notification of each follower's replication
    /// stream.
    release_signals: Mutex<BTreeMap<NodeId, Weak<Notify>>>,
}

impl fmt::Debug for CommitAnnouncer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CommitAnnouncer").finish_non_exhaustive()
    }
}

impl CommitAnnouncer {
    pub(crate) fn new(application: Arc<dyn RaftApplication>) -> Self {
        Self { application, release_signals: Mutex::default() }
    }

    /// Releases the deferred commit notification of each follower for which `is_waiting` holds. If
    /// it has none, its next one is not deferred.
    pub(crate) fn announce(&self, is_waiting: impl Fn(NodeId) -> bool) {
        let streams = self.release_signals.lock();
        let waiting = streams.iter().filter(|(follower, _)| is_waiting(**follower));
        waiting.filter_map(|(_, stream)| stream.upgrade()).for_each(|stream| stream.notify_one());
    }

    /// Registers a new replication stream to `follower`.
    pub(super) fn register_stream(&self, follower: NodeId) -> CommitNotificationDeferrer {
        let release_signal = Arc::new(Notify::new());
        let mut streams = self.release_signals.lock();
        streams.retain(|_, stream| stream.strong_count() > 0);
        streams.insert(follower, Arc::downgrade(&release_signal));
        CommitNotificationDeferrer {
            application: self.application.clone(),
            release_signal,
            progress: None,
            deferred_request: None,
        }
    }
}

/// Decides which requests of one replication stream are deferred because they carry only a new
/// commit index.
pub(super) struct CommitNotificationDeferrer {
    application: Arc<dyn RaftApplication>,
    release_signal: Arc<Notify>,
    /// The commit indexes that the follower has received and needs; `None` before the first
    /// request.
    progress: Option<FollowerCommitProgress>,
    /// The sender that keeps the deferred request pending. Dropping it supersedes that request.
    deferred_request: Option<oneshot::Sender<()>>,
}

/// The commit index that a follower was sent, and the one that it must learn without delay.
#[derive(Clone, Copy)]
struct FollowerCommitProgress {
    /// The commit index of the last request that was not deferred.
    announced_index: Option<u64>,
    /// The last entry whose commit the follower must learn at once.
    urgent_index: Option<u64>,
}

/// A commit notification to a follower that is sent only if it is released before the next append
/// supersedes it.
pub(super) struct DeferredCommitNotification {
    release_signal: Arc<Notify>,
    superseded: oneshot::Receiver<()>,
}

impl CommitNotificationDeferrer {
    /// Takes the replication stream's next request, which supersedes a deferred commit
    /// notification. Returns `None` if the request must be sent at once.
    pub(super) fn try_defer(
        &mut self,
        request: &AppendEntriesRequest<TypeConfig>,
        may_defer: bool,
    ) -> Option<DeferredCommitNotification> {
        self.cancel_deferred();
        let urgent_index = match self.progress {
            Some(FollowerCommitProgress { announced_index, urgent_index })
                if may_defer && request.entries.is_empty() && urgent_index <= announced_index =>
            {
                let (held, superseded) = oneshot::channel();
                self.deferred_request = Some(held);
                return Some(DeferredCommitNotification {
                    release_signal: self.release_signal.clone(),
                    superseded,
                });
            }
            Some(progress) => progress.urgent_index,
            // The entries before this stream's first one are unknown.
            None => request.prev_log_id.map(|id| id.index),
        };
        let last_urgent = request.entries.iter().rfind(|entry| self.is_urgent(entry));
        self.progress = Some(FollowerCommitProgress {
            announced_index: request.leader_commit.map(|id| id.index),
            urgent_index: urgent_index.max(last_urgent.map(|entry| entry.log_id.index)),
        });
        None
    }

    /// Cancels the deferred commit notification, if there is one.
    pub(super) fn cancel_deferred(&mut self) {
        self.deferred_request = None;
    }

    fn is_urgent(&self, entry: &RaftEntry) -> bool {
        !matches!(&entry.payload, EntryPayload::Normal(data) if self.application.may_defer_commit_notification(&data.0))
    }
}

impl DeferredCommitNotification {
    /// Waits until the deferred commit notification is released (`true`) or superseded (`false`).
    pub(super) async fn wait_for_release(self) -> bool {
        tokio::select! {
            biased;
            _ = self.superseded => false,
            () = self.release_signal.notified() => true,
        }
    }
}
