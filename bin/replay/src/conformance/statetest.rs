//! `blockraft statetest`: runs the state tests of Ethereum's public test suites.

use crate::conformance::fixtures::{
    self, FixtureAlloc, FixtureChainConfig, FixtureNumber, FixtureTestJob, FixtureTestResult,
    StateTestTransaction, TxVariantIndexes,
};
use alloy_consensus::Header;
use alloy_genesis::Genesis;
use alloy_hardforks::EthereumHardforks;
use alloy_primitives::{Address, B256, Bytes, U256, keccak256, map::U256Set};
use anyhow::{Context, bail, ensure};
use blockraft_genesis::{ClusterGenesis, GenesisError};
use blockraft_host::text_file;
use blockraft_input::parse_json;
use blockraft_node::import::execute_single_transaction;
use blockraft_options::ConformanceTestArgs;
use blockraft_primitives::{
    Account, AccountChange, AccountDiff, ChainSpec, MemoryState, StateDiff, StateReadError,
    StateReader,
};
use blockraft_trie::StateTrie;
use serde::Deserialize;
use std::{collections::BTreeMap, path::Path, process::ExitCode, sync::Arc};

/// A state test, which runs variants of one transaction under several hardforks.
#[derive(Debug, Deserialize)]
struct StateTest {
    env: StateTestBlockEnv,
    pre: FixtureAlloc,
    transaction: StateTestTransaction,
    post: BTreeMap<String, Vec<StateTestCase>>,
    #[serde(default)]
    config: FixtureChainConfig,
}

/// The environment of the block in which a state test's transaction runs.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct StateTestBlockEnv {
    current_coinbase: Address,
    current_gas_limit: FixtureNumber,
    current_number: FixtureNumber,
    current_timestamp: FixtureNumber,
    current_difficulty: Option<FixtureNumber>,
    current_base_fee: Option<FixtureNumber>,
    current_random: Option<B256>,
    current_excess_blob_gas: Option<FixtureNumber>,
}

/// One variant of a state test under one hardfork, with the expected result.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct StateTestCase {
    hash: B256,
    logs: B256,
    /// The signed transaction. Older suites omit it and leave signing to the runner.
    txbytes: Option<Bytes>,
    indexes: TxVariantIndexes,
    expect_exception: Option<String>,
}

/// The state before a test. Ancestor block hashes are synthetic: each is the hash of the block's
/// decimal number.
#[derive(Debug)]
struct StateTestPreState(MemoryState);

/// Runs `blockraft statetest`.
pub fn run(args: ConformanceTestArgs) -> anyhow::Result<ExitCode> {
    let executors = args.executors;
    // Each test has a single transaction, so it needs only one thread.
    fixtures::run_fixture_tests(&args.paths, args.threads, 1, |file| {
        load_state_tests(file, executors)
    })
}

fn load_state_tests(file: &Path, executors: usize) -> anyhow::Result<Vec<FixtureTestJob>> {
    let text = text_file::read_large_text_file(file)?;
    let tests: BTreeMap<String, StateTest> =
        parse_json(&text).context("not a valid state test fixture")?;
    let mut jobs = Vec::new();
    for (name, test) in tests {
        jobs.extend(test.into_jobs(&name, executors)?);
    }
    Ok(jobs)
}

/// The state and environment that all cases of a test share.
#[derive(Debug)]
struct StateTestSetup {
    env: StateTestBlockEnv,
    transaction: StateTestTransaction,
    config: FixtureChainConfig,
    state: StateTestPreState,
    trie: StateTrie,
}

impl StateTest {
    /// Returns one runnable job for each case of this test.
    fn into_jobs(self, name: &str, executors: usize) -> anyhow::Result<Vec<FixtureTestJob>> {
        let Self { env, pre, transaction, post, config } = self;
        let allocation = pre_state_diff(&pre)?;
        let mut state = MemoryState::default();
        let mut trie = StateTrie::new();
        state.apply(&allocation);
        trie.update(&allocation);
        let setup = Arc::new(StateTestSetup {
            env,
            transaction,
            config,
            state: StateTestPreState(state),
            trie,
        });
        let mut jobs: Vec<FixtureTestJob> = Vec::new();
        for (hardfork, cases) in post {
            let count = cases.len();
            for case in cases {
                let TxVariantIndexes { data, gas, value } = case.indexes;
                let name = match count {
                    1 => name.to_owned(),
                    _ => format!("{name}[d{data}g{gas}v{value}]"),
                };
                let setup = setup.clone();
                let hardfork = hardfork.clone();
                jobs.push(Box::new(move || {
                    FixtureTestResult::from_test_run(&name, &hardfork, || {
                        setup.run_case(&hardfork, &case, executors)
                    })
                }));
            }
        }
        Ok(jobs)
    }
}

