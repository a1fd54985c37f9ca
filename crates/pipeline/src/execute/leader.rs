//! The leader's side of execution: it sends shares of a block to the followers, runs its own, and
//! validates all outcomes.

pub(crate) mod cluster_watcher;
pub(crate) mod distributor;
pub(crate) mod jobs;
pub(crate) mod run_block;
pub(crate) mod sharing;
