//! Tests of the state machine against a from-scratch root, over random blocks.

use super::{BlockBuilder, ChainOptions, ReplicatedChain};
use alloy_consensus::{SignableTransaction, TxEip1559, TxEnvelope, transaction::Recovered};
use alloy_genesis::Genesis;
use alloy_primitives::{Address, B256, Bytes, TxKind, U256, address, hex, keccak256};
use alloy_signer::SignerSync;
use alloy_signer_local::PrivateKeySigner;
use alloy_trie::{TrieAccount, root::state_root_unhashed, root::storage_root_unhashed};
use blockraft_primitives::{
    AccountChange, AccountDiff, AccountProof, ClusterGenesis, MemoryState, RaftLogPosition,
    StateDiff, Transaction, TxAdmissionBatch, fixture_network_config,
};
use blockraft_replica::{
    AppliedEntryResult, BlockBuildRequest, BlockProposal, BlockProposer, LocalBlockOptions,
    UnappliedBlock,
};
use blockraft_storage::{NodeIdentity, RaftLogRecord, Store};
use blockraft_txpool::InFlightNonces;
use rand::{Rng, SeedableRng, rngs::SmallRng};
use std::{collections::BTreeMap, path::Path, sync::Arc};

mod block_limits;
mod development;
mod execution_audit;
mod instant_blocks;
mod large_blocks;
mod rejected_entries;
mod witness;

const BLOCK_COUNT: u64 = 200;
/// The deterministic CREATE2 deployer: call data is `salt, init code`.
const CREATE2_DEPLOYER: Address = address!("0x4e59b44847b379578588920cA78FbF26c0B4956C");
const DEPLOYER_CODE: [u8; 69] = hex!(
    "7fffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffe03601600081602082378035828234f58015156039578182fd5b8082525050506014600cf3"
);
/// Runtime code of the test contract. If calldata word 0 is zero, it stores word 2 in the slot
/// given by word 1. Otherwise it self-destructs to the address in word 1.
const CONTRACT_RUNTIME_CODE: [u8; 19] = hex!("5f3515600a57602035ff5b6040356020355500");
/// Init code that deploys [`CONTRACT_RUNTIME_CODE`].
const CONTRACT_INIT_CODE: [u8; 9] = hex!("60138060095f395ff3");

/// A standalone chain for tests, with funded keys, their nonces, and a reference state that is
/// built from the blocks' diffs alone.
pub(crate) struct ChainTestHarness {
    pub(crate) chain: Arc<ReplicatedChain>,
    builder: Arc<BlockBuilder>,
    pub(crate) keys: Vec<PrivateKeySigner>,
    nonces: Vec<u64>,
    pub(crate) expected_state: MemoryState,
    log_index: u64,
    rng: SmallRng,
    /// Whether entries are written to the log as well.
    pub(crate) writes_raft_log: bool,
    /// Number of genesis accounts that only receive payments.
    recipient_count: u64,
}

fn genesis(
    hardforks: &[(&str, u64)],
    keys: &[PrivateKeySigner],
    recipient_count: u64,
) -> ClusterGenesis {
    let mut config = serde_json::to_value(fixture_network_config("Paris", 7).unwrap()).unwrap();
    for (fork, time) in hardforks {
        config[format!("{fork}Time")] = (*time).into();
    }
    config["blockraft"] = serde_json::json!({ "shards": 4 });
    let mut alloc = serde_json::Map::new();
    for key in keys {
        alloc.insert(
            key.address().to_string(),
            serde_json::json!({ "balance": "0xffffffffffffffffffff" }),
        );
    }
    for n in 0..recipient_count {
        alloc.insert(recipient_address(n).to_string(), serde_json::json!({ "balance": "0x1" }));
    }
    let code = hex::encode_prefixed(DEPLOYER_CODE);
    alloc.insert(
        CREATE2_DEPLOYER.to_string(),
        serde_json::json!({ "balance": "0x0", "nonce": "0x1", "code": code }),
    );
    for (address, code) in system_contracts() {
        alloc.insert(
            address.to_string(),
            serde_json::json!({ "balance": "0x0", "nonce": "0x1", "code": code.to_string() }),
        );
    }
    let body = serde_json::json!({
        "config": config, "gasLimit": "0x3938700", "difficulty": "0x0", "alloc": alloc,
    });
    let genesis: Genesis = serde_json::from_value(body).unwrap();
    ClusterGenesis::new(genesis).unwrap()
}

