//! Stale transactions run again on any worker, and long ones start early.

use crate::{
    block_generator::{ConflictBlockGenerator, WorkloadFamily},
    chain::{ETHER, InMemoryTestChain, call, osaka, sent_by, user},
    contracts::{CONTRACTS, COUNTER, POOL, deploy_test_contracts},
    parallel_tests::{check_parallel_execution, options_with_outcomes, round_robin_outcomes},
};
use alloy_consensus::TxEip1559;
use alloy_primitives::{Address, B256, Bytes, TxKind, U256, bytes, map::U256Set};
use blockraft_execution::execute_block_parallel;
use blockraft_primitives::{Account, MemoryState, StateReadError, StateReader};
use rand::{SeedableRng, rngs::SmallRng};
use std::{
    sync::{Condvar, Mutex},
    thread::{self, ThreadId},
    time::Duration,
};

/// A state in which a read of the storage of `contracts` waits until two threads have made one.
struct RendezvousStateReader<'a> {
    state: &'a MemoryState,
    contracts: &'a [Address],
    threads: Mutex<Vec<ThreadId>>,
    arrived: Condvar,
}

impl StateReader for RendezvousStateReader<'_> {
    fn account(&self, address: Address) -> Result<Option<Account>, StateReadError> {
        self.state.account(address)
    }

    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateReadError> {
        if self.contracts.contains(&address) {
            let mut threads = self.threads.lock().unwrap();
            let id = thread::current().id();
            if !threads.contains(&id) {
                threads.push(id);
            }
            self.arrived.notify_all();
            let limit = Duration::from_secs(60);
            let waited = self.arrived.wait_timeout_while(threads, limit, |seen| seen.len() < 2);
            assert!(!waited.unwrap().1.timed_out(), "only one thread runs stale transactions");
        }
        self.state.storage(address, slot)
    }

    fn has_storage_except(
        &self,
        address: Address,
        cleared: &U256Set,
    ) -> Result<bool, StateReadError> {
        self.state.has_storage_except(address, cleared)
    }

    fn code(&self, code_hash: B256) -> Result<Bytes, StateReadError> {
        self.state.code(code_hash)
    }

    fn block_hash(&self, number: u64) -> Result<B256, StateReadError> {
        self.state.block_hash(number)
    }
}

fn two_thread_pool() -> rayon::ThreadPool {
    rayon::ThreadPoolBuilder::new().num_threads(2).build().unwrap()
}

#[test]
fn two_workers_concurrently_reexecute_transactions_with_stale_reads() {
    let mut chain = InMemoryTestChain::new(osaka());
    let contracts = [200, 201, 202].map(user);
    contracts.iter().for_each(|address| chain.deploy(*address, CONTRACTS[COUNTER].1.clone()));
    let parent = chain.state.clone();
    let counts = |n: u64| sent_by(user(n), call(0, contracts[n as usize % 3], 0));
    let block = chain.build(&(1..=30).map(counts).collect::<Vec<_>>());
    let input = chain.input(&block);
    // Each transaction ran alone, so all but the first call of each counter are stale.
    let options = options_with_outcomes(2, round_robin_outcomes(&input, &parent, 30));
    let threads = Mutex::default();
    let arrived = Condvar::new();
    let state = RendezvousStateReader { state: &parent, contracts: &contracts, threads, arrived };
    let result =
        two_thread_pool().install(|| execute_block_parallel(&input, &state, options)).unwrap();
    assert_eq!((result.block.receipts, result.block.diff), (block.receipts, block.diff));
    let counts = (
        result.valid_remote_outcome_count,
        result.reexecuted_tx_count,
        result.worker_reexecution_count,
    );
    assert_eq!(counts, (3, 27, 27));
}

