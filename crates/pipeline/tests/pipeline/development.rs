//! Applies random development commands on two members. Both must get the same results, and every
//! block must have the root of a from-scratch trie.

use super::{
    CONTRACT_INIT_CODE, CONTRACT_RUNTIME_CODE, CREATE2_DEPLOYER, ChainTestHarness,
    execution_audit::verdict, open_test_chain, root_from_scratch,
};
use alloy_primitives::{Address, B256, Bytes, Sealable, U256, keccak256};
use blockraft_api::HeadChange;
use blockraft_pipeline::chain::{ExecutionAuditMode, ReplicatedChain};
use blockraft_primitives::{
    AccountEdit, ClusterVersion, CommittedBlock, DevCommandLogEntry, DevelopmentChainState,
    DevelopmentCommand as Command, DevelopmentCommandOutcome, DevelopmentControlChange, LogEntry,
    SealedBlock, SettingsEntryContent, SettingsLogEntry, StateMachineUpdate, StateReader,
    TxAdmissionBatch, limits::DEVELOPMENT_UNWOUND_BLOCK_BYTES_MAX,
};
use blockraft_replica::{AppliedEntryResult, BlockAuditVerdict};
use blockraft_storage::{SegmentSealPolicy, Store, StoreOptions};
use rand::{RngExt, seq::IndexedRandom};
use std::{path::Path, sync::Arc};

const STEP_COUNT: usize = 400;

/// A leader, driven by the test harness, and a follower that applies the same entries.
struct TwoMemberTestCluster {
    world: ChainTestHarness,
    follower: Arc<ReplicatedChain>,
    snapshots: u64,
    blocks: usize,
    rejected_blocks: usize,
    reverts: usize,
}

impl TwoMemberTestCluster {
    fn new(path: &Path, hardforks: &[(&str, u64)], seed: u64) -> Self {
        println!("seed {seed}");
        let world = ChainTestHarness::new(&path.join("leader"), hardforks, seed);
        let follower = ChainTestHarness::new(&path.join("follower"), hardforks, seed).chain;
        Self { world, follower, snapshots: 0, blocks: 0, rejected_blocks: 0, reverts: 0 }
    }

    fn enable_development_mode(&mut self) {
        let mut options = self.follower.store().genesis().replicated_options();
        options.development = true;
        let entry = SettingsLogEntry { after: 0, content: SettingsEntryContent::Genesis(options) };
        let outcome = self.apply(&LogEntry::Settings(Box::new(entry)).encode());
        assert!(outcome.is_accepted());
    }

    /// Raises the cluster version, so that the leader's edits leave its memory when it persists.
    fn raise_cluster_version(&mut self) {
        let after = self.follower.store().settings().stored_form().index;
        let content = SettingsEntryContent::Version(ClusterVersion::LATEST);
        let entry = LogEntry::Settings(Box::new(SettingsLogEntry { after, content }));
        assert!(self.apply(&entry.encode()).is_accepted());
    }

    /// Applies an entry on both members.
    fn apply(&mut self, entry: &[u8]) -> AppliedEntryResult {
        let position = self.world.next_position();
        let outcome = self.world.chain.apply_log_entry(position, entry).unwrap();
        let follower_outcome = self.follower.apply_log_entry(position, entry).unwrap();
        assert_eq!(format!("{outcome:?}"), format!("{follower_outcome:?}"));
        outcome
    }

    fn apply_command(&mut self, command: Command) -> DevelopmentCommandOutcome {
        let now_ms = 1000 * self.world.chain.store().head().timestamp;
        let entry = LogEntry::Development(Box::new(DevCommandLogEntry { now_ms, command }));
        match self.apply(&entry.encode()) {
            AppliedEntryResult::Development(reply) => reply.outcome,
            other => unreachable!("{other:?}"),
        }
    }

    fn admit(&mut self) {
        let world = &mut self.world;
        {
            let head = world.chain.store().head();
            let pool = world.chain.read_pool();
            let view = world.chain.store().state_view(head.number).unwrap();
            for (key, nonce) in world.keys.iter().zip(&mut world.nonces) {
                let address = key.address();
                let used = || view.account(address).unwrap().unwrap_or_default().nonce;
                *nonce = pool.next_nonce(address).unwrap_or_else(used);
            }
        }
        let count = world.rng.random_range(0..8);
        let transactions = (0..count).map(|_| world.random_transaction()).collect();
        self.apply(&TxAdmissionBatch { transactions }.encode_entry());
    }

    /// Builds and applies a block. Occasionally a state edit is applied first, so that the block is
    /// rejected.
    fn mine(&mut self) {
        let proposal = self.world.build();
        let is_late = self.world.rng.random_range(0..6) == 0;
        if is_late {
            let command = self.random_edit();
            self.apply_command(command);
        }
        assert_eq!(self.apply(&proposal.encoded_entry).is_accepted(), !is_late);
        self.blocks += usize::from(!is_late);
        self.rejected_blocks += usize::from(is_late);
        if !is_late && self.world.rng.random_range(0..4) == 0 {
            self.assert_state_roots();
        }
    }

