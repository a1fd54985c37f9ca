//! Work that other members do for this one: execution and sender recovery.

pub(crate) mod cluster_watcher;
pub(crate) mod execution_distributor;
pub(crate) mod remote_execution_jobs;
pub(crate) mod sender_recovery;
