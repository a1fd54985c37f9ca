//! Which transactions whose gas limit times fee cap reaches 2^128 are valid, on every path.

use crate::{
    chain::{GWEI, InMemoryTestChain, call, hardfork_spec, sent_by, user},
    parallel_tests::{check_parallel_execution, options_with_outcomes, round_robin_outcomes},
};
use alloy_consensus::TxEip1559;
use alloy_evm::{EthEvmFactory, EvmFactory, ToTxEnv};
use alloy_primitives::{Address, U256, bytes};
use blockraft_execution::{
    BlockAttributes, BlockBuildInput, BlockExecutionInput, ExecutionOptions, StateDatabase,
    build_block_parallel, evm_env, execute_transaction, next_block_header, transact_as_in_block,
};
use rand::{SeedableRng, rngs::SmallRng};
use revm::database::CacheDB;

/// The usual fee recipient of the tests is in the range of the precompiles.
const FEE_RECIPIENT: Address = Address::repeat_byte(0xfe);
const CONTRACT: Address = Address::repeat_byte(0xc0);
const ABSENT: Address = Address::repeat_byte(0xab);

/// Runs a transaction on every path, asserts that they agree, and returns whether it is valid.
fn is_valid_on_every_path(hardfork: &str, sender: Address, tx: TxEip1559) -> bool {
    let mut chain = InMemoryTestChain::new(hardfork_spec(hardfork));
    chain.deploy(CONTRACT, bytes!("00"));
    chain.fund(FEE_RECIPIENT, 1);
    chain.set_balance(sender, U256::ONE << 166);
    let parent = chain.clone();
    let candidates = [sent_by(sender, tx.clone())];
    let attributes = BlockAttributes { fee_recipient: FEE_RECIPIENT, ..chain.attributes() };
    let built = chain.build_with(&attributes, &candidates);
    let is_valid = built.transactions.len() == 1;

    let spec = &parent.spec;
    let header = &next_block_header(spec, &parent.head, &attributes);
    let reference = execute_transaction(spec, &parent.state, header, &candidates[0]);
    assert_eq!(reference.is_ok(), is_valid);
    check_parallel_execution(&mut SmallRng::seed_from_u64(0), &chain.input(&built), &parent.state);

    let unbuilt = BlockExecutionInput { header, transactions: &candidates, ..chain.input(&built) };
    let options = options_with_outcomes(2, round_robin_outcomes(&unbuilt, &parent.state, 1));
    let input = BlockBuildInput {
        spec,
        parent: &parent.head,
        attributes: &attributes,
        candidate_transactions: &candidates,
    };
    let options = ExecutionOptions { record_writes: true, ..options };
    assert_eq!(build_block_parallel(&input, &parent.state, options).unwrap().block, built);

    let env = evm_env(spec, header);
    let database = CacheDB::new(StateDatabase::new(&parent.state, env.cfg_env.spec));
    let mut evm = EthEvmFactory::default().create_evm(database, env);
    let traced = transact_as_in_block(&mut evm, candidates[0].as_ref().to_tx_env());
    assert_eq!(traced.is_ok(), is_valid);
    for (address, account) in traced.into_iter().flat_map(|traced| traced.state) {
        assert_eq!(account.info.balance, chain.account(address).balance, "{address}");
    }

    // Only the base fee leaves the accounts.
    let total = |chain: &InMemoryTestChain| -> U256 {
        chain.state.accounts.values().map(|account| account.balance).sum()
    };
    let burnt = built.gas_used * built.header.base_fee_per_gas.unwrap();
    assert_eq!(total(&parent) - total(&chain), U256::from(burnt));
    if is_valid && sender != FEE_RECIPIENT && tx.to.to() != Some(&FEE_RECIPIENT) {
        assert_eq!(chain.account(FEE_RECIPIENT).balance, built.total_priority_fees() + U256::ONE);
    }
    is_valid
}

#[test]
fn only_the_transfers_that_release_0_4_0_included_may_have_an_oversized_fee() {
    let precompile = Address::with_last_byte(4);
    // The sender, the receiver, the value, and the validity before and from Amsterdam on.
    for (sender, receiver, wei, expected) in [
        (user(1), user(2), 1, [true, true]),
        (user(1), user(2), 0, [true, false]),
        (user(1), ABSENT, 1, [true, false]),
        (user(1), ABSENT, 0, [true, false]),
        (user(1), user(1), 1, [true, false]),
        (user(1), user(1), 0, [false, false]),
        (user(1), FEE_RECIPIENT, 1, [true, true]),
        (user(1), FEE_RECIPIENT, 0, [false, false]),
        (FEE_RECIPIENT, user(2), 1, [true, true]),
        (FEE_RECIPIENT, user(2), 0, [false, false]),
        (user(1), CONTRACT, 1, [false, false]),
        (user(1), precompile, 1, [false, false]),
    ] {
        for tip in [0, GWEI, u128::MAX] {
            let tx = TxEip1559 {
                max_fee_per_gas: u128::MAX,
                max_priority_fee_per_gas: tip,
                ..call(0, receiver, wei)
            };
            let found = ["Osaka", "Amsterdam"]
                .map(|hardfork| is_valid_on_every_path(hardfork, sender, tx.clone()));
            assert_eq!(found, expected, "{wei} wei from {sender} to {receiver}, tip {tip}");

            let with_input = TxEip1559 { input: bytes!("01"), ..tx };
            assert!(!is_valid_on_every_path("Osaka", sender, with_input));
        }
    }
}
