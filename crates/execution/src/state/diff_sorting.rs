//! Sorts a state diff into its canonical order.

use alloy_primitives::{Address, U256};
use blockraft_primitives::{AccountDiff, SlotChange};
use std::cmp::Ordering;

/// Sorts accounts and their slots. If a few accounts have most slots, a second thread sorts those.
pub(super) fn sort_account_diffs(accounts: &mut Vec<AccountDiff>) {
    let is_long = |account: &&mut AccountDiff| account.storage.len() > PARALLEL_SORT_SLOT_THRESHOLD;
    let long = accounts.iter_mut().filter(is_long);
    let mut long: Vec<_> = long.map(|a| (a.address, std::mem::take(&mut a.storage))).collect();
    let mut sort_others = || {
        let compare = |a: &AccountDiff, b: &AccountDiff| a.address.cmp(&b.address);
        sort_by_first_word(
            accounts,
            |account| first_word(account.address),
            compare,
            take_account_diff,
        );
        accounts.iter_mut().for_each(|account| sort_slots(&mut account.storage));
    };
    if long.is_empty() {
        return sort_others();
    }
    rayon::join(sort_others, || long.iter_mut().for_each(|(_, storage)| sort_slots(storage)));
    for (address, storage) in long {
        let position = accounts.binary_search_by(|account| account.address.cmp(&address));
        accounts[position.expect("it was there before")].storage = storage;
    }
}

/// Moves an account out of the list. An empty storage list is not written to, because the memory
/// may be in another core's cache.
fn take_account_diff(account: &mut AccountDiff) -> AccountDiff {
    let AccountDiff { address, change, storage_wiped, storage } = account;
    let storage = if storage.is_empty() { Vec::new() } else { std::mem::take(storage) };
    AccountDiff { address: *address, change: *change, storage_wiped: *storage_wiped, storage }
}

fn sort_slots(storage: &mut Vec<SlotChange>) {
    let word = |slot: &U256| slot.into_limbs()[3];
    sort_by_first_word(
        storage,
        |change| word(&change.slot),
        |a, b| a.slot.cmp(&b.slot),
        |change| *change,
    );
}

fn first_word(address: Address) -> u64 {
    u64::from_be_bytes(*address.first_chunk().expect("an address is longer"))
}

/// Sorts large items by the first 64 bits of their key, and by `compare` where those are equal.
/// Each item is moved once, by `take`.
fn sort_by_first_word<T>(
    items: &mut Vec<T>,
    word: impl Fn(&T) -> u64,
    compare: impl Fn(&T, &T) -> Ordering,
    take: impl Fn(&mut T) -> T,
) {
    if items.len() <= IN_PLACE_SORT_LEN_MAX {
        return items.sort_unstable_by(compare);
    }
    let words = items.iter().map(word).zip(0..).collect();
    // Addresses and hashes are evenly distributed: with as many buckets as items, few items share
    // one.
    let bits = items.len().ilog2() + 1;
    let bucket = |word: u64| (word >> (u64::BITS - bits)) as usize;
    let mut sorted = bucket_sort(words, bucket, 1 << bits);
    for same_bucket in sorted.chunk_by_mut(|a, b| bucket(a.0) == bucket(b.0)) {
        same_bucket
            .sort_unstable_by(|a, b| a.0.cmp(&b.0).then_with(|| compare(&items[a.1], &items[b.1])));
    }
    // Collect into a new list, so that the processor can fetch several items at once.
    *items = sorted.into_iter().map(|(_, position)| take(&mut items[position])).collect();
}

/// Sorts 64-bit key prefixes, each paired with its item's position, by bucket.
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
    for (word, position) in words {
        let end = &mut ends[bucket(word)];
        *end -= 1;
        sorted[*end] = (word, position);
    }
    sorted
}

/// Number of slots above which an account's storage is sorted by the second thread.
const PARALLEL_SORT_SLOT_THRESHOLD: usize = 1_000;

/// Maximum length of a list of changed accounts or slots that is sorted in place.
const IN_PLACE_SORT_LEN_MAX: usize = 20;
