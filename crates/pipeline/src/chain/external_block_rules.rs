//! The rules of blocks that come from outside the cluster.

use alloy_consensus::Header;
use alloy_primitives::U256;
use blockraft_primitives::{ChainSpec, ReplicatedSettings};
use std::sync::Arc;

/// Returns `spec` adjusted for payloads, which are all post-merge regardless of the merge's height.
pub fn post_merge_spec(spec: &ChainSpec) -> ChainSpec {
    let mut config = spec.config().clone();
    config.terminal_total_difficulty.get_or_insert(U256::ZERO);
    config.merge_netsplit_block.get_or_insert(1);
    config.terminal_total_difficulty_passed = false;
    // A chain without London has no payloads.
    ChainSpec::new(&config).unwrap_or_else(|_| spec.clone())
}

/// Returns the rules of a block from outside the cluster. A followed chain has the rules of its
/// settings, and may have blocks from before the merge.
pub fn spec_for_external_block(settings: &ReplicatedSettings, header: &Header) -> Arc<ChainSpec> {
    let spec = settings.spec();
    if !settings.logged_kind().is_following() {
        return Arc::new(post_merge_spec(spec));
    }
    // The upstream is trusted for the height of the merge.
    let merge = if header.difficulty.is_zero() { Some(header.number) } else { None };
    let merged = spec.terminal_total_difficulty().and_then(|_| spec.with_merge_block(merge).ok());
    merged.map_or_else(|| spec.clone(), Arc::new)
}
