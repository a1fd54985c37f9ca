//! JSON-RPC errors and their classification.

use serde::Deserialize;
use std::fmt;

/// Lower-case fragments of geth's and anvil's error messages, which classify errors that have no
/// specific code.
const ERROR_KINDS_BY_MESSAGE: [(&str, JsonRpcErrorKind); 5] = [
    ("pool is full", JsonRpcErrorKind::Transient),
    ("already known", JsonRpcErrorKind::Duplicate),
    ("already imported", JsonRpcErrorKind::Duplicate),
    ("nonce too low", JsonRpcErrorKind::Duplicate),
    ("historical state", JsonRpcErrorKind::Pruned),
];

/// A JSON-RPC error.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct JsonRpcError {
    /// The JSON-RPC error code.
    pub code: i64,
    /// The error message.
    pub message: String,
}

/// The classes of errors that the benchmarks handle differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JsonRpcErrorKind {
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

impl JsonRpcError {
    /// Classifies the error by its code, or by its standard text if the code is a general one.
    pub fn kind(&self) -> JsonRpcErrorKind {
        match self.code {
            -32002 | -32005 => JsonRpcErrorKind::Transient,
            -32602 => JsonRpcErrorKind::InvalidParams,
            4444 => JsonRpcErrorKind::Pruned,
            _ => {
                let message = self.message.to_lowercase();
                let row = ERROR_KINDS_BY_MESSAGE.iter().find(|(text, _)| message.contains(text));
                row.map_or(JsonRpcErrorKind::Other, |(_, kind)| *kind)
            }
        }
    }
}

impl fmt::Display for JsonRpcError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "error {}: {}", self.code, self.message)
    }
}

impl std::error::Error for JsonRpcError {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_classified_by_code_or_standard_text() {
        for (code, message, expected) in [
            (-32002, "any text", JsonRpcErrorKind::Transient),
            (-32602, "any text", JsonRpcErrorKind::InvalidParams),
            (4444, "any text", JsonRpcErrorKind::Pruned),
            (-32000, "historical state of block 1 is not available", JsonRpcErrorKind::Pruned),
            (-32003, "Transaction already imported", JsonRpcErrorKind::Duplicate),
            (-32000, "too many blobs in transaction", JsonRpcErrorKind::Other),
        ] {
            assert_eq!(
                JsonRpcError { code, message: message.to_owned() }.kind(),
                expected,
                "{message}"
            );
        }
    }
}
