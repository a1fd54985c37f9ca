//! The rules of the chain that blocks are of.

use alloy_genesis::{ChainConfig, Genesis};
use alloy_hardforks::{EthereumHardfork, ForkCondition};
use alloy_primitives::{Address, address};
use anyhow::Context;
use blockraft_primitives::{ChainSpec, ClusterGenesis, Hardfork, Settings, SettingsRecord};
use serde_json::{Value, json};

/// The chain of a pack that names none.
pub(super) const MAINNET: u64 = 1;

/// The deposit contract of mainnet and Hoodi (EIP-6110).
const DEPOSIT_CONTRACT: Address = address!("00000000219ab540356cBB839Cbe05303d7705Fa");

/// Returns the config of a public chain, with the schedule of `alloy-hardforks`.
pub(super) fn known(chain_id: u64) -> Option<ChainConfig> {
    let (schedule, deposit_contract) = match chain_id {
        MAINNET => (EthereumHardfork::mainnet().to_vec(), DEPOSIT_CONTRACT),
        11_155_111 => (
            EthereumHardfork::sepolia().to_vec(),
            address!("7f02C3E3c98b133055B8B348B2Ac625669Ed295D"),
        ),
        17_000 => (EthereumHardfork::holesky().to_vec(), Address::repeat_byte(0x42)),
        560_048 => (EthereumHardfork::hoodi().to_vec(), DEPOSIT_CONTRACT),
        _ => return None,
    };
    let mut config = ChainConfig {
        chain_id,
        dao_fork_support: chain_id == MAINNET,
        deposit_contract_address: Some(deposit_contract),
        ..ChainConfig::default()
    };
    for fork in Hardfork::all() {
        let condition = schedule.iter().find(|(listed, _)| *listed == EthereumHardfork::from(fork));
        let start = match condition.map(|(_, condition)| *condition) {
            Some(ForkCondition::Block(start) | ForkCondition::Timestamp(start)) => Some(start),
            Some(ForkCondition::TTD { activation_block_number, total_difficulty, .. }) => {
                config.terminal_total_difficulty = Some(total_difficulty);
                Some(activation_block_number)
            }
            Some(ForkCondition::Never) | None => None,
        };
        fork.set_start(&mut config, start);
        // The limits of later forks are taken from the upstream.
        if let Some(params) = fork.blob_params().filter(|_| fork <= Hardfork::MAINNET) {
            config.blob_schedule.insert(fork.name().to_owned(), params);
        }
    }
    Some(config)
}

/// Reads the config of a genesis file, or a config by itself.
pub(super) fn parse(mut json: Value) -> anyhow::Result<ChainConfig> {
    let config = json.get_mut("config").map(Value::take).unwrap_or(json);
    let genesis = json!({ "config": config, "gasLimit": 0 }).to_string();
    Ok(ClusterGenesis::from_file(genesis.as_bytes())?.genesis.config)
}

/// Returns a config as JSON that [`parse`] reads: a terminal total difficulty beyond 64 bits is
/// text.
pub(super) fn to_json(config: &ChainConfig) -> Value {
    let mut json = json!(ChainConfig { terminal_total_difficulty: None, ..config.clone() });
    if let Some(difficulty) = config.terminal_total_difficulty {
        json["terminalTotalDifficulty"] = json!(difficulty);
    }
    json
}

/// Returns a config with other beginnings of forks, by their keys of a genesis file.
pub(super) fn with_forks(
    config: &ChainConfig,
    forks: &[(String, Option<u64>)],
) -> anyhow::Result<ChainConfig> {
    let mut json = to_json(config);
    forks.iter().for_each(|(key, at)| json[key] = json!(at));
    parse(json).context("cannot apply --fork to the chain configuration")
}

/// Returns the rules of a config, with the options of a chain of this program.
pub(super) fn spec(config: ChainConfig) -> anyhow::Result<ChainSpec> {
    let genesis = ClusterGenesis::new(Genesis { config, ..Genesis::default() })?;
    Ok(Settings::new(&genesis, SettingsRecord::default())?.spec().as_ref().clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_hardforks::{
        EthereumChainHardforks as Schedule, EthereumHardforks, ethereum::mainnet,
    };

    fn rules(chain_id: u64) -> ChainSpec {
        spec(with_forks(&known(chain_id).unwrap(), &[]).unwrap()).unwrap()
    }

    #[test]
    fn hardfork_activations_match_the_alloy_schedule() {
        let chains = [
            (1, Schedule::mainnet()),
            (11_155_111, Schedule::sepolia()),
            (17_000, Schedule::holesky()),
            (560_048, Schedule::hoodi()),
        ];
        for (chain_id, theirs) in chains {
            let ours = rules(chain_id);
            for fork in EthereumHardfork::VARIANTS
                .iter()
                .filter(|fork| chain_id == 1 || **fork != EthereumHardfork::Dao)
            {
                let conditions =
                    [ours.ethereum_fork_activation(*fork), theirs.ethereum_fork_activation(*fork)];
                let [got, expected] = conditions.map(|condition| {
                    (condition.block_number(), condition.as_timestamp(), condition.is_ttd())
                });
                assert_eq!(got, expected, "{fork} of chain {chain_id}");
            }
        }
    }

    #[test]
    fn future_hardfork_can_be_scheduled_for_replay() {
        let config = with_forks(
            &known(MAINNET).unwrap(),
            &[("amsterdamTime".to_owned(), Some(1_900_000_000))],
        );
        let spec = spec(config.unwrap()).unwrap();
        assert_eq!(
            [1_899_999_999, 1_900_000_000].map(|time| spec.is_amsterdam_active_at_timestamp(time)),
            [false, true]
        );
    }

    #[test]
    fn blob_limits_follow_blob_parameter_only_forks() {
        let spec = rules(MAINNET);
        let max = |time| spec.blob_params(time).map(|params| params.max_blob_count);
        assert_eq!(max(mainnet::MAINNET_CANCUN_TIMESTAMP - 1), None);
        let times = [
            mainnet::MAINNET_CANCUN_TIMESTAMP,
            mainnet::MAINNET_PRAGUE_TIMESTAMP,
            mainnet::MAINNET_OSAKA_TIMESTAMP,
            mainnet::MAINNET_BPO1_TIMESTAMP,
            mainnet::MAINNET_BPO2_TIMESTAMP,
        ];
        assert_eq!(times.map(max), [6, 9, 9, 15, 21].map(Some));
    }
}
