//! Metrics, timelines and readiness faults, which the other modules record.

pub(crate) mod block_timeline;
pub(crate) mod execution_attribution;
pub(crate) mod pool_lock_timing;
pub(crate) mod readiness_faults;
pub(crate) mod remote_work_totals;
pub mod telemetry;
pub(crate) mod transaction_log;

pub use readiness_faults::{ActiveReadinessFaults, ReadinessFault};
pub use remote_work_totals::WorkForPeersTotals;
