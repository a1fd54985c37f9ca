//! Computes a state root from the ordered ranges of a state and from later diffs, without a database.

use crate::StorageError;
use alloy_primitives::{B256, U256, keccak256};
use blockraft_primitives::{Account, AccountChange, StateDiff};
use blockraft_trie::{RootStream, SubtrieRoot, TrieError};
use std::{collections::BTreeMap, ops::Range};

/// The number of partitions of the state.
const PARTITIONS: usize = 256;

/// The merged diffs of consecutive blocks, for a range of partitions.
#[derive(Debug)]
pub(super) struct Changes {
    /// Shrinks from its end while the changes exceed `keys_max`.
    partitions: Range<usize>,
    accounts: BTreeMap<B256, AccountChanges>,
    keys: usize,
    keys_max: usize,
}

#[derive(Debug, Default)]
struct AccountChanges {
    /// `None` if only slots changed; `Some(None)` if the account was deleted.
    account: Option<Option<Account>>,
    /// Whether the slots of the earlier state are gone.
    is_wiped: bool,
    slots: BTreeMap<B256, U256>,
}

impl Changes {
    /// Collects changes from partition `first` on, for as many partitions as fit into `keys_max`, and at least one.
    pub(super) fn new(first: usize, keys_max: usize) -> Self {
        Self { partitions: first..PARTITIONS, accounts: BTreeMap::new(), keys: 0, keys_max }
    }

    /// Returns an empty collection for the partitions behind these; `None` if there are none.
    pub(super) fn following(&self) -> Option<Self> {
        let end = self.partitions.end;
        (end < PARTITIONS).then(|| Self::new(end, self.keys_max))
    }

    /// Adds the diff of the next block.
    pub(super) fn add(&mut self, diff: &StateDiff) {
        for change in &diff.accounts {
            let hashed = keccak256(change.address);
            if !self.partitions.contains(&hashed[0].into()) {
                continue;
            }
            let entry = self.accounts.entry(hashed).or_insert_with(|| {
                self.keys += 1;
                AccountChanges::default()
            });
            self.keys -= entry.slots.len();
            if change.storage_wiped || change.change == AccountChange::Deleted {
                entry.is_wiped = true;
                entry.slots.clear();
            }
            match change.change {
                AccountChange::Unchanged => {}
                AccountChange::Deleted => entry.account = Some(None),
                AccountChange::Set(account) => entry.account = Some(Some(account)),
            }
            entry.slots.extend(change.storage.iter().map(|at| (hash_slot(at.slot), at.value)));
            self.keys += entry.slots.len();
        }
        while self.keys > self.keys_max && self.partitions.len() > 1 {
            self.partitions.end -= 1;
            let start = B256::right_padding_from(&[self.partitions.end as u8]);
            let dropped = self.accounts.split_off(&start);
            self.keys -= dropped.values().map(|entry| 1 + entry.slots.len()).sum::<usize>();
        }
    }
}

/// Hashes the partitions of some [`Changes`], applied to a state that arrives in the order of its keys.
#[derive(Debug)]
pub(super) struct StateHasher {
    changes: Changes,
    /// One for each partition of `changes`.
    streams: Vec<RootStream>,
    /// The account whose slots are arriving, with its remaining changes.
    open: Option<(B256, AccountChanges)>,
}

impl StateHasher {
    pub(super) fn new(changes: Changes) -> Self {
        let streams = changes.partitions.clone().map(|at| RootStream::new(at as u8)).collect();
        Self { changes, streams, open: None }
    }

    /// Adds the next range of the state. It may continue the last account of the previous range.
    pub(super) fn add(&mut self, range: &StateDiff) -> Result<(), StorageError> {
        for stored in &range.accounts {
            let hashed = keccak256(stored.address);
            if !self.changes.partitions.contains(&hashed[0].into()) {
                continue;
            }
            if self.open.as_ref().is_none_or(|(open, _)| *open != hashed) {
                self.close_before(Some(hashed)).map_err(out_of_order)?;
            }
            let (_, changes) = self.open.get_or_insert_with(|| {
                (hashed, self.changes.accounts.remove(&hashed).unwrap_or_default())
            });
            if let AccountChange::Set(account) = stored.change {
                changes.account.get_or_insert(Some(account));
            }
            if changes.is_wiped || changes.account.flatten().is_none() {
                continue;
            }
            let stream = &mut self.streams[usize::from(hashed[0]) - self.changes.partitions.start];
            for slot in &stored.storage {
                let key = hash_slot(slot.slot);
                // A changed value takes precedence.
                changes.slots.entry(key).or_insert(slot.value);
                add_slots_up_to(stream, &mut changes.slots, key).map_err(out_of_order)?;
            }
        }
        Ok(())
    }

