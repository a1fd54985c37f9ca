//! The term and the proposer of a block, as its extra data records them.

use alloy_consensus::Header;
use alloy_primitives::Bytes;
use blockraft_primitives::NodeId;

/// Prefix of the extra data of a cluster's own blocks; term and proposer follow.
pub(crate) const EXTRA_DATA_PREFIX: &[u8] = b"blockraft";

/// The extra data of a block that a member builds.
pub(crate) fn extra_data(term: u64, proposer: NodeId) -> Bytes {
    let parts: [&[u8]; 3] = [EXTRA_DATA_PREFIX, &term.to_be_bytes(), &proposer.to_be_bytes()];
    parts.concat().into()
}

/// The term in which a block was built and the member that built it; `None` for a block from elsewhere.
pub(crate) fn origin_of(header: &Header) -> Option<(u64, NodeId)> {
    let (term, proposer) =
        header.extra_data.strip_prefix(EXTRA_DATA_PREFIX)?.split_first_chunk()?;
    Some((u64::from_be_bytes(*term), NodeId::from_be_bytes(proposer.try_into().ok()?)))
}
