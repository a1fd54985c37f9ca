//! One scenario for each [`LogEntryApplyStep`] of the `replica` crate, on the simulated storage.

mod chain_time;
mod load_leases;

use super::*;
use crate::{
    rng::SeededRng,
    workload::{next_transaction, single_account_genesis},
};
use alloy_primitives::{Address, B256};
use blockraft_primitives::{
    AccountEdit, ClusterVersion, DevelopmentCommand, LoadedAccountsLocation, LoadedBlock,
    LoadedBlockRange, NewHeadLogEntry, PayloadBuildAttributes, PayloadBuildRequest,
    PoolAdmissionId, SettingsEntryContent, SettingsLogEntry, StateReader, SubmittedPayload,
    Transaction, TxAdmissionBatch,
};
use blockraft_replica::BlockProposer;

const TEST_PROPOSER: BlockProposer = BlockProposer { term: 1, member_number: 1 };

/// Returns a development chain with one instant block, and that block's transaction.
fn chain_with_one_block() -> (SimulatedChain, Transaction) {
    let genesis = single_account_genesis(true);
    let disk = SimulatedDisk::new(&genesis);
    let content = SettingsEntryContent::Genesis(genesis.replicated_options());
    let mut chain = SimulatedChain::open(
        SimulatedChainConfig { genesis, pool_capacity: 32, mutant: None },
        disk,
    )
    .unwrap();
    apply_with_crashes(&mut chain, |_| {
        LogEntry::Settings(Box::new(SettingsLogEntry { after: 0, content }))
    });
    let tx = next_test_transaction(&chain);
    apply_with_crashes(&mut chain, |chain| {
        chain.block_entry(TEST_PROPOSER, Some(vec![tx.clone()]), None).unwrap()
    });
    (chain, tx)
}

fn next_test_transaction(chain: &SimulatedChain) -> Transaction {
    next_transaction(chain, &mut SeededRng::new(1)).unwrap()
}

fn next_position(chain: &SimulatedChain) -> RaftLogPosition {
    RaftLogPosition { term: 1, leader: 1, index: chain.applied_index() + 1 }
}

/// Applies an entry as a follower, and returns its number of stored steps. Checks that a member
/// which crashes before persisting any one of them reaches the same state after its restart.
fn apply_with_crashes(
    chain: &mut SimulatedChain,
    entry: impl FnOnce(&mut SimulatedChain) -> LogEntry,
) -> usize {
    let position = next_position(chain);
    let bytes = entry(chain).encode();
    chain.locally_built_block = None;
    chain.apply_entry(position, &bytes).unwrap();
    let count = chain.pending_write_count();
    for stored in 0..count {
        let mut restarted = SimulatedChain::open(chain.config.clone(), chain.disk.clone()).unwrap();
        restarted.apply_entry(position, &bytes).unwrap();
        let state = |chain: &SimulatedChain| {
            (chain.ledger.head_at_log_index(), chain.pool().executable_and_queued_counts())
        };
        assert_eq!(state(&restarted), state(chain), "after {stored} steps");
        assert_eq!(restarted.development_state(), chain.development_state());
        chain.persist(1);
    }
    count
}

/// Returns the first `N` steps of an entry, without applying them.
fn first_steps<const N: usize>(chain: &SimulatedChain, entry: LogEntry) -> [LogEntryApplyStep; N] {
    let mut transition = PendingLogEntrySteps::new(chain, next_position(chain), entry).unwrap();
    std::array::from_fn(|_| transition.next_step(chain).unwrap())
}

/// Returns the height, the number of pending transactions and the next admission id.
fn chain_counters(chain: &SimulatedChain) -> (u64, usize, PoolAdmissionId) {
    (
        chain.head().number,
        chain.pool().executable_and_queued_counts().0,
        chain.applied_position().next_admission,
    )
}

