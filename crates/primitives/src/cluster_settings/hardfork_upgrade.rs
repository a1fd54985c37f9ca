//! Upgrades a running chain to a named hardfork, together with all earlier hardforks that it lacks.

use crate::{ChainSpec, Hardfork, hardfork::number_or_timestamp_for_key};
use alloy_consensus::Header;
use alloy_hardforks::ForkCondition;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A request to activate a hardfork with the next block. Members derive the activation points when
/// they apply the entry, because blocks that precede it in the log move the head.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct HardforkUpgrade {
    /// The genesis key of the hardfork to upgrade to.
    pub key: String,
    /// The earliest activation time of time-based hardforks, in seconds since 1970. The leader sets
    /// it from its clock.
    pub time: u64,
}

impl HardforkUpgrade {
    /// Returns the genesis keys of the hardforks that a chain can be upgraded to, oldest first.
    pub fn target_hardfork_keys() -> impl Iterator<Item = &'static str> {
        upgradable_hardforks().map(|(key, _)| key)
    }

    /// Returns whether the requested upgrade activates the hardfork with this genesis key, or a
    /// later one.
    pub fn includes_hardfork(&self, key: &str) -> bool {
        self.included_hardforks().any(|(included, _)| included == key)
    }

    /// Returns the activation points of the hardforks up to the requested one that are not active
    /// at `head`. Hardforks that were scheduled for later are brought forward.
    pub fn missing_activations(
        &self,
        spec: &ChainSpec,
        head: &Header,
    ) -> BTreeMap<String, Option<u64>> {
        let is_active = |hardfork| match spec.hardfork_condition(hardfork) {
            ForkCondition::Timestamp(time) => time <= head.timestamp,
            condition => condition.active_at_block(head.number),
        };
        let block = head.number + 1;
        let time = self.time.max(head.timestamp + 1);
        let missing = self.included_hardforks().filter(|(_, hardfork)| !is_active(*hardfork));
        let activation = |key: &str| Some(number_or_timestamp_for_key(key, block, time));
        missing.map(|(key, _)| (key.to_owned(), activation(key))).collect()
    }

    /// Returns the hardforks up to the requested one, or none if its key is unknown.
    fn included_hardforks(&self) -> impl Iterator<Item = (&'static str, Hardfork)> {
        upgradable_hardforks().take(
            Self::target_hardfork_keys()
                .position(|key| key == self.key)
                .map_or(0, |position| position + 1),
        )
    }
}

/// Returns each genesis key of the hardforks that later ones require and that a running chain can
/// schedule.
fn upgradable_hardforks() -> impl Iterator<Item = (&'static str, Hardfork)> {
    let hardforks = Hardfork::all_non_optional().filter(|hardfork| hardfork.is_schedulable());
    hardforks
        .flat_map(|hardfork| hardfork.activation_keys().iter().map(move |key| (key.name, hardfork)))
}
