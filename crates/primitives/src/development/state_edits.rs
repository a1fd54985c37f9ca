//! The account changes that test methods have made on top of blocks.

use crate::{
    AccountChange, StateDiff, StateDiffIndex, StateReadError, StateReader, encode_state_diff,
};
use alloy_primitives::{B256, keccak256};
use std::{
    collections::BTreeMap,
    iter::successors,
    sync::{Arc, OnceLock},
};

/// Bytes of contract code that cost as much as one account or slot when state diffs are merged.
const CODE_BYTES_PER_KEY: usize = 64;
/// The size, in accounts and slots, from which a layer is stored as a part of its own.
const LARGE_LAYER_COST_MIN: usize = 128;

/// The account changes that development RPC methods such as `anvil_setBalance` have made on top of
/// one block.
///
/// They are a stack of shared, immutable layers, each less than half as large as the one below. An
/// edit therefore costs its own size times the logarithm of the total, amortised. Reads do not
/// depend on how the changes are divided into layers.
#[derive(Clone, Debug)]
pub struct DevChainStateEdits {
    /// A lookup index over the changes of all layers.
    pub diff_index: Arc<StateDiffIndex>,
    /// Whether some of the changes are accounts of a saved state, from cluster version 9 on.
    pub has_loaded_accounts: bool,
    top_layer: Arc<StateDiff>,
    /// The hash of the top layer's encoding, once it has been stored as a part.
    top_layer_hash: Arc<OnceLock<B256>>,
    /// The length of the top layer's encoding, once it has been measured.
    top_layer_bytes: Arc<OnceLock<usize>>,
    /// The estimated cost of merging the newest layer of edits into another, in accounts and slots.
    merge_cost: usize,
    below: Option<Arc<Self>>,
}

impl DevChainStateEdits {
    /// Returns all layers of account edits merged into one state diff. This costs their total size.
    pub fn merged_diff(&self) -> Arc<StateDiff> {
        let mut merged = self.top_layer.clone();
        let mut layer = self;
        while let Some(below) = &layer.below {
            merged = Arc::new(below.top_layer.merged_with_later(&merged));
            layer = below;
        }
        merged
    }

    /// Returns whether the encoding of all edits has at most `bytes_max` bytes. The layers are
    /// merged only if the sum of their sizes is larger.
    pub fn fit_within(&self, bytes_max: usize) -> bool {
        let layers = successors(Some(self), |layer| layer.below.as_deref());
        let sizes = layers.map(|layer| {
            *layer.top_layer_bytes.get_or_init(|| encode_state_diff(&layer.top_layer).len())
        });
        sizes.sum::<usize>() <= bytes_max
            || encode_state_diff(&self.merged_diff()).len() <= bytes_max
    }

    /// Estimates the memory of all layers, in bytes.
    pub fn memory_bytes(&self) -> usize {
        let layers = successors(Some(self), |layer| layer.below.as_deref());
        layers.map(Self::top_layer_memory_bytes).sum()
    }

    pub(super) fn top_layer_memory_bytes(&self) -> usize {
        self.top_layer.memory_bytes()
    }

    /// Returns the large layers with their hashes, lowest first, and the merged layers above them.
    pub(super) fn split_by_size(&self) -> (Vec<(B256, Arc<StateDiff>)>, Option<StateDiff>) {
        let (mut large, mut rest) =
            self.below.as_deref().map(Self::split_by_size).unwrap_or_default();
        // Layers shrink towards the top, so no large one lies above a small one.
        if self.merge_cost >= LARGE_LAYER_COST_MIN {
            let hash =
                self.top_layer_hash.get_or_init(|| keccak256(encode_state_diff(&self.top_layer)));
            large.push((*hash, self.top_layer.clone()));
        } else {
            rest = Some(rest.unwrap_or_default().merged_with_later(&self.top_layer));
        }
        (large, rest)
    }

    pub(super) fn stacked_on(mut below: Option<Arc<Self>>, mut diff: StateDiff) -> Self {
        let has_loaded_accounts = below.as_ref().is_some_and(|below| below.has_loaded_accounts);
        let mut merge_cost = diff_merge_cost(&diff);
        // Each layer's index has the hashes of its code, so a merge hashes nothing again.
        let mut codes = diff.codes_by_hash();
        while let Some(lower_layer) = below.take_if(|below| below.merge_cost <= 2 * merge_cost) {
            codes.extend(lower_layer.diff_index.newest_codes().clone());
            let sorted_codes: BTreeMap<_, _> = codes.iter().collect();
            diff = StateDiff {
                accounts: lower_layer.top_layer.accounts_followed_by(&diff),
                codes: sorted_codes.into_values().cloned().collect(),
            };
            merge_cost = diff_merge_cost(&diff);
            below = lower_layer.below.clone();
        }
        let index_below = below.as_ref().map(|below| below.diff_index.clone());
        let index = StateDiffIndex::with_hashed_codes(index_below, &diff.accounts, codes);
        Self {
            diff_index: Arc::new(index),
            has_loaded_accounts,
            top_layer: Arc::new(diff),
            top_layer_hash: Arc::default(),
            top_layer_bytes: Arc::default(),
            merge_cost,
            below,
        }
    }
}

