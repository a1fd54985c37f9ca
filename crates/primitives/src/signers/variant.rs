//! The ways in which clients, and versions of one client, execute foreign blocks differently.
//!
//! A genesis file does not say which version made a block, so the block's state root decides: a
//! block that is invalid under the current [`Variant`] is executed under the others. The one that
//! fits is recorded in the settings, and every later execution of the block reads it from there.

use super::{SignerEngine, Transition};
use crate::{ChainSpec, limits::FOREIGN_VARIANT_COUNT_MAX};
use alloy_consensus::Header;
use alloy_hardforks::EthereumHardforks;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A difference from the default execution of a foreign block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Deviation {
    /// No system contract is called, and there are no requests, as in Besu from 26.1 on.
    NoSystemCalls,
    /// A header may lack `parentBeaconBlockRoot`, and EIP-4788 is then skipped, as in Besu before
    /// 26.1.
    OptionalBeaconRoot,
    /// Transitions from Shanghai on begin at a timestamp, as in Besu.
    TimedTransitions,
    /// The blob base fee is 0, as with Besu's `zeroBaseFee`.
    ZeroBlobFee,
    /// `COINBASE` is the proposer even if a beneficiary gets the fees, as in GoQuorum.
    ProposerCoinbase,
    /// IBFT 1 pays no reward even if a transition names one, as in GoQuorum.
    NoIbftReward,
}

/// The deviations with which a foreign block is executed. Blocks without a record have none.
pub type Variant = BTreeSet<Deviation>;

/// The replicated rules of foreign blocks that the stored genesis does not have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ForeignRules {
    /// The variants, by their first blocks.
    pub variants: BTreeMap<u64, Variant>,
    /// The transitions that were added to the genesis file later.
    pub transitions: Vec<Transition>,
}

impl ForeignRules {
    /// Returns whether the genesis alone describes the foreign blocks.
    pub fn is_empty(&self) -> bool {
        self.variants.is_empty() && self.transitions.is_empty()
    }

    /// Sets the variant of all blocks from `first_block` on.
    pub fn set_variant(&mut self, first_block: u64, variant: Variant) {
        self.variants.retain(|first, _| *first < first_block);
        self.variants.insert(first_block, variant);
    }

    fn variant_at(&self, number: u64) -> Option<&Variant> {
        self.variants.range(..=number).next_back().map(|(_, variant)| variant)
    }
}

impl ChainSpec {
    /// Returns whether a block is executed with a deviation. Only foreign blocks are.
    pub fn deviates(&self, header: &Header, deviation: Deviation) -> bool {
        self.foreign().variant_at(header.number).is_some_and(|variant| variant.contains(&deviation))
            && self.foreign_engine(header).is_some()
    }

    /// Returns the variants that may give a block another result than its current one, those with
    /// the fewest changes first.
    pub fn other_variants(&self, header: &Header) -> Vec<Variant> {
        let Some(signers) = self.signers() else { return Vec::new() };
        let has_room = self.foreign().variants.len() < FOREIGN_VARIANT_COUNT_MAX;
        let Some(rules) = signers.of(header).filter(|_| has_room) else { return Vec::new() };
        let is_cancun = self.is_cancun_active_at_timestamp(header.timestamp);
        let possible = [
            (Deviation::OptionalBeaconRoot, is_cancun && header.parent_beacon_block_root.is_none()),
            (Deviation::NoSystemCalls, is_cancun),
            (
                Deviation::TimedTransitions,
                *rules != signers.at_time(header.number, header.timestamp),
            ),
            (Deviation::ZeroBlobFee, is_cancun && header.base_fee_per_gas == Some(0)),
            (Deviation::ProposerCoinbase, signers.is_quorum() && rules.beneficiary.is_some()),
            (Deviation::NoIbftReward, rules.engine == SignerEngine::Ibft1 && rules.reward > 0),
        ];
        let mut changes = vec![Variant::new()];
        for (deviation, _) in possible.into_iter().filter(|(_, is_possible)| *is_possible) {
            for index in 0..changes.len() {
                changes.push(&changes[index] | &Variant::from([deviation]));
            }
        }
        changes.sort_by_key(Variant::len);
        let current = self.foreign().variant_at(header.number).cloned().unwrap_or_default();
        changes[1..].iter().map(|change| &current ^ change).collect()
    }

    /// Returns these rules with another variant from `first_block` on.
    pub fn with_variant(&self, first_block: u64, variant: Variant) -> Self {
        let mut foreign = self.foreign().clone();
        foreign.set_variant(first_block, variant);
        self.clone().with_foreign(foreign)
    }
}
