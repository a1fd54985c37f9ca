//! The lines that a development node prints about its transactions, calls and blocks.

use serde::{Deserialize, Serialize};

/// A line of a development node's activity log. Text that a contract or its caller chose is escaped
/// and truncated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DevConsoleLine {
    /// The kind of event that the line reports.
    pub kind: DevConsoleLineKind,
    /// The text of the log line, without a line break.
    pub text: String,
}

/// The kind of event reported by an [`DevConsoleLine`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DevConsoleLineKind {
    /// The summary of a block, or of a successful transaction.
    Summary,
    /// A transaction in a block that reverted or halted.
    FailedTransaction,
    /// The output of a contract's `console.log`.
    Console,
    /// A call or a gas estimate that reverted, or the `console.log` of such an estimate.
    RevertedCall,
    /// A warning for the operator of a devnet, which is shown even without a terminal.
    Warning,
}

impl DevConsoleLineKind {
    /// Creates an activity log line of this kind.
    pub const fn line_with_text(self, text: String) -> DevConsoleLine {
        DevConsoleLine { kind: self, text }
    }

    /// Returns whether lines of this kind help to debug a contract.
    pub const fn is_diagnostic(self) -> bool {
        !matches!(self, Self::Summary)
    }
}
