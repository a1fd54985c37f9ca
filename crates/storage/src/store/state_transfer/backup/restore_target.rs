//! The last block of a restored chain, as an operator names it.

use alloy_consensus::Header;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

/// The choice of a restored chain's last block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreTarget {
    /// The block with this number.
    Block(u64),
    /// The last block at or before this time, in seconds since 1970.
    Time(u64),
}

impl RestoreTarget {
    /// Returns whether a block is at or before the target.
    pub(super) fn includes(self, header: &Header) -> bool {
        match self {
            Self::Block(number) => header.number <= number,
            Self::Time(seconds) => header.timestamp <= seconds,
        }
    }
}

/// Formats seconds since 1970 as in `2027-01-10T02:20:44Z`. A time after the year 9999 stays a
/// number.
pub fn format_utc_time(seconds: u64) -> String {
    let time = i64::try_from(seconds).ok();
    let time = time.and_then(|seconds| OffsetDateTime::from_unix_timestamp(seconds).ok());
    time.and_then(|time| time.format(&Rfc3339).ok()).unwrap_or_else(|| seconds.to_string())
}
