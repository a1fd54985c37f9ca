//! Resumes interval mining after a follower has died while it served `anvil_loadState`. If the
//! leader dies, the next election does that.

use super::{DevCommandLeaderResponse, DevCommandService};
use blockraft_primitives::DevelopmentCommand;
use std::time::Duration;

/// A load counts as abandoned if no test method has logged a command for this long.
const LOAD_CHECK_INTERVAL: Duration = Duration::from_secs(60);

impl DevCommandService {
    /// Ends the loads that make no progress while this member leads others. Never returns.
    pub(crate) async fn end_abandoned_loads(self) {
        let mut progress = LoadProgress::default();
        loop {
            tokio::time::sleep(LOAD_CHECK_INTERVAL).await;
            if progress.is_stalled_at(self.supervised_load_index())
                && let DevCommandLeaderResponse::Applied(_) =
                    self.propose(DevelopmentCommand::EndLoad).await
            {
                tracing::warn!(
                    "resumed interval mining because a state load has stalled; repeat the load"
                );
            }
        }
    }

    /// Returns the log index of the last command, if a load runs and this member leads others.
    fn supervised_load_index(&self) -> Option<u64> {
        let state = self.chain.store.development_state();
        let status = self.peers.raft.status().borrow().clone();
        let leads_others = status.is_leader() && status.members.len() > 1;
        (leads_others && state.controls.load_term.is_some()).then_some(state.last_change_log_index)
    }
}

/// The progress of a load at the previous check.
#[derive(Default)]
struct LoadProgress {
    last_index: Option<u64>,
}

impl LoadProgress {
    /// Records a check, and returns whether a load has stayed at the same log index.
    fn is_stalled_at(&mut self, index: Option<u64>) -> bool {
        let previous = std::mem::replace(&mut self.last_index, index);
        index.is_some() && index == previous
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_is_stalled_only_after_a_whole_interval_without_a_command() {
        for (first, second, expected) in [
            (None, None, false),
            (None, Some(1), false),
            (Some(1), None, false),
            (Some(1), Some(2), false),
            (Some(1), Some(1), true),
        ] {
            let mut progress = LoadProgress::default();
            assert!(!progress.is_stalled_at(first));
            assert_eq!(progress.is_stalled_at(second), expected, "{first:?}, {second:?}");
        }
    }
}
