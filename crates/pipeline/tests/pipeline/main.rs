//! Tests of the state machine against a from-scratch root, over random blocks.

use alloy_consensus::{SignableTransaction, TxEip1559, TxEnvelope, transaction::Recovered};
use alloy_primitives::{Address, B256, Bytes, TxKind, U256, keccak256};
use alloy_trie::TrieAccount;
use blockraft_pipeline::chain::ChainOptions;
use blockraft_primitives::{
    AccountChange, AccountDiff, AccountProof, MemoryState, RaftLogPosition, StateDiff, Transaction,
    TxAdmissionBatch,
};
use blockraft_replica::{AppliedEntryResult, BlockBuildRequest, BlockProposal};
use blockraft_storage::Store;
use blockraft_test_chain::*;
use rand::RngExt;
use std::{path::Path, sync::Arc};

mod block_limits;
mod development;
mod execution_audit;
mod full_disk;
mod instant_blocks;
mod large_blocks;
mod rejected_entries;
mod visible_position;
mod witness;

const BLOCK_COUNT: u64 = 200;

/// Builds and applies random blocks, then reopens the directory. At random, it persists, or first
/// reverts a block in the trie so that it is applied as on a follower.
fn check_random_blocks(hardforks: &[(&str, u64)], seed: u64) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("data");
    let oracle =
        run_random_blocks(ChainTestHarness::new(&path, hardforks, seed), BLOCK_COUNT, &path);
    assert!(oracle.storage.len() > 2, "the workload leaves storage behind");
}

fn run_random_blocks(mut world: ChainTestHarness, blocks: u64, path: &Path) -> MemoryState {
    for _ in 0..blocks {
        world.admit_random_transactions();
        let proposal = world.build();
        match world.rng.random_range(0..4) {
            0 => world.chain.trie().abandon_block(proposal.block.header.hash()).unwrap(),
            1 => {
                // Build another block at the same height, as after a loss of leadership: the first
                // is reverted.
                let other = world.build_on(&[], 2);
                assert_ne!(other.block.header, proposal.block.header);
            }
            _ => {}
        }
        world.apply_block(&proposal.encoded_entry);
        if world.rng.random_range(0..8) == 0 {
            world.chain.store().persist().unwrap();
        }
    }
    let head = world.chain.store().head();
    let oracle = world.expected_state.clone();
    assert_eq!(head.number, blocks);
    world.chain.store().persist().unwrap();
    drop(world);
    // Opening checks the trie against the head's root.
    assert_eq!(open_test_chain(path).store().head(), head);
    oracle
}

#[test]
fn state_root_matches_a_rebuilt_trie_with_selfdestructs_and_storage_wipes() {
    check_random_blocks(&[("shanghai", 0)], 1);
}

#[test]
fn state_root_matches_a_rebuilt_trie_on_the_latest_hardfork() {
    check_random_blocks(&[("shanghai", 0), ("cancun", 0), ("prague", 0), ("osaka", 0)], 2);
}

/// Deploys a contract and admits calls that each write slots of it.
fn admit_storage_writes(world: &mut ChainTestHarness, count: u64) {
    let salt = B256::ZERO;
    let contract = CREATE2_DEPLOYER
        .create2(salt, keccak256([&CONTRACT_INIT_CODE[..], &CONTRACT_RUNTIME_CODE].concat()));
    let word = |value: u64| B256::from(U256::from(value)).to_vec();
    let mut transactions = vec![world.sign_transaction(
        CREATE2_DEPLOYER,
        0,
        [&salt[..], &CONTRACT_INIT_CODE, &CONTRACT_RUNTIME_CODE].concat(),
    )];
    for n in 0..count {
        let slot = world.rng.random_range(0..2_000);
        let value = world.rng.random_range(0..9);
        transactions.push(world.sign_transaction(
            contract,
            0,
            [word(0), word(slot), word(value)].concat(),
        ));
        transactions.push(world.sign_transaction(
            Address::left_padding_from(&[7, n as u8]),
            1,
            Vec::new(),
        ));
    }
    let entry = TxAdmissionBatch { transactions }.encode_entry();
    let position = world.next_position();
    world.chain.apply_log_entry(position, &entry).unwrap();
}

#[test]
fn state_root_matches_a_rebuilt_trie_for_large_blocks() {
    let dir = tempfile::tempdir().unwrap();
    let mut world = ChainTestHarness::new(&dir.path().join("data"), &[("shanghai", 0)], 8);
    for _ in 0..4 {
        admit_storage_writes(&mut world, 250);
        let proposal = world.build();
        assert!(proposal.block.transactions.len() > 180);
        world.apply_block(&proposal.encoded_entry);
    }
}

