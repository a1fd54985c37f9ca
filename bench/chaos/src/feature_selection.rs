//! The cluster features that a chaos run combines with its faults, chosen from its seed.

use alloy_primitives::{Address, U256};
use blockraft_harness::{funded_accounts::stress_accounts, local_cluster::EnvVariables};
use rand::{RngExt, SeedableRng, rngs::SmallRng, seq::IndexedRandom};
use serde::Serialize;
use serde_json::{Value, json};
use std::fmt;

/// A contract that stores the block number in slot 0 and logs it as a topic.
pub(crate) const LOGGER_CONTRACT: Address = Address::repeat_byte(0x10);
const LOGGER_CODE: &str = "0x435f55435f5fa100";
/// The gas limit of a call of [`LOGGER_CONTRACT`].
pub(crate) const LOGGER_CALL_GAS_LIMIT: u64 = 100_000;
/// The number of accounts that pay through the cluster address. They follow the first stress
/// account, which the harness itself uses.
pub(crate) const ADDRESS_PAYER_COUNT: usize = 4;
/// The stress account that sends the calls of `--large-state`. It is the last that is funded.
pub(crate) const SLOT_WRITER_INDEX: usize = 1 + ADDRESS_PAYER_COUNT;

/// The block and state history retention settings that a voter may be given. Even the shortest
/// `--blocks` outlasts a replica's absence, so that the replica can catch up without a gap in its
/// blocks.
const VOTER_RETENTION_CHOICES: [MemberHistoryRetention; 5] = [
    MemberHistoryRetention::ARCHIVE,
    MemberHistoryRetention { blocks: None, history: Some(100_000) },
    MemberHistoryRetention { blocks: None, history: Some(64) },
    MemberHistoryRetention { blocks: Some(400), history: Some(32) },
    MemberHistoryRetention { blocks: Some(400), history: Some(300) },
];
/// The index in [`VOTER_RETENTION_CHOICES`] from which a member soon regains its whole history
/// after a state transfer.
const FIRST_SHORT_HISTORY_CHOICE: usize = 2;
/// Retention settings of a replica whose state history is shorter than any chain revert.
const SHORT_REPLICA_RETENTION: MemberHistoryRetention =
    MemberHistoryRetention { blocks: Some(100), history: Some(4) };

/// How many blocks (`--blocks`) and how much state history (`--history`) a member retains. `None`
/// stands for `full`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct MemberHistoryRetention {
    pub(crate) blocks: Option<u64>,
    pub(crate) history: Option<u64>,
}

/// The cluster configuration of a chaos run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ChaosClusterFeatures {
    pub(crate) voters: Vec<MemberHistoryRetention>,
    /// Retention settings of the read replicas, whose ids follow the voters'. The first is an
    /// archive.
    pub(crate) replicas: Vec<MemberHistoryRetention>,
    /// Whether the chain is a development chain, which is reverted to snapshots after the
    /// transaction load.
    pub(crate) has_reverts: bool,
    /// Whether the cluster imports an upstream chain's blocks while faults are injected, and
    /// afterwards takes over block production.
    pub(crate) follows: bool,
    /// Whether the block time is 0, so that blocks are produced as soon as transactions arrive.
    pub(crate) has_instant_blocks: bool,
}

impl MemberHistoryRetention {
    /// Retains all blocks and all state history.
    pub(crate) const ARCHIVE: Self = Self { blocks: None, history: None };

    /// Returns the retention flags as environment variables.
    pub(crate) fn to_env(self) -> EnvVariables {
        let flags = [("BLOCKRAFT_BLOCKS", self.blocks), ("BLOCKRAFT_HISTORY", self.history)];
        flags.map(|(name, count)| (name, retention_flag_value(count).into())).into()
    }
}

