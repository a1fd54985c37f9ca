//! The account changes that test methods have made on top of blocks.

use crate::{
    AccountChange, DiffIndex, StateDiff, StateError, StateReader,
    limits::DEVELOPMENT_EDITED_BLOCK_COUNT_MAX,
};
use std::{collections::BTreeMap, sync::Arc};

/// Bytes of code that cost as much to merge as one account or slot.
const CODE_BYTES_PER_KEY: usize = 64;

/// The account changes that test methods have made on top of one block.
///
/// They are a stack of shared, immutable layers, each less than half as large as the one below. An
/// edit therefore costs its own size times the logarithm of the total, amortised. Reads do not
/// depend on how the changes are divided into layers.
#[derive(Clone, Debug)]
pub struct StateEdits {
    /// A lookup index over the changes of all layers.
    pub index: Arc<DiffIndex>,
    newest: Arc<StateDiff>,
    /// The cost of merging `newest`.
    weight: usize,
    below: Option<Arc<Self>>,
}

impl StateEdits {
    pub(super) fn new(diff: StateDiff) -> Self {
        Self::over(None, diff)
    }

    /// Returns all the changes as one diff. This costs their total size.
    pub fn diff(&self) -> Arc<StateDiff> {
        let mut merged = self.newest.clone();
        let mut layer = self;
        while let Some(below) = &layer.below {
            merged = Arc::new(below.newest.followed_by(&merged));
            layer = below;
        }
        merged
    }

    fn over(mut below: Option<Arc<Self>>, mut diff: StateDiff) -> Self {
        let mut merge_cost = weight_of(&diff);
        while let Some(lower_layer) = below.take_if(|below| below.weight <= 2 * merge_cost) {
            diff = lower_layer.newest.followed_by(&diff);
            merge_cost = weight_of(&diff);
            below = lower_layer.below.clone();
        }
        let index = DiffIndex::over(below.as_ref().map(|below| below.index.clone()), &diff);
        Self { index: Arc::new(index), newest: Arc::new(diff), weight: merge_cost, below }
    }
}

impl PartialEq for StateEdits {
    fn eq(&self, other: &Self) -> bool {
        self.diff() == other.diff()
    }
}

fn weight_of(diff: &StateDiff) -> usize {
    diff.key_count() + diff.codes.iter().map(|code| code.len() / CODE_BYTES_PER_KEY).sum::<usize>()
}

/// The state edits of recent blocks, keyed by the number of the block that they apply on top of.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct EditedBlocks {
    /// The edits of all blocks but the highest. They are shared, so that a further edit of the
    /// highest block does not copy them.
    lower: Arc<BTreeMap<u64, StateEdits>>,
    highest: Option<(u64, StateEdits)>,
}

impl EditedBlocks {
    pub(super) fn get(&self, block: u64) -> Option<&StateEdits> {
        match &self.highest {
            Some((number, edits)) if *number == block => Some(edits),
            _ => self.lower.get(&block),
        }
    }

    /// Returns the edits in ascending order of their blocks.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, StateEdits)> {
        let lower = self.lower.iter().map(|(number, edits)| (*number, edits.clone()));
        lower.chain(self.highest.clone())
    }

    /// Returns these edits followed by `diff` on top of `block`.
    pub(super) fn with(&self, block: u64, diff: &StateDiff) -> Self {
        let edits = StateEdits::over(self.get(block).cloned().map(Arc::new), diff.clone());
        match self.highest {
            Some((number, _)) if number == block => {
                Self { lower: self.lower.clone(), highest: Some((block, edits)) }
            }
            _ => self.iter().chain([(block, edits)]).collect(),
        }
    }
}

impl FromIterator<(u64, StateEdits)> for EditedBlocks {
    /// Keeps the highest blocks, up to the limit. A later item replaces an earlier one of its
    /// block.
    fn from_iter<I: IntoIterator<Item = (u64, StateEdits)>>(edits: I) -> Self {
        let mut lower = BTreeMap::from_iter(edits);
        while lower.len() > DEVELOPMENT_EDITED_BLOCK_COUNT_MAX {
            lower.pop_first();
        }
        let highest = lower.pop_last();
        Self { lower: Arc::new(lower), highest }
    }
}

/// Removes from a block's diff the clearing of touched empty accounts (EIP-161). anvil keeps them,
/// so that slots can be set at an address before its code.
pub fn keep_empty_accounts(
    diff: &mut StateDiff,
    parent: &impl StateReader,
) -> Result<(), StateError> {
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
    use alloy_primitives::{Address, U256, keccak256};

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
            let mut blocks = EditedBlocks::default();
            let mut merged = StateDiff::default();
            for step in 0..40 {
                let diff = random_diff(seed, step);
                blocks = blocks.with(7, &diff);
                merged = merged.followed_by(&diff);
                let edits = blocks.get(7).unwrap();
                assert_eq!(*edits.diff(), merged, "seed {seed}");
                let read = |index: &DiffIndex| {
                    [0, 1, 2, 3].map(Address::with_last_byte).map(|at| {
                        let slots = [0, 1, 2, 3].map(|slot| index.storage(&at, &U256::from(slot)));
                        (index.account(&at), index.has_storage(&at), slots)
                    })
                };
                assert_eq!(read(&edits.index), read(&DiffIndex::new(&merged)), "seed {seed}");
            }
        }
    }

    #[test]
    fn cost_of_state_edits_is_proportional_to_their_size() {
        let mut blocks = EditedBlocks::default();
        let mut work = 0;
        for step in 0..2_000 {
            let mut diff = random_diff(0, step);
            diff.accounts[0].address = Address::left_padding_from(&step.to_be_bytes());
            blocks = blocks.with(7, &diff);
            work += blocks.get(7).unwrap().weight;
        }
        // Copying all earlier edits each time would take 4 million.
        assert!(work < 40_000, "{work}");
    }
}
