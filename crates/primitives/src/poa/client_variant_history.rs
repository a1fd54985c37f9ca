//! Records the client variant with which proof-of-authority (PoA) blocks are executed. Clients, and
//! versions of one client, execute them differently.
//!
//! A genesis file does not say which version produced a block, so the block's state root decides: a
//! block that is invalid under the current [`PoaClientDeviationSet`] is executed under the others.
//! The one that matches is recorded in the settings, and every later execution of the block reads
//! it from there.

use super::{PoaClientDeviationSet, PoaGenesisTransition};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The replicated rules of proof-of-authority (PoA) blocks that are recorded in the settings, in
/// addition to those of the stored genesis.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ReplicatedPoaRules {
    /// The sets of Besu's or GoQuorum's execution deviations, keyed by the first block that each
    /// applies to.
    pub variants: BTreeMap<u64, PoaClientDeviationSet>,
    /// The changes of proof-of-authority rules that were added to the genesis file's `transitions`
    /// after the chain started.
    pub transitions: Vec<PoaGenesisTransition>,
}

impl ReplicatedPoaRules {
    /// Returns whether the settings record no proof-of-authority rules beyond those of the genesis.
    pub fn is_empty(&self) -> bool {
        self.variants.is_empty() && self.transitions.is_empty()
    }

    /// Sets which execution deviations of Besu or GoQuorum apply to all blocks from `first_block`
    /// on.
    pub fn set_variant(&mut self, first_block: u64, variant: PoaClientDeviationSet) {
        self.variants.retain(|first, _| *first < first_block);
        self.variants.insert(first_block, variant);
    }

    pub(crate) fn variant_at(&self, number: u64) -> Option<&PoaClientDeviationSet> {
        self.variants.range(..=number).next_back().map(|(_, variant)| variant)
    }
}
