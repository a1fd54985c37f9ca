//! Derives the local safe and finalized blocks from the upstream's.

use alloy_eips::BlockNumHash;
use alloy_primitives::B256;
use blockraft_primitives::FinalityHashes;

/// The depth at which a block is final if neither its consensus nor an upstream decides that.
pub const FALLBACK_FINALITY_DEPTH: u64 = 64;

/// The upstream's response for the tag `safe` or `finalized`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum UpstreamFinalityTag {
    /// The upstream has not responded yet.
    #[default]
    Unknown,
    /// The upstream has no such tag, so the block at this depth below the head is used instead.
    Depth(u64),
    /// The block that the upstream has returned for the tag.
    Block(BlockNumHash),
}

/// The safe and finalized blocks that one upstream URL reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UpstreamFinalityTags {
    /// The upstream's response for the block tag `safe`.
    pub safe: UpstreamFinalityTag,
    /// The upstream's response for the block tag `finalized`.
    pub finalized: UpstreamFinalityTag,
}

/// Returns the height of the last final block of a chain. `recorded` is the finalized block in the
/// log; a chain that was imported or built here has none. `is_instant` says whether the consensus
/// of a block makes it final at once.
pub fn last_final_height(
    head: u64,
    recorded: Option<u64>,
    is_instant: impl Fn(u64) -> bool,
) -> u64 {
    match recorded {
        // Every move of the head records this height, so only the head can be newer than the
        // record.
        Some(_) if is_instant(head) => head,
        Some(recorded) => recorded,
        None => {
            let deepest = head.saturating_sub(FALLBACK_FINALITY_DEPTH);
            (deepest..=head).rfind(|number| is_instant(*number)).unwrap_or(deepest)
        }
    }
}

/// Returns the safe and finalized blocks of a chain that ends at `tip`. The finalized block never
/// moves back, and the safe block is never below it.
///
/// A tag above the tip covers the tip only if `is_tip_newer`, which means that the tip was fetched
/// from the same source after the tags were read. An older tip may be on a branch that the upstream
/// has left. `known` holds the current safe and finalized blocks, in that order, and `hash_at`
/// reads the chain that ends at `tip`.
pub fn next_finality_hashes(
    tags: UpstreamFinalityTags,
    tip: u64,
    is_tip_newer: bool,
    known: [Option<BlockNumHash>; 2],
    hash_at: impl Fn(u64) -> Option<B256>,
) -> FinalityHashes {
    let at = |number: u64| Some(BlockNumHash { number, hash: hash_at(number)? });
    let on_chain = |block: &BlockNumHash| block.number <= tip && at(block.number) == Some(*block);
    let resolve = |tag| match tag {
        UpstreamFinalityTag::Unknown => None,
        UpstreamFinalityTag::Depth(depth) => at(tip.saturating_sub(depth)),
        UpstreamFinalityTag::Block(block) if block.number > tip => at(tip).filter(|_| is_tip_newer),
        UpstreamFinalityTag::Block(block) => Some(block).filter(on_chain),
    };
    let highest = |blocks: &[Option<BlockNumHash>]| {
        blocks.iter().flatten().copied().max_by_key(|block| block.number)
    };
    let [known_safe, known_finalized] = known;
    let finalized = highest(&[known_finalized, resolve(tags.finalized)]);
    let safe = highest(&[known_safe.filter(on_chain), resolve(tags.safe), finalized]);
    let hash = |block: Option<BlockNumHash>| block.map_or(B256::ZERO, |block| block.hash);
    FinalityHashes { safe: hash(safe), finalized: hash(finalized) }
}
