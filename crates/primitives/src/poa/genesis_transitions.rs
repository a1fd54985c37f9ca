//! The entries of a genesis file's `transitions`, which operators of Besu and GoQuorum extend while
//! their chain runs.

use super::{POA_ENGINE_KEYS, PoaClientDeviation};
use crate::{
    ChainSpec, ClusterGenesis,
    genesis::lenient_json::{extra_config_field, lenient_u64, object_field},
};
use alloy_consensus::Header;
use alloy_genesis::ChainConfig;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The key in a genesis file's `config` that holds scheduled changes of proof-of-authority rules.
pub(super) const TRANSITIONS_KEY: &str = "transitions";
/// The lowest `block` value of a proof-of-authority transition that is plausible as a Unix
/// timestamp: a date in 2001.
const PLAUSIBLE_TIMESTAMP_MIN: u64 = 1_000_000_000;

/// A scheduled change of proof-of-authority rules: one entry of `transitions` in a Besu or GoQuorum
/// genesis file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PoaGenesisTransition {
    /// The key of the engine under which Besu lists the entry; empty in GoQuorum's single list.
    pub engine: String,
    /// The transition's JSON object, as the genesis file has it.
    pub values: Value,
}

impl PoaGenesisTransition {
    /// Returns all scheduled changes of proof-of-authority rules in a chain config.
    pub(super) fn all_in_config(config: &ChainConfig) -> Vec<Self> {
        let Some(transitions) = extra_config_field(config, TRANSITIONS_KEY) else {
            return Vec::new();
        };
        let is_configured =
            |key: &&str| extra_config_field(config, key).is_some() || *key == "clique";
        let engine_keys = POA_ENGINE_KEYS.into_iter().filter(is_configured);
        let lists = engine_keys.filter_map(|key| Some((key, object_field(transitions, key)?)));
        let entries = lists.chain([("", transitions)]).flat_map(|(engine, list)| {
            let entry =
                move |values: &Value| Self { engine: engine.to_owned(), values: values.clone() };
            list.as_array().into_iter().flatten().map(entry)
        });
        entries.collect()
    }

    /// Returns the height or the timestamp at which the transition begins.
    pub fn activation_point(&self) -> Option<u64> {
        lenient_u64(object_field(&self.values, "block")?)
    }

    /// Returns whether the proof-of-authority transition affects only blocks after `head`. A low
    /// `block` is a height even from Shanghai on, unless a stored block was executed with
    /// [`PoaClientDeviation::TimedTransitions`].
    pub fn starts_after_head(&self, spec: &ChainSpec, head: &Header) -> bool {
        let has_timed_transitions = spec
            .recorded_poa_rules()
            .variants
            .values()
            .any(|variant| variant.contains(&PoaClientDeviation::TimedTransitions));
        self.activation_point().is_some_and(|block| {
            let is_timed = (has_timed_transitions || block >= PLAUSIBLE_TIMESTAMP_MIN)
                && is_activation_timestamp(spec.config(), &self.engine, block);
            block > head.number && (block > head.timestamp || !is_timed)
        })
    }
}

/// Returns whether the `block` of a transition is a timestamp. In Besu it has the unit of the last
/// hardfork at or below its value. GoQuorum's transitions have no `engine_key`.
pub(super) fn is_activation_timestamp(config: &ChainConfig, engine_key: &str, block: u64) -> bool {
    !engine_key.is_empty() && config.shanghai_time.is_some_and(|time| time <= block)
}

impl ClusterGenesis {
    /// Returns the proof-of-authority transitions that `newer` adds to this genesis, or `None` if
    /// it adds none or changes other rules of the chain.
    pub fn poa_transitions_added_by(&self, newer: &Self) -> Option<Vec<PoaGenesisTransition>> {
        let other_rules = |genesis: &Self| {
            let mut config = genesis.genesis.config.clone();
            config
                .extra_fields
                .retain(|key, _| key != "blockraft" && !key.eq_ignore_ascii_case(TRANSITIONS_KEY));
            (config, genesis.hash())
        };
        let [existing, mut added] =
            [self, newer].map(|it| PoaGenesisTransition::all_in_config(&it.genesis.config));
        let is_extension = self.has_poa_rules
            && other_rules(self) == other_rules(newer)
            && existing.iter().all(|transition| added.contains(transition));
        added.retain(|transition| !existing.contains(transition));
        // The stored genesis alone decides a block's engine, and so its hash.
        let keeps_engine = added.iter().all(|it| object_field(&it.values, "algorithm").is_none());
        (is_extension && keeps_engine && !added.is_empty()).then_some(added)
    }
}
