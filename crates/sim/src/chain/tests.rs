//! One scenario for each [`Step`] of the `replica` crate, on the simulated storage.

use super::*;
use crate::{
    rng::Rng,
    workload::{next_transaction, small_genesis},
};
use blockraft_primitives::{
    AdmissionId, AdmitBatch, DevelopmentCommand, NamedPayload, NewHeadEntry, PayloadBuild,
    PayloadRequest, SettingsContent, SettingsEntry, Transaction,
};
use blockraft_replica::Origin;

const ORIGIN: Origin = Origin { term: 1, proposer: 1 };

/// Returns a development chain with one instant block, and that block's transaction.
fn chain() -> (Chain, Transaction) {
    let genesis = small_genesis(true);
    let disk = Disk::new(&genesis);
    let content = SettingsContent::Genesis(genesis.agreed_options());
    let mut chain =
        Chain::open(ChainConfig { genesis, pool_capacity: 32, mutant: None }, disk).unwrap();
    apply(&mut chain, |_| LogEntry::Settings(Box::new(SettingsEntry { after: 0, content })));
    let tx = transaction(&chain);
    apply(&mut chain, |chain| chain.block_entry(ORIGIN, Some(vec![tx.clone()]), None).unwrap());
    (chain, tx)
}

fn transaction(chain: &Chain) -> Transaction {
    next_transaction(chain, &mut Rng::new(1)).unwrap()
}

fn next_position(chain: &Chain) -> LogPosition {
    LogPosition { term: 1, leader: 1, index: chain.index() + 1 }
}

/// Applies an entry as a follower, and returns its number of stored steps. Checks that a member
/// which crashes before persisting any one of them reaches the same state after its restart.
fn apply(chain: &mut Chain, entry: impl FnOnce(&mut Chain) -> LogEntry) -> usize {
    let position = next_position(chain);
    let bytes = entry(chain).encode();
    chain.own_block = None;
    chain.apply(position, &bytes).unwrap();
    let count = chain.backlog_len();
    for stored in 0..count {
        let mut restarted = Chain::open(chain.config.clone(), chain.disk.clone()).unwrap();
        restarted.apply(position, &bytes).unwrap();
        let state = |chain: &Chain| (chain.ledger.point(), chain.pool().status());
        assert_eq!(state(&restarted), state(chain), "after {stored} steps");
        chain.persist(1);
    }
    count
}

/// Returns the first `N` steps of an entry, without applying them.
fn steps<const N: usize>(chain: &Chain, entry: LogEntry) -> [Step; N] {
    let mut transition = Transition::new(chain, next_position(chain), entry).unwrap();
    std::array::from_fn(|_| transition.next_step(chain).unwrap())
}

/// Returns the height, the number of pending transactions and the next admission id.
fn summary(chain: &Chain) -> (u64, usize, AdmissionId) {
    (chain.head().number, chain.pool().status().0, chain.applied().next_admission)
}

#[test]
fn applying_raft_entries_adds_a_transaction_to_the_pool_and_then_mines_it() {
    let (mut chain, _) = chain();
    assert_eq!(summary(&chain), (1, 0, AdmissionId(0)), "an instant block takes no admission id");
    apply(&mut chain, |chain| {
        LogEntry::Admit(AdmitBatch { transactions: vec![transaction(chain)] })
    });
    assert_eq!(summary(&chain), (1, 1, AdmissionId(1)));
    apply(&mut chain, |chain| chain.block_entry(ORIGIN, None, None).unwrap());
    assert_eq!(summary(&chain), (2, 0, AdmissionId(1)));
}

#[test]
fn automined_block_with_a_wrong_state_root_is_dropped_and_its_transactions_are_pooled() {
    let (mut chain, _) = chain();
    let batch = Some(vec![transaction(&chain)]);
    apply(&mut chain, |chain| {
        chain.block_entry(ORIGIN, batch, Some(Corruption::StateRoot)).unwrap()
    });
    assert_eq!(summary(&chain), (1, 1, AdmissionId(1)));
}

#[test]
fn saved_dev_state_is_restored_block_by_block() {
    let (mut chain, _) = chain();
    assert_eq!(apply(&mut chain, |chain| chain.load_entry(3)), 4);
    assert_eq!(summary(&chain), (4, 0, AdmissionId(0)));
}

#[test]
fn dev_rollback_unwinds_a_block_without_returning_its_transactions_to_the_pool() {
    let (mut chain, _) = chain();
    apply(&mut chain, |chain| chain.command_entry(DevelopmentCommand::Rollback { depth: 1 }));
    assert_eq!(summary(&chain), (0, 0, AdmissionId(0)));
}

#[test]
fn a_reorganisation_sets_finality_and_returns_the_transactions_to_the_pool() {
    let (mut chain, tx) = chain();
    let finality = Finality { safe: chain.genesis().hash(), finalized: chain.genesis().hash() };
    let entry = NewHeadEntry { finality, ..chain.reorganisation().unwrap() };
    let head = entry.payloads[0].header.hash_slow();
    assert_eq!(apply(&mut chain, |_| LogEntry::NewHead(Box::new(entry))), 2);
    assert_eq!((chain.head().hash(), chain.finality), (head, finality));
    assert!(chain.pool().by_hash(tx.tx_hash()).is_some());
}

#[test]
fn payload_build_request_is_kept_even_if_its_new_head_is_rejected() {
    let (mut chain, _) = chain();
    let request = PayloadRequest {
        timestamp: 9,
        prev_randao: B256::ZERO,
        fee_recipient: Default::default(),
        withdrawals: None,
        parent_beacon_block_root: None,
        slot_number: None,
        target_gas_limit: None,
    };
    let build = PayloadBuild { parent: B256::ZERO, request };
    let entry = NewHeadEntry {
        from: B256::ZERO,
        build: Some(build.clone()),
        ..chain.reorganisation().unwrap()
    };
    let [first, last] = steps(&chain, LogEntry::NewHead(Box::new(entry)));
    assert!(matches!(first, Step::Build(stored) if *stored == build));
    assert!(chain.run(last).unwrap().result.unwrap().rejection().is_some());
}

#[test]
fn engine_payload_is_persisted_before_its_raft_entry_is_marked_applied() {
    let (chain, _) = chain();
    let hash = B256::repeat_byte(1);
    let parent = chain.head().hash();
    let payload =
        NamedPayload { hash, parent, number: 2, block: Default::default(), access_list: None };
    let entry_steps = steps(&chain, LogEntry::NamedPayload(Box::new(payload)));
    assert!(matches!(entry_steps, [Step::Payload(stored), Step::Update(_)] if stored.hash == hash));
}

#[test]
fn fetched_fork_state_is_persisted_before_its_raft_entry_is_marked_applied() {
    let entry_steps = steps(&chain().0, LogEntry::BaseValues(Vec::new()));
    assert!(matches!(entry_steps, [Step::BaseValues(_), Step::Update(_)]));
}

#[test]
fn chain_reset_replaces_genesis_and_settings_unless_malformed() {
    let (mut chain, _) = chain();
    let json = include_str!("../../../../genesis/dev.json");
    let restart =
        |json: &str| steps(&chain, chain.command_entry(DevelopmentCommand::Restart(json.into())));
    assert!(matches!(restart("{"), [Step::Update(_)]));
    let [Step::Restart(restart)] = restart(json) else { panic!("the genesis is valid") };
    assert_eq!(restart.genesis.hash(), ClusterGenesis::from_json(json).unwrap().hash());
    let settings = chain.run(restart.update.into()).unwrap().step.settings.unwrap();
    assert_eq!(settings.index, chain.index() + 1);
}
