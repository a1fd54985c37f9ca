//! Completes the fork schedules of Besu's and GoQuorum's genesis files, which need not name every
//! fork.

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

/// Returns whether the operator has listed the engine in `ignoredKeys`. The file is then read as
/// earlier releases read it.
pub(super) fn ignores_engine(config: &ChainConfig) -> bool {
    let ignored =
        config.extra_fields.get("blockraft").and_then(|own| own["ignoredKeys"].as_array());
    let is_engine = |key: &str| ENGINE_KEYS.iter().any(|engine| engine.eq_ignore_ascii_case(key));
    ignored.into_iter().flatten().filter_map(|key| key.as_str()).any(is_engine)
}

/// Writes the forks that the file implies into its config, and returns a description of each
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
        (config.london_block, config.arrow_glacier_block, config.gray_glacier_block) =
            (None, None, None);
        notes.push("`londonBlock` and later forks have no effect, as in GoQuorum".to_owned());
    }
    let fix = field(config, "constantinopleFixBlock").and_then(number);
    if config.petersburg_block.is_none() && fix != config.constantinople_block {
        config.petersburg_block = fix;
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

/// Completes the forks that begin at a time, and returns the time of the first.
fn complete_times(config: &mut ChainConfig, implied: &mut Vec<String>) -> Option<u64> {
    let forks = Hardfork::required().rev().filter(|fork| fork.begins_at_time());
    forks.fold(None, |next, fork| imply(config, fork, next, implied))
}

/// Completes the forks that begin at a height. `next` is the height of the first fork after them.
fn complete_blocks(config: &mut ChainConfig, mut next: Option<u64>, implied: &mut Vec<String>) {
    for fork in Hardfork::all().rev().filter(|fork| fork.is_schedulable() && !fork.begins_at_time())
    {
        let start = fork.start(config);
        next = match fork {
            Hardfork::MuirGlacier => start.into_iter().chain(next).min(),
            // Without its own key, Petersburg begins with Constantinople.
            Hardfork::Petersburg => start.or(next),
            _ if fork.kind() == HardforkKind::Rules => imply(config, fork, next, implied),
            _ => start.or(next),
        };
    }
}

/// Activates a missing fork together with the `next` one, and returns its activation point.
fn imply(
    config: &mut ChainConfig,
    fork: Hardfork,
    next: Option<u64>,
    implied: &mut Vec<String>,
) -> Option<u64> {
    if let (None, Some(next)) = (fork.start(config), next) {
        fork.set_start(config, Some(next));
        implied.extend(fork.keys().iter().rev().map(|key| format!("{} {next}", key.name)));
    }
    fork.start(config)
}
