//! Validation of ommers (uncles): stale block headers that a proof-of-work block includes for a
//! reward.

use crate::{ConsensusError, HeaderRules, check_header};
use alloy_consensus::{Header, Sealable, Sealed};
use alloy_primitives::B256;
use blockraft_primitives::ChainSpec;

/// Maximum number of generations between a block and its ommer's parent.
pub const OMMER_DEPTH_MAX: usize = 7;

const OMMER_COUNT_MAX: usize = 2;

/// The data of an ancestor block that ommer validation needs.
#[derive(Clone, Debug)]
pub struct Ancestor {
    /// The ancestor's header.
    pub header: Sealed<Header>,
    /// Hashes of the ommers that it includes.
    pub ommers: Vec<B256>,
}

/// Checks that a block may include these ommers. `ancestors` are the [`OMMER_DEPTH_MAX`] blocks
/// before it, starting with the parent; there are fewer only near genesis.
pub fn check_ommers(
    spec: &ChainSpec,
    header: &Header,
    ommers: &[Header],
    ancestors: &[Ancestor],
) -> Result<(), ConsensusError> {
    if ommers.len() > OMMER_COUNT_MAX {
        return Err(ConsensusError::OmmerCount { got: ommers.len() });
    }
    let mut known: Vec<B256> = ancestors
        .iter()
        .flat_map(|ancestor| ancestor.ommers.iter().copied().chain([ancestor.header.hash()]))
        .collect();
    for ommer in ommers {
        let hash = ommer.hash_slow();
        if known.contains(&hash) {
            return Err(ConsensusError::OmmerKnown { hash });
        }
        known.push(hash);
        // A sibling of this block cannot be its ommer.
        let parent = ancestors
            .iter()
            .find(|ancestor| ancestor.header.hash() == ommer.parent_hash)
            .filter(|_| ommer.parent_hash != header.parent_hash)
            .ok_or(ConsensusError::OmmerUnrelated { hash })?;
        check_header(spec, HeaderRules::default(), &parent.header, ommer)
            .map_err(|error| ConsensusError::Ommer { hash, error: Box::new(error) })?;
    }
    Ok(())
}

impl Ancestor {
    /// Creates the ancestor record of a block with these ommers.
    pub fn new(header: Sealed<Header>, ommers: &[Header]) -> Self {
        Self { header, ommers: ommers.iter().map(Sealable::hash_slow).collect() }
    }
}
