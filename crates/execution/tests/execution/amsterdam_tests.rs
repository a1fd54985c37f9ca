//! Tests Amsterdam blocks: their gas, their logs, and their block access lists (BALs), which must
//! equal those of revm's own builder.

use crate::{
    chain::{FEE_RECIPIENT, InMemoryTestChain, call, hardfork_spec, sent_by, user},
    contracts::{CONTRACTS, COUNTER, deploy_test_contracts},
    parallel_tests,
};
use alloy_consensus::TxEip1559;
use alloy_eips::eip7928::{
    AccountChanges, BalanceChange, BlockAccessIndex, BlockAccessList, StorageChange,
    validate_block_access_list,
};
use alloy_evm::{
    Evm, EvmFactory,
    block::BlockExecutor,
    eth::{
        EthBlockExecutionCtx, EthBlockExecutor, EthEvmFactory, receipt_builder::AlloyReceiptBuilder,
    },
};
use alloy_hardforks::EthereumHardforks;
use alloy_primitives::{Address, B256, Bytes, TxKind, U256, address, b256, bytes};
use alloy_rlp::Decodable;
use blockraft_execution::{
    BlockExecutionInput, ExecutedBlock, StateDatabase, evm_env, execute_block,
    execute_block_with_bal,
};
use blockraft_primitives::{AccountChange, MemoryState, StateReader};
use rand::{SeedableRng, rngs::SmallRng};
use revm::database::{State, WrapDatabaseRef};
use std::borrow::Cow;

/// The system address that emits a log for each value transfer (EIP-7708).
const SYSTEM_ADDRESS: Address = address!("fffffffffffffffffffffffffffffffffffffffe");
const TRANSFER_TOPIC: B256 =
    b256!("ddf252ad1be2c89b69c2b068fc378daa952ba7f163c4a11628f55a4df523b3ef");

/// Compares the block's BAL with revm's, and BAL-driven execution with serial execution.
pub(crate) fn check_bal(input: &BlockExecutionInput<'_>, parent: &MemoryState) {
    let block = execute_serially(input, parent);
    let bal = decode_bal(&block.access_list);
    validate_block_access_list(&bal, input.transactions.len()).unwrap();
    assert_same_bal(&bal, &reference_bal(input, parent));
    let by_bal = execute_block_with_bal(input, parent, &bal, None).unwrap();
    let comparable = |block| without_wipes(block, parent);
    assert_eq!(by_bal.map(comparable), Some(comparable(block)));
}

fn decode_bal(access_list: &Option<Bytes>) -> BlockAccessList {
    BlockAccessList::decode(&mut access_list.as_ref().unwrap().as_ref()).unwrap()
}

/// Builds the reference BAL with alloy's executor and revm's builder.
pub(crate) fn reference_bal(
    input: &BlockExecutionInput<'_>,
    parent: &MemoryState,
) -> BlockAccessList {
    let BlockExecutionInput { spec, header, transactions, ommers, withdrawals } = *input;
    // BLOCKHASH of the parent is the header's for us, and the state's for revm.
    let mut parent = parent.clone();
    parent.block_hashes.insert(header.number - 1, header.parent_hash);
    let env = evm_env(spec, header);
    let database = WrapDatabaseRef(StateDatabase::new(&parent, env.cfg_env.spec));
    let state = State::builder().with_database(database).with_bal_builder().build();
    let evm = EthEvmFactory::default().create_evm(state, env);
    let shanghai = spec.is_shanghai_active_at_timestamp(header.timestamp);
    let context = EthBlockExecutionCtx {
        parent_hash: header.parent_hash,
        parent_beacon_block_root: header.parent_beacon_block_root,
        ommers,
        withdrawals: shanghai.then_some(Cow::Borrowed(withdrawals)),
        extra_data: header.extra_data.clone(),
        tx_count_hint: None,
        slot_number: header.slot_number,
    };
    let mut executor =
        EthBlockExecutor::new(evm, context, spec.clone(), AlloyReceiptBuilder::default());
    executor.apply_pre_execution_changes().unwrap();
    for (index, tx) in transactions.iter().enumerate() {
        executor.execute_transaction_with_index(tx.as_ref(), index).unwrap();
    }
    let last = transactions.len() as u64 + 1;
    executor.evm_mut().db_mut().set_bal_index(BlockAccessIndex::new(last));
    let (evm, _) = executor.finish().unwrap();
    evm.into_db().take_built_alloy_bal().unwrap()
}

