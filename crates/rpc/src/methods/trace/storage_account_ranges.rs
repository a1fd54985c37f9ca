//! `debug_storageRangeAt`, `debug_accountRange` and `debug_codeByHash`: paginated reads of the
//! state, in trie order.

use super::state_inside_block;
use crate::{
    context::{
        RpcApi,
        workers::{CancelToken, evm_timeout_error},
    },
    error::{RpcError, RpcResult},
    methods::{
        method_metadata::{BlockParamLocation, ForkRpcRouting, LOCAL_READ, read_with_block_param},
        params::IgnoredParam,
        registry::{MethodRegistry, RpcMethodThreadPolicy},
    },
};
use alloy_eips::BlockId;
use alloy_primitives::{Address, B256, Bytes, U256, hex, keccak256};
use base64::{Engine, engine::general_purpose::STANDARD};
use blockraft_api::Quantity;
use blockraft_primitives::{
    AccountChange, StateReader,
    limits::{RPC_ACCOUNT_RANGE_COUNT_MAX, RPC_STATE_RANGE_COUNT_MAX},
};
use blockraft_storage::SlotWithPreimage;
use revm::database::AccountState;
use serde::Serialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;

pub(super) fn register(module: &mut MethodRegistry) {
    let listing =
        read_with_block_param(BlockParamLocation::Index(0), ForkRpcRouting::StateEnumeration);
    module.add_cancellable(
        RpcMethodThreadPolicy::EvmCall,
        "debug_storageRangeAt",
        listing,
        storage_range_at,
    );
    module.add_cancellable(
        RpcMethodThreadPolicy::EvmCall,
        "debug_accountRange",
        listing,
        account_range,
    );
    module.add(
        RpcMethodThreadPolicy::Read,
        "debug_codeByHash",
        LOCAL_READ,
        |api, (hash, _): (B256, IgnoredParam)| api.code_by_hash(&hash),
    );
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct StorageRange {
    /// The storage slots of the page, keyed by their hashes.
    storage: BTreeMap<B256, StorageRangeEntry>,
    /// The hash of the first slot of the next page, if there is one.
    next_key: Option<B256>,
}

#[derive(Debug, Serialize)]
struct StorageRangeEntry {
    key: B256,
    value: B256,
}

/// Returns a page of a contract's storage as it was before a transaction of a block.
fn storage_range_at(
    api: &RpcApi,
    (hash, Quantity(index), address, start, Quantity(count_max)): (
        B256,
        Quantity,
        Address,
        Bytes,
        Quantity,
    ),
    cancel: &CancelToken,
) -> RpcResult<StorageRange> {
    let index = usize::try_from(index).unwrap_or(usize::MAX);
    let from = first_key_with_prefix(&start);
    let count_max = (count_max as usize).min(RPC_STATE_RANGE_COUNT_MAX);
    let block = api.header(hash.into())?;
    let block = block.ok_or_else(|| RpcError::server(format!("block {hash} not found")))?;
    let simulation = state_inside_block(api, hash.into(), index, (None, None), cancel)?;
    let edit = api.account_edit_at(block.number - 1, address)?;
    let changed = simulation.state.cache.accounts.get(&address);
    let is_new = changed.is_some_and(|account| {
        matches!(account.account_state, AccountState::StorageCleared | AccountState::NotExisting)
    });
    let is_wiped = is_new
        || edit
            .as_ref()
            .is_some_and(|edit| edit.storage_wiped || edit.change == AccountChange::Deleted);

    let mut changes = BTreeMap::new();
    if let Some(edit) = edit.filter(|_| !is_new) {
        changes.extend(edit.storage.iter().map(|change| (change.slot, change.value)));
    }
    if let Some(account) = changed {
        changes.extend(account.storage.iter().map(|(slot, value)| (*slot, *value)));
    }

    let mut slots = BTreeMap::new();
    if !is_wiped {
        let parent = persist_through(api, block.number - 1)?;
        let found = api.store.slots_at(&address, &from, parent, count_max + 1 + changes.len())?;
        slots.extend(
            found.into_iter().map(|SlotWithPreimage { hash, slot, value }| (hash, (slot, value))),
        );
    }
    for (slot, value) in changes {
        let hash = keccak256(B256::from(slot));
        if hash < from || value.is_zero() {
            slots.remove(&hash)
        } else {
            slots.insert(hash, (slot, value))
        };
    }
    let next_key = slots.keys().nth(count_max).copied();
    let word = |value: U256| B256::from(value);
    let slot =
        |(hash, (slot, value))| (hash, StorageRangeEntry { key: word(slot), value: word(value) });
    Ok(StorageRange { storage: slots.into_iter().take(count_max).map(slot).collect(), next_key })
}

/// The parameters of `debug_accountRange`: block, first key, count, whether to omit code, whether
/// to omit storage, and geth's `incompletes`.
type AccountRangeParams =
    (BlockId, Option<Bytes>, Option<Quantity>, Option<bool>, Option<bool>, IgnoredParam);

/// Returns a page of the accounts after a block, in geth's format: balances in decimal digits,
/// roots and stored values without `0x`.
fn account_range(
    api: &RpcApi,
    (id, start, count_max, no_code, no_storage, _): AccountRangeParams,
    cancel: &CancelToken,
) -> RpcResult<Value> {
    let id = api.skip_empty_pending_block(id);
    let header = api.stored_header(id)?.ok_or_else(|| RpcError::server("block not found"))?;
    let from = first_key_with_prefix(&start.unwrap_or_default());
    let count_max = match count_max.map(u64::from) {
        None | Some(0) => RPC_ACCOUNT_RANGE_COUNT_MAX,
        Some(count_max) => (count_max as usize).min(RPC_ACCOUNT_RANGE_COUNT_MAX),
    };
    let no_code = no_code.unwrap_or(false);
    let no_storage = no_storage.unwrap_or(false);
    api.ensure_complete_state_root(header.number)?;
    if api.store.development_state().has_account_edits_at_block(header.number) {
        return Err(RpcError::server(format!(
            "the state root of block {} does not cover the changes that test methods have made on \
             top of it: list the accounts at the next block, which evm_mine makes",
            header.number
        )));
    }
    let number = persist_through(api, header.number)?;
    let view = api.state_at(id)?.view;
    let found = api.store.accounts_at(&from, number, count_max + 1)?;
    let next = found.get(count_max).map(|account| STANDARD.encode(account.hash));
    let mut accounts = BTreeMap::new();
    let mut slots_left = RPC_STATE_RANGE_COUNT_MAX;
    for found in found.into_iter().take(count_max) {
        if cancel.should_stop() {
            return Err(evm_timeout_error());
        }
        let address = found.address;
        let account = found.account;
        let root = api
            .backend
            .account_proof(number, None, address, &[], &|| cancel.should_stop())?
            .storage_root;
        let mut account_json = json!({
            "balance": account.balance.to_string(),
            "nonce": account.nonce,
            "root": root,
            "codeHash": account.code_hash,
            "address": address,
            "key": found.hash,
        });
        if !no_code && account.has_code() {
            account_json["code"] = json!(view.code(account.code_hash)?);
        }
        if !no_storage {
            let slots = api.store.slots_at(&address, &B256::ZERO, number, slots_left + 1)?;
            slots_left = slots_left.checked_sub(slots.len()).ok_or_else(|| {
                let text = format!(
                    "the result has more than {RPC_STATE_RANGE_COUNT_MAX} storage slots: request \
                     fewer accounts, or leave out their storage"
                );
                RpcError::invalid_params(text)
            })?;
            let slot = |slot: SlotWithPreimage| {
                (B256::from(slot.slot), hex::encode(slot.value.to_be_bytes_trimmed_vec()))
            };
            let slots: BTreeMap<B256, String> = slots.into_iter().map(slot).collect();
            if !slots.is_empty() {
                account_json["storage"] = json!(slots);
            }
        }
        accounts.insert(address.to_checksum(None), account_json);
    }
    let mut range = json!({ "root": hex::encode(header.state_root), "accounts": accounts });
    if let Some(next) = next {
        range["next"] = json!(next);
    }
    Ok(range)
}

/// Returns the lowest 32-byte key with this prefix.
fn first_key_with_prefix(bytes: &Bytes) -> B256 {
    B256::right_padding_from(&bytes[..bytes.len().min(32)])
}

/// Persists queued blocks until block `number` is on disk.
fn persist_through(api: &RpcApi, number: u64) -> RpcResult<u64> {
    while api.store.persisted_head_number() < number {
        api.store.persist()?;
    }
    Ok(number)
}
