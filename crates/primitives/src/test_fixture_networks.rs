//! Chain configurations for the network names that Ethereum's public tests use.

use crate::{Hardfork, HardforkKind};
use alloy_genesis::ChainConfig;
use alloy_primitives::U256;

/// The point at which a test fixture's network, such as `BerlinToLondonAt5`, switches to its second
/// hardfork.
#[derive(Clone, Copy, Debug)]
enum HardforkActivationPoint {
    Block(u64),
    Time(u64),
    TotalDifficulty(U256),
}

/// The error for a network name that Ethereum's public test fixtures do not define.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown network {0}")]
pub struct UnknownFixtureNetworkError(String);

/// Returns the chain configuration for a network name. The name is either a hardfork that is active
/// from genesis (`Cancun`), or a transition between two hardforks (`CancunToPragueAtTime15k`,
/// `BerlinToLondonAt5`, `ArrowGlacierToParisAtDiffC0000`).
///
/// # Errors
/// Returns [`UnknownFixtureNetworkError`] if the name has neither form.
pub fn fixture_network_config(
    name: &str,
    chain_id: u64,
) -> Result<ChainConfig, UnknownFixtureNetworkError> {
    config_by_name(name, chain_id).ok_or_else(|| UnknownFixtureNetworkError(name.to_owned()))
}

fn config_by_name(name: &str, chain_id: u64) -> Option<ChainConfig> {
    let (from, to) = match name.split_once("To") {
        Some((from, rest)) => (from, Some(parse_network_transition(rest)?)),
        None => (name, None),
    };
    let mut config = ChainConfig { chain_id, ..ChainConfig::default() };
    let from = Hardfork::from_name(from)?;
    for hardfork in hardforks_up_to(from) {
        activate_hardfork(&mut config, hardfork, HardforkActivationPoint::Block(0));
    }
    if let Some((to, activation)) = to {
        for hardfork in
            hardforks_up_to(Hardfork::from_name(to)?).filter(|hardfork| *hardfork > from)
        {
            activate_hardfork(&mut config, hardfork, activation);
        }
    }
    Some(config)
}

/// Returns `last` and the earlier hardforks that the public tests activate with it.
fn hardforks_up_to(last: Hardfork) -> impl Iterator<Item = Hardfork> {
    let is_included = move |hardfork: &Hardfork| match hardfork.kind() {
        HardforkKind::Rules | HardforkKind::DifficultyBomb => true,
        HardforkKind::StateChange => *hardfork == last,
        // A later hardfork of another kind includes only the limits that a public network has had.
        HardforkKind::BlobLimits => {
            last.kind() == hardfork.kind() || hardfork.blob_params().is_some()
        }
    };
    Hardfork::all().take_while(move |hardfork| *hardfork <= last).filter(is_included)
}

fn parse_network_transition(text: &str) -> Option<(&str, HardforkActivationPoint)> {
    let (to, suffix) = text.split_once("At")?;
    let activation =
        if let Some(time) = suffix.strip_prefix("Time").and_then(|t| t.strip_suffix('k')) {
            HardforkActivationPoint::Time(time.parse::<u64>().ok()?.checked_mul(1000)?)
        } else if let Some(difficulty) = suffix.strip_prefix("Diff") {
            HardforkActivationPoint::TotalDifficulty(U256::from_str_radix(difficulty, 16).ok()?)
        } else {
            HardforkActivationPoint::Block(suffix.parse().ok()?)
        };
    Some((to, activation))
}