    /// Asserts that both members have the same head, and that their state on disk has its root.
    fn assert_state_roots(&self) {
        let head = self.world.chain.store().head();
        assert_eq!(self.follower.store().head(), head);
        for chain in [&self.world.chain, &self.follower] {
            let (_, state) = chain.store().dump_state().unwrap();
            assert_eq!(root_from_scratch(&state), head.state_root, "block {}", head.number);
        }
    }

    fn random_address(&mut self) -> Address {
        let keys: Vec<Address> = self.world.keys.iter().map(|key| key.address()).collect();
        let rng = &mut self.world.rng;
        let salt = B256::with_last_byte(rng.random_range(0..6));
        match rng.random_range(0..3) {
            0 => *keys.choose(rng).unwrap(),
            1 => CREATE2_DEPLOYER.create2(
                salt,
                keccak256([&CONTRACT_INIT_CODE[..], &CONTRACT_RUNTIME_CODE].concat()),
            ),
            _ => Address::with_last_byte(rng.random_range(0x80..0x90)),
        }
    }

    fn random_edit(&mut self) -> Command {
        let address = self.random_address();
        let rng = &mut self.world.rng;
        let mut edit = AccountEdit { address, ..AccountEdit::default() };
        match rng.random_range(0..5) {
            0 => edit.balance = Some(U256::from(rng.random_range(0..2)) << 70),
            1 => edit.earned = U256::from(1_000),
            2 => edit.nonce = Some(rng.random_range(0..50)),
            3 => {
                edit.code = Some(Bytes::from(
                    [&[], &CONTRACT_RUNTIME_CODE[..]][rng.random_range(0..2)].to_vec(),
                ))
            }
            _ => {
                let slot = |_| {
                    let [slot, value] = [20, 3].map(|max| U256::from(rng.random_range(0..max)));
                    (slot, value)
                };
                edit.storage = (0..3).map(slot).collect();
            }
        }
        Command::Edit(vec![edit])
    }

    fn random_control(&mut self) -> DevelopmentControlChange {
        let rng = &mut self.world.rng;
        match rng.random_range(0..5) {
            0 => DevelopmentControlChange::IncreaseTime(rng.random_range(0..100)),
            1 => DevelopmentControlChange::NextBaseFee(rng.random_range(0..3_000_000_000)),
            2 => DevelopmentControlChange::GasLimit(rng.random_range(1_000_000..90_000_000)),
            3 => DevelopmentControlChange::NextPrevRandao(B256::with_last_byte(
                rng.random_range(0..9),
            )),
            _ => DevelopmentControlChange::FeeRecipient(Address::with_last_byte(
                rng.random_range(0x80..0x90),
            )),
        }
    }

    fn random_unwind(&mut self) {
        let rng = &mut self.world.rng;
        let command = match rng.random_range(0..12) {
            0 => Command::Reset,
            1..4 => Command::Rollback { depth: rng.random_range(0..4) },
            _ => Command::Revert(rng.random_range(0..self.snapshots + 1)),
        };
        let is_reset = command == Command::Reset;
        self.reverts += usize::from(self.apply_command(command) == DevelopmentCommandOutcome::Done);
        self.snapshots = if is_reset { 0 } else { self.snapshots };
    }

    fn step(&mut self) {
        match self.world.rng.random_range(0..20) {
            0..5 => self.admit(),
            5..11 => self.mine(),
            11..14 => {
                let command = self.random_edit();
                assert_eq!(self.apply_command(command), DevelopmentCommandOutcome::Done);
            }
            14 => {
                let command = Command::Set(self.random_control());
                assert_eq!(self.apply_command(command), DevelopmentCommandOutcome::Done);
            }
            15 | 16 => {
                let outcome = self.apply_command(Command::Snapshot);
                assert_eq!(outcome, DevelopmentCommandOutcome::Snapshot(self.snapshots));
                self.snapshots += 1;
            }
            17 => drop(self.apply_command(Command::DropTransactions(None))),
            18 => drop(self.world.chain.store().persist().unwrap()),
            _ => self.random_unwind(),
        }
    }
}

#[test]
fn members_have_the_same_state_after_any_sequence_of_dev_rpc_calls() {
    let osaka = [("shanghai", 0), ("cancun", 0), ("prague", 0), ("osaka", 0)];
    for (seed, hardforks, stores_parts) in
        [(31, &osaka[..1], false), (32, &osaka[..], false), (32, &osaka[..], true)]
    {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = TwoMemberTestCluster::new(dir.path(), hardforks, seed);
        cluster.enable_development_mode();
        if stores_parts {
            cluster.raise_cluster_version();
        }
        let mut audits = cluster.follower.audit.start(ExecutionAuditMode::All).unwrap();
        let mut audited_count = 0;
        for _ in 0..STEP_COUNT {
            cluster.step();
            while let Ok(job) = audits.try_recv() {
                assert_eq!(verdict(&job), BlockAuditVerdict::Equal, "{:?}", job.committed);
                audited_count += 1;
            }
        }
        assert!(audited_count > 20, "{audited_count}");
        drop(audits);
        let TwoMemberTestCluster { blocks, rejected_blocks, reverts, .. } = cluster;
        assert!(blocks > 60 && rejected_blocks > 5 && reverts > 5, "{blocks} {reverts}");
        cluster.mine();
        cluster.world.chain.store().persist().unwrap();
        let head = cluster.world.chain.store().head();
        let development = cluster.world.chain.store().development_state();
        assert_eq!(cluster.follower.store().development_state(), development);
        // A state reads its old edits from its store, which is about to close.
        let development = DevelopmentChainState::from_bytes(&development.to_bytes().unwrap());
        drop(cluster);
        let reopened = open_test_chain(&dir.path().join("leader")).store().clone();
        assert_eq!(reopened.head(), head);
        assert_eq!(*reopened.development_state(), development.unwrap());
    }
}