/// The parent state returns empty code for a hash that it does not know, and validation compares
/// only the hash.
#[test]
fn reexecuted_calls_see_code_deployed_earlier_in_the_block() {
    let mut chain = InMemoryTestChain::new(osaka());
    deploy_test_contracts(&mut chain);
    let parent = chain.state.clone();
    // Two counters with different code hashes. The first is committed when the first stale call is
    // found, the second is not.
    let codes =
        [bytes!("675f546002015f55005f5260086018f3"), bytes!("675f546003015f55005f5260086018f3")];
    let [first, second] = [1, 2].map(|n: usize| {
        let to = TxKind::Create;
        let input = codes[n - 1].clone();
        sent_by(user(n as u64), TxEip1559 { to, input, ..call(0, Address::ZERO, 0) })
    });
    // The data makes the calls expensive enough for a worker.
    let count = |sender: u64, creator: u64| {
        let input = vec![1; 1_600].into();
        sent_by(user(sender), TxEip1559 { input, ..call(0, user(creator).create(0), 0) })
    };
    let block = chain.build(&[first, count(3, 1), second, count(4, 2), count(5, 2), count(6, 1)]);
    let counted = [1, 2].map(|n| chain.state.storage(user(n).create(0), U256::ZERO).unwrap());
    assert_eq!(counted, [4, 6].map(U256::from));
    let input = chain.input(&block);
    let options = options_with_outcomes(2, round_robin_outcomes(&input, &parent, 6));
    let result =
        two_thread_pool().install(|| execute_block_parallel(&input, &parent, options)).unwrap();
    assert_eq!((result.block.receipts, result.block.diff), (block.receipts, block.diff));
    assert_eq!((result.reexecuted_tx_count, result.worker_reexecution_count), (4, 1));
}

#[test]
fn early_scheduling_of_long_transactions_matches_serial_execution() {
    let mut rng = SmallRng::seed_from_u64(11);
    let mut chain = InMemoryTestChain::new(osaka());
    deploy_test_contracts(&mut chain);
    let mut candidates =
        ConflictBlockGenerator::new(&mut rng, &chain).transactions(WorkloadFamily::Pool, 80);
    // The first depends on no other transaction. The second calls the pool, so its early outcome is
    // stale.
    for (n, code, index) in [(200, COUNTER, 40), (202, POOL + 1, 70)] {
        chain.fund(user(n), ETHER);
        chain.deploy(user(n + 1), CONTRACTS[code].1.clone());
        let tx = TxEip1559 { gas_limit: 9_000_000, ..call(0, user(n + 1), 0) };
        candidates.insert(index, sent_by(user(n), tx));
    }
    let parent = chain.state.clone();
    let block = chain.build(&candidates);
    assert!(block.included_indices.contains(&40) && block.included_indices.contains(&70));
    two_thread_pool().install(|| check_parallel_execution(&mut rng, &chain.input(&block), &parent));
}

/// Two pending outcomes each spend the contract's whole balance, and a stale call then pays it.
#[test]
fn overspent_balance_is_not_predicted_to_wrap() {
    let mut chain = InMemoryTestChain::new(osaka());
    deploy_test_contracts(&mut chain);
    // Without a value it pays the caller 400 wei, and otherwise counts the call.
    let bank = user(200);
    chain.deploy(bank, bytes!("34600f575f5f5f5f610190335af1005b5f546001015f5500"));
    chain.fund(bank, 400);
    let parent = chain.state.clone();
    let counter = CONTRACTS[COUNTER].0;
    let calls = [(counter, 0), (counter, 0), (bank, 0), (bank, 0), (bank, 1), (bank, 500)];
    // The data makes the calls expensive enough for a worker.
    let heavy = |to, wei| TxEip1559 { input: vec![1; 1_600].into(), ..call(0, to, wei) };
    let txs: Vec<_> =
        (1..).zip(calls).map(|(n, (to, wei))| sent_by(user(n), heavy(to, wei))).collect();
    let block = chain.build(&txs);
    let input = chain.input(&block);
    let options = options_with_outcomes(2, round_robin_outcomes(&input, &parent, txs.len()));
    let result =
        two_thread_pool().install(|| execute_block_parallel(&input, &parent, options)).unwrap();
    assert_eq!((result.block.receipts, result.block.diff), (block.receipts, block.diff));
    assert_eq!(result.worker_reexecution_count, 2);
}