fn activate_hardfork(
    config: &mut ChainConfig,
    hardfork: Hardfork,
    activation: HardforkActivationPoint,
) {
    if hardfork == Hardfork::Paris {
        config.terminal_total_difficulty = Some(match activation {
            HardforkActivationPoint::TotalDifficulty(difficulty) => difficulty,
            HardforkActivationPoint::Block(_) | HardforkActivationPoint::Time(_) => U256::ZERO,
        });
        return;
    }
    let point = match activation {
        HardforkActivationPoint::Block(block) => Some(block),
        HardforkActivationPoint::Time(time) => hardfork.activates_by_timestamp().then_some(time),
        HardforkActivationPoint::TotalDifficulty(_) => None,
    };
    hardfork.set_activation_in_config(config, point);
    match hardfork {
        Hardfork::Dao => config.dao_fork_support = true,
        // A config that omits Petersburg activates it together with Constantinople.
        Hardfork::Constantinople => config.petersburg_block = Some(u64::MAX),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ChainSpec;
    use alloy_hardforks::{EthereumHardfork as Fork, EthereumHardforks, ForkCondition};

    fn spec(name: &str) -> ChainSpec {
        ChainSpec::new(&fixture_network_config(name, 1).unwrap()).unwrap()
    }

    #[test]
    fn fixture_network_activates_its_hardfork_and_all_earlier_ones() {
        let order = [
            ("Frontier", Fork::Frontier),
            ("Homestead", Fork::Homestead),
            ("EIP150", Fork::Tangerine),
            ("EIP158", Fork::SpuriousDragon),
            ("Byzantium", Fork::Byzantium),
            ("Constantinople", Fork::Constantinople),
            ("ConstantinopleFix", Fork::Petersburg),
            ("Istanbul", Fork::Istanbul),
            ("Berlin", Fork::Berlin),
            ("London", Fork::London),
            ("Merge", Fork::Paris),
            ("Shanghai", Fork::Shanghai),
            ("Cancun", Fork::Cancun),
            ("Prague", Fork::Prague),
            ("Osaka", Fork::Osaka),
            ("BPO1", Fork::Bpo1),
            ("BPO5", Fork::Bpo5),
        ];
        for (level, (name, _)) in order.iter().enumerate() {
            let spec = spec(name);
            for (rank, (_, hardfork)) in order.iter().enumerate() {
                let condition = spec.ethereum_fork_activation(*hardfork);
                let active = condition.active_at_block(0) || condition.active_at_timestamp(0);
                assert_eq!(active, rank <= level, "{hardfork} in {name}");
            }
        }
    }

    #[test]
    fn fixture_transition_network_activates_its_hardfork_at_the_point_given_in_its_name() {
        let activation = |name: &str, hardfork| spec(name).ethereum_fork_activation(hardfork);
        let block = ForkCondition::Block;
        assert_eq!(activation("FrontierToHomesteadAt5", Fork::Homestead), block(5));
        assert_eq!(activation("HomesteadToDaoAt5", Fork::Dao), block(5));
        assert_eq!(activation("ByzantiumToConstantinopleAt5", Fork::Constantinople), block(5));
        assert_eq!(activation("ByzantiumToConstantinopleAt5", Fork::Petersburg), block(u64::MAX));
        assert_eq!(activation("ByzantiumToConstantinopleFixAt5", Fork::Petersburg), block(5));
        let time = ForkCondition::Timestamp(15_000);
        assert_eq!(activation("ParisToShanghaiAtTime15k", Fork::Shanghai), time);
        assert_eq!(activation("BPO2ToBPO3AtTime15k", Fork::Bpo3), time);
        assert_eq!(activation("BPO2ToAmsterdamAtTime15k", Fork::Amsterdam), time);
        assert_eq!(activation("BPO2ToAmsterdamAtTime15k", Fork::Bpo3), ForkCondition::Never);
        let merge = fixture_network_config("ArrowGlacierToParisAtDiffC0000", 1).unwrap();
        assert_eq!(merge.terminal_total_difficulty, Some(U256::from(0xC0000)));
    }

    #[test]
    fn unknown_network_name_is_reported() {
        for name in ["Atlantis", "LondonToAtlantisAt5", "LondonToParisAtDawn", "LondonTo"] {
            let error = fixture_network_config(name, 1).unwrap_err();
            assert_eq!(error.to_string(), format!("unknown network {name}"));
        }
    }
}
