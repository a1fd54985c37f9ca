//! Compares the sequential readers of a shard with a model and with lookups of single keys, over
//! random histories.

use super::{
    StateShard, StateShardCheckpoint, TrieTableWrite, TrieWriteKind,
    block_diffs::{BlockStateDiff, StateDiffDirection, read_block_diffs},
    hash_address, hash_slot, shard_index_of,
};
use crate::{
    PagePrefetcher, StoreOptions,
    mdbx::codec::decode_slot,
    store::state_transfer::download::write_block_diffs,
    tables::{REVERSE_DIFFS, STORAGE, TableDefinition},
};
use alloy_primitives::{Address, B256, U256};
use blockraft_primitives::{
    Account, AccountChange, AccountDiff, MemoryState, SlotChange, StateDiff, StateReader,
};
use rand::{RngExt, SeedableRng, rngs::SmallRng};

/// The number of blocks. It is enough for the history indexes of busy keys to spill into the
/// reverse diffs.
const HEAD: u64 = 80;
const SLOTS: u64 = 60;

struct ShardFixture {
    shards: Vec<StateShard>,
    /// The state after each block.
    states: Vec<MemoryState>,
    _dir: tempfile::TempDir,
}

fn addresses() -> impl Iterator<Item = Address> {
    (1..=5).map(Address::repeat_byte)
}

pub(super) fn random_diff(rng: &mut SmallRng, state: &MemoryState) -> StateDiff {
    let mut diff = StateDiff::default();
    for address in addresses() {
        let code_hash = B256::with_last_byte(rng.random_range(1..3));
        let account = Account { nonce: rng.random_range(0..4), code_hash, ..Account::default() };
        let (change, share) = match rng.random_range(0..20) {
            0 => (AccountChange::Deleted, 0.0),
            1..5 => continue,
            5..10 if state.accounts.contains_key(&address) => (AccountChange::Unchanged, 0.1),
            _ => (AccountChange::Set(account), 0.9),
        };
        let mut storage = Vec::new();
        for slot in (0..SLOTS).map(U256::from) {
            if rng.random_bool(share) {
                storage.push(SlotChange { slot, value: U256::from(rng.random_range(0..9_u64)) });
            }
        }
        let storage_wiped = rng.random_ratio(1, 20);
        diff.accounts.push(AccountDiff { address, change, storage_wiped, storage });
    }
    diff
}

impl ShardFixture {
    fn new(seed: u64, count: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut rng = SmallRng::seed_from_u64(seed);
        let options =
            StoreOptions { is_durable: false, map_bytes_max: 1 << 30, ..StoreOptions::default() };
        let open = |index: usize| {
            let path = dir.path().join(index.to_string());
            let shard = StateShard::open(&path, index, count, options).unwrap();
            shard
                .write_changes(
                    &[],
                    &[],
                    StateShardCheckpoint { number: 0, hash: B256::ZERO, oldest_block: 0 },
                )
                .unwrap();
            Some(shard)
        };
        let shards: Vec<_> = (0..count).map(open).collect();
        let mut state = MemoryState::default();
        let mut blocks = Vec::new();
        let mut states = vec![state.clone()];
        for number in 1..=HEAD {
            let diff = random_diff(&mut rng, &state);
            state.apply(&diff);
            states.push(state.clone());
            blocks.push((number, B256::ZERO, diff));
        }
        blocks.chunks(30).for_each(|blocks| write_block_diffs(&shards, blocks).unwrap());
        Self { shards: shards.into_iter().flatten().collect(), states, _dir: dir }
    }

