//! Selects the blocks of a pulled chain whose state roots the receiver verifies besides that of the
//! head.
//!
//! A member that installs a chain counts towards its majority, so it must itself verify every block
//! that a voter may have rejected.

use crate::MembershipView;
use blockraft_primitives::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// Selects the blocks of a transferred chain whose state roots must be verified: the first block
/// below `head` that each voter lacks, unless a majority has that block. `common` holds the last
/// block that each responding member shares with the pulled chain.
pub fn find_disputed_blocks(
    view: &MembershipView<'_>,
    common: &BTreeMap<NodeId, u64>,
    head: u64,
) -> BTreeSet<u64> {
    let is_accepted = |number: &u64| view.holds_for_majority(|id| common.get(&id) >= Some(number));
    let first_missing = view.voters().filter_map(|id| Some(common.get(&id)? + 1));
    first_missing.filter(|number| *number < head && !is_accepted(number)).collect()
}
