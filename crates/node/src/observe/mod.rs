//! Metrics and timelines: what the other folders record about their work.

pub(crate) mod telemetry;
pub(crate) mod timeline;
