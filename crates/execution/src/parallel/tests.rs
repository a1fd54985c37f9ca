//! Checks that every interleaving of the workers gives the result of serial execution.

use super::*;
use crate::{
    block::serial_runner::{SerialBlockRunner, SerialRunnerOptions},
    evm::{
        block_inputs::{BlockExecutionInput, ExecutionOptions},
        env::evm_env,
        system_calls::run_pre_execution_calls,
        testing::tx_with_dummy_signature,
    },
    parallel::worker::execute_tx_subset,
    rwset::tx_outcome::SpeculativeTxOutcome,
};
use alloy_consensus::{Header, TxEip1559};
use alloy_genesis::{ChainConfig, Genesis};
use alloy_primitives::{Address, Bytes, TxKind, U256, bytes, keccak256};
use blockraft_primitives::{Account, ChainSpec, MemoryState, Receipt, StateDiff, Transaction};
use shuttle::{Config, Runner as Shuttle, scheduler::RandomScheduler, thread};

const COINBASE: Address = Address::repeat_byte(0xfe);
/// A contract that increments its slot zero.
const COUNTER: Address = Address::repeat_byte(0xc1);
/// A contract that stores the balances of the fee recipient and of its caller.
const BALANCE_READER: Address = Address::repeat_byte(0xc2);

/// A contract that increments a separate slot for each caller.
const PER_CALLER_COUNTER: Address = Address::repeat_byte(0xc3);
/// Two more contracts like [`COUNTER`].
const COUNTERS: [Address; 2] = [Address::repeat_byte(0xc4), Address::repeat_byte(0xc5)];

fn user(number: u8) -> Address {
    Address::repeat_byte(number)
}

/// A test block with the result of its serial execution.
struct SerialReferenceBlock {
    spec: ChainSpec,
    header: Header,
    env: EvmEnv,
    state: MemoryState,
    transactions: Vec<Transaction>,
    receipts: Vec<Receipt>,
    diff: StateDiff,
}

impl SerialReferenceBlock {
    /// Creates a block with many conflicts: a shared counter, balance reads, and senders that
    /// earlier transactions fund.
    fn with_conflicts() -> Self {
        Self::new(&[
            (1, COUNTER, 0),
            (2, user(3), 700_000),
            (3, COUNTER, 0),
            (1, BALANCE_READER, 9),
            (3, user(4), 1),
            (4, COUNTER, 0),
            (2, BALANCE_READER, 0),
        ])
    }

    /// Creates a block from the sender, recipient and value of each transaction.
    fn new(rows: &[(u8, Address, u64)]) -> Self {
        let spec = spec();
        let header = Header {
            number: 1,
            beneficiary: COINBASE,
            gas_limit: 30_000_000,
            base_fee_per_gas: Some(0),
            ..Default::default()
        };
        let state = state();
        let env = evm_env(&spec, &header);
        let mut transactions = Vec::new();
        let mut nonces = [0; 20];
        for &(sender, to, wei) in rows {
            let nonce = &mut nonces[usize::from(sender)];
            transactions.push(tx(user(sender), *nonce, to, wei));
            *nonce += 1;
        }
        let options = SerialRunnerOptions::reference(transactions.len());
        let mut runner =
            SerialBlockRunner::without_system_calls(&spec, env.clone(), &state, &header, options);
        for tx in &transactions {
            runner.execute_transaction(tx).unwrap();
        }
        let (receipts, diff) = runner.into_receipts_and_diff();
        Self { spec, header, env, state, transactions, receipts, diff }
    }

    /// Returns the outcomes of a member that ran these transactions.
    fn remote_outcomes(&self, indices: &[usize]) -> Vec<(usize, SpeculativeTxOutcome)> {
        let input = input(&self.spec, &self.header, &self.transactions);
        execute_tx_subset(&input, &self.state, indices, ExecutionOptions::default()).unwrap()
    }

