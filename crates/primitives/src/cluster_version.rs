//! The cluster version: the newest behaviour that all members support.

use serde::{Deserialize, Serialize};

/// The cluster version, which selects the rules by which members apply the log. A settings entry
/// raises it once every member's program supports the new version, and it never decreases. So
/// members of two releases reach the same state, and applying an old log again gives the same
/// result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ClusterVersion {
    /// The initial version, which applies until the log records another.
    #[default]
    V1,
    /// From this version on, the transaction pool accepts nonces at any distance, tracks the nonces
    /// of a sender's own authorizations, gives a replacement its predecessor's position, and
    /// expires transactions behind a nonce gap.
    V2,
    /// From this version on, a batch of transactions and its block may share one log entry.
    V3,
    /// From this version on, transactions without blobs may fill the nonce gap before a blob
    /// transaction.
    V4,
    /// From this version on, every leader logs a random id for its term, and members execute a
    /// sender's transactions for the leader without depending on their order.
    V5,
    /// From this version on, a block may destroy one of its senders, and a development chain has a
    /// faucet and logs its instance id.
    V6,
    /// From this version on, a development chain records the blocks that were loaded without their
    /// states, and unsigned transactions in them keep their saved hashes.
    V7,
    /// From this version on, a load marks blocks in the entry that appends them, and puts its
    /// accounts into the last block's state. Large account edits are stored once.
    V8,
    /// From this version on, a load holds a lease on its pause of interval mining, and its commands
    /// are refused once it has lost that lease. A lease can also pause instant blocks, and a
    /// rollback can name its target block.
    V9,
    /// From this version on, the settings hold the clients' keys.
    V10,
}

impl ClusterVersion {
    /// The newest cluster version that this release supports.
    pub const LATEST: Self = Self::V10;
    /// The newest cluster version of the previous release. Every member must support it, so a
    /// leader proposes its entries without a check.
    pub const OLDEST_SUPPORTED: Self = Self::V10;

    /// Returns the version's number, which begins at 1.
    pub const fn number(self) -> u8 {
        self as u8 + 1
    }

    /// Returns whether this is the first version, which is omitted when serialized.
    pub(crate) fn is_first(&self) -> bool {
        *self == Self::V1
    }
}