    /// Returns the roots of the partitions.
    pub(super) fn finish(mut self) -> Result<Vec<SubtrieRoot>, StorageError> {
        self.close_before(None).map_err(out_of_order)?;
        Ok(self.streams.into_iter().map(RootStream::finish).collect())
    }

    /// Completes the open account, and adds the accounts below `next` that only the changes have.
    fn close_before(&mut self, next: Option<B256>) -> Result<(), TrieError> {
        while let Some((hashed, mut changes)) = self.open.take().or_else(|| {
            let first = self.changes.accounts.first_entry()?;
            next.is_none_or(|next| *first.key() < next).then(|| first.remove_entry())
        }) {
            let Some(account) = changes.account.flatten() else { continue };
            let stream = &mut self.streams[usize::from(hashed[0]) - self.changes.partitions.start];
            add_slots_up_to(stream, &mut changes.slots, B256::repeat_byte(0xff))?;
            stream.add_account(hashed, &account)?;
        }
        Ok(())
    }
}

/// Moves the slots up to and including `last` into the stream.
fn add_slots_up_to(
    stream: &mut RootStream,
    slots: &mut BTreeMap<B256, U256>,
    last: B256,
) -> Result<(), TrieError> {
    while let Some(first) = slots.first_entry().filter(|first| *first.key() <= last) {
        let (key, value) = first.remove_entry();
        if !value.is_zero() {
            stream.add_slot(key, value)?;
        }
    }
    Ok(())
}

fn hash_slot(slot: U256) -> B256 {
    keccak256(B256::from(slot))
}

fn out_of_order(error: TrieError) -> StorageError {
    StorageError::corrupt("the state", error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::Address;
    use blockraft_primitives::{AccountDiff, MemoryState, SlotChange};
    use blockraft_trie::assemble_root;
    use rand::{Rng, SeedableRng, rngs::SmallRng};

    fn random_diff(rng: &mut SmallRng) -> StateDiff {
        let mut accounts = Vec::new();
        for address in (0..40).map(Address::repeat_byte) {
            let (change, slots) = match rng.random_range(0..6) {
                0 => (AccountChange::Deleted, 0),
                1 | 2 => {
                    (AccountChange::Set(Account { nonce: rng.random(), ..Account::default() }), 9)
                }
                _ => continue,
            };
            let mut storage = Vec::new();
            for slot in (0..slots).map(U256::from::<u64>) {
                if rng.random() {
                    storage.push(SlotChange { slot, value: U256::from(rng.random_range(0..3u64)) });
                }
            }
            let storage_wiped = rng.random_ratio(1, 5);
            accounts.push(AccountDiff { address, change, storage_wiped, storage });
        }
        StateDiff { accounts, codes: Vec::new() }
    }

    /// Returns the state in the order of a backup, with at most two slots in a range.
    fn ranges(state: &MemoryState) -> Vec<StateDiff> {
        let mut accounts: Vec<_> = state.accounts.iter().collect();
        accounts.sort_by_key(|(address, _)| keccak256(address));
        let mut ranges = Vec::new();
        for (&address, &account) in accounts {
            let slots = state.storage.get(&address).into_iter().flatten();
            let mut slots: Vec<_> =
                slots.map(|(&slot, &value)| SlotChange { slot, value }).collect();
            slots.sort_by_key(|change| hash_slot(change.slot));
            for storage in slots.chunks(2).map(<[_]>::to_vec).chain([Vec::new()]) {
                let change = AccountChange::Set(account);
                let account = AccountDiff { address, change, storage_wiped: false, storage };
                ranges.push(StateDiff { accounts: vec![account], codes: Vec::new() });
            }
        }
        ranges
    }

    fn root(state: &MemoryState, diffs: &[StateDiff], keys_max: usize) -> B256 {
        let (mut next, mut roots) = (Some(Changes::new(0, keys_max)), Vec::new());
        while let Some(mut changes) = next {
            diffs.iter().for_each(|diff| changes.add(diff));
            next = changes.following();
            let mut hasher = StateHasher::new(changes);
            ranges(state).iter().for_each(|range| hasher.add(range).unwrap());
            roots.extend(hasher.finish().unwrap());
        }
        assemble_root(&roots).unwrap()
    }

    #[test]
    fn a_state_with_diffs_has_the_root_of_the_resulting_state_in_any_number_of_passes() {
        for seed in 0..8 {
            let mut rng = SmallRng::seed_from_u64(seed);
            let mut base = MemoryState::default();
            base.apply(&random_diff(&mut rng));
            let diffs: Vec<_> = (0..4).map(|_| random_diff(&mut rng)).collect();
            let mut head = base.clone();
            diffs.iter().for_each(|diff| head.apply(diff));
            let expected = root(&head, &[], usize::MAX);
            for keys_max in [20, usize::MAX] {
                assert_eq!(root(&base, &diffs, keys_max), expected, "seed {seed}, {keys_max} keys");
            }
        }
    }
}