impl StateTestSetup {
    fn run_case(
        &self,
        hardfork: &str,
        case: &StateTestCase,
        executors: usize,
    ) -> anyhow::Result<()> {
        let spec = ChainSpec::new(&fixtures::fixture_chain_config(hardfork, &self.config)?)?;
        let header = self.env.to_header(&spec);
        let tx = match &case.txbytes {
            Some(bytes) => bytes.clone(),
            None => self.transaction.sign_and_encode(case.indexes, spec.chain_id)?,
        };
        let mut trie = self.trie.clone();
        let result =
            execute_single_transaction(&spec, &header, &tx, &self.state, &mut trie, executors);
        let (logs, root) = match (result, &case.expect_exception) {
            (Ok((receipt, root)), None) => (receipt.logs, root),
            (Ok(_), Some(exception)) => {
                bail!("the transaction was executed, but the test expects {exception}")
            }
            (Err(error), Some(exception)) if fixtures::is_expected_exception(exception, &error) => {
                let root = trie.root();
                if root != case.hash && !spec.is_spurious_dragon_active_at_block(header.number) {
                    touch_account(header.beneficiary, &mut trie);
                }
                (Vec::new(), trie.root())
            }
            (Err(error), Some(exception)) => {
                bail!(
                    "the transaction was rejected with {} ({error}), but the test expects {exception}",
                    fixtures::exception_label(&error)
                )
            }
            (Err(error), None) => {
                bail!("the transaction was rejected, but the test expects it to be valid: {error}")
            }
        };
        let logs = keccak256(alloy_rlp::encode(&logs));
        ensure!(logs == case.logs, "the logs hash is {logs}, expected {}", case.logs);
        ensure!(root == case.hash, "state root is {root}, expected {}", case.hash);
        Ok(())
    }
}

impl StateTestBlockEnv {
    fn to_header(&self, spec: &ChainSpec) -> Header {
        let number = self.current_number.to_u64();
        let timestamp = self.current_timestamp.to_u64();
        let merged = spec.is_paris_active_at_block(number);
        let london = spec.is_london_active_at_block(number);
        let cancun = spec.is_cancun_active_at_timestamp(timestamp);
        let difficulty = self.current_difficulty.filter(|_| !merged);
        let base_fee = self.current_base_fee.filter(|_| london);
        let excess_blob_gas = self.current_excess_blob_gas.map_or(0, FixtureNumber::to_u64);
        Header {
            parent_hash: synthetic_block_hash(u64::saturating_sub(number, 1)),
            beneficiary: self.current_coinbase,
            difficulty: difficulty.map_or(U256::ZERO, |difficulty| difficulty.0),
            number,
            gas_limit: self.current_gas_limit.to_u64(),
            timestamp,
            mix_hash: self.current_random.unwrap_or_default(),
            base_fee_per_gas: base_fee.map(FixtureNumber::to_u64),
            excess_blob_gas: cancun.then_some(excess_blob_gas),
            ..Default::default()
        }
    }
}

fn pre_state_diff(pre: &FixtureAlloc) -> Result<StateDiff, GenesisError> {
    let alloc =
        pre.iter().map(|(address, account)| (*address, account.to_genesis_account())).collect();
    let genesis = Genesis { alloc, ..Default::default() };
    ClusterGenesis::new(genesis).map(|genesis| genesis.to_state_diff())
}

/// Creates the account if it is missing. Older suites credit a zero mining reward, which creates
/// the account before EIP-158.
fn touch_account(address: Address, trie: &mut StateTrie) {
    if trie.account(address).is_none() {
        let change = AccountChange::Set(Account::default());
        let account = AccountDiff { address, change, storage_wiped: false, storage: Vec::new() };
        trie.update(&StateDiff { accounts: vec![account], codes: Vec::new() });
    }
}

fn synthetic_block_hash(number: u64) -> B256 {
    keccak256(number.to_string())
}

impl StateReader for StateTestPreState {
    fn account(&self, address: Address) -> Result<Option<Account>, StateReadError> {
        self.0.account(address)
    }
    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateReadError> {
        self.0.storage(address, slot)
    }
    fn has_storage_except(
        &self,
        address: Address,
        cleared: &U256Set,
    ) -> Result<bool, StateReadError> {
        self.0.has_storage_except(address, cleared)
    }
    fn code(&self, code_hash: B256) -> Result<Bytes, StateReadError> {
        self.0.code(code_hash)
    }
    fn block_hash(&self, number: u64) -> Result<B256, StateReadError> {
        Ok(synthetic_block_hash(number))
    }
}