#[test]
fn trie_stays_correct_with_a_minimal_memory_limit() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("data");
    // With a limit of one byte, everything evictable is evicted after every block.
    let world = ChainTestHarness::with_recipients(&path, &[("shanghai", 0)], 4, 8_000, 1);
    run_random_blocks(world, 60, &path);
}

/// Asserts that an account proof is valid for a state root.
fn verify_account_proof(proof: &AccountProof, address: Address, root: B256) {
    let value = proof.account.map(|account| {
        alloy_rlp::encode(TrieAccount {
            nonce: account.nonce,
            balance: account.balance,
            storage_root: proof.storage_root,
            code_hash: account.code_hash,
        })
    });
    let key = alloy_trie::Nibbles::unpack(keccak256(address));
    alloy_trie::proof::verify_proof(root, key, value, &proof.nodes).unwrap();
}

#[test]
fn proof_matches_the_requested_block_while_blocks_are_applied() {
    let dir = tempfile::tempdir().unwrap();
    let mut world = ChainTestHarness::new(&dir.path().join("data"), &[("shanghai", 0)], 6);
    let leader = ChainTestHarness::new(&dir.path().join("other"), &[("shanghai", 0)], 6);
    let entries: Vec<[Bytes; 2]> = generate_log_entries(leader, 200);
    let address = world.keys[0].address();
    let last = entries.len() as u64;
    std::thread::scope(|scope| {
        let chain = &world.chain;
        scope.spawn(move || {
            loop {
                let head = chain.store().head();
                let proof =
                    chain.prove_account(head.number, None, address, &[], &|| false).unwrap();
                verify_account_proof(&proof, address, head.state_root);
                if head.number == last {
                    return;
                }
            }
        });
        for entry in entries.iter().flatten() {
            world.log_index += 1;
            let position = RaftLogPosition { term: 1, leader: 1, index: world.log_index };
            chain.apply_log_entry(position, entry).unwrap();
        }
    });
}

/// Generates `blocks` blocks, and returns the `Admit` entry and the `Block` entry of each.
fn generate_log_entries(mut world: ChainTestHarness, blocks: usize) -> Vec<[Bytes; 2]> {
    let entries = (0..blocks).map(|_| {
        let transactions = (0..4).map(|_| world.random_transaction()).collect();
        let admit = TxAdmissionBatch { transactions }.encode_entry();
        let position = world.next_position();
        world.chain.apply_log_entry(position, &admit).unwrap();
        let block = world.build().encoded_entry;
        let position = world.next_position();
        world.chain.apply_log_entry(position, &block).unwrap();
        [admit, block]
    });
    entries.collect()
}

#[test]
fn head_and_historical_proofs_verify_without_modifying_the_trie() {
    let dir = tempfile::tempdir().unwrap();
    let mut world = ChainTestHarness::new(&dir.path().join("data"), &[("shanghai", 0)], 3);
    for _ in 0..20 {
        world.admit_random_transactions();
        let entry = world.build().encoded_entry;
        world.apply_block(&entry);
    }
    for number in [20, 19, 10, 1] {
        let root = world.chain.store().header(number).unwrap().unwrap().state_root;
        for address in [world.keys[0].address(), CREATE2_DEPLOYER, Address::repeat_byte(0x99)] {
            let slots = [U256::from(3)];
            let proof =
                world.chain.prove_account(number, None, address, &slots, &|| false).unwrap();
            // Built beside the head's trie, as for blocks far behind.
            let historical = world
                .chain
                .trie()
                .with_historical_trie(number, &|| false, |trie| trie.prove(address, &slots));
            assert_eq!(historical.unwrap(), proof);
            verify_account_proof(&proof, address, root);
        }
    }
    world.admit_random_transactions();
    let entry = world.build().encoded_entry;
    world.apply_block(&entry);
}

#[test]
fn simulated_state_roots_match_real_blocks_without_modifying_the_trie() {
    let dir = tempfile::tempdir().unwrap();
    let mut world = ChainTestHarness::new(&dir.path().join("data"), &[("shanghai", 0)], 3);
    let mut diffs = Vec::new();
    for _ in 0..20 {
        world.admit_random_transactions();
        let proposal = world.build();
        world.apply_block(&proposal.encoded_entry);
        diffs.push(proposal.block_entry.diff.clone());
    }
    // A diff that wipes a contract's storage without listing its slots.
    let mut accounts = diffs.iter().flat_map(|diff| &diff.accounts);
    let is_contract = |account: &&AccountDiff| matches!(&account.change, AccountChange::Set(now) if now.has_code());
    let contract = accounts.find(|account| is_contract(account) && !account.storage.is_empty());
    let wiped =
        AccountDiff { storage_wiped: true, storage: Vec::new(), ..contract.unwrap().clone() };
    let wipe = StateDiff { accounts: vec![wiped], codes: Vec::new() };

    let chain = &world.chain;
    let root = |number: u64| chain.store().header(number).unwrap().unwrap().state_root;
    for number in [19, 18, 10, 1] {
        let next = &diffs[number as usize];
        assert_eq!(chain.simulated_state_root(number, next, &|| false).unwrap(), root(number + 1));
        let wiped = chain.simulated_state_root(number, &wipe, &|| false).unwrap();
        // Built beside the head's trie, as for blocks far behind.
        for (changes, expected) in [(&**next, root(number + 1)), (&wipe, wiped)] {
            let historical = chain.trie().with_historical_trie(number, &|| false, |trie| {
                trie.try_update(changes).map(|()| trie.root())
            });
            assert_eq!(historical.unwrap(), expected);
        }
    }
    assert_ne!(chain.simulated_state_root(20, &wipe, &|| false).unwrap(), root(20));
    world.admit_random_transactions();
    let entry = world.build().encoded_entry;
    world.apply_block(&entry);
}

