//! Metrics and timelines: what the other folders record about their work.

pub(crate) mod dispatch;
pub(crate) mod origin;
pub(crate) mod shared_work;
pub(crate) mod telemetry;
pub(crate) mod timeline;
