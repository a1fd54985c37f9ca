//! A member's report of the parts of a write that it cannot perform.

use blockraft_api::WriteStopCause;
use serde::{Deserialize, Serialize};

/// The parts of a write that one member cannot perform.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct WriteImpediments {
    /// Why the member cannot lead.
    pub(crate) leading: Option<WriteStopCause>,
    /// Why the member cannot store log entries durably.
    pub(crate) logging: Option<WriteStopCause>,
    /// Whether the member's disk is full or nearly so. In `leading`, another cause can hide that.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) lacks_disk_space: bool,
    /// Whether the member keeps failing to build a block that no other member has built either.
    pub(crate) fails_to_build: bool,
    /// The log index of the last test method before the failed build.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) failed_after_command: Option<u64>,
}

impl WriteImpediments {
    /// Returns why the member must not count for a majority: it cannot append to its log, or soon
    /// will not.
    pub(crate) fn appending(&self) -> Option<WriteStopCause> {
        match self.leading {
            _ if self.lacks_disk_space => Some(WriteStopCause::DiskFull),
            Some(WriteStopCause::DiskFull | WriteStopCause::DiskStalled) => self.leading,
            _ => self.logging,
        }
    }

    /// Returns whether the member has no impediment.
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}
