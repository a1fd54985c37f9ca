//! The public suites' blockchain tests.

use alloy_consensus::{Block, TxEnvelope, transaction::SignerRecoverable};
use alloy_primitives::keccak256;
use alloy_rlp::Decodable;
use blockraft_fixtures::{BlockchainTestFixture, FixtureBlock, fixture_chain_config};
use blockraft_primitives::{Account, ChainSpec, MemoryState, Transaction};
use blockraft_test_support::test_suite_archives;
use serde::de::DeserializeOwned;
use std::{collections::BTreeMap, sync::Arc};

/// Streams the tests of a packed suite; prints a message and returns `None` if the fixtures are
/// missing.
pub(crate) fn read_blockchain_tests(
    pack: &str,
) -> Option<impl Iterator<Item = (String, BlockchainTestFixture)> + Send + use<>> {
    Some(read_json_files::<BTreeMap<String, BlockchainTestFixture>>(pack, "*.json")?.flatten())
}

/// Streams those JSON files of a pack whose names fit, in the order of the pack. `names` begins
/// with `*` and may have one more, which stands for anything.
pub(crate) fn read_json_files<T: DeserializeOwned + Send + 'static>(
    pack: &str,
    names: &str,
) -> Option<impl Iterator<Item = T> + Send + use<T>> {
    let names = names.trim_start_matches('*');
    let (within, ending) = names.split_once('*').unwrap_or(("", names));
    let within = within.to_owned();
    let ending = ending.to_owned();
    let files = test_suite_archives::stream_suite_files(pack, move |path| {
        path.contains(&within) && path.ends_with(&ending)
    })?;
    Some(files.map(|(_, text)| serde_json::from_slice(&text).expect("a file of the suite")))
}

/// The rules of the test's network.
pub(crate) fn fixture_spec(test: &BlockchainTestFixture) -> ChainSpec {
    let config = fixture_chain_config(&test.network, &test.config).unwrap();
    ChainSpec::new(&config).expect("the suites' forks are in order")
}

/// Returns a test's genesis state.
pub(crate) fn genesis_state(test: &BlockchainTestFixture) -> MemoryState {
    let mut state = MemoryState::default();
    for (address, pre) in &test.pre {
        let code_hash = keccak256(&pre.code);
        state.codes.insert(code_hash, pre.code.clone());
        let account = Account { nonce: pre.nonce.to(), balance: pre.balance, code_hash };
        state.accounts.insert(*address, account);
        let slots = pre.storage.iter().filter(|(_, value)| !value.is_zero());
        if slots.clone().count() > 0 {
            state.storage.insert(*address, slots.map(|(k, v)| (*k, *v)).collect());
        }
    }
    state.block_hashes.insert(0, test.genesis_block_header.hash);
    state
}

/// Decodes a test block and recovers its senders. Returns `None` if either step fails.
pub(crate) fn decode_test_block(
    block: &FixtureBlock,
) -> Option<(Block<TxEnvelope>, Vec<Transaction>)> {
    let block = Block::<TxEnvelope>::decode(&mut block.rlp.as_ref()).ok()?;
    let transactions = block
        .body
        .transactions
        .iter()
        .map(|tx| tx.clone().try_into_recovered().ok().map(Arc::new))
        .collect::<Option<_>>()?;
    Some((block, transactions))
}
