//! The id of a job that executes one block on several members.

use serde::{Deserialize, Serialize};

/// Identifies a block execution job within the process that started it. The block's position is not
/// enough, because a block may be built twice on one parent.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct ExecutionJobId(pub u64);

impl ExecutionJobId {
    /// The bit that marks the id of an execution job that only probes members' speed. Earlier
    /// releases echo a job's id without interpreting it.
    pub(crate) const PROBE_BIT: u64 = 1 << 63;

    /// The bit of a job id that requests execution outcomes in the current format; leaders of
    /// release 0.3 never set it. The sender chooses the format, because members learn of a new
    /// cluster version at different times, and two responses to one work unit must be equal.
    pub(crate) const CURRENT_OUTCOMES_BIT: u64 = 1 << 62;

    /// Returns whether the job's transaction execution outcomes must be encoded as members of
    /// release 0.3 encode them.
    pub const fn uses_legacy_outcome_encoding(self) -> bool {
        self.0 & Self::CURRENT_OUTCOMES_BIT == 0
    }

    /// Returns whether the execution job only measures members' speed, so that its results are
    /// discarded.
    pub const fn is_measurement_only(self) -> bool {
        self.0 & Self::PROBE_BIT != 0
    }
}
