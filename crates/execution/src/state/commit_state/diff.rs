//! The block's state diff.

use super::{CommitState, changes::Changes, parent_slot};
use crate::evm::{codes::code_of, database::DatabaseError};
use alloy_primitives::{Address, B256, Bytes, U256};
use blockraft_primitives::{
    Account, AccountChange, AccountDiff, SlotChange, StateDiff, StateReader,
};
use std::{cmp::Ordering, collections::BTreeMap};

impl CommitState<'_> {
    /// The net change of the block, sorted.
    pub(crate) fn into_diff(self) -> Result<StateDiff, DatabaseError> {
        self.settle_tips(&mut self.changes.borrow_mut())?;
        let Self { reader, changes, code_cache, .. } = self;
        let mut changes = changes.into_inner();
        let new_codes = remove_unchanged(&mut changes, reader)?;
        let Changes { mut accounts, codes, .. } = changes;
        sort(&mut accounts);
        let code = |hash| {
            let code = match codes.get(&hash) {
                Some(code) => code.clone(),
                // The code is an old one, or a faulty member did not send it.
                None => code_of(code_cache.as_ref(), reader, hash)?,
            };
            Ok((hash, code.original_bytes()))
        };
        let codes = new_codes.into_iter().map(code);
        let codes = codes.collect::<Result<BTreeMap<B256, Bytes>, DatabaseError>>()?;
        Ok(StateDiff { accounts, codes: codes.into_values().collect() })
    }
}

/// Removes what has the parent's value again. Returns the hashes of codes that accounts have now and had not before.
fn remove_unchanged(
    changes: &mut Changes,
    reader: &dyn StateReader,
) -> Result<Vec<B256>, DatabaseError> {
    let Changes { accounts, notes, rewritten_slots, .. } = changes;
    // From the back, so that the last slot can take the place of a removed one.
    rewritten_slots.sort_unstable_by(|a, b| b.cmp(a));
    rewritten_slots.dedup();
    for (position, at) in rewritten_slots {
        remove_unchanged_slot(&mut accounts[*position as usize], *at as usize, reader)?;
    }
    let mut new_codes = Vec::new();
    for (account, _) in accounts.iter_mut().zip(notes).filter(|(_, note)| note.needs_parent) {
        new_codes.extend(compare(account, reader.account(account.address)?));
    }
    accounts.retain(|account| {
        account.change != AccountChange::Unchanged
            || account.storage_wiped
            || !account.storage.is_empty()
    });
    Ok(new_codes)
}

fn remove_unchanged_slot(
    AccountDiff { address, storage_wiped, storage, .. }: &mut AccountDiff,
    at: usize,
    reader: &dyn StateReader,
) -> Result<(), DatabaseError> {
    // In cleared storage every value but zero is a change. The position may be from before that.
    let Some(change) = storage.get(at).filter(|_| !*storage_wiped) else { return Ok(()) };
    if parent_slot(reader, *address, change.slot)? == change.value {
        storage.swap_remove(at);
    }
    Ok(())
}

/// Removes what is the same as in the parent's account. Returns the hash of the code if it is a new one.
fn compare(account: &mut AccountDiff, parent: Option<Account>) -> Option<B256> {
    if account.storage_wiped {
        account.storage.retain(|change| !change.value.is_zero());
        account.storage_wiped = parent.is_some();
    }
    match account.change {
        AccountChange::Set(now) => {
            if parent == Some(now) {
                account.change = AccountChange::Unchanged;
            }
            let is_known = parent.is_some_and(|parent| parent.code_hash == now.code_hash);
            (now.has_code() && !is_known).then_some(now.code_hash)
        }
        AccountChange::Deleted if parent.is_none() => {
            account.change = AccountChange::Unchanged;
            None
        }
        AccountChange::Deleted | AccountChange::Unchanged => None,
    }
}

/// Sorts accounts and their slots. If a few accounts have most slots, a second thread sorts those.
fn sort(accounts: &mut Vec<AccountDiff>) {
    let is_long = |account: &&mut AccountDiff| account.storage.len() > SLOTS_SORTED_APART;
    let long = accounts.iter_mut().filter(is_long);
    let mut long: Vec<_> = long.map(|a| (a.address, std::mem::take(&mut a.storage))).collect();
    rayon::join(
        || {
            let order = |a: &AccountDiff, b: &AccountDiff| a.address.cmp(&b.address);
            sort_by_words(accounts, |account| first_word(account.address), order, move_out);
            accounts.iter_mut().for_each(|account| sort_slots(&mut account.storage));
        },
        || long.iter_mut().for_each(|(_, storage)| sort_slots(storage)),
    );
    for (address, storage) in long {
        let at = accounts.binary_search_by(|account| account.address.cmp(&address));
        accounts[at.expect("it was there before")].storage = storage;
    }
}

/// Moves an account out of the list. An empty storage list is not written to, because the memory may be in another core's
/// cache.
fn move_out(account: &mut AccountDiff) -> AccountDiff {
    let AccountDiff { address, change, storage_wiped, storage } = account;
    let storage = if storage.is_empty() { Vec::new() } else { std::mem::take(storage) };
    AccountDiff { address: *address, change: *change, storage_wiped: *storage_wiped, storage }
}

fn sort_slots(storage: &mut Vec<SlotChange>) {
    let word = |slot: &U256| slot.into_limbs()[3];
    sort_by_words(
        storage,
        |change| word(&change.slot),
        |a, b| a.slot.cmp(&b.slot),
        |change| *change,
    );
}

fn first_word(address: Address) -> u64 {
    u64::from_be_bytes(*address.first_chunk().expect("an address is longer"))
}

/// Sorts large items by their first word, and by `order` where that is equal. Each item is moved once, by `take`.
fn sort_by_words<T>(
    items: &mut Vec<T>,
    word: impl Fn(&T) -> u64,
    order: impl Fn(&T, &T) -> Ordering,
    take: impl Fn(&mut T) -> T,
) {
    if items.len() <= LEN_SORTED_DIRECTLY {
        return items.sort_unstable_by(order);
    }
    let words = items.iter().map(word).zip(0..).collect();
    // Addresses and hashes are evenly distributed: with as many buckets as items, few items share one.
    let bits = items.len().ilog2() + 1;
    let bucket = |word: u64| (word >> (u64::BITS - bits)) as usize;
    let mut sorted = bucket_sort(words, bucket, 1 << bits);
    for near in sorted.chunk_by_mut(|a, b| bucket(a.0) == bucket(b.0)) {
        near.sort_unstable_by(|a, b| a.0.cmp(&b.0).then_with(|| order(&items[a.1], &items[b.1])));
    }
    // Into a new list, so that the processor can fetch several items at once.
    *items = sorted.into_iter().map(|(_, at)| take(&mut items[at])).collect();
}

/// Sorts words, each with its position, by bucket.
fn bucket_sort(
    words: Vec<(u64, usize)>,
    bucket: impl Fn(u64) -> usize,
    count: usize,
) -> Vec<(u64, usize)> {
    let mut ends = vec![0; count];
    words.iter().for_each(|(word, _)| ends[bucket(*word)] += 1);
    let mut before = 0;
    for end in &mut ends {
        *end += before;
        before = *end;
    }
    let mut sorted = vec![(0, 0); words.len()];
    for (word, at) in words {
        let end = &mut ends[bucket(word)];
        *end -= 1;
        sorted[*end] = (word, at);
    }
    sorted
}

/// An account with more slots than that is sorted by the second thread.
const SLOTS_SORTED_APART: usize = 1_000;

/// Lists up to this length are sorted in place.
const LEN_SORTED_DIRECTLY: usize = 20;
