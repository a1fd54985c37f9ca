//! Work that other members do for this one: execution, hashing and sender recovery.

pub(crate) mod distributor;
pub(crate) mod job_runner;
pub(crate) mod root_distributor;
pub(crate) mod senders;
pub(crate) mod watcher;