/// Asserts that two BALs are equal, and names the first account that differs.
pub(crate) fn assert_same_bal(got: &BlockAccessList, expected: &BlockAccessList) {
    let addresses = |bal: &BlockAccessList| -> Vec<Address> {
        bal.iter().map(|account| account.address).collect()
    };
    for (got, expected) in got.iter().zip(expected) {
        assert_eq!(got, expected, "account {}", expected.address);
    }
    assert_eq!(addresses(got), addresses(expected));
}

/// Removes wipes of storage that the parent does not have. Creating a contract at an address that
/// holds only ether records a wipe, even if the contract self-destructs at once and leaves the
/// account unchanged. The BAL does not show such a wipe.
fn without_wipes(mut block: ExecutedBlock, parent: &MemoryState) -> ExecutedBlock {
    block.diff.accounts.retain_mut(|account| {
        account.storage_wiped &= parent.has_storage(account.address).unwrap();
        let is_unchanged = account.change == AccountChange::Unchanged && account.storage.is_empty();
        account.storage_wiped || !is_unchanged
    });
    block
}

fn execute_serially(input: &BlockExecutionInput<'_>, parent: &MemoryState) -> ExecutedBlock {
    let BlockExecutionInput { spec, header, transactions, ommers, withdrawals } = *input;
    execute_block(spec, parent, header, transactions, ommers, withdrawals).unwrap()
}

#[test]
fn amsterdam_transfer_gas_depends_on_the_recipient_and_transfers_emit_logs() {
    let mut chain = InMemoryTestChain::new(hardfork_spec("Amsterdam"));
    let sender = user(1);
    let old = user(2);
    let new = user(1_000);
    let transfer = |nonce, to, value| TxEip1559 { gas_limit: 300_000, ..call(nonce, to, value) };
    let transactions = [(sender, 1), (old, 0), (old, 5), (new, 7)];
    let transactions = (0..)
        .zip(transactions)
        .map(|(nonce, (to, value))| sent_by(sender, transfer(nonce, to, value)));
    let parent = chain.state.clone();
    let block = chain.build(&transactions.collect::<Vec<_>>());
    let used: Vec<u64> = block.receipts.iter().map(|receipt| receipt.cumulative_gas_used).collect();
    assert_eq!(used, [12_000, 27_000, 48_000, 252_600]);
    // State gas is summed separately, and is the greater sum here.
    assert_eq!(block.header.gas_used, 183_600);
    assert_eq!(block.header.slot_number, Some(1));
    let logged: Vec<usize> = block.receipts.iter().map(|receipt| receipt.logs.len()).collect();
    assert_eq!(logged, [0, 0, 1, 1]);
    let log = &block.receipts[3].logs[0];
    assert_eq!(log.address, SYSTEM_ADDRESS);
    assert_eq!(log.topics(), [TRANSFER_TOPIC, sender.into_word(), new.into_word()]);
    assert_eq!(log.data.data, U256::from(7).to_be_bytes_vec());
    check_bal(&chain.input(&block), &parent);
}

#[test]
fn incorrect_block_access_list_is_not_used_for_execution() {
    let mut chain = InMemoryTestChain::new(hardfork_spec("Amsterdam"));
    let parent = chain.state.clone();
    let transactions = (1..5).map(|n| sent_by(user(n), call(0, user(n + 1), 3)));
    let block = chain.build(&transactions.collect::<Vec<_>>());
    let input = chain.input(&block);
    let bal = decode_bal(&block.access_list);
    let find_account = |bal: &mut BlockAccessList, address| {
        bal.iter().position(|account| account.address == address).unwrap()
    };
    let mistakes: [&dyn Fn(&mut BlockAccessList); 6] = [
        &|bal| bal.clear(),
        &|bal| drop(bal.pop()),
        &|bal| bal.push(AccountChanges::new(Address::repeat_byte(0xff))),
        &|bal| {
            let at = find_account(bal, user(2));
            bal[at].balance_changes[0].post_balance += U256::from(1);
        },
        &|bal| {
            let at = find_account(bal, FEE_RECIPIENT);
            let last = bal[at].balance_changes.last().unwrap().post_balance;
            // Nothing changes there.
            bal[at].balance_changes.push(BalanceChange::new(BlockAccessIndex::new(5), last));
        },
        &|bal| {
            let slots = bal.iter_mut().flat_map(|account| &mut account.storage_changes);
            let slot = slots.last().unwrap();
            slot.changes[0] = StorageChange::new(BlockAccessIndex::new(0), U256::from(99));
        },
    ];
    for (index, mistake) in mistakes.into_iter().enumerate() {
        let mut wrong = bal.clone();
        mistake(&mut wrong);
        assert_eq!(execute_block_with_bal(&input, &parent, &wrong, None).unwrap(), None, "{index}");
    }
    assert!(execute_block_with_bal(&input, &parent, &bal, None).unwrap().is_some());
}

