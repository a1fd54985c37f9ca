//! Metrics and timelines recorded by the other modules.

pub(crate) mod block_execution;
pub(crate) mod pool_lock_timing;
pub(crate) mod shared_work;
pub(crate) mod telemetry;
pub(crate) mod timeline;
