//! JSON-RPC errors and their classification.

use serde::Deserialize;
use std::fmt;

/// Lower-case fragments of geth's and anvil's error messages, which classify errors that have no
/// specific code.
const STANDARD_TEXTS: [(&str, ErrorKind); 5] = [
    ("pool is full", ErrorKind::Transient),
    ("already known", ErrorKind::Duplicate),
    ("already imported", ErrorKind::Duplicate),
    ("nonce too low", ErrorKind::Duplicate),
    ("historical state", ErrorKind::Pruned),
];

/// A JSON-RPC error.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct RpcError {
    /// The JSON-RPC error code.
    pub(crate) code: i64,
    /// The error message.
    pub(crate) message: String,
}

/// The classes of errors that the benchmarks handle differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ErrorKind {
    /// The node has no leader or is overloaded, so a retry may succeed.
    Transient,
    /// The node already has the transaction, or its nonce is used.
    Duplicate,
    /// The node no longer has the requested block or state.
    Pruned,
    /// The node rejected the parameters.
    InvalidParams,
    /// Any other error.
    Other,
}

impl RpcError {
    /// Classifies the error by its code, or by its standard text if the code is a general one.
    pub(crate) fn kind(&self) -> ErrorKind {
        match self.code {
            -32002 | -32005 => ErrorKind::Transient,
            -32602 => ErrorKind::InvalidParams,
            4444 => ErrorKind::Pruned,
            _ => {
                let message = self.message.to_lowercase();
                let row = STANDARD_TEXTS.iter().find(|(text, _)| message.contains(text));
                row.map_or(ErrorKind::Other, |(_, kind)| *kind)
            }
        }
    }
}

impl fmt::Display for RpcError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "error {}: {}", self.code, self.message)
    }
}

impl std::error::Error for RpcError {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_classified_by_code_or_standard_text() {
        for (code, message, expected) in [
            (-32002, "any text", ErrorKind::Transient),
            (-32602, "any text", ErrorKind::InvalidParams),
            (4444, "any text", ErrorKind::Pruned),
            (-32000, "historical state of block 1 is not available", ErrorKind::Pruned),
            (-32003, "Transaction already imported", ErrorKind::Duplicate),
            (-32000, "too many blobs in transaction", ErrorKind::Other),
        ] {
            assert_eq!(
                RpcError { code, message: message.to_owned() }.kind(),
                expected,
                "{message}"
            );
        }
    }
}
