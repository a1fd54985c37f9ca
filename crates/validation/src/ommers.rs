//! Validation of ommers (uncles): stale block headers that a proof-of-work block includes for a
//! reward.

use crate::{ConsensusError, HeaderValidationRules, validate_header};
use alloy_consensus::{Header, Sealable, Sealed};
use alloy_primitives::B256;
use blockraft_primitives::ChainSpec;

/// Maximum number of generations between a block and its ommer's parent.
pub const OMMER_DEPTH_MAX: usize = 7;

const OMMER_COUNT_MAX: usize = 2;

/// The data of an ancestor block that ommer validation needs.
#[derive(Clone, Debug)]
pub struct AncestorBlock {
    /// The ancestor's header.
    pub header: Sealed<Header>,
    /// Hashes of the ommers that it includes.
    pub ommer_hashes: Vec<B256>,
}

/// Checks that a block may include these ommers. `ancestors` are the [`OMMER_DEPTH_MAX`] blocks
/// before it, starting with the parent; there are fewer only near genesis.
pub fn validate_ommers(
    spec: &ChainSpec,
    header: &Header,
    ommers: &[Header],
    ancestors: &[AncestorBlock],
) -> Result<(), ConsensusError> {
    if ommers.len() > OMMER_COUNT_MAX {
        return Err(ConsensusError::TooManyOmmers { got: ommers.len() });
    }
    let mut known: Vec<B256> = ancestors
        .iter()
        .flat_map(|ancestor| ancestor.ommer_hashes.iter().copied().chain([ancestor.header.hash()]))
        .collect();
    for ommer in ommers {
        let hash = ommer.hash_slow();
        if known.contains(&hash) {
            return Err(ConsensusError::DuplicateOmmer { hash });
        }
        known.push(hash);
        // A sibling of this block cannot be its ommer.
        let parent = ancestors
            .iter()
            .find(|ancestor| ancestor.header.hash() == ommer.parent_hash)
            .filter(|_| ommer.parent_hash != header.parent_hash)
            .ok_or(ConsensusError::InvalidOmmerParent { hash })?;
        validate_header(spec, HeaderValidationRules::default(), &parent.header, ommer)
            .map_err(|error| ConsensusError::InvalidOmmerHeader { hash, error: Box::new(error) })?;
    }
    Ok(())
}

impl AncestorBlock {
    /// Creates the ancestor record of a block with these ommers.
    pub fn new(header: Sealed<Header>, ommers: &[Header]) -> Self {
        Self { header, ommer_hashes: ommers.iter().map(Sealable::hash_slow).collect() }
    }
}
