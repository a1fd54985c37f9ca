//! The chain id and block by which an endpoint's chain is identified.

use alloy_primitives::B256;
use serde::Deserialize;

/// The chain id and block that identify a chain. A [pinned](crate::UpstreamClient::pinned_to_chain)
/// client uses an endpoint only after it has verified both there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UpstreamChainIdentity {
    /// The chain id.
    pub chain_id: u64,
    /// The number and hash of a block that the chain must have.
    pub block: Option<(u64, B256)>,
}

/// The `hash` field of a block in a JSON-RPC response.
#[derive(Deserialize)]
pub(crate) struct BlockHashResponse {
    pub(crate) hash: B256,
}