/// Blocks are built on up to two that are not applied; some are discarded with their descendants,
/// proofs are made in between, and other leaders' blocks come instead.
fn check_pipelined_blocks(hardforks: &[(&str, u64)], seed: u64) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("data");
    let mut world = ChainTestHarness::new(&path, hardforks, seed);
    let mut proposals: Vec<BlockProposal> = Vec::new();
    let mut deep_pipeline_count = 0;
    let mut transactions = 0;
    for _ in 0..BLOCK_COUNT {
        world.admit_random_transactions();
        let blocks: Vec<_> = proposals.iter().map(|proposal| proposal.block.clone()).collect();
        deep_pipeline_count += usize::from(blocks.len() == 2);
        proposals.push(world.build_on(&blocks, 1));
        match world.rng.random_range(0..8) {
            0 => {
                let at = world.rng.random_range(0..proposals.len());
                world.chain.trie().abandon_block(proposals[at].block.header.hash()).unwrap();
                proposals.truncate(at);
            }
            1 => {
                let head = world.chain.store().head();
                let address = world.keys[0].address();
                let proof =
                    world.chain.prove_account(head.number, None, address, &[], &|| false).unwrap();
                verify_account_proof(&proof, address, head.state_root);
            }
            2 => {
                proposals = vec![world.build_on(&[], 2)];
                // As on a node that did not build it.
                world.chain.trie().abandon_block(proposals[0].block.header.hash()).unwrap();
            }
            3 => {
                world.chain.store().persist().unwrap();
            }
            _ => {}
        }
        let unapplied_count = world.rng.random_range(0..3).min(proposals.len());
        for proposal in proposals.drain(..proposals.len() - unapplied_count) {
            transactions += proposal.block.transactions.len();
            world.apply_block(&proposal.encoded_entry);
        }
    }
    assert!(deep_pipeline_count > 10 && transactions > 500, "{deep_pipeline_count} {transactions}");
    world.chain.store().persist().unwrap();
    let head = world.chain.store().head();
    drop(world);
    assert_eq!(open_test_chain(&path).store().head(), head);
}

#[test]
fn pipelined_blocks_with_storage_wipes_match_a_rebuilt_trie() {
    check_pipelined_blocks(&[("shanghai", 0)], 11);
}

#[test]
fn pipelined_blocks_on_the_latest_hardfork_match_a_rebuilt_trie() {
    check_pipelined_blocks(&[("shanghai", 0), ("cancun", 0), ("prague", 0), ("osaka", 0)], 12);
}

#[test]
fn block_building_runs_concurrently_with_parent_apply_and_proofs() {
    let dir = tempfile::tempdir().unwrap();
    let mut world = ChainTestHarness::new(&dir.path().join("data"), &[("shanghai", 0)], 13);
    let address = world.keys[0].address();
    world.admit_random_transactions();
    let mut proposal = world.build();
    for _ in 0..BLOCK_COUNT {
        world.admit_random_transactions();
        let order = build_order_on(&world.chain, &[proposal.block.clone()], 1);
        world.log_index += 1;
        let position = RaftLogPosition { term: 1, leader: 1, index: world.log_index };
        let chain = &world.chain;
        let builder = &world.builder;
        proposal = std::thread::scope(|scope| {
            let built = scope.spawn(|| builder.build(&order).unwrap().0);
            let proved = scope.spawn(|| {
                let head = chain.store().head();
                let proof =
                    chain.prove_account(head.number, None, address, &[], &|| false).unwrap();
                verify_account_proof(&proof, address, head.state_root);
            });
            chain.apply_log_entry(position, &proposal.encoded_entry).unwrap();
            proved.join().unwrap();
            built.join().unwrap()
        });
    }
    assert_eq!(world.chain.store().head().number, BLOCK_COUNT);
}
