//! Completes the hardfork schedules of Besu's and GoQuorum's genesis files, which need not name
//! every hardfork.

use super::values::{field, is_true, number};
use crate::{
    Hardfork, HardforkKind,
    signers::{ENGINE_KEYS, Signers},
};
use alloy_genesis::{ChainConfig, Genesis};

/// Returns whether a config is GoQuorum's.
pub(super) fn is_quorum(config: &ChainConfig) -> bool {
    field(config, "isQuorum").is_some_and(is_true)
}

/// Returns whether the operator has put the proof-of-authority engine's key in `ignoredKeys`. The
/// file is then read as earlier releases read it.
pub(super) fn ignores_engine(config: &ChainConfig) -> bool {
    let ignored =
        config.extra_fields.get("blockraft").and_then(|options| options["ignoredKeys"].as_array());
    let is_engine = |key: &str| ENGINE_KEYS.iter().any(|engine| engine.eq_ignore_ascii_case(key));
    ignored.into_iter().flatten().filter_map(|key| key.as_str()).any(is_engine)
}

/// Writes the hardforks that the file implies into its config, and returns a description of each
/// change.
///
/// A complete and ordered schedule stays as it is, because the cluster id is a hash of it.
pub(super) fn complete(genesis: &mut Genesis) -> Vec<String> {
    let config = &mut genesis.config;
    if ignores_engine(config) || (Signers::read(config).is_none() && !is_quorum(config)) {
        return Vec::new();
    }
    let mut notes = Vec::new();
    let precedes_berlin = |london| config.berlin_block.is_none_or(|berlin| london < berlin);
    if is_quorum(config) && config.london_block.is_some_and(precedes_berlin) {
        config.london_block = None;
        config.arrow_glacier_block = None;
        config.gray_glacier_block = None;
        notes.push("`londonBlock` and later forks have no effect, as in GoQuorum".to_owned());
    }
    let constantinople_fix = field(config, "constantinopleFixBlock").and_then(number);
    if config.petersburg_block.is_none() && constantinople_fix != config.constantinople_block {
        config.petersburg_block = constantinople_fix;
    }
    let mut implied = Vec::new();
    let first_time = complete_times(config, &mut implied);
    // The height at which a later time is reached is unknown.
    let next = first_time.filter(|time| *time <= genesis.timestamp).map(|_| 0);
    complete_blocks(config, next, &mut implied);
    if !implied.is_empty() {
        implied.reverse();
        notes.push(format!(
            "forks that the genesis file omits activate together with the next scheduled fork: {}",
            implied.join(", ")
        ));
    }
    notes
}

/// Adds the implied hardforks that activate by timestamp, and returns the timestamp of the first.
fn complete_times(config: &mut ChainConfig, implied: &mut Vec<String>) -> Option<u64> {
    let hardforks = Hardfork::required().rev().filter(|hardfork| hardfork.begins_at_time());
    hardforks.fold(None, |next, hardfork| imply(config, hardfork, next, implied))
}

/// Adds the implied hardforks that activate by height. `next` is the height of the first hardfork
/// after them.
fn complete_blocks(config: &mut ChainConfig, mut next: Option<u64>, implied: &mut Vec<String>) {
    for hardfork in Hardfork::all()
        .rev()
        .filter(|hardfork| hardfork.is_schedulable() && !hardfork.begins_at_time())
    {
        let activation = hardfork.start(config);
        next = match hardfork {
            Hardfork::MuirGlacier => activation.into_iter().chain(next).min(),
            // Without its own key, Petersburg begins with Constantinople.
            Hardfork::Petersburg => activation.or(next),
            _ if hardfork.kind() == HardforkKind::Rules => imply(config, hardfork, next, implied),
            _ => activation.or(next),
        };
    }
}

/// Activates a missing hardfork together with the `next` one, and returns its activation point.
fn imply(
    config: &mut ChainConfig,
    hardfork: Hardfork,
    next: Option<u64>,
    implied: &mut Vec<String>,
) -> Option<u64> {
    if hardfork.start(config).is_none()
        && let Some(next) = next
    {
        hardfork.set_start(config, Some(next));
        implied.extend(hardfork.keys().iter().rev().map(|key| format!("{} {next}", key.name)));
    }
    hardfork.start(config)
}