impl PartialEq for DevChainStateEdits {
    fn eq(&self, other: &Self) -> bool {
        self.has_loaded_accounts == other.has_loaded_accounts
            && self.merged_diff() == other.merged_diff()
    }
}

fn diff_merge_cost(diff: &StateDiff) -> usize {
    diff.key_count() + diff.codes.iter().map(|code| code.len() / CODE_BYTES_PER_KEY).sum::<usize>()
}

/// Removes from a block's diff the clearing of touched empty accounts (EIP-161). anvil keeps them,
/// so that slots can be set at an address before its code.
pub fn undo_empty_account_clearing(
    diff: &mut StateDiff,
    parent: &impl StateReader,
) -> Result<(), StateReadError> {
    for account in &mut diff.accounts {
        let is_cleared = match account.change {
            AccountChange::Deleted => true,
            // The account was cleared, and then received ether.
            AccountChange::Set(updated) => {
                account.storage_wiped && updated.nonce == 0 && !updated.has_code()
            }
            AccountChange::Unchanged => false,
        };
        if is_cleared
            && let Some(before) = parent.account(account.address)?.filter(|it| it.is_empty())
        {
            account.storage_wiped = false;
            if account.change == AccountChange::Deleted {
                account.change = AccountChange::Set(before);
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Account, AccountDiff, SlotChange};
    use alloy_primitives::{Address, U256, map::U256Set};

    /// Returns a pseudo-random change of one of 4 accounts with 4 slots each.
    fn random_diff(seed: u64, step: u64) -> StateDiff {
        let bytes = keccak256([seed, step].map(u64::to_be_bytes).as_flattened());
        let is_deleted = bytes[1] < 16;
        let count = usize::from(bytes[2] % 3);
        let slot = |at: usize| SlotChange {
            slot: U256::from(usize::from(bytes[3] % 3) + at),
            value: U256::from(bytes[4 + at] % 2),
        };
        let set = AccountChange::Set(Account { nonce: step, ..Account::default() });
        let account = AccountDiff {
            address: Address::with_last_byte(bytes[0] % 4),
            change: if is_deleted { AccountChange::Deleted } else { set },
            storage_wiped: is_deleted,
            storage: (0..count).filter(|_| !is_deleted).map(slot).collect(),
        };
        StateDiff { accounts: vec![account], codes: Vec::new() }
    }

    #[test]
    fn stacked_state_overrides_read_the_same_as_merged_ones() {
        for seed in 0..50 {
            let mut below = None;
            let mut merged = StateDiff::default();
            for step in 0..40 {
                let diff = random_diff(seed, step);
                merged = merged.merged_with_later(&diff);
                let edits = Arc::new(DevChainStateEdits::stacked_on(below, diff));
                below = Some(edits.clone());
                assert_eq!(*edits.merged_diff(), merged, "seed {seed}");
                let read = |index: &StateDiffIndex| {
                    [0, 1, 2, 3].map(Address::with_last_byte).map(|at| {
                        let slots = [0, 1, 2, 3].map(|slot| index.storage(&at, &U256::from(slot)));
                        let has_storage = index.has_storage_except(&at, &mut U256Set::default());
                        (index.account(&at), has_storage, slots)
                    })
                };
                assert_eq!(
                    read(&edits.diff_index),
                    read(&StateDiffIndex::new(&merged)),
                    "seed {seed}"
                );
            }
        }
    }

    #[test]
    fn cost_of_state_edits_is_proportional_to_their_size() {
        let mut below = None;
        let mut work = 0;
        for step in 0..2_000 {
            let mut diff = random_diff(0, step);
            diff.accounts[0].address = Address::left_padding_from(&step.to_be_bytes());
            let edits = DevChainStateEdits::stacked_on(below, diff);
            work += edits.merge_cost;
            below = Some(Arc::new(edits));
        }
        // Copying all earlier edits each time would take 4 million.
        assert!(work < 40_000, "{work}");
    }
}
