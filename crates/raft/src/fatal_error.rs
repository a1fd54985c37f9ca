//! Records the first fatal error of Raft.

use crate::RaftError;
use std::sync::Arc;
use tokio::sync::watch;

/// Stores Raft's first fatal error and wakes the tasks that wait for one.
#[derive(Clone, Debug, Default)]
pub(crate) struct FatalErrorSlot {
    first_error: Arc<watch::Sender<Option<Arc<RaftError>>>>,
}

impl FatalErrorSlot {
    /// Records an error if it is the first; later ones are its consequences.
    pub(crate) fn report(&self, error: RaftError) {
        self.first_error.send_if_modified(|first| {
            let is_first = first.is_none();
            if is_first {
                *first = Some(Arc::new(error));
            }
            is_first
        });
    }

    pub(crate) fn first_error(&self) -> Option<Arc<RaftError>> {
        self.first_error.borrow().clone()
    }

    pub(crate) async fn wait_for_error(&self) -> Arc<RaftError> {
        let mut first = self.first_error.subscribe();
        let reported = first.wait_for(Option::is_some).await;
        let reported = reported.expect("the sender is part of self");
        Arc::clone(reported.as_ref().expect("that was waited for"))
    }
}
