//! Work that other members do for this one: execution and sender recovery.

pub(crate) mod cluster_watcher;
pub(crate) mod distributor;
pub(crate) mod job_runner;
pub(crate) mod sender_recovery;
