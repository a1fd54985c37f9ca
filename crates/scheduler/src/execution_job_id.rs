//! The id of a job that executes one block on several members.

use serde::{Deserialize, Serialize};

/// Identifies a block execution job within the process that started it. The block's position is not
/// enough, because a block may be built twice on one parent.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct ExecutionJobId(pub u64);

impl ExecutionJobId {
    /// The bit that marks the id of a probe. Followers echo a job's id without interpreting it.
    pub(crate) const PROBE_BIT: u64 = 1 << 63;

    /// Returns whether the job only checks that members respond, so that its results are discarded.
    pub const fn is_probe(self) -> bool {
        self.0 & Self::PROBE_BIT != 0
    }
}