impl ChaosClusterFeatures {
    /// Randomly chooses the features of a cluster with `voter_count` voters. For two seeds in
    /// three, it [divides requests](Self::divides_requests).
    pub(crate) fn from_seed(seed: u64, voter_count: u16) -> Self {
        let mut rng = SmallRng::seed_from_u64(seed);
        let has_reverts = rng.random_ratio(5, 6);
        let has_short_replica = rng.random_ratio(5, 6);
        let voter = |_| *VOTER_RETENTION_CHOICES.choose(&mut rng).expect("there are choices");
        let mut voters: Vec<_> = (0..voter_count).map(voter).collect();
        if seed % 3 != 2 {
            let pruned = &VOTER_RETENTION_CHOICES[FIRST_SHORT_HISTORY_CHOICE..];
            voters.fill(*pruned.choose(&mut rng).expect("there are choices"));
        }
        let short = has_short_replica.then_some(SHORT_REPLICA_RETENTION);
        Self {
            voters,
            replicas: [MemberHistoryRetention::ARCHIVE].into_iter().chain(short).collect(),
            has_reverts,
            follows: false,
            has_instant_blocks: false,
        }
    }

    /// For every fourth seed, makes the cluster follow an upstream chain. Such a cluster serves no
    /// development RPC methods.
    pub(crate) fn with_following(self, seed: u64) -> Self {
        let follows = seed % 4 == 3;
        Self { follows, has_reverts: self.has_reverts && !follows, ..self }
    }

    /// Returns the retention settings of all members, in the order of their ids.
    pub(crate) fn member_retentions(&self) -> Vec<MemberHistoryRetention> {
        [&self.voters[..], &self.replicas].concat()
    }

    /// Returns whether the forwarder must divide requests, which it does among members that retain
    /// the same data.
    pub(crate) fn divides_requests(&self) -> bool {
        let pruned = &VOTER_RETENTION_CHOICES[FIRST_SHORT_HISTORY_CHOICE..];
        pruned.iter().any(|choice| self.voters.iter().all(|voter| voter == choice))
    }

    /// The id of the archive replica.
    pub(crate) fn archive_replica_id(&self) -> u64 {
        self.voters.len() as u64 + 1
    }

    /// Returns the devnet's genesis file, extended with [`LOGGER_CONTRACT`] and the accounts that
    /// call it.
    pub(crate) fn genesis(&self) -> anyhow::Result<Value> {
        let mut genesis: Value =
            serde_json::from_str(include_str!("../../../genesis/devnet-3.json"))?;
        genesis["alloc"][LOGGER_CONTRACT.to_string()] =
            json!({ "balance": "0x0", "code": LOGGER_CODE });
        for caller in stress_accounts(SLOT_WRITER_INDEX + 1) {
            let account = json!({ "balance": U256::from(u128::MAX) });
            genesis["alloc"][caller.address().to_string()] = account;
        }
        if self.has_reverts {
            genesis["config"]["blockraft"]["development"] = true.into();
        }
        Ok(genesis)
    }
}

impl fmt::Display for ChaosClusterFeatures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |members: &[MemberHistoryRetention]| {
            let pair = |r: &MemberHistoryRetention| {
                format!("{}/{}", retention_flag_value(r.blocks), retention_flag_value(r.history))
            };
            members.iter().map(pair).collect::<Vec<_>>().join(", ")
        };
        let reverts = if self.has_reverts { "with" } else { "without" };
        let voters = list(&self.voters);
        let replicas = list(&self.replicas);
        let instant = if self.has_instant_blocks { "; instant blocks" } else { "" };
        let follows = if self.follows { "; follows another chain" } else { "" };
        write!(
            f,
            "--blocks/--history of voters {voters}, of replicas {replicas}; {reverts} reverts{instant}{follows}"
        )
    }
}

fn retention_flag_value(count: Option<u64>) -> String {
    count.map_or_else(|| "full".to_owned(), |count| count.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chaos_seeds_vary_every_feature_and_always_include_an_archive_node() {
        let drawn: Vec<_> = (0..50).map(|seed| ChaosClusterFeatures::from_seed(seed, 3)).collect();
        assert_eq!(drawn[7], ChaosClusterFeatures::from_seed(7, 3));
        assert!(drawn.iter().all(|run| run.replicas[0] == MemberHistoryRetention::ARCHIVE));
        for is_enabled in [false, true] {
            assert!(drawn.iter().any(|run| run.has_reverts == is_enabled));
            assert!(
                drawn
                    .iter()
                    .any(|run| run.replicas.contains(&SHORT_REPLICA_RETENTION) == is_enabled)
            );
        }
        assert!(
            VOTER_RETENTION_CHOICES
                .iter()
                .all(|choice| drawn.iter().any(|run| run.voters.contains(choice)))
        );
    }
}
