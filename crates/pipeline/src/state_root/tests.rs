//! Compares the head's trie on a real store with a complete in-memory trie, across evictions,
//! flushes, unwinds, crashes and damage. Costs are counted in records read.

use super::{HeadStateTrie, TrieBlockUpdate, database_node_source::StoredTrieSource};
use alloy_consensus::{Header, Sealable};
use alloy_primitives::{Address, B256, U256, keccak256};
use blockraft_genesis::ClusterGenesis;
use blockraft_primitives::{
    Account, AccountChange, AccountDiff, CommittedBlock, SealedBlock, SlotChange, StateDiff,
    fixture_network_config,
};
use blockraft_storage::{NodeIdentity, StateMachineUpdate, Store, StoreOptions};
use blockraft_trie::{BuiltSubtrie, StateTrie, TrieMemoryBudget};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use std::{collections::BTreeMap, fs, ops::Range, os::unix::fs::FileExt, sync::Arc};
use tempfile::TempDir;

/// A store and its head trie, for blocks that consist only of state diffs.
struct HeadTrieFixture {
    /// `None` only while the directory is closed.
    head: Option<HeadStateTrie>,
    /// A complete in-memory trie of the state after each block.
    reference_tries: Vec<StateTrie>,
    options: StoreOptions,
    memory_bytes_max: usize,
    dir: TempDir,
}

impl HeadTrieFixture {
    fn new(memory_bytes_max: usize, state_history_blocks: u64) -> Self {
        let mut config = serde_json::to_value(fixture_network_config("Paris", 7).unwrap()).unwrap();
        config["blockraft"] = serde_json::json!({ "shards": 2 });
        let file = serde_json::json!({ "config": config, "gasLimit": "0x3938700", "difficulty": "0x0", "alloc": {} });
        let genesis = ClusterGenesis::new(serde_json::from_value(file).unwrap()).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let identity = NodeIdentity { cluster_id: B256::ZERO, node_id: 1 };
        blockraft_storage::init_datadir(dir.path(), &genesis, &identity).unwrap();
        let options = StoreOptions { state_history_blocks, ..StoreOptions::default() };
        let reference_tries = vec![StateTrie::new()];
        let mut fixture = Self { head: None, reference_tries, options, memory_bytes_max, dir };
        fixture.crash_and_reopen();
        fixture
    }

    fn head(&self) -> &HeadStateTrie {
        self.head.as_ref().unwrap()
    }

    fn store(&self) -> &Store {
        &self.head().store
    }

    /// Simulates a crash by reopening the directory, which loses unwritten data. Returns the number
    /// of records read at startup.
    fn crash_and_reopen(&mut self) -> u64 {
        self.head = None;
        let store = Store::open_with_options(self.dir.path(), self.options).unwrap();
        self.reference_tries.truncate(store.head_number() as usize + 1);
        let workers = Arc::new(crate::threads::block_threads::BlockThreadPool::start(2).unwrap());
        self.head = Some(
            HeadStateTrie::open(store, workers, Arc::default(), self.memory_bytes_max).unwrap(),
        );
        self.store().trie_store().read_count()
    }

    /// Stops cleanly and starts again. Returns the number of records read at startup.
    fn restart(&mut self) -> u64 {
        self.store().persist().unwrap();
        self.head().flush().unwrap();
        self.crash_and_reopen()
    }

    /// Returns the number of records that `action` reads.
    fn count_record_reads(&mut self, action: impl FnOnce(&mut Self)) -> u64 {
        let before = self.store().trie_store().read_count();
        action(self);
        self.store().trie_store().read_count() - before
    }

    fn apply(&mut self, diff: StateDiff) {
        let mut reference = self.reference_tries.last().unwrap().clone();
        reference.update(&diff);
        let parent = self.store().head();
        let number = parent.number + 1;
        let parent_hash = parent.hash();
        let header =
            Header { number, parent_hash, state_root: reference.root(), ..parent.unseal() };
        let header = header.seal_slow();
        self.reference_tries.push(reference);
        let update = TrieBlockUpdate { hash: header.hash(), header: &header, diff: &diff };
        let slot = self.head().apply_block(update).unwrap();
        let block = Arc::new(SealedBlock {
            header,
            transactions: Default::default(),
            receipts: Default::default(),
            ommers: Default::default(),
            withdrawals: None,
        });
        let block = Some(CommittedBlock { block, diff: Arc::new(diff), access_list: None });
        self.store().apply(StateMachineUpdate {
            block,
            ..StateMachineUpdate::applied_position_only(self.store().applied_position())
        });
        drop(slot);
        self.head().maintain_after_block().unwrap();
    }

    fn unwind(&mut self, to: u64) {
        self.reference_tries.truncate(to as usize + 1);
        let target = self.store().header(to).unwrap().unwrap();
        let mut slot = self.head().lock();
        assert!(self.head().unwind(&mut slot, &target).unwrap(), "the trie is not reopened");
        self.store()
            .unwind(to, StateMachineUpdate::applied_position_only(self.store().applied_position()))
            .unwrap();
    }