    /// Runs the block on `threads` shuttle threads, and asserts that the result equals the serial
    /// one. Returns how many transactions workers ran again.
    fn assert_matches_serial(
        &self,
        threads: usize,
        remote_outcomes: Vec<(usize, SpeculativeTxOutcome)>,
    ) -> usize {
        let Self { spec, header, env, transactions, .. } = self;
        let block = ParentBlock::from_child_header(header);
        let parent = ParentBlockState { state: &self.state, block, code_cache: None };
        let mut state = CommittedBlockState::new(&self.state, block, None, COINBASE, 0);
        run_pre_execution_calls(&input(spec, header, transactions), env, &state, &mut None)
            .unwrap();
        let mut committer =
            TxOutcomeCommitter::new(transactions, env, None, None, remote_outcomes, None);
        let indices = committer.unexecuted_indices();
        let written = state.writes_so_far().unwrap();
        let tasks = WorkerTaskQueue { tasks: VecDeque::new(), idle_threads: 0 };
        let round = ParallelExecutionRound::new(
            &parent,
            &mut committer,
            &mut state,
            &written,
            indices,
            threads,
            tasks,
        );
        thread::scope(|scope| {
            (1..threads).for_each(|worker| spawn(&round, scope, Some(worker)));
            round.run_worker(Some(0), &|| spawn(&round, scope, None));
        });
        round.finish();
        committer.commit(&state, UnexecutedTxPolicy::ExecuteBelowIndex(usize::MAX));
        let TxOutcomeCommitter { progress, retried_by_workers, .. } = committer;
        let receipts = ReceiptChunk::join(progress.hashed_chunks, progress.receipts).0;
        assert_eq!(
            (receipts, state.into_diff().unwrap()),
            (self.receipts.clone(), self.diff.clone())
        );
        retried_by_workers
    }
}

/// Starts a worker on a thread of shuttle.
fn spawn<'scope>(
    round: &'scope ParallelExecutionRound<'_, '_, '_>,
    scope: &'scope thread::Scope<'scope, '_>,
    worker: Option<usize>,
) {
    scope.spawn(move || round.run_worker(worker, &|| spawn(round, scope, None)));
}

fn input<'a>(
    spec: &'a ChainSpec,
    header: &'a Header,
    transactions: &'a [Transaction],
) -> BlockExecutionInput<'a> {
    BlockExecutionInput { spec, header, transactions, ommers: &[], withdrawals: &[] }
}

fn spec() -> ChainSpec {
    ChainSpec::new(&ChainConfig {
        chain_id: 1,
        homestead_block: Some(0),
        eip150_block: Some(0),
        eip155_block: Some(0),
        eip158_block: Some(0),
        byzantium_block: Some(0),
        constantinople_block: Some(0),
        petersburg_block: Some(0),
        istanbul_block: Some(0),
        berlin_block: Some(0),
        london_block: Some(0),
        terminal_total_difficulty: Some(U256::ZERO),
        terminal_total_difficulty_passed: true,
        shanghai_time: Some(0),
        ..Genesis::default().config
    })
    .unwrap()
}

fn state() -> MemoryState {
    let mut state = MemoryState::default();
    let counters = [COUNTER, COUNTERS[0], COUNTERS[1]].map(|at| (at, bytes!("5f546001015f5500")));
    let others = [
        (BALANCE_READER, bytes!("41315f5533316001550000")),
        (PER_CALLER_COUNTER, bytes!("3354600101335500")),
    ];
    for (address, code) in counters.into_iter().chain(others) {
        let code_hash = keccak256(&code);
        state.codes.insert(code_hash, code);
        state.accounts.insert(address, Account { nonce: 1, code_hash, ..Default::default() });
    }
    // The third sender has nothing before the second one has paid it.
    for number in (1..20).filter(|number| *number != 3) {
        let account = Account { balance: U256::from(1_000_000_000), ..Default::default() };
        state.accounts.insert(user(number), account);
    }
    state
}

fn tx(sender: Address, nonce: u64, to: Address, wei: u64) -> Transaction {
    let is_value_transfer = to < COUNTER;
    let tx = TxEip1559 {
        chain_id: 1,
        nonce,
        gas_limit: if is_value_transfer { 21_000 } else { 100_000 },
        max_fee_per_gas: 2,
        max_priority_fee_per_gas: 2,
        to: TxKind::Call(to),
        value: U256::from(wei),
        input: Bytes::new(),
        ..Default::default()
    };
    tx_with_dummy_signature(sender, tx)
}

