//! The causes that stop a cluster's writes. Refusals, `blockraft_status`, `/readyz` and the metrics
//! all use this list.

use blockraft_primitives::{NodeId, limits::LEADER_FREE_DISK_BYTES_MIN};
use serde::{Deserialize, Serialize};
use std::fmt;

/// A cause that stops writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum WriteStopCause {
    /// No leader is confirmed by a majority.
    NoLeader,
    /// A disk is full, or nearly so.
    DiskFull,
    /// A write to the Raft log, applying it, or building a block makes no progress.
    DiskStalled,
    /// A data directory was deleted, moved or replaced.
    DataDirMissing,
    /// The next block would have Shanghai without London.
    HardforkOrder,
    /// Building the next block keeps failing.
    BlockBuildFailed,
    /// A clock differs from the other members' clocks.
    ClockSkew,
    /// Only some members have `--follow`.
    FollowMismatch,
    /// The chain was imported, and is served for reading.
    ReadOnly,
    /// A member has another fault, or reports a cause that this release does not know.
    #[serde(other)]
    MemberFault,
}

impl WriteStopCause {
    /// All causes.
    pub const ALL: [Self; 10] = [
        Self::NoLeader,
        Self::DiskFull,
        Self::DiskStalled,
        Self::DataDirMissing,
        Self::HardforkOrder,
        Self::BlockBuildFailed,
        Self::ClockSkew,
        Self::FollowMismatch,
        Self::ReadOnly,
        Self::MemberFault,
    ];

    /// Returns the name that JSON and the metric's label use.
    pub const fn name(self) -> &'static str {
        match self {
            Self::NoLeader => "noLeader",
            Self::DiskFull => "diskFull",
            Self::DiskStalled => "diskStalled",
            Self::DataDirMissing => "dataDirMissing",
            Self::HardforkOrder => "hardforkOrder",
            Self::BlockBuildFailed => "blockBuildFailed",
            Self::ClockSkew => "clockSkew",
            Self::FollowMismatch => "followMismatch",
            Self::ReadOnly => "readOnly",
            Self::MemberFault => "memberFault",
        }
    }

    /// Returns whether the cause often passes within seconds, so that a write waits for its end.
    pub const fn is_transient(self) -> bool {
        matches!(self, Self::NoLeader | Self::DiskStalled | Self::MemberFault)
    }

    /// Returns whether the cause makes even a member that is in sync unready.
    pub const fn fails_readiness(self) -> bool {
        matches!(self, Self::DataDirMissing | Self::HardforkOrder | Self::BlockBuildFailed)
    }
}

/// The reason why writes are stopped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteStop {
    /// The kind of fault.
    pub cause: WriteStopCause,
    /// The fault and its remedy. Clients see it, so it contains no path.
    pub reason: String,
}

impl WriteStop {
    /// Describes a cause that was found on the member with this number.
    pub fn new(cause: WriteStopCause, node: NodeId) -> Self {
        let reason = match cause {
            WriteStopCause::NoLeader => return Self::no_leader(),
            WriteStopCause::DiskFull => format!(
                "node {node} has too little disk space: free at least {} MiB on the members' disks",
                (2 * LEADER_FREE_DISK_BYTES_MIN) >> 20
            ),
            WriteStopCause::DiskStalled => {
                format!("the disk of node {node} hangs, or its machine is overloaded: check both")
            }
            WriteStopCause::DataDirMissing => format!(
                "the data directory of node {node}, or a part of it, was deleted or moved: put it \
                 back, or restart the node with a restored or empty one"
            ),
            WriteStopCause::HardforkOrder => {
                "no block can be built, because Shanghai is active before London: run `blockraft \
                 settings set --hardfork london`, or use a genesis with `londonBlock: 0`"
                    .to_owned()
            }
            WriteStopCause::BlockBuildFailed => format!(
                "node {node} keeps failing to build the next block: correct the error in its log"
            ),
            WriteStopCause::ClockSkew => format!(
                "the clock of node {node} differs from the other members' clocks: synchronise them"
            ),
            WriteStopCause::FollowMismatch => format!(
                "node {node} and other members disagree on following a chain: give --follow to all \
                 members or to none"
            ),
            WriteStopCause::ReadOnly => return Self::read_only(),
            WriteStopCause::MemberFault => {
                format!("node {node} has a fault: run `blockraft status` on it for the remedy")
            }
        };
        Self { cause, reason }
    }

    /// Describes an imported chain that is served for reading.
    pub fn read_only() -> Self {
        let reason = "this node serves an imported chain in read-only mode: to continue the chain, \
                      stop the node and run `blockraft take-over`";
        Self { cause: WriteStopCause::ReadOnly, reason: reason.to_owned() }
    }

    /// Describes a cluster without a leader.
    pub fn no_leader() -> Self {
        let reason = "no majority confirms a leader: start a majority of the voters, or all of a \
                      new cluster, and check that they reach each other";
        Self { cause: WriteStopCause::NoLeader, reason: reason.to_owned() }
    }
}

impl fmt::Display for WriteStop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "writes are stopped: {}", self.reason)
    }
}
