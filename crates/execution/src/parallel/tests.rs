//! Checks that every interleaving of the workers gives the result of serial execution.

use super::*;
use crate::{
    block::runner::{Runner, RunnerOptions},
    evm::{
        env::evm_env,
        input::{BlockInput, ExecutionOptions},
        system_calls::calls_before,
        testing::unsigned,
    },
    parallel::worker::execute_share,
};
use alloy_consensus::{Header, TxEip1559};
use alloy_genesis::{ChainConfig, Genesis};
use alloy_primitives::{Address, Bytes, TxKind, U256, bytes, keccak256};
use blockraft_primitives::{Account, ChainSpec, MemoryState, Receipt, StateDiff, Transaction};
use shuttle::{Config, Runner as Shuttle, scheduler::RandomScheduler, thread};

const COINBASE: Address = Address::repeat_byte(0xfe);
/// Adds one to its slot zero.
const COUNTER: Address = Address::repeat_byte(0xc1);
/// Stores the balances of the fee recipient and of its caller.
const OBSERVER: Address = Address::repeat_byte(0xc2);

fn user(number: u8) -> Address {
    Address::repeat_byte(number)
}

/// A block full of conflicts: a counter, balances that are read, senders that were paid.
struct Block {
    spec: ChainSpec,
    header: Header,
    env: EvmEnv,
    state: MemoryState,
    transactions: Vec<Transaction>,
    receipts: Vec<Receipt>,
    diff: StateDiff,
    /// Outcomes of other members, some of them missing or stale.
    remote_outcomes: Vec<(usize, Outcome)>,
}

impl Block {
    fn new() -> Self {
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
        let mut nonces = [0; 5];
        for (sender, to, wei) in [
            (1, COUNTER, 0),
            (2, user(3), 700_000),
            (3, COUNTER, 0),
            (1, OBSERVER, 9),
            (3, user(4), 1),
            (4, COUNTER, 0),
            (2, OBSERVER, 0),
        ] {
            let nonce = &mut nonces[usize::from(sender)];
            transactions.push(tx(user(sender), *nonce, to, wei));
            *nonce += 1;
        }
        let options = RunnerOptions::reference(transactions.len());
        let mut runner = Runner::without_system_calls(&spec, env.clone(), &state, &header, options);
        for tx in &transactions {
            runner.run(tx).unwrap();
        }
        let (receipts, diff) = runner.into_parts();
        // One member ran the first three; another one two that depend on them.
        let input = input(&spec, &header, &transactions);
        let share = |indices: &[usize]| {
            execute_share(&input, &state, indices, ExecutionOptions::default()).unwrap()
        };
        let remote_outcomes = [share(&[0, 1, 2]), share(&[5, 6])].concat();
        Self { spec, header, env, state, transactions, receipts, diff, remote_outcomes }
    }

    /// Runs the block on this many threads of shuttle, and compares.
    fn check(&self, threads: usize, remote_outcomes: Vec<(usize, Outcome)>) {
        let Self { spec, header, env, transactions, .. } = self;
        let block = ParentBlock::of(header);
        let parent = ParentState { state: &self.state, block, code_cache: None };
        let mut state = CommitState::new(&self.state, block, None, COINBASE, 0);
        calls_before(&input(spec, header, transactions), env, &state, &mut None).unwrap();
        let mut committer = Committer::new(transactions, env, None, None, remote_outcomes, None);
        let (indices, written) = (committer.missing(), state.writes_so_far().unwrap());
        let parallel =
            ParallelRun::new(&parent, &mut committer, &mut state, &written, (indices, threads));
        thread::scope(|scope| {
            let parallel = &parallel;
            for worker in 1..threads {
                scope.spawn(move || parallel.work(worker));
            }
            parallel.work(0);
        });
        parallel.finish();
        committer.commit(&state, MissingOutcome::RunBelow(usize::MAX));
        let Committer { progress, .. } = committer;
        let receipts = ReceiptChunk::join(progress.hashed, progress.receipts).0;
        assert_eq!(
            (receipts, state.into_diff().unwrap()),
            (self.receipts.clone(), self.diff.clone())
        );
    }
}

fn input<'a>(
    spec: &'a ChainSpec,
    header: &'a Header,
    transactions: &'a [Transaction],
) -> BlockInput<'a> {
    BlockInput { spec, header, transactions, ommers: &[], withdrawals: &[] }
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
    let codes =
        [(COUNTER, bytes!("5f546001015f5500")), (OBSERVER, bytes!("41315f5533316001550000"))];
    for (address, code) in codes {
        let code_hash = keccak256(&code);
        state.codes.insert(code_hash, code);
        state.accounts.insert(address, Account { nonce: 1, code_hash, ..Default::default() });
    }
    // The third sender has nothing before the second one has paid it.
    for (number, balance) in [(1, 1_000_000_000), (2, 1_000_000_000), (4, 1_000_000_000)] {
        let account = Account { balance: U256::from(balance), ..Default::default() };
        state.accounts.insert(user(number), account);
    }
    state
}

fn tx(sender: Address, nonce: u64, to: Address, wei: u64) -> Transaction {
    let plain = to != COUNTER && to != OBSERVER;
    let tx = TxEip1559 {
        chain_id: 1,
        nonce,
        gas_limit: if plain { 21_000 } else { 100_000 },
        max_fee_per_gas: 2,
        max_priority_fee_per_gas: 2,
        to: TxKind::Call(to),
        value: U256::from(wei),
        input: Bytes::new(),
        ..Default::default()
    };
    unsigned(sender, tx)
}

/// Runs `check` under many thread interleavings, drawn from a fixed seed.
fn in_any_order(orders: usize, check: impl Fn() + Send + Sync + 'static) {
    const SEED: u64 = 20_260_722;
    let mut config = Config::new();
    // The EVM needs more than the default stack.
    config.stack_size = 1 << 20;
    config.silence_warnings = true;
    Shuttle::new(RandomScheduler::new_from_seed(SEED, orders), config).run(check);
}

#[test]
fn a_block_that_calls_one_account_is_recognised() {
    let calls = |gas_limit| {
        let call = |to: u8, gas_limit| {
            let to = TxKind::Call(Address::repeat_byte(to));
            unsigned(user(1), TxEip1559 { to, gas_limit, ..Default::default() })
        };
        let hot = (0..80).map(|_| call(7, 100_000));
        hot.chain((10..30).map(|to| call(to, gas_limit))).collect::<Vec<_>>()
    };
    assert!(call_one_account(&calls(100_000)));
    assert!(!call_one_account(&calls(200_000)));
}

#[test]
fn workers_in_any_order_give_the_serial_result() {
    let block = Block::new();
    in_any_order(3_000, move || {
        block.check(2, Vec::new());
        block.check(3, Vec::new());
    });
}

#[test]
fn workers_and_remote_outcomes_in_any_order_give_the_serial_result() {
    let block = Block::new();
    in_any_order(2_000, move || block.check(2, block.remote_outcomes.clone()));
}
