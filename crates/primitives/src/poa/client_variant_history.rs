//! Records the client variant with which proof-of-authority (PoA) blocks are executed. Clients, and
//! versions of one client, execute them differently.
//!
//! A genesis file does not say which version produced a block, so the block's state root decides: a
//! block that is invalid under the current [`PoaClientDeviationSet`] is executed under the others.
//! The one that matches is recorded in the settings, and every later execution of the block reads
//! it from there.

use super::{PoaClientDeviation, PoaClientDeviationSet, PoaEngine, PoaGenesisTransition};
use crate::{ChainSpec, limits::POA_CLIENT_VARIANT_COUNT_MAX};
use alloy_consensus::Header;
use alloy_hardforks::EthereumHardforks;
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

    fn variant_at(&self, number: u64) -> Option<&PoaClientDeviationSet> {
        self.variants.range(..=number).next_back().map(|(_, variant)| variant)
    }
}

impl ChainSpec {
    /// Returns whether a block is executed with the given deviation of Besu or GoQuorum. Only
    /// proof-of-authority blocks can be.
    pub fn has_poa_deviation(&self, header: &Header, deviation: PoaClientDeviation) -> bool {
        self.recorded_poa_rules()
            .variant_at(header.number)
            .is_some_and(|variant| variant.contains(&deviation))
            && self.poa_engine(header).is_some()
    }

    /// Returns the other sets of Besu's or GoQuorum's deviations under which a block may execute
    /// differently than under its current set. Those with the fewest changes come first.
    pub fn alternative_poa_variants(&self, header: &Header) -> Vec<PoaClientDeviationSet> {
        let Some(schedule) = self.poa_schedule() else { return Vec::new() };
        let has_room = self.recorded_poa_rules().variants.len() < POA_CLIENT_VARIANT_COUNT_MAX;
        let Some(rules) = schedule.rules_for_header(header).filter(|_| has_room) else {
            return Vec::new();
        };
        let is_cancun = self.is_cancun_active_at_timestamp(header.timestamp);
        let possible = [
            (
                PoaClientDeviation::OptionalBeaconRoot,
                is_cancun && header.parent_beacon_block_root.is_none(),
            ),
            (PoaClientDeviation::NoSystemCalls, is_cancun),
            (
                PoaClientDeviation::TimedTransitions,
                *rules != schedule.rules_at_timestamp(header.number, header.timestamp),
            ),
            (PoaClientDeviation::ZeroBlobFee, is_cancun && header.base_fee_per_gas == Some(0)),
            (
                PoaClientDeviation::ProposerCoinbase,
                schedule.is_goquorum() && rules.beneficiary.is_some(),
            ),
            (
                PoaClientDeviation::NoIbftReward,
                rules.engine == PoaEngine::Ibft1 && rules.reward > 0,
            ),
        ];
        let mut changes = vec![PoaClientDeviationSet::new()];
        for (deviation, _) in possible.into_iter().filter(|(_, is_possible)| *is_possible) {
            for index in 0..changes.len() {
                changes.push(&changes[index] | &PoaClientDeviationSet::from([deviation]));
            }
        }
        changes.sort_by_key(PoaClientDeviationSet::len);
        let current =
            self.recorded_poa_rules().variant_at(header.number).cloned().unwrap_or_default();
        changes[1..].iter().map(|change| &current ^ change).collect()
    }

    /// Returns this chain specification with another set of Besu's or GoQuorum's execution
    /// deviations from `first_block` on.
    pub fn with_poa_variant(&self, first_block: u64, variant: PoaClientDeviationSet) -> Self {
        let mut recorded = self.recorded_poa_rules().clone();
        recorded.set_variant(first_block, variant);
        self.clone().with_recorded_poa_rules(recorded)
    }
}
