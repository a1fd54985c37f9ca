//! Prefetches state pages from disk, just before they are needed.
//!
//! A block's threads read one page after the other, and wait for the disk each time. Once the state
//! is larger than memory, that wait is most of a block's time. Known keys are therefore requested
//! in batches, and `TrialRunner` finds the slots of calls. No outcome depends on either.

pub(crate) mod account_prefetch;
mod trial_runs;

pub(crate) use trial_runs::TrialRunner;

use alloy_consensus::Transaction as _;
use blockraft_primitives::{StateDiff, Transaction};
use blockraft_storage::{StateKey, Store, TrieStore, is_state_cold, record_used_state_keys};

/// The fewest keys that are prefetched as a batch.
const BATCH_KEY_COUNT_MIN: usize = 16;
/// The fewest changed keys of which a sample is read, to find out whether the state is cold.
const SAMPLED_DIFF_KEY_COUNT_MIN: usize = 512;
/// The number of keys in such a sample.
const SAMPLE_KEY_COUNT: usize = 8;

/// Prefetches the senders of transactions, if the state is cold.
pub(crate) fn prefetch_senders(store: &Store, transactions: &[Transaction]) {
    let senders = transactions.iter().map(|tx| (tx.signer(), None));
    if let Some(keys) = collect_if_cold(transactions.len(), senders) {
        store.prefetch_values(&keys);
    }
}

/// Prefetches the senders and recipients of transactions, if the state is cold.
pub fn prefetch_accounts(store: &Store, transactions: &[Transaction]) {
    let count = 2 * transactions.len();
    let senders = transactions.iter().map(|tx| tx.signer());
    let accounts = senders.chain(transactions.iter().filter_map(|tx| tx.to()));
    if let Some(keys) = collect_if_cold(count, accounts.map(|address| (address, None))) {
        store.prefetch_values(&keys);
    }
}

/// Prefetches the pages that the state root needs for a diff, if the state is cold.
pub(crate) fn prefetch_changed_keys(store: &TrieStore, diff: &StateDiff) {
    let keys = diff.accounts.iter().flat_map(|account| {
        let slots = account.storage.iter().map(|change| Some(change.slot));
        [None].into_iter().chain(slots).map(|slot| (account.address, slot))
    });

    // A follower has not executed the block, so it may not have read any of its pages yet.
    let count = diff.key_count();
    if count >= SAMPLED_DIFF_KEY_COUNT_MIN {
        store.sample_paths(keys.clone(), count.div_ceil(SAMPLE_KEY_COUNT));
    }
    if let Some(keys) = collect_if_cold(count, keys) {
        store.prefetch_paths(&keys);
    }
}

/// Returns `keys` if they are worth prefetching. `count` estimates their number.
fn collect_if_cold(count: usize, keys: impl Iterator<Item = StateKey>) -> Option<Vec<StateKey>> {
    if count < BATCH_KEY_COUNT_MIN {
        return None;
    }
    record_used_state_keys(count);
    if !is_state_cold() {
        return None;
    }

    let keys: Vec<_> = keys.collect();
    count_prefetched_keys(&keys);
    Some(keys)
}

fn count_prefetched_keys(keys: &[StateKey]) {
    metrics::counter!("blockraft_storage_read_ahead_keys_total").increment(keys.len() as u64);
}