fn system_contracts() -> [(Address, Bytes); 4] {
    use alloy_eips::{eip2935, eip4788, eip7002, eip7251};
    [
        (eip2935::HISTORY_STORAGE_ADDRESS, eip2935::HISTORY_STORAGE_CODE.clone()),
        (eip4788::BEACON_ROOTS_ADDRESS, eip4788::BEACON_ROOTS_CODE.clone()),
        (
            eip7002::WITHDRAWAL_REQUEST_PREDEPLOY_ADDRESS,
            eip7002::WITHDRAWAL_REQUEST_PREDEPLOY_CODE.clone(),
        ),
        (
            eip7251::CONSOLIDATION_REQUEST_PREDEPLOY_ADDRESS,
            eip7251::CONSOLIDATION_REQUEST_PREDEPLOY_CODE.clone(),
        ),
    ]
}

/// Returns the address of the `n`th account that only receives payments.
fn recipient_address(n: u64) -> Address {
    Address::left_padding_from(&(0x1_0000_0000 + n).to_be_bytes())
}

pub(crate) fn open_test_chain(path: &Path) -> Arc<ReplicatedChain> {
    open_with_trie_memory_limit(path, usize::MAX).0
}

fn open_with_trie_memory_limit(
    path: &Path,
    memory_bytes_max: usize,
) -> (Arc<ReplicatedChain>, Arc<BlockBuilder>) {
    let store = Store::open(path).unwrap();
    let local = LocalBlockOptions {
        fee_recipient: Some(Address::repeat_byte(0xfe)),
        ..LocalBlockOptions::default()
    };
    let options = ChainOptions { local, threads: Some(2) };
    let chain = super::open_chain(store, options, memory_bytes_max).unwrap();
    (chain.clone(), Arc::new(BlockBuilder::new(chain)))
}

impl ChainTestHarness {
    pub(crate) fn new(path: &Path, hardforks: &[(&str, u64)], seed: u64) -> Self {
        Self::with_recipients(path, hardforks, seed, 0, usize::MAX)
    }

    fn with_recipients(
        path: &Path,
        hardforks: &[(&str, u64)],
        seed: u64,
        recipient_count: u64,
        trie_memory_bytes: usize,
    ) -> Self {
        let keys: Vec<_> = (1..=6u8)
            .map(|i| PrivateKeySigner::from_bytes(&B256::repeat_byte(i)).unwrap())
            .collect();
        let genesis = genesis(hardforks, &keys, recipient_count);
        let identity = NodeIdentity { cluster_id: B256::ZERO, node_id: 1 };
        blockraft_storage::init_datadir(path, &genesis, &identity).unwrap();
        let mut expected_state = MemoryState::default();
        expected_state.apply(&genesis.to_state_diff());
        let (chain, builder) = open_with_trie_memory_limit(path, trie_memory_bytes);
        Self {
            chain,
            builder,
            nonces: vec![0; keys.len()],
            keys,
            expected_state,
            log_index: 0,
            rng: SmallRng::seed_from_u64(seed),
            writes_raft_log: false,
            recipient_count,
        }
    }

    fn append_to_raft_log(&self, entry: &[u8]) {
        if self.writes_raft_log {
            // A record as Raft writes it: version, kind, term.
            let record = [&[1, 2, 0, 0, 0, 0, 0, 0, 0, 1], entry].concat();
            let record = RaftLogRecord { index: self.log_index, bytes: record.into() };
            self.chain.store.raft_log().append(&[record]).unwrap();
        }
    }

    fn next_position(&mut self) -> RaftLogPosition {
        self.log_index += 1;
        RaftLogPosition { term: 1, leader: 1, index: self.log_index }
    }