#[test]
fn production_chains_reject_dev_commands() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = TwoMemberTestCluster::new(dir.path(), &[("shanghai", 0)], 33);
    let address = cluster.world.keys[0].address();
    let account = |cluster: &TwoMemberTestCluster| {
        cluster.follower.store().state_view(0).unwrap().account(address).unwrap()
    };
    let before = account(&cluster);
    for command in [cluster.random_edit(), Command::Snapshot, Command::Reset] {
        let outcome = cluster.apply_command(command);
        assert!(matches!(outcome, DevelopmentCommandOutcome::Refused(_)), "{outcome:?}");
    }
    assert_eq!(account(&cluster), before);
}

#[test]
fn revert_beyond_the_leaders_history_is_rejected_regardless_of_follower_pruning() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = TwoMemberTestCluster::new(dir.path(), &[("shanghai", 0)], 34);
    let path = dir.path().join("pruning");
    drop(ChainTestHarness::new(&path, &[("shanghai", 0)], 34));
    let options =
        StoreOptions { state_history_blocks: 2, retained_blocks: 2, ..StoreOptions::default() };
    let store = Store::open_with_options(&path, options).unwrap();
    cluster.follower =
        blockraft_pipeline::chain::open_chain(store.clone(), Default::default(), usize::MAX)
            .unwrap();
    cluster.enable_development_mode();
    while store.head_number() < 290 {
        let entry = cluster.world.build().encoded_entry;
        cluster.apply(&entry);
        if store.head_number() == 3 {
            assert_eq!(
                cluster.apply_command(Command::Snapshot),
                DevelopmentCommandOutcome::Snapshot(0)
            );
        }
        if store.head_number().is_multiple_of(10) {
            store.persist().unwrap();
            while store.maintain_blocks(SegmentSealPolicy::AllBlocks).unwrap() {}
        }
    }
    assert!(store.header(3).is_err(), "the follower has pruned the block");
    for (command, to) in
        [(Command::Revert(0), 3), (Command::Rollback { depth: 286 }, 4), (Command::Reset, 0)]
    {
        let command = Command::WithHistory { blocks: 20, oldest: 9, command: Box::new(command) };
        let reason = format!(
            "block {to} is too far back: the retained history begins at block 270. For a new \
             chain, start with a new --datadir; with --block-time 0, no empty blocks push older \
             ones out of the history"
        );
        assert_eq!(cluster.apply_command(command), DevelopmentCommandOutcome::Refused(reason));
    }
}

#[test]
fn reset_reads_only_the_last_of_many_large_blocks() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = TwoMemberTestCluster::new(dir.path(), &[("shanghai", 0)], 35);
    cluster.enable_development_mode();
    let input = vec![7; DEVELOPMENT_UNWOUND_BLOCK_BYTES_MAX / 32];
    let transaction = cluster.world.sign_transaction(Address::ZERO, 0, input);
    for store in [cluster.world.chain.store(), cluster.follower.store()] {
        for number in 1..=40 {
            let (mut header, parent_hash) = store.head().into_parts();
            (header.number, header.parent_hash) = (number, parent_hash);
            let block = SealedBlock {
                header: header.seal_slow(),
                transactions: vec![transaction.clone()],
                receipts: vec![Default::default()],
                ommers: Vec::new(),
                withdrawals: None,
            };
            let block =
                CommittedBlock { block: Arc::new(block), diff: Arc::default(), access_list: None };
            let step = StateMachineUpdate::applied_position_only(store.applied_position());
            store.apply(StateMachineUpdate { block: Some(block), ..step });
        }
    }

    let history = cluster.follower.head_history.clone();
    let mut updates = history.updates.subscribe();
    assert_eq!(cluster.apply_command(Command::Reset), DevelopmentCommandOutcome::Done);
    let update = updates.try_recv().unwrap();
    let HeadChange::BlocksUnwound(blocks) = update.change else { panic!("no unwind") };
    let numbers: Vec<u64> = blocks.iter().map(|block| block.number()).collect();
    assert_eq!(numbers, Vec::from_iter(10..=40));
    assert!(history.is_partial_unwind(update.cursor));
    assert_eq!(cluster.follower.store().head_number(), 0);
}