/// Runs `check` under many thread interleavings, drawn from a fixed seed.
fn check_interleavings(interleaving_count: usize, check: impl Fn() + Send + Sync + 'static) {
    const SEED: u64 = 20_260_722;
    let mut config = Config::new();
    // The EVM needs more than the default stack.
    config.stack_size = 1 << 20;
    config.silence_warnings = true;
    Shuttle::new(RandomScheduler::new_from_seed(SEED, interleaving_count), config).run(check);
}

#[test]
fn block_calling_a_single_contract_is_detected() {
    let calls = |gas_limit| {
        let call = |to: u8, gas_limit| {
            let to = TxKind::Call(Address::repeat_byte(to));
            tx_with_dummy_signature(user(1), TxEip1559 { to, gas_limit, ..Default::default() })
        };
        let hot = (0..80).map(|_| call(7, 100_000));
        hot.chain((10..30).map(|to| call(to, gas_limit))).collect::<Vec<_>>()
    };
    assert!(mostly_call_one_account(&calls(100_000)));
    assert!(!mostly_call_one_account(&calls(200_000)));
}

#[test]
fn any_worker_interleaving_matches_serial_execution() {
    let block = SerialReferenceBlock::with_conflicts();
    check_interleavings(3_000, move || {
        block.assert_matches_serial(2, Vec::new());
        block.assert_matches_serial(3, Vec::new());
    });
}

#[test]
fn any_interleaving_of_local_and_remote_results_matches_serial_execution() {
    let block = SerialReferenceBlock::with_conflicts();
    // One member ran the first three; another one two that depend on them.
    let remote_outcomes =
        [block.remote_outcomes(&[0, 1, 2]), block.remote_outcomes(&[5, 6])].concat();
    check_interleavings(2_000, move || {
        block.assert_matches_serial(2, remote_outcomes.clone());
    });
}

#[test]
fn transactions_with_stale_reads_are_reexecuted_under_any_worker_interleaving() {
    let [first, second] = COUNTERS;
    let called = [COUNTER, first, second].into_iter().cycle();
    let mut rows: Vec<_> = (5..14).zip(called).map(|(sender, to)| (sender, to, 0)).collect();
    // This one reads the fee recipient's balance, so it is left to the committer.
    rows.push((1, BALANCE_READER, 0));
    let block = SerialReferenceBlock::new(&rows);
    // Each transaction ran separately on the parent state. The first is missing, so the stale ones
    // are found while workers run, some of which have stopped.
    let remote_outcomes: Vec<_> =
        (1..rows.len()).flat_map(|index| block.remote_outcomes(&[index])).collect();
    check_interleavings(500, move || {
        assert_eq!(block.assert_matches_serial(3, remote_outcomes.clone()), 6);
        // Without remote outcomes, the order of the threads decides which ones are stale.
        block.assert_matches_serial(3, Vec::new());
    });
}

#[test]
fn speculative_execution_of_a_contract_stops_after_64_results_with_stale_reads() {
    for (contract, is_hot) in [(COUNTER, true), (PER_CALLER_COUNTER, false)] {
        // One worker runs the first sender's calls, while another one runs ahead with the second
        // sender's.
        let block =
            SerialReferenceBlock::new(&[[(1, contract, 0); 70], [(2, contract, 0); 70]].concat());
        let state = CommittedBlockState::new(
            &block.state,
            ParentBlock::from_child_header(&block.header),
            None,
            COINBASE,
            0,
        );
        let mut committer =
            TxOutcomeCommitter::new(&block.transactions, &block.env, None, None, Vec::new(), None);
        let outcomes =
            [block.remote_outcomes(&[0]), block.remote_outcomes(&Vec::from_iter(70..134))].concat();
        for (index, outcome) in outcomes {
            committer.add_outcomes(vec![(index, Some(outcome))]);
            committer.commit(&state, UnexecutedTxPolicy::WaitForWorker);
            committer.limit_speculation(&state);
            let hot = committer.take_hot_contracts();
            assert_eq!(hot.contains(&contract), is_hot && index == 133, "at {index}");
        }
    }
}