    /// Returns the keys that differ between the states after two blocks, with their values after
    /// `to`.
    fn difference(&self, from: u64, to: u64) -> StateDiff {
        let from = &self.states[from as usize];
        let to = &self.states[to as usize];
        let account = |address| {
            let change = match to.account(address).unwrap() {
                now if now == from.account(address).unwrap() => AccountChange::Unchanged,
                now => now.map_or(AccountChange::Deleted, AccountChange::Set),
            };
            let changed = |slot| {
                let value = to.storage(address, slot).unwrap();
                (value != from.storage(address, slot).unwrap())
                    .then_some(SlotChange { slot, value })
            };
            let storage: Vec<_> = (0..SLOTS).map(U256::from).filter_map(changed).collect();
            let is_changed = change != AccountChange::Unchanged || !storage.is_empty();
            is_changed.then_some(AccountDiff { address, change, storage_wiped: false, storage })
        };
        StateDiff { accounts: addresses().filter_map(account).collect(), codes: Vec::new() }
    }

    fn new_codes(&self, block: u64) -> Vec<(Address, B256)> {
        let code = |block: u64, address| {
            self.states[block as usize].accounts.get(&address).map(|account| account.code_hash)
        };
        let changed =
            addresses().filter(|address| code(block, *address) != code(block - 1, *address));
        changed.filter_map(|address| Some((address, code(block, address)?))).collect()
    }
}

#[test]
fn stored_diffs_match_state_differences_for_any_batch_size() {
    for (seed, shards, key_count) in [(1, 1, 0), (2, 2, 700), (3, 4, usize::MAX)] {
        let fixture = ShardFixture::new(seed, shards);
        for direction in [StateDiffDirection::Forward, StateDiffDirection::Reverse] {
            let mut block = 1;
            let prefetcher = PagePrefetcher::for_background_scan();
            while block <= HEAD {
                let shards = &fixture.shards;
                let prefetcher = Some(&prefetcher);
                let diffs =
                    read_block_diffs(shards, block..=HEAD, key_count, direction, prefetcher);
                let diffs = diffs.unwrap();
                let before_last = diffs.iter().rev().skip(1).map(|at| at.diff.key_count());
                assert!(before_last.sum::<usize>() <= key_count, "the batch is bounded");
                for BlockStateDiff { diff, new_codes } in diffs {
                    let expected = match direction {
                        StateDiffDirection::Forward => {
                            (fixture.difference(block - 1, block), fixture.new_codes(block))
                        }
                        StateDiffDirection::Reverse => {
                            (fixture.difference(block, block - 1), Vec::new())
                        }
                    };
                    assert_eq!((diff, new_codes), expected, "seed {seed}, block {block}");
                    block += 1;
                }
            }
        }
    }
}

#[test]
fn historical_range_reads_match_point_lookups() {
    let fixture = ShardFixture::new(4, 2);
    let prefetcher = PagePrefetcher::for_background_scan();
    for (block, size) in [(0, 5), (1, 1), (33, 7), (47, 1_000), (HEAD, 50)] {
        let mut walked = MemoryState::default();
        for shard in &fixture.shards {
            let mut next = Some((B256::ZERO, B256::ZERO));
            while let Some(from) = next {
                let mut range = StateDiff::default();
                let mut key_budget = size;
                let accounts = &mut range.accounts;
                next = shard
                    .read_state_range(block, from, &mut key_budget, &prefetcher, accounts)
                    .unwrap();
                assert!(range.key_count() <= size + 1);
                walked.apply(&range);
            }
        }
        assert_eq!(walked.accounts, fixture.states[block as usize].accounts, "block {block}");
        for address in addresses() {
            let hashed = hash_address(&address);
            let shard = &fixture.shards[shard_index_of(&hashed, 2)];
            for slot in (0..SLOTS).map(U256::from) {
                let expected = shard.slot_at(&hashed, &hash_slot(slot), block).unwrap();
                assert_eq!(walked.storage(address, slot).unwrap(), expected.value, "block {block}");
                for state in &fixture.states[block as usize..=expected.last as usize] {
                    assert_eq!(
                        state.storage(address, slot).unwrap(),
                        expected.value,
                        "{expected:?}"
                    );
                }
            }
        }
    }
}

/// Corrupts a record's key and value, or returns `None` to delete the record.
type RecordCorruption = fn(Vec<u8>, Vec<u8>) -> Option<(Vec<u8>, Vec<u8>)>;

