//! Converts the accounts of a saved state to edits, in batches that each fit a log entry.

use super::state_dump_format::SavedAccount;
use alloy_primitives::{Address, KECCAK256_EMPTY, U256, keccak256};
use blockraft_primitives::{
    Account, AccountEdit, StateDumpBlock, StateReadError, StateReader, account_edits_to_diff,
    encode_state_diff,
    limits::{ACCOUNT_EDIT_ENTRY_TARGET_BYTES, DEVELOPMENT_HEAD_EDIT_BYTES_MAX},
};
use blockraft_rpc::extension::{RpcApi, RpcResult};
use std::{collections::BTreeMap, iter::once, mem::take};

/// The approximate size of an account, or of a slot and its value, in a log entry.
const EDIT_RECORD_BYTES: usize = 128;

/// Makes edits on a fork keep empty accounts, which may have storage on the forked chain.
pub(super) fn keep_forked_storage(api: &RpcApi, edits: &mut [AccountEdit]) {
    if api.fork_backend().is_some() {
        for edit in edits {
            edit.keeps_storage = true;
        }
    }
}

/// Returns the edits that write every value of the accounts.
pub(super) fn whole_account_edits(
    api: &RpcApi,
    accounts: &BTreeMap<Address, SavedAccount<U256>>,
) -> Vec<AccountEdit> {
    let mut edits = Vec::new();
    for (address, account) in accounts {
        edits.push(AccountEdit {
            address: *address,
            nonce: Some(account.nonce),
            balance: Some(account.balance),
            code: Some(account.code.clone()),
            storage: account.storage.iter().map(|(slot, value)| (*slot, *value)).collect(),
            ..AccountEdit::default()
        });
    }
    keep_forked_storage(api, &mut edits);
    edits
}

/// Returns the edits that produce the state dump's accounts, in batches that each fit a log entry.
/// Blocking.
pub(super) fn batched_account_edits(
    api: &RpcApi,
    accounts: BTreeMap<Address, SavedAccount<U256>>,
) -> RpcResult<Vec<Vec<AccountEdit>>> {
    // Values that the restored blocks have written need no edit. On a fork, a comparison would
    // query the upstream.
    let view = api
        .fork_backend()
        .is_none()
        .then(|| api.store.state_view(api.store.head_number()))
        .transpose()?;
    let mut edits = Vec::new();
    for (address, account) in accounts {
        edits.push(account_edit(view.as_ref(), address, account)?);
    }
    Ok(split_into_batches(edits))
}

/// Returns whether the log entry of the next block can hold the head's edits and these. Blocking.
pub(super) fn edits_fit_next_block(api: &RpcApi, batches: &[Vec<AccountEdit>]) -> RpcResult<bool> {
    let head = api.store.head_number();
    let development = api.store.development_state();
    let existing = development
        .account_edits_at_block(head)?
        .map(|edits| edits.merged_diff())
        .unwrap_or_default();
    let added_bytes_max: usize = batches.iter().flatten().map(edit_size_bytes).sum();
    if encode_state_diff(&existing).len() + added_bytes_max <= DEVELOPMENT_HEAD_EDIT_BYTES_MAX {
        return Ok(true);
    }

    // An entry has each code once, and no leading zeros.
    let added = account_edits_to_diff(&api.store.state_view(head)?, &batches.concat())?;
    Ok(encode_state_diff(&existing.merged_with_later(&added)).len()
        <= DEVELOPMENT_HEAD_EDIT_BYTES_MAX)
}

/// Returns whether one log entry can write all of the accounts.
pub(super) fn accounts_fit_one_batch(accounts: &BTreeMap<Address, SavedAccount<U256>>) -> bool {
    // An account's fields and its slots are separate edits.
    let sizes =
        accounts.values().map(|it| it.code.len() + (2 + it.storage.len()) * EDIT_RECORD_BYTES);
    sizes.sum::<usize>() <= ACCOUNT_EDIT_ENTRY_TARGET_BYTES
}

/// Splits edits into batches that each fit a log entry. One account's slots may take several.
pub(super) fn split_into_batches(edits: Vec<AccountEdit>) -> Vec<Vec<AccountEdit>> {
    let mut batches = Vec::new();
    let mut batch = Vec::new();
    let mut bytes = 0;
    for mut fields in edits {
        let blank = AccountEdit { address: fields.address, ..AccountEdit::default() };
        let slots = take(&mut fields.storage);
        let chunks = slots.chunks(ACCOUNT_EDIT_ENTRY_TARGET_BYTES / EDIT_RECORD_BYTES);
        let slots = chunks.map(|slots| AccountEdit { storage: slots.to_vec(), ..blank.clone() });
        for edit in once(fields).filter(|fields| *fields != blank).chain(slots) {
            bytes += edit_size_bytes(&edit);
            batch.push(edit);
            if bytes > ACCOUNT_EDIT_ENTRY_TARGET_BYTES {
                batches.push(take(&mut batch));
                bytes = 0;
            }
        }
    }
    batches.extend(Some(batch).filter(|batch| !batch.is_empty()));
    batches
}

/// Returns the edit of one account, without the values that `current_state` already has.
fn account_edit(
    current_state: Option<&impl StateReader>,
    address: Address,
    SavedAccount { nonce, balance, code, storage }: SavedAccount<U256>,
) -> Result<AccountEdit, StateReadError> {
    let mut slots = Vec::new();
    for (slot, value) in storage {
        if current_state.map(|state| state.storage(address, slot)).transpose()? != Some(value) {
            slots.push((slot, value));
        }
    }
    let code_hash = if code.is_empty() { KECCAK256_EMPTY } else { keccak256(&code) };
    let current_account = current_state
        .map(|state| state.account(address))
        .transpose()?
        .map(Option::unwrap_or_default);
    let edit = AccountEdit { address, storage: slots, ..AccountEdit::default() };
    if current_account == Some(Account { nonce, balance, code_hash }) {
        return Ok(edit);
    }
    Ok(AccountEdit { nonce: Some(nonce), balance: Some(balance), code: Some(code), ..edit })
}

fn edit_size_bytes(edit: &AccountEdit) -> usize {
    edit.code.as_ref().map_or(0, |code| code.len()) + EDIT_RECORD_BYTES * (1 + edit.storage.len())
}

pub(super) fn block_size_bytes(block: &StateDumpBlock) -> usize {
    let edits = block.edits.iter().map(edit_size_bytes).sum::<usize>();
    block.transactions.len() + block.receipts.len() + edits
}