    fn sign_transaction(&mut self, to: Address, value: u64, input: Vec<u8>) -> Transaction {
        let from = self.rng.random_range(0..self.keys.len());
        let tx = TxEip1559 {
            chain_id: 7,
            nonce: self.nonces[from],
            gas_limit: 300_000,
            max_fee_per_gas: 10_000_000_000,
            max_priority_fee_per_gas: self.rng.random_range(0..3),
            to: TxKind::Call(to),
            value: U256::from(value),
            input: input.into(),
            ..Default::default()
        };
        self.nonces[from] += 1;
        let signature = self.keys[from].sign_hash_sync(&tx.signature_hash()).unwrap();
        let sender = self.keys[from].address();
        Arc::new(Recovered::new_unchecked(TxEnvelope::from(tx.into_signed(signature)), sender))
    }

    /// Returns a random transaction that deploys or destroys a contract, writes or clears a slot,
    /// pays an account, or touches an empty one.
    fn random_transaction(&mut self) -> Transaction {
        let salt = B256::with_last_byte(self.rng.random_range(0..6));
        let contract = CREATE2_DEPLOYER
            .create2(salt, keccak256([&CONTRACT_INIT_CODE[..], &CONTRACT_RUNTIME_CODE].concat()));
        let word = |value: u64| B256::from(U256::from(value)).to_vec();
        match self.rng.random_range(0..10) {
            0..=2 => self.sign_transaction(
                CREATE2_DEPLOYER,
                0,
                [&salt[..], &CONTRACT_INIT_CODE, &CONTRACT_RUNTIME_CODE].concat(),
            ),
            3..=6 => {
                let slot = self.rng.random_range(0..20);
                let value = self.rng.random_range(0..3);
                self.sign_transaction(contract, 0, [word(0), word(slot), word(value)].concat())
            }
            7 => {
                let to = B256::left_padding_from(Address::with_last_byte(0x77).as_slice()).to_vec();
                let value = self.rng.random_range(0..2);
                self.sign_transaction(contract, value, [word(1), to].concat())
            }
            8 if self.recipient_count > 0 => {
                let to = recipient_address(self.rng.random_range(0..self.recipient_count));
                self.sign_transaction(to, 1, Vec::new())
            }
            8 => {
                let to = Address::with_last_byte(self.rng.random_range(0x80..0xff));
                self.sign_transaction(to, 1, Vec::new())
            }
            _ => {
                let to = Address::with_last_byte(self.rng.random_range(0x20..0x60));
                self.sign_transaction(to, 0, Vec::new())
            }
        }
    }

    /// Admits up to eleven random transactions, and returns their log entry.
    pub(crate) fn admit_random_transactions(&mut self) -> Bytes {
        let count = self.rng.random_range(0..12);
        let transactions = (0..count).map(|_| self.random_transaction()).collect();
        let entry = TxAdmissionBatch { transactions }.encode_entry();
        let position = self.next_position();
        self.append_to_raft_log(&entry);
        match self.chain.apply_log_entry(position, &entry).unwrap() {
            AppliedEntryResult::Admitted(verdicts) => {
                assert!(verdicts.iter().all(Result::is_ok), "{verdicts:?}")
            }
            _ => unreachable!("an Admit entry"),
        }
        entry
    }

    pub(crate) fn build(&self) -> BlockProposal {
        self.build_on(&[], 1)
    }

    /// Builds a block on top of the `unapplied` blocks, `seconds` after its parent.
    fn build_on(&self, unapplied: &[Arc<UnappliedBlock>], seconds: u64) -> BlockProposal {
        self.builder.build(&build_order_on(&self.chain, unapplied, seconds)).unwrap().0
    }

    pub(crate) fn apply_block(&mut self, entry: &[u8]) {
        let position = self.next_position();
        self.append_to_raft_log(entry);
        assert!(self.chain.apply_log_entry(position, entry).unwrap().is_accepted());
        let blockraft_primitives::LogEntry::Block(block) =
            blockraft_primitives::LogEntry::decode(entry).unwrap()
        else {
            unreachable!("a Block entry")
        };
        self.expected_state.apply(&block.diff);
        assert_eq!(
            root_from_scratch(&self.expected_state),
            block.header.state_root,
            "block {}",
            block.header.number
        );
    }
}