#[test]
fn history_scan_detects_every_kind_of_corruption_at_any_position() {
    let fixture = ShardFixture::new(5, 1);
    let mut rng = SmallRng::seed_from_u64(5);
    let shard = &fixture.shards[0];
    let corruptions: [(TableDefinition, &str, RecordCorruption); 6] = [
        (REVERSE_DIFFS, "checksum", |key, mut chunk| {
            *chunk.last_mut()? ^= 1;
            Some((key, chunk))
        }),
        (REVERSE_DIFFS, "not stored under its last key", |mut key, chunk| {
            *key.last_mut()? ^= 1;
            Some((key, chunk))
        }),
        (REVERSE_DIFFS, "has no entry for", |_, _| None),
        (STORAGE, "a key that is missing", |_, _| None),
        (STORAGE, "does not point to this block", |key, mut value| {
            value.truncate(value.len() - decode_slot(&value).ok()?.history_index.len());
            Some((key, value))
        }),
        (STORAGE, "is after the head", |key, mut value| {
            value.truncate(value.len() - decode_slot(&value).ok()?.history_index.len());
            value.extend([1, HEAD as u8 + 1]);
            Some((key, value))
        }),
    ];
    for (table, problem, corrupt) in corruptions {
        // A lost chunk is noticed through the keys whose last change it held, so it is taken from
        // the last block.
        let is_lost = problem == "has no entry for";
        let (key, value) = {
            let tx = shard.env.begin_read().unwrap();
            let mut cursor = tx.cursor(table).unwrap();
            let mut record = cursor.last().unwrap();
            for _ in 0..if is_lost { 0 } else { rng.random_range(0..200) } {
                record = cursor.previous().unwrap();
            }
            record.map(|(key, value)| (key.to_vec(), value.to_vec())).unwrap()
        };
        let replace = |old: Option<&Vec<u8>>, new: Option<(&Vec<u8>, &Vec<u8>)>| {
            let tx = shard.env.begin_write().unwrap();
            old.into_iter().for_each(|key| assert!(tx.delete(table, key).unwrap()));
            new.into_iter().for_each(|(key, value)| tx.put(table, key, value).unwrap());
            tx.commit().unwrap();
        };
        let corrupted = corrupt(key.clone(), value.clone());
        replace(Some(&key), corrupted.as_ref().map(|(key, value)| (key, value)));
        let damage = shard.scan_codes_and_history();
        assert!(damage.iter().any(|at| at.problem.contains(problem)), "{problem}: {damage:?}");
        replace(corrupted.as_ref().map(|(key, _)| key), Some((&key, &value)));
    }
    assert_eq!(shard.scan_codes_and_history(), []);
}

#[test]
fn trie_prefetch_finds_the_lowest_record_above_a_leaf() {
    let fixture = ShardFixture::new(1, 1);
    let shard = &fixture.shards[0];
    let paths = [vec![1, 2], vec![1, 2, 3], vec![1, 2, 3, 4], vec![1, 2, 7]];
    let records = paths.into_iter().map(|path| (path, Some(vec![1]))).collect();
    let write = TrieTableWrite { prefix: vec![1, 2], records, kind: TrieWriteKind::Partial };
    shard.write_trie(&[&write], |_| Ok(None)).unwrap();

    for (prefix, expected) in [
        ([0, 0, 0, 0], 0),
        ([1, 2, 0, 0], 2),
        ([1, 2, 3, 0], 3),
        ([1, 2, 3, 4], 4),
        ([1, 2, 3, 5], 3),
        ([1, 2, 5, 0], 2),
        ([1, 2, 7, 9], 3),
        ([9, 9, 9, 9], 0),
    ] {
        let account =
            B256::right_padding_from(&[prefix[0] << 4 | prefix[1], prefix[2] << 4 | prefix[3]]);
        let depths = shard.prefetch_trie_records(&[(account, None), (account, Some(B256::ZERO))]);
        assert_eq!(depths.unwrap(), [expected; 2], "{prefix:?}");
    }
}
