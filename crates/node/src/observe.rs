//! Metrics and timelines recorded by the other modules.

pub(crate) mod dispatch;
pub(crate) mod serial;
pub(crate) mod shared_work;
pub(crate) mod telemetry;
pub(crate) mod timeline;
