//! The lines that a development node prints about its transactions, calls and blocks.

use serde::{Deserialize, Serialize};

/// A line for the terminal. Text that a contract or its caller chose is escaped and cut.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActivityLine {
    /// The subject of the line.
    pub kind: ActivityKind,
    /// The line, without a line break.
    pub text: String,
}

/// The subject of an [`ActivityLine`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ActivityKind {
    /// A block, or a transaction that succeeded.
    Summary,
    /// A transaction in a block that reverted or halted.
    FailedTransaction,
    /// A contract's `console.log`.
    Console,
    /// A call or a gas estimate that reverted, or the `console.log` of such an estimate.
    RevertedCall,
}

impl ActivityKind {
    /// Returns a line of this kind.
    pub const fn line(self, text: String) -> ActivityLine {
        ActivityLine { kind: self, text }
    }

    /// Returns whether such lines help to debug a contract.
    pub const fn is_diagnostic(self) -> bool {
        !matches!(self, Self::Summary)
    }
}