fn build_order_on(
    chain: &ReplicatedChain,
    unapplied: &[Arc<UnappliedBlock>],
    seconds: u64,
) -> BlockBuildRequest {
    let head = chain.store.head();
    let parent = unapplied.last().map_or(&head, |block| &block.header);
    let mut in_flight = InFlightNonces::new();
    for block in unapplied {
        in_flight.add_included(&block.transactions);
        in_flight.add_dropped(&block.dropped_transactions);
    }
    BlockBuildRequest {
        parent_hash: parent.hash(),
        timestamp: parent.timestamp + seconds,
        now_ms: 1000 * (parent.timestamp + seconds),
        proposer: BlockProposer { term: seconds, member_number: seconds },
        local_options: chain.local_options,
        last_dev_command_index: 0,
        unapplied_blocks: unapplied.to_vec(),
        in_flight_nonces: Arc::new(in_flight),
        execution_time_max: None,
        instant_mining_batch: None,
    }
}

fn root_from_scratch(state: &MemoryState) -> B256 {
    let accounts: BTreeMap<_, _> = state.accounts.iter().collect();
    state_root_unhashed(accounts.into_iter().map(|(address, account)| {
        let slots = state.storage.get(address).into_iter().flatten();
        let slots: Vec<_> = slots.map(|(slot, value)| (B256::from(*slot), *value)).collect();
        let trie_account = TrieAccount {
            nonce: account.nonce,
            balance: account.balance,
            storage_root: storage_root_unhashed(slots),
            code_hash: account.code_hash,
        };
        (*address, trie_account)
    }))
}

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
            0 => world.chain.trie.abandon_block(proposal.block.header.hash()).unwrap(),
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
            world.chain.store.persist().unwrap();
        }
    }
    let head = world.chain.store.head();
    let oracle = world.expected_state.clone();
    assert_eq!(head.number, blocks);
    world.chain.store.persist().unwrap();
    drop(world);
    // Opening checks the trie against the head's root.
    assert_eq!(open_test_chain(path).store.head(), head);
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
                let head = chain.store.head();
                let proof = chain.prove_account(head.number, address, &[], &|| false).unwrap();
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
        let root = world.chain.store.header(number).unwrap().unwrap().state_root;
        for address in [world.keys[0].address(), CREATE2_DEPLOYER, Address::repeat_byte(0x99)] {
            let slots = [U256::from(3)];
            let proof = world.chain.prove_account(number, address, &slots, &|| false).unwrap();
            // Built beside the head's trie, as for blocks far behind.
            let historical = world
                .chain
                .trie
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
    let root = |number: u64| chain.store.header(number).unwrap().unwrap().state_root;
    for number in [19, 18, 10, 1] {
        let next = &diffs[number as usize];
        assert_eq!(chain.simulated_state_root(number, next, &|| false).unwrap(), root(number + 1));
        let wiped = chain.simulated_state_root(number, &wipe, &|| false).unwrap();
        // Built beside the head's trie, as for blocks far behind.
        for (changes, expected) in [(&**next, root(number + 1)), (&wipe, wiped)] {
            let historical = chain.trie.with_historical_trie(number, &|| false, |trie| {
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
                world.chain.trie.abandon_block(proposals[at].block.header.hash()).unwrap();
                proposals.truncate(at);
            }
            1 => {
                let head = world.chain.store.head();
                let address = world.keys[0].address();
                let proof =
                    world.chain.prove_account(head.number, address, &[], &|| false).unwrap();
                verify_account_proof(&proof, address, head.state_root);
            }
            2 => {
                proposals = vec![world.build_on(&[], 2)];
                // As on a node that did not build it.
                world.chain.trie.abandon_block(proposals[0].block.header.hash()).unwrap();
            }
            3 => {
                world.chain.store.persist().unwrap();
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
    world.chain.store.persist().unwrap();
    let head = world.chain.store.head();
    drop(world);
    assert_eq!(open_test_chain(&path).store.head(), head);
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
                let head = chain.store.head();
                let proof = chain.prove_account(head.number, address, &[], &|| false).unwrap();
                verify_account_proof(&proof, address, head.state_root);
            });
            chain.apply_log_entry(position, &proposal.encoded_entry).unwrap();
            proved.join().unwrap();
            built.join().unwrap()
        });
    }
    assert_eq!(world.chain.store.head().number, BLOCK_COUNT);
}