    /// Checks a proof from the head's trie, where that is used, and one from a historical trie.
    fn check_proof(&mut self, number: u64, account: u64, slot: u64) {
        let address = address(account);
        let slots = [U256::from(slot)];
        let expected = self.reference_tries[number as usize].prove(address, &slots).unwrap();
        assert_eq!(
            self.head().prove_account(number, None, address, &slots, &|| false).unwrap(),
            expected
        );
        let historical =
            self.head().with_historical_trie(number, &|| false, |trie| trie.prove(address, &slots));
        assert_eq!(historical.unwrap(), expected);
    }

    /// Flips a bit of every copy of some bytes in the shards' files.
    fn corrupt_on_disk(&self, bytes: &[u8]) {
        for shard in ["state-00", "state-01"] {
            let path = self.dir.path().join(shard).join("mdbx.dat");
            let content = fs::read(&path).unwrap();
            let file = fs::File::options().write(true).open(&path).unwrap();
            let is_there =
                |at: &usize| content[*at] == bytes[0] && content[*at..].starts_with(bytes);
            for at in (0..content.len()).filter(is_there) {
                file.write_all_at(&[bytes[0] ^ 1], at as u64).unwrap();
            }
        }
    }
}

fn address(number: u64) -> Address {
    Address::left_padding_from(&number.to_be_bytes())
}

fn account_diff(
    number: u64,
    value: u64,
    slots: impl IntoIterator<Item = (u64, u64)>,
) -> AccountDiff {
    let account = Account { balance: U256::from(value), nonce: 1, ..Account::default() };
    let slot = |(slot, value)| SlotChange { slot: U256::from(slot), value: U256::from(value) };
    let storage = slots.into_iter().map(slot).collect();
    AccountDiff {
        address: address(number),
        change: AccountChange::Set(account),
        storage_wiped: false,
        storage,
    }
}

/// Sets slots of account 0, and other accounts.
fn diff(slots: Range<u64>, accounts: Range<u64>, value: u64) -> StateDiff {
    let contract = account_diff(0, value, slots.map(|slot| (slot, value)));
    let accounts =
        [contract].into_iter().chain(accounts.map(|number| account_diff(number, value, [])));
    StateDiff { accounts: accounts.collect(), codes: Vec::new() }
}

/// Changes some of 400 accounts; the first eight have up to 600 slots.
fn random_diff(rng: &mut SmallRng) -> StateDiff {
    let mut accounts = BTreeMap::new();
    for _ in 0..rng.random_range(0..20) {
        let number =
            if rng.random_bool(0.2) { rng.random_range(0..8) } else { rng.random_range(8..400) };
        let count = if number < 8 { rng.random_range(0..150) } else { rng.random_range(0..3) };
        let slots: BTreeMap<u64, u64> = (0..count)
            .map(|_| (rng.random_range(0..75 * (number % 8 + 1)), rng.random_range(0..3)))
            .collect();
        let mut account = account_diff(number, rng.random_range(0..9), slots);
        account.storage_wiped = rng.random_bool(0.06);
        if account.storage_wiped && rng.random_bool(0.5) {
            account.change = AccountChange::Deleted;
            account.storage = Vec::new();
        }
        accounts.insert(number, account);
    }
    StateDiff { accounts: accounts.into_values().collect(), codes: Vec::new() }
}

#[test]
fn state_roots_match_a_full_trie_across_flushes_unwinds_and_crashes() {
    for (seed, memory_bytes_max, history_blocks) in
        [(1, 1, 100), (2, 600_000, 6), (3, usize::MAX, 3)]
    {
        println!("seed {seed}");
        let rng = &mut SmallRng::seed_from_u64(seed);
        let mut chain = HeadTrieFixture::new(memory_bytes_max, history_blocks);
        for _ in 0..70 {
            chain.apply(random_diff(rng));
            let head = chain.store().head_number();
            let earlier = rng.random_range(
                chain.store().oldest_state_block().max(head.saturating_sub(2))..=head,
            );
            match rng.random_range(0..12) {
                0 | 1 => chain.unwind(earlier),
                2 => _ = chain.crash_and_reopen(),
                3 => chain.head().flush_if_unflushed_exceeds(0).unwrap(),
                4 | 5 => {
                    chain.check_proof(earlier, rng.random_range(0..12), rng.random_range(0..75))
                }
                6..9 => drop(chain.store().persist().unwrap()),
                _ => {}
            }
            // The table alone gives the root: no fallback hides a missing stale key.
            let disk = chain.store().trie_store();
            let number = chain.store().persisted_head_number();
            let stale = Arc::new(disk.stale_keys(number, usize::MAX, &|| false).unwrap());
            assert!(
                stale.iter().all(Option::is_some)
                    && (0..=255).all(|p| disk.is_partition_intact(p).unwrap())
            );
            let source = StoredTrieSource::at_block(&disk, number, stale);
            let budget = &TrieMemoryBudget::new(0);
            let load = |prefix| BuiltSubtrie::load(prefix, &source, budget, None).unwrap();
            let root = StateTrie::from_subtries((0..=255).map(load)).root();
            assert_eq!(root, chain.reference_tries[number as usize].root(), "block {number}");
        }
    }
}

