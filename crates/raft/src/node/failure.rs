//! Records the first fatal error of Raft.

use crate::RaftError;
use std::sync::Arc;
use tokio::sync::watch;

/// Stores Raft's first fatal error and wakes the tasks that wait for one.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    first: Arc<watch::Sender<Option<Arc<RaftError>>>>,
}

impl Default for Failure {
    fn default() -> Self {
        Self { first: Arc::new(watch::Sender::new(None)) }
    }
}

impl Failure {
    /// Records an error if it is the first; later ones are its consequences.
    pub(crate) fn report(&self, error: RaftError) {
        self.first.send_if_modified(|first| {
            let is_first = first.is_none();
            if is_first {
                *first = Some(Arc::new(error));
            }
            is_first
        });
    }

    pub(crate) fn first(&self) -> Option<Arc<RaftError>> {
        self.first.borrow().clone()
    }

    pub(super) async fn reported(&self) -> Arc<RaftError> {
        let mut first = self.first.subscribe();
        let reported = first.wait_for(Option::is_some).await;
        let reported = reported.expect("the sender is part of self");
        Arc::clone(reported.as_ref().expect("that was waited for"))
    }
}
