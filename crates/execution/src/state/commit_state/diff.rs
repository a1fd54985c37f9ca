//! Converts the committed changes into the block's state diff.

use super::{CommittedBlockState, block_changes::BlockStateChanges, read_parent_slot};
use crate::{
    evm::{code_cache::load_bytecode, database::DatabaseError},
    state::diff_sorting::sort_account_diffs,
};
use alloy_primitives::{B256, Bytes};
use blockraft_primitives::{Account, AccountChange, AccountDiff, StateDiff, StateReader};
use std::collections::BTreeMap;

impl CommittedBlockState<'_> {
    /// Returns the block's net state change, sorted.
    pub(crate) fn into_diff(self) -> Result<StateDiff, DatabaseError> {
        self.settle_tips(&mut self.changes.borrow_mut())?;
        let Self { reader, changes, code_cache, .. } = self;
        let mut changes = changes.into_inner();
        let new_codes = remove_unchanged(&mut changes, reader)?;
        let BlockStateChanges { mut accounts, codes, .. } = changes;
        sort_account_diffs(&mut accounts);
        let code = |hash| {
            let code = match codes.get(&hash) {
                Some(code) => code.clone(),
                // The code already existed, or a faulty member did not send it.
                None => load_bytecode(code_cache.as_ref(), reader, hash)?,
            };
            Ok((hash, code.original_bytes()))
        };
        let codes = new_codes.into_iter().map(code);
        let codes = codes.collect::<Result<BTreeMap<B256, Bytes>, DatabaseError>>()?;
        Ok(StateDiff { accounts, codes: codes.into_values().collect() })
    }
}

/// Removes changes that equal the parent state's value. Returns the hashes of newly assigned code.
fn remove_unchanged(
    changes: &mut BlockStateChanges,
    reader: &dyn StateReader,
) -> Result<Vec<B256>, DatabaseError> {
    let BlockStateChanges { accounts, metadata: notes, rewritten_slots, .. } = changes;
    // Iterate in descending order, so that `swap_remove` does not move a slot that is still to be
    // visited.
    rewritten_slots.sort_unstable_by(|a, b| b.cmp(a));
    rewritten_slots.dedup();
    for (position, slot_position) in rewritten_slots {
        remove_unchanged_slot(&mut accounts[*position as usize], *slot_position as usize, reader)?;
    }
    let mut new_codes = Vec::new();
    for (account, _) in
        accounts.iter_mut().zip(notes).filter(|(_, metadata)| metadata.needs_parent_comparison)
    {
        new_codes.extend(reduce_to_net_change(account, reader.account(account.address)?));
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
    slot_position: usize,
    reader: &dyn StateReader,
) -> Result<(), DatabaseError> {
    // In cleared storage every non-zero value is a change. The position may also predate the
    // clearing.
    let Some(change) = storage.get(slot_position).filter(|_| !*storage_wiped) else {
        return Ok(());
    };
    if read_parent_slot(reader, *address, change.slot)? == change.value {
        storage.swap_remove(slot_position);
    }
    Ok(())
}

/// Removes the parts of a change that equal the parent state's account. Returns the code hash if
/// the code is new.
fn reduce_to_net_change(account: &mut AccountDiff, parent: Option<Account>) -> Option<B256> {
    if account.storage_wiped {
        account.storage.retain(|change| !change.value.is_zero());
        account.storage_wiped = parent.is_some();
    }
    match account.change {
        AccountChange::Set(present) => {
            if parent == Some(present) {
                account.change = AccountChange::Unchanged;
            }
            let is_known = parent.is_some_and(|parent| parent.code_hash == present.code_hash);
            (present.has_code() && !is_known).then_some(present.code_hash)
        }
        AccountChange::Deleted if parent.is_none() => {
            account.change = AccountChange::Unchanged;
            None
        }
        AccountChange::Deleted | AccountChange::Unchanged => None,
    }
}
