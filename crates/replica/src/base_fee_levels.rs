//! The levels of the base fee, and how each block changes them.

use alloy_consensus::Header;
use alloy_eips::eip1559::{INITIAL_BASE_FEE, MIN_PROTOCOL_BASE_FEE};
use blockraft_primitives::ChainSpec;

/// The base fee is elevated once it exceeds its normal level by this factor, which takes 24 full
/// blocks.
const ELEVATION_FACTOR: u64 = 16;
/// The number of blocks for which a fee that was set limits admission. It bounds the headers that a
/// starting member reads. Without load, any fee falls to the protocol's minimum much sooner.
pub(crate) const SET_FEE_BLOCK_COUNT_MAX: u64 = 4096;

/// The levels of the base fee since the genesis or a test method last set it, in wei per gas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BaseFeeLevels {
    /// The number of the block whose fee was set.
    set_at: u64,
    /// The fee that was set, but at least 1 gwei.
    normal: u64,
    /// The lowest fee of a next block; 0 if the fee was set too long ago.
    pub(crate) lowest: u64,
    /// Whether the fee has risen far above `normal`, and not returned to it yet.
    pub(crate) is_elevated: bool,
}

impl BaseFeeLevels {
    pub(crate) fn starting_at(set_at: u64, base_fee: u64) -> Self {
        Self {
            set_at,
            normal: base_fee.max(INITIAL_BASE_FEE),
            lowest: base_fee,
            is_elevated: false,
        }
    }

    /// Derives the levels after a block from its fees and those of its ancestors, newest first.
    /// `genesis_fee` is the normal level unless one of the fees that are read was set.
    pub(crate) fn from_recent_blocks(
        blocks: impl Iterator<Item = BlockBaseFees>,
        genesis_fee: u64,
    ) -> Self {
        let mut recent = Vec::new();
        for block in blocks.take(SET_FEE_BLOCK_COUNT_MAX as usize) {
            recent.push(block);
            if block.set_fee.is_some() || block.next_fee <= MIN_PROTOCOL_BASE_FEE {
                break;
            }
        }

        let unknown = Self { lowest: 0, ..Self::starting_at(0, genesis_fee) };
        recent.into_iter().rfold(unknown, Self::after_block)
    }

    pub(crate) fn after_block(self, block: BlockBaseFees) -> Self {
        let levels = block.set_fee.map_or(self, |fee| Self::starting_at(block.number, fee));
        let is_recent = block.number - levels.set_at < SET_FEE_BLOCK_COUNT_MAX;
        let factor = if levels.is_elevated { 1 } else { ELEVATION_FACTOR };
        Self {
            lowest: if is_recent { levels.lowest.min(block.next_fee) } else { 0 },
            is_elevated: block.next_fee > levels.normal.saturating_mul(factor),
            ..levels
        }
    }
}

/// The base fees of one block and of its child.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BlockBaseFees {
    pub(crate) number: u64,
    /// The block's own fee, if it does not follow from a parent.
    pub(crate) set_fee: Option<u64>,
    pub(crate) next_fee: u64,
}

impl BlockBaseFees {
    /// Reads a header's fees; `None` before London. Only the genesis has no parent.
    pub(crate) fn read(spec: &ChainSpec, parent: Option<&Header>, header: &Header) -> Option<Self> {
        let derived_fee = parent.and_then(|parent| spec.next_base_fee(parent));
        Some(Self {
            number: header.number,
            set_fee: header.base_fee_per_gas.filter(|fee| Some(*fee) != derived_fee),
            next_fee: spec.next_base_fee(header)?,
        })
    }
}
