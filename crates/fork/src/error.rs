//! Why the upstream gave no value.

use alloy_primitives::B256;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::time::Duration;

/// A JSON-RPC error of the upstream. Clients of a fork get it as it is.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct RemoteError {
    /// The error's code.
    #[serde(default)]
    pub code: i32,
    /// Its text, without the secrets of the URL.
    #[serde(default)]
    pub message: String,
    /// Revert data, for example.
    pub data: Option<Value>,
}

impl RemoteError {
    fn mentions(&self, phrases: &[&str]) -> bool {
        let message = self.message.to_lowercase();
        phrases.iter().any(|phrase| message.contains(phrase))
    }

    /// Returns whether the provider asks for fewer requests. Code -32005 alone does not say so: it also refuses a range of logs.
    pub(crate) fn is_rate_limit(&self) -> bool {
        let phrases = [
            "rate limit",
            "rate-limit",
            "too many requests",
            "request rate",
            "request limit",
            "compute units",
            "request count exceeded",
        ];
        self.code == 429 || (self.code != 3 && self.mentions(&phrases))
    }

    /// Returns whether the node has the block and has pruned its state.
    pub(crate) fn is_pruned_state(&self) -> bool {
        self.mentions(&[
            "missing trie node",
            "historical state",
            "pruned",
            "state is not available",
            "state unavailable",
            "archive",
        ])
    }
}

/// A request to the upstream that failed, or a fork that cannot begin.
#[derive(Clone, Debug, Deserialize, Serialize, thiserror::Error)]
pub enum ForkError {
    /// The text is no URL. It is not repeated, because it may hold a key.
    #[error("the upstream's address is no URL with http, https, ws or wss")]
    Url,
    /// The text is no header.
    #[error("a header for the upstream must read `Name: value`")]
    Header,
    /// No response came.
    #[error("no connection to {host}: {reason}")]
    Unreachable {
        /// Scheme, host and port.
        host: String,
        /// What the transport said.
        reason: String,
    },
    /// HTTP 401 or 403.
    #[error("{host} refused the request with HTTP {status}: check the key in its URL or headers")]
    Refused {
        /// Scheme, host and port.
        host: String,
        /// The status code.
        status: u16,
    },
    /// Another HTTP status without a JSON-RPC response.
    #[error("{host} responded with HTTP {status}")]
    Status {
        /// Scheme, host and port.
        host: String,
        /// The status code.
        status: u16,
        /// The pause that the upstream asks for.
        retry_after: Option<Duration>,
    },
    /// A JSON-RPC error.
    #[error("{host} responded with error {}: {}", .error.code, .error.message)]
    Remote {
        /// Scheme, host and port.
        host: String,
        /// The error.
        error: Box<RemoteError>,
    },
    /// A response that is not of its method's type.
    #[error("the response of {host} cannot be read: {reason}")]
    Malformed {
        /// Scheme, host and port.
        host: String,
        /// What the parser said.
        reason: String,
    },
    /// Requests are turned off.
    #[error("it is not in the cache, and --fork-offline allows no request")]
    Offline,
    /// The clients without the test key have caused too many requests.
    #[error(
        "clients without the test key have used up their requests to the forked chain: try again in a minute"
    )]
    Budget,
    /// This member has no upstream, and no other member that has one responds.
    #[error("this member has no --fork-url, and reaches no member that has one")]
    NoRelay,
    /// The block does not exist yet.
    #[error("block {number} lies beyond the head of {host}, which is block {head}")]
    BeyondHead {
        /// Scheme, host and port.
        host: String,
        /// The block asked for.
        number: u64,
        /// The upstream's last block.
        head: u64,
    },
    /// The upstream does not serve a block or transaction.
    #[error("{host} does not have {what}")]
    Missing {
        /// Scheme, host and port.
        host: String,
        /// The block or transaction.
        what: String,
    },
    /// The upstream has the origin and not its state.
    #[error(
        "{host} no longer has the state of block {number} ({reason}): use an archive node, or a newer block"
    )]
    StateGone {
        /// Scheme, host and port.
        host: String,
        /// The origin.
        number: u64,
        /// The upstream's words.
        reason: String,
    },
    /// The upstream is on another branch.
    #[error("{host} has another block {number}: {got}, not {expected}")]
    OtherBlock {
        /// Scheme, host and port.
        host: String,
        /// The origin.
        number: u64,
        /// The upstream's hash.
        got: B256,
        /// The origin's hash.
        expected: B256,
    },
    /// The endpoint serves another chain.
    #[error("{host} has chain id {got}, not {expected}")]
    OtherChain {
        /// Scheme, host and port.
        host: String,
        /// Its chain id.
        got: u64,
        /// The origin's.
        expected: u64,
    },
}

impl ForkError {
    /// Returns whether the same request may succeed later.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::Unreachable { .. } => true,
            Self::Status { status, .. } => *status >= 500 || matches!(status, 408 | 429),
            _ => self.is_rate_limit(),
        }
    }

    pub(crate) fn is_rate_limit(&self) -> bool {
        matches!(self, Self::Status { status: 429, .. })
            || self.remote().is_some_and(RemoteError::is_rate_limit)
    }

    /// Returns whether the upstream is there and does not take such a request, so that another method may succeed.
    pub fn is_unsupported(&self) -> bool {
        let is_response = matches!(
            self,
            Self::Remote { .. }
                | Self::Status { .. }
                | Self::Refused { .. }
                | Self::Malformed { .. }
        );
        is_response && !self.is_transient()
    }

    /// Returns the upstream's own error.
    pub fn remote(&self) -> Option<&RemoteError> {
        match self {
            Self::Remote { error, .. } => Some(error),
            _ => None,
        }
    }
}