#[test]
fn applying_raft_entries_adds_a_transaction_to_the_pool_and_then_mines_it() {
    let (mut chain, _) = chain_with_one_block();
    assert_eq!(
        chain_counters(&chain),
        (1, 0, PoolAdmissionId(0)),
        "an instant block takes no admission id"
    );
    apply_with_crashes(&mut chain, |chain| {
        LogEntry::Admit(TxAdmissionBatch { transactions: vec![next_test_transaction(chain)] })
    });
    assert_eq!(chain_counters(&chain), (1, 1, PoolAdmissionId(1)));
    apply_with_crashes(&mut chain, |chain| chain.block_entry(TEST_PROPOSER, None, None).unwrap());
    assert_eq!(chain_counters(&chain), (2, 0, PoolAdmissionId(1)));
}

#[test]
fn automined_block_with_a_wrong_state_root_is_dropped_and_its_transactions_are_pooled() {
    let (mut chain, _) = chain_with_one_block();
    let batch = Some(vec![next_test_transaction(&chain)]);
    apply_with_crashes(&mut chain, |chain| {
        chain.block_entry(TEST_PROPOSER, batch, Some(BlockCorruption::StateRoot)).unwrap()
    });
    assert_eq!(chain_counters(&chain), (1, 1, PoolAdmissionId(1)));
}

#[test]
fn load_that_ends_after_any_entry_marks_only_its_own_blocks() {
    use LoadedAccountsLocation::{Missing, State};
    let address = Address::repeat_byte(7);
    let marked = |last, accounts| vec![LoadedBlockRange { first: 2, last, accounts }];
    let rows = [
        (1, Vec::new(), None),
        (2, marked(3, Missing), None),
        (3, marked(3, Missing), None),
        (4, marked(4, State), Some(5)),
        (5, marked(4, State), Some(5)),
    ];
    for (entry_count, ranges, nonce) in rows {
        let (mut chain, _) = chain_with_one_block();
        apply_with_crashes(&mut chain, |chain| {
            let after = chain.settings().stored_form().index;
            let content = SettingsEntryContent::Version(ClusterVersion::V8);
            LogEntry::Settings(Box::new(SettingsLogEntry { after, content }))
        });

        let saved = chain.saved_blocks(3).into_iter();
        let mut blocks: Vec<_> = saved
            .map(|block| LoadedBlock { block, mark: Some(Missing), staged: Vec::new() })
            .collect();
        let id = B256::ZERO;
        let last = LoadedBlock { mark: Some(State), staged: vec![id], ..blocks.remove(2) };
        let edits = vec![AccountEdit { address, nonce: Some(5), ..AccountEdit::default() }];
        let commands = [
            DevelopmentCommand::BeginLoad,
            DevelopmentCommand::LoadBlocks(blocks),
            DevelopmentCommand::StageAccounts { id, edits },
            DevelopmentCommand::LoadBlocks(vec![last]),
            DevelopmentCommand::EndLoad,
        ];
        for command in &commands[..entry_count] {
            apply_with_crashes(&mut chain, |chain| {
                chain.development_command_entry(command.clone())
            });
        }

        // After a block of the chain's own, the last saved block no longer fits.
        apply_with_crashes(&mut chain, |chain| {
            chain.block_entry(TEST_PROPOSER, None, None).unwrap()
        });
        apply_with_crashes(&mut chain, |chain| {
            chain.development_command_entry(commands[3].clone())
        });
        let development = chain.development_state();
        assert_eq!(development.loaded_blocks.as_slice(), ranges, "{entry_count}");
        assert_eq!(development.staged_accounts(&id), None);
        let account = chain.state_at(chain.head().number, None).unwrap().account(address).unwrap();
        assert_eq!(account.map(|account| account.nonce), nonce, "{entry_count}");
    }
}

#[test]
fn saved_dev_state_is_restored_block_by_block() {
    let (mut chain, _) = chain_with_one_block();
    assert_eq!(apply_with_crashes(&mut chain, |chain| chain.saved_state_entry(3)), 4);
    assert_eq!(chain_counters(&chain), (4, 0, PoolAdmissionId(0)));
}