#[test]
fn block_access_list_attributes_credits_to_their_transaction() {
    let mut chain = InMemoryTestChain::new(hardfork_spec("Amsterdam"));
    deploy_test_contracts(&mut chain);
    let parent = chain.state.clone();
    let counter = CONTRACTS[COUNTER].0;
    // The first call creates the slot.
    let count = || TxEip1559 { gas_limit: 200_000, ..call(1, counter, 0) };
    let payments =
        (1..40).flat_map(|n| [sent_by(user(n), call(0, user(50), 7)), sent_by(user(n), count())]);
    let block = chain.build(&payments.collect::<Vec<_>>());
    let input = chain.input(&block);
    parallel_tests::check_parallel_execution(&mut SmallRng::seed_from_u64(1), &input, &parent);
    check_bal(&input, &parent);
    let bal = decode_bal(&block.access_list);
    let find_account = |address| bal.iter().find(|account| account.address == address).unwrap();
    let paid = &find_account(user(50)).balance_changes;
    let before = parent.accounts[&user(50)].balance;
    assert_eq!(paid.len(), 39);
    for (n, change) in paid.iter().enumerate() {
        assert_eq!(change.block_access_index.get(), 2 * n as u64 + 1);
        assert_eq!(change.post_balance, before + U256::from(7 * (n + 1)));
    }
    assert_eq!(find_account(FEE_RECIPIENT).balance_changes.len(), 78, "each transaction tips");
    let slot = &find_account(counter).storage_changes[0];
    let counts: Vec<u64> = slot.changes.iter().map(|change| change.new_value.to()).collect();
    assert_eq!(counts, (1..40).collect::<Vec<_>>());
}

/// The cost of a plain transfer depends on whether the receiver exists, which an earlier
/// transaction may change.
#[test]
fn amsterdam_transfer_result_depends_on_whether_its_recipient_exists() {
    let mut chain = InMemoryTestChain::new(hardfork_spec("Amsterdam"));
    deploy_test_contracts(&mut chain);
    let parent = chain.state.clone();
    let transfer =
        |n: u64, to| sent_by(user(n), TxEip1559 { gas_limit: 300_000, ..call(0, user(to), 1) });
    // Two transfers to each of 20 new accounts, by different senders, and calls between them.
    let paid =
        (1..=20).map(|n| transfer(n, 1_000 + n)).chain((21..=40).map(|n| transfer(n, 980 + n)));
    let input = Bytes::from_static(&[1]);
    let calls = (41..=60).map(|n| {
        let to = CONTRACTS[COUNTER + 1].0;
        sent_by(user(n), TxEip1559 { gas_limit: 200_000, input: input.clone(), ..call(0, to, 0) })
    });
    let block = chain.build(&paid.chain(calls).collect::<Vec<_>>());
    let gas = |at: usize| {
        let before = at.checked_sub(1).map_or(0, |at| block.receipts[at].cumulative_gas_used);
        block.receipts[at].cumulative_gas_used - before
    };
    assert_eq!((gas(0), gas(20)), (204_600, 21_000));
    let input = chain.input(&block);
    parallel_tests::check_parallel_execution(&mut SmallRng::seed_from_u64(1), &input, &parent);
    check_bal(&input, &parent);
}

#[test]
fn incomplete_block_access_list_falls_back_to_normal_execution() {
    let old = user(1).create(0);
    let create =
        |input| TxEip1559 { to: TxKind::Create, gas_limit: 1_000_000, input, ..call(0, old, 0) };
    let rows = [
        ("created over storage", 5, create(bytes!("00"))),
        ("created over storage and destroyed at once", 5, create(bytes!("30ff"))),
        ("empty and touched", 0, call(0, old, 0)),
    ];
    for (name, wei, tx) in rows {
        let mut chain = InMemoryTestChain::new(hardfork_spec("Amsterdam"));
        chain.fund(old, wei);
        chain.state.storage.entry(old).or_default().insert(U256::from(1), U256::from(2));
        let parent = chain.state.clone();
        let block = chain.build(&[sent_by(user(1), tx)]);
        assert!(!chain.state.has_storage(old).unwrap(), "{name}");
        let bal = decode_bal(&block.access_list);
        let by_bal = execute_block_with_bal(&chain.input(&block), &parent, &bal, None).unwrap();
        assert!(by_bal.is_none(), "{name}");
    }
}
