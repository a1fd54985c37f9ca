//! Shared helpers for this crate's unit tests.

use crate::TxAdmissionRules;
use alloy_consensus::Header;
use alloy_genesis::ChainConfig;
use alloy_primitives::U256;
use blockraft_primitives::{Account, ChainSpec, ClusterOptions, fixture_network_config};
use blockraft_test_support::TEST_CHAIN_ID;

pub(crate) const BLOCK_GAS_LIMIT: u64 = 30_000_000;

/// Returns a chain config with all hardforks up to Osaka active from genesis.
pub(crate) fn osaka() -> ChainConfig {
    fixture_network_config("Osaka", TEST_CHAIN_ID).expect("a network of this name")
}

pub(crate) fn rules_of(config: &ChainConfig) -> TxAdmissionRules {
    let spec = ChainSpec::new(config).expect("forks are in order");
    let head = Header { gas_limit: BLOCK_GAS_LIMIT, ..Header::default() };
    TxAdmissionRules::after_head(&spec, &head, &ClusterOptions::default())
}

pub(crate) fn rules() -> TxAdmissionRules {
    rules_of(&osaka())
}

pub(crate) fn account(nonce: u64, balance: u64) -> Account {
    Account { nonce, balance: U256::from(balance), ..Account::default() }
}