#[test]
fn dev_rollback_unwinds_a_block_without_returning_its_transactions_to_the_pool() {
    let (mut chain, _) = chain_with_one_block();
    apply_with_crashes(&mut chain, |chain| {
        chain.development_command_entry(DevelopmentCommand::Rollback { depth: 1 })
    });
    assert_eq!(chain_counters(&chain), (0, 0, PoolAdmissionId(0)));
}

#[test]
fn a_reorganisation_sets_finality_and_returns_the_transactions_to_the_pool() {
    let (mut chain, tx) = chain_with_one_block();
    let finality =
        FinalityHashes { safe: chain.genesis().hash(), finalized: chain.genesis().hash() };
    let entry = NewHeadLogEntry { finality, ..chain.reorg_entry().unwrap() };
    let head = entry.payloads[0].header.hash_slow();
    assert_eq!(apply_with_crashes(&mut chain, |_| LogEntry::NewHead(Box::new(entry))), 2);
    assert_eq!((chain.head().hash(), chain.finality), (head, finality));
    assert!(chain.pool().get_by_hash(tx.tx_hash()).is_some());
}

#[test]
fn payload_build_request_is_kept_even_if_its_new_head_is_rejected() {
    let (mut chain, _) = chain_with_one_block();
    let attributes = PayloadBuildAttributes {
        timestamp: 9,
        prev_randao: B256::ZERO,
        fee_recipient: Default::default(),
        withdrawals: None,
        parent_beacon_block_root: None,
        slot_number: None,
        target_gas_limit: None,
    };
    let build = PayloadBuildRequest { parent: B256::ZERO, attributes };
    let entry = NewHeadLogEntry {
        expected_head: B256::ZERO,
        build_request: Some(build.clone()),
        ..chain.reorg_entry().unwrap()
    };
    let [first, last] = first_steps(&chain, LogEntry::NewHead(Box::new(entry)));
    assert!(matches!(first, LogEntryApplyStep::StoreBuildRequest(stored) if *stored == build));
    assert!(chain.apply_step(last).unwrap().entry_result.unwrap().rejection().is_some());
}

#[test]
fn engine_payload_is_persisted_before_its_raft_entry_is_marked_applied() {
    let (chain, _) = chain_with_one_block();
    let hash = B256::repeat_byte(1);
    let parent_hash = chain.head().hash();
    let payload = SubmittedPayload {
        hash,
        parent_hash,
        number: 2,
        block_rlp: Default::default(),
        access_list: None,
    };
    let entry_steps = first_steps(&chain, LogEntry::SubmittedPayload(Box::new(payload)));
    assert!(
        matches!(entry_steps, [LogEntryApplyStep::StorePayload(stored), LogEntryApplyStep::Update(_)] if stored.hash == hash)
    );
}

#[test]
fn fetched_fork_state_is_persisted_before_its_raft_entry_is_marked_applied() {
    let entry_steps = first_steps(&chain_with_one_block().0, LogEntry::BaseValues(Vec::new()));
    assert!(matches!(
        entry_steps,
        [LogEntryApplyStep::StoreBaseValues(_), LogEntryApplyStep::Update(_)]
    ));
}

#[test]
fn chain_reset_replaces_genesis_and_settings_unless_malformed() {
    let (mut chain, _) = chain_with_one_block();
    let json = include_str!("../../../../genesis/dev.json");
    let restart = |json: &str| {
        first_steps(
            &chain,
            chain.development_command_entry(DevelopmentCommand::Restart(json.into())),
        )
    };
    assert!(matches!(restart("{"), [LogEntryApplyStep::Update(_)]));
    let [LogEntryApplyStep::ReplaceChain(restart)] = restart(json) else {
        panic!("the genesis is valid")
    };
    assert_eq!(restart.genesis.hash(), ClusterGenesis::from_json(json).unwrap().hash());
    let settings =
        chain.apply_step(restart.initial_update.into()).unwrap().storage_changes.settings.unwrap();
    assert_eq!(settings.index, chain.applied_index() + 1);
}
