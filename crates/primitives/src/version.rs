//! The cluster version: the newest behaviour that all members support.

use serde::{Deserialize, Serialize};

/// Selects the rules by which members apply the log. A `Settings` entry raises it once every
/// member's program has the new version, and it never falls. So members of two releases stay equal,
/// and an old log replays to the same result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ClusterVersion {
    /// The version of a log that names none.
    #[default]
    V1,
    /// The pool takes nonces at any distance, knows the nonces of a sender's own authorizations,
    /// keeps a replacement in its place, and lets transactions behind a gap expire.
    V2,
    /// A batch and its block may share a log entry.
    V3,
    /// Transactions without blobs may fill the nonce gap before a blob transaction.
    V4,
    /// Every leader logs a random id, and members return outcomes in which the transactions of one
    /// sender commute.
    V5,
}

impl ClusterVersion {
    /// The newest version that this program has.
    pub const LATEST: Self = Self::V5;

    /// Returns whether this is the first version, which is omitted when serialized.
    pub(crate) fn is_first(&self) -> bool {
        *self == Self::V1
    }
}
