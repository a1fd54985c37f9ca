//! Real mainnet blocks, Frontier to Cancun: gas used, receipts root and bloom are the header's, and
//! the engine agrees with the oracle in everything. There are no proofs for them, so no state
//! roots.

use crate::{fixtures::read_json_files, parallel_tests};
use alloy_genesis::{ChainConfig, Genesis};
use alloy_primitives::{Address, B256, Bytes, KECCAK256_EMPTY, U256, keccak256};
use blockraft_execution::{BlockExecutionInput, execute_block};
use blockraft_primitives::{Account, ChainSpec, MemoryState, Transaction};
use rand::{SeedableRng, rngs::SmallRng};
use serde::Deserialize;
use std::{collections::BTreeMap, sync::Arc};

const PACK: &str = "mainnet-blocks.tar.zst";

const SPURIOUS_DRAGON: u64 = 2_675_000;

/// One of the two fixture files of a mainnet block: the block itself, or its pre-state.
#[derive(Deserialize)]
#[serde(untagged)]
enum MainnetFixtureFile {
    Block(Box<alloy_rpc_types_eth::Block>),
    State(BTreeMap<Address, PreStateAccount>),
}

#[derive(Deserialize)]
struct PreStateAccount {
    balance: U256,
    nonce: u64,
    code_hash: Option<B256>,
    storage: BTreeMap<U256, U256>,
}

fn mainnet_spec() -> ChainSpec {
    let config = ChainConfig {
        chain_id: 1,
        homestead_block: Some(1_150_000),
        dao_fork_block: Some(1_920_000),
        dao_fork_support: true,
        eip150_block: Some(2_463_000),
        eip155_block: Some(SPURIOUS_DRAGON),
        eip158_block: Some(SPURIOUS_DRAGON),
        byzantium_block: Some(4_370_000),
        constantinople_block: Some(7_280_000),
        petersburg_block: Some(7_280_000),
        istanbul_block: Some(9_069_000),
        berlin_block: Some(12_244_000),
        london_block: Some(12_965_000),
        terminal_total_difficulty: Some(U256::from(58_750_000_000_000_000_000_000_u128)),
        merge_netsplit_block: Some(15_537_394),
        shanghai_time: Some(1_681_338_455),
        cancun_time: Some(1_710_338_135),
        ..Genesis::default().config
    };
    ChainSpec::new(&config).unwrap()
}

/// The parent state of block `number`.
fn parent_state(
    number: u64,
    accounts: BTreeMap<Address, PreStateAccount>,
    codes: &BTreeMap<B256, Bytes>,
) -> MemoryState {
    let mut state = MemoryState::default();
    for (address, pre) in accounts {
        let code_hash = pre.code_hash.unwrap_or(KECCAK256_EMPTY);
        if let Some(code) = codes.get(&code_hash) {
            state.codes.insert(code_hash, code.clone());
        }
        let account = Account { nonce: pre.nonce, balance: pre.balance, code_hash };
        // Since EIP-161 an account that is listed as empty was looked for and not there.
        if !account.is_empty() || number < SPURIOUS_DRAGON {
            state.accounts.insert(address, account);
        }
        let slots = pre.storage.into_iter().filter(|(_, value)| !value.is_zero());
        state.storage.insert(address, slots.collect());
    }
    state
}

#[test]
fn mainnet_blocks_produce_the_expected_receipts_roots() {
    let Some(mut codes) = read_json_files::<BTreeMap<B256, Bytes>>(PACK, "*pevm/bytecodes.json")
    else {
        return;
    };
    let codes = codes.next().expect("all codes");
    assert!(codes.iter().all(|(hash, code)| keccak256(code) == *hash));
    let older =
        read_json_files::<BTreeMap<u64, BTreeMap<u64, B256>>>(PACK, "*block_hashes_older.json");
    let hashes = older.unwrap().next().expect("block hashes");
    let spec = mainnet_spec();
    let pool = rayon::ThreadPoolBuilder::new().num_threads(4).build().unwrap();
    let mut files = read_json_files::<MainnetFixtureFile>(PACK, "*pevm/complete/*.json").unwrap();
    let mut blocks = 0;
    let mut transactions = 0;
    let mut gas = 0;
    while let (Some(one), Some(other)) = (files.next(), files.next()) {
        let (block, accounts) = match (one, other) {
            (MainnetFixtureFile::Block(block), MainnetFixtureFile::State(state)) => (block, state),
            (MainnetFixtureFile::State(state), MainnetFixtureFile::Block(block)) => (block, state),
            _ => panic!("a block and its state come in pairs"),
        };
        let mut state = parent_state(block.header.number, accounts, &codes);
        for (number, hash) in hashes.get(&block.header.number).into_iter().flatten() {
            state.block_hashes.insert(*number, *hash);
        }
        let header = block.header.inner.clone();
        let txs: Vec<Transaction> =
            block.transactions.into_transactions().map(|tx| Arc::new(tx.inner)).collect();
        let withdrawals = block.withdrawals.unwrap_or_default();
        let input = BlockExecutionInput {
            spec: &spec,
            header: &header,
            transactions: &txs,
            ommers: &[],
            withdrawals: &withdrawals,
        };
        let executed = execute_block(&spec, &state, &header, &txs, &[], &withdrawals);
        let executed = executed.unwrap_or_else(|error| panic!("block {}: {error}", header.number));
        executed.diff.assert_sorted();
        pool.install(|| {
            let mut rng = SmallRng::seed_from_u64(header.number);
            parallel_tests::check_parallel_execution(&mut rng, &input, &state);
        });
        blocks += 1;
        transactions += txs.len();
        gas += executed.gas_used;
    }
    println!("{blocks} mainnet blocks, {transactions} transactions, {gas} gas");
    assert!(blocks >= 30, "only {blocks} blocks were run");
}