#[test]
fn startup_proofs_and_unwinds_read_only_changed_state() {
    let mut chain = HeadTrieFixture::new(2 << 20, 100);
    chain.apply(diff(0..10_000, 1..28_000, 1));
    assert_eq!(chain.restart(), 256);

    (0..3).for_each(|block| chain.apply(diff(block * 5..block * 5 + 5, 1..6, 2 + block)));
    chain.store().persist().unwrap();
    let changed = 15 + 6;
    let reads = chain.crash_and_reopen();
    assert!(reads < 256 + changed * 64, "a start after a crash read {reads}");
    let reads = chain.count_record_reads(|chain| chain.check_proof(1, 0, 9_999));
    assert!(reads < 256 + 2 * changed * 64, "two proofs read {reads}");
    chain.restart();
    let reads = chain.count_record_reads(|chain| chain.unwind(1));
    assert!(reads < changed * 64, "an unwind read {reads}");
    let reads = chain.crash_and_reopen();
    assert!(reads < 256 + changed * 64, "a start after an unwind and a crash read {reads}");

    let cancelled = chain.head().with_historical_trie(1, &|| true, |trie| Ok(trie.root()));
    assert_eq!(cancelled.unwrap_err().to_string(), "the request was cancelled");
}

#[test]
fn growing_contract_stays_within_the_trie_memory_limit() {
    let mut chain = HeadTrieFixture::new(1 << 20, 100);
    for block in 0..20 {
        chain.apply(diff(block * 1_000..(block + 1) * 1_000, 1..1, 1));
        let bytes = chain.head().lock().trie().unwrap().memory_bytes();
        assert!(bytes <= 1 << 20, "block {block}: {bytes} bytes");
    }
    assert!(chain.reference_tries[20].memory_bytes() > 2 << 20);
    chain.store().persist().unwrap();
    chain.crash_and_reopen();
    assert!(chain.head().lock().trie().unwrap().memory_bytes() <= 1 << 20);
}

#[test]
fn corrupt_trie_table_is_rebuilt_by_scrub_and_at_startup() {
    let mut chain = HeadTrieFixture::new(1 << 20, 100);
    chain.apply(diff(0..2_000, 1..1, 1));
    chain.restart();
    let key = keccak256(address(0));
    let prefix = keccak256(address(0))[0];
    let path: Vec<u8> = key.iter().flat_map(|byte| [byte >> 4, byte & 0x0f]).collect();
    let record = |chain: &HeadTrieFixture| {
        chain.store().trie_store().first_record_with_prefix(&path).unwrap().unwrap().1
    };
    let intact = record(&chain);

    chain.corrupt_on_disk(&intact[5..37]);
    assert_ne!(record(&chain), intact);
    chain.check_proof(1, 0, 7);
    let repaired =
        (0..=u8::MAX).filter(|prefix| chain.head().repair_partition_records(*prefix).unwrap());
    assert_eq!(repaired.collect::<Vec<_>>(), [prefix]);
    assert_eq!(record(&chain), intact);

    chain.corrupt_on_disk(&intact[5..37]);
    assert!(chain.crash_and_reopen() >= 2_000);
    assert_eq!(record(&chain), intact);
    assert!(chain.crash_and_reopen() < 100);
    chain.head().invalidate_partition_marker(prefix).unwrap();
    assert!(chain.crash_and_reopen() >= 2_000);
}

#[test]
fn simulated_roots_match_a_full_trie_and_leave_no_trace() {
    for (seed, memory_bytes_max) in [(1, 1), (2, 600_000), (3, usize::MAX)] {
        println!("seed {seed}");
        let rng = &mut SmallRng::seed_from_u64(seed);
        let mut chain = HeadTrieFixture::new(memory_bytes_max, 100);
        let mut changes = StateDiff::default();
        for _ in 0..120 {
            let head = chain.store().head_number();
            changes = changes.merged_with_later(&random_diff(rng));
            let mut reference = chain.reference_tries[head as usize].clone();
            reference.update(&changes);
            let root = chain.head().simulated_state_root(head, &changes, &|| false).unwrap();
            assert_eq!(root, reference.root());

            match rng.random_range(0..16) {
                0 | 1 => chain.apply(random_diff(rng)),
                2 => chain.unwind(head.saturating_sub(1)),
                3 => chain.check_proof(head, rng.random_range(0..12), rng.random_range(0..75)),
                4 => assert_eq!(chain.head().subtrie_roots().unwrap().0, head),
                5..9 => changes = StateDiff::default(),
                _ => {}
            }
        }
    }
}

#[test]
fn simulated_block_writes_only_its_own_changes_to_the_trie() {
    let mut chain = HeadTrieFixture::new(usize::MAX, 100);
    chain.apply(diff(0..10, 1..10, 1));
    let written = || chain.head().lock().trie().unwrap().touched_key_count();

    let before = written();
    for block in 1..=20 {
        chain.head().simulated_state_root(1, &diff(0..block * 5, 1..1, 2), &|| false).unwrap();
    }
    // Each block changes one account and five of its slots.
    assert_eq!(written() - before, 20 * 6);
}
