//! geth's `prestateTracer`: returns the accounts as they were before a transaction, or the
//! transaction's changes to them.

use crate::{
    error::{RpcError, RpcResult},
    methods::eth::call_simulation::CachedCallState,
};
use alloy_primitives::{Address, B256, Bytes, KECCAK256_EMPTY, U256, hex};
use alloy_rpc_types_trace::geth::{AccountState, GethDebugTracerConfig, GethTrace, PreStateFrame};
use revm::{
    DatabaseRef,
    state::{Account, AccountInfo, EvmState},
};
use serde::Deserialize;
use serde_json::{Map, Value, json};

/// The options of `prestateTracer` that revm-inspectors lacks, or treats differently from geth.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
// `expecting` fixes the text that clients see in decoding errors.
#[serde(rename_all = "camelCase", default, expecting = "struct Options")]
pub(super) struct PrestateOptions {
    diff_mode: bool,
    disable_code: bool,
    disable_storage: bool,
    /// Whether to include accounts that did not exist before the transaction.
    include_empty: bool,
}

impl PrestateOptions {
    pub(super) fn new(config: &GethDebugTracerConfig) -> RpcResult<Self> {
        if config.is_null() {
            return Ok(Self::default());
        }
        config.clone().from_value().map_err(RpcError::invalid_params)
    }

    /// Converts a `frame` of revm-inspectors to geth's format. `changed` holds the transaction's
    /// changes to `state`.
    pub(super) fn to_geth_trace(
        self,
        frame: PreStateFrame,
        changed: &EvmState,
        state: &CachedCallState,
    ) -> RpcResult<GethTrace> {
        let value = match frame {
            PreStateFrame::Default(accounts) => {
                let mut prestate = Map::new();
                let absent = changed.keys().filter(|_| self.include_empty);
                for address in absent {
                    if read_account_info(state, *address)?.is_empty() {
                        prestate
                            .insert(address_json_key(*address), json!({ "balance": U256::ZERO }));
                    }
                }
                for (address, account) in &accounts.0 {
                    let before = read_account_info(state, *address)?;
                    if self.include_empty || !before.is_empty() {
                        prestate.insert(
                            address_json_key(*address),
                            self.prestate_json(account, &before),
                        );
                    }
                }
                Value::Object(prestate)
            }
            PreStateFrame::Diff(_) => self.diff_json(changed, state)?,
        };
        Ok(GethTrace::JS(value))
    }

    /// Returns the JSON of an account before the transaction, with the slots that the transaction
    /// accessed.
    fn prestate_json(self, account: &AccountState, before: &AccountInfo) -> Value {
        let mut fields = self.account_fields(before, account.code.as_ref());
        if !account.storage.is_empty() {
            fields.insert("storage".to_owned(), json!(account.storage));
        }
        Value::Object(fields)
    }

    fn account_fields(self, before: &AccountInfo, code: Option<&Bytes>) -> Map<String, Value> {
        let mut fields = Map::new();
        fields.insert("balance".to_owned(), json!(before.balance));
        if before.nonce > 0 {
            fields.insert("nonce".to_owned(), json!(before.nonce));
        }
        if !before.is_empty_code_hash() {
            fields.insert("codeHash".to_owned(), json!(before.code_hash));
            if let Some(code) = code.filter(|_| !self.disable_code) {
                fields.insert("code".to_owned(), json!(code));
            }
        }
        fields
    }

    /// Returns the result of diff mode: the `pre` and `post` state of every changed account.
    fn diff_json(self, changed: &EvmState, state: &CachedCallState) -> RpcResult<Value> {
        let mut pre = Map::new();
        let mut post = Map::new();
        for (address, account) in changed {
            let before = read_account_info(state, *address)?;
            let slots = if self.disable_storage { Vec::new() } else { changed_slots(account) };
            let after = self.poststate_json(&before, account, &slots);
            if after.is_empty() && !account.is_selfdestructed() {
                continue;
            }
            if self.include_empty || !before.is_empty() {
                let code = read_account_code(state, &before)?;
                let mut fields = self.account_fields(&before, Some(&code));
                add_storage_field(
                    &mut fields,
                    slots.iter().map(|(slot, old_value, _)| (*slot, *old_value)),
                );
                pre.insert(address_json_key(*address), Value::Object(fields));
            }
            if !account.is_selfdestructed() {
                post.insert(address_json_key(*address), Value::Object(after));
            }
        }
        Ok(json!({ "pre": pre, "post": post }))
    }

    /// Returns the JSON fields of an account that the transaction changed.
    fn poststate_json(
        self,
        before: &AccountInfo,
        account: &Account,
        slots: &[(U256, U256, U256)],
    ) -> Map<String, Value> {
        let info = &account.info;
        let mut fields = Map::new();
        if info.balance != before.balance {
            fields.insert("balance".to_owned(), json!(info.balance));
        }
        if info.nonce != before.nonce {
            fields.insert("nonce".to_owned(), json!(info.nonce));
        }
        if normalized_code_hash(info) != before.code_hash {
            fields.insert("codeHash".to_owned(), json!(normalized_code_hash(info)));
            if !self.disable_code {
                let code = info.code.as_ref().map(|code| code.original_bytes()).unwrap_or_default();
                fields.insert("code".to_owned(), json!(code));
            }
        }
        if !slots.is_empty() {
            add_storage_field(
                &mut fields,
                slots.iter().map(|(slot, _, new_value)| (*slot, *new_value)),
            );
            // A cleared slot counts as a change, although zero values are omitted.
            if fields.is_empty() {
                fields.insert("storage".to_owned(), json!({}));
            }
        }
        fields
    }
}

/// Returns an account's changed slots in order, each as slot, old value and new value.
fn changed_slots(account: &Account) -> Vec<(U256, U256, U256)> {
    let changed = account.storage.iter().filter(|(_, slot)| slot.is_changed());
    let mut slots: Vec<_> =
        changed.map(|(key, slot)| (*key, slot.original_value, slot.present_value)).collect();
    slots.sort_unstable();
    slots
}

/// Adds the `storage` field with the non-zero slots, if there are any.
fn add_storage_field(fields: &mut Map<String, Value>, slots: impl Iterator<Item = (U256, U256)>) {
    let word = |value: U256| hex::encode_prefixed(value.to_be_bytes::<32>());
    let storage: Map<String, Value> = slots
        .filter(|(_, value)| !value.is_zero())
        .map(|(slot, value)| (word(slot), json!(word(value))))
        .collect();
    if !storage.is_empty() {
        fields.insert("storage".to_owned(), Value::Object(storage));
    }
}

fn address_json_key(address: Address) -> String {
    hex::encode_prefixed(address)
}

fn read_account_info(state: &CachedCallState, address: Address) -> RpcResult<AccountInfo> {
    let info = state.basic_ref(address).map_err(RpcError::server)?;
    let info = info.unwrap_or_default();
    Ok(AccountInfo { code_hash: normalized_code_hash(&info), ..info })
}

/// Returns an account's code hash. revm sees zero for an account that has only storage (EIP-7610).
fn normalized_code_hash(info: &AccountInfo) -> B256 {
    if info.code_hash.is_zero() { KECCAK256_EMPTY } else { info.code_hash }
}

fn read_account_code(state: &CachedCallState, info: &AccountInfo) -> RpcResult<Bytes> {
    if let Some(code) = &info.code {
        return Ok(code.original_bytes());
    }
    let code = state.code_by_hash_ref(info.code_hash);
    Ok(code.map_err(RpcError::server)?.original_bytes())
}
