//! Methods that read balances, nonces, code and storage at a block.

use crate::{
    context::{RpcApi, forked_state_reads::attach_current_trial, workers::CancelToken},
    error::{RpcError, RpcResult},
    methods::{
        method_metadata::{
            RpcMethodProperties, UpstreamRpcRouting, proof_read_at_param, state_read_at_param,
        },
        param_array_limits::{JsonArrayLimitScope, JsonPathStep, ParamListLimit},
        params::FreeTextParam,
        registry::{MethodRegistry, RpcMethodThreadPolicy},
    },
};
use alloy_consensus::TrieAccount;
use alloy_eips::BlockId;
use alloy_primitives::{Address, B256, Bytes, U64, U256, hex};
use alloy_rpc_types_eth::AccountInfo;
use blockraft_primitives::{Account, StateDiff, StateReader, limits::RPC_STORAGE_VALUE_COUNT_MAX};
use blockraft_storage::StateView;
use jsonrpsee::types::Params;
use std::collections::BTreeMap;

/// The limit on the number of slots in `eth_getStorageValues`.
const STORAGE_VALUES_SLOT_LIMIT: ParamListLimit = ParamListLimit {
    item_name: "slots",
    count_max: RPC_STORAGE_VALUE_COUNT_MAX,
    path: &[JsonPathStep::Index(0), JsonPathStep::Each],
    scope: JsonArrayLimitScope::AllLists,
    error: |_| {
        RpcError::invalid_params(format!("too many slots (max {RPC_STORAGE_VALUE_COUNT_MAX})"))
    },
};

pub(crate) fn register(module: &mut MethodRegistry) {
    let nonce = RpcMethodProperties {
        follower_route: UpstreamRpcRouting::PendingNonce,
        ..state_read_at_param(1)
    };
    let values = RpcMethodProperties {
        param_list_limits: &[STORAGE_VALUES_SLOT_LIMIT],
        ..state_read_at_param(1)
    };
    module.add(
        RpcMethodThreadPolicy::ShortReadIf(is_not_pending_read),
        "eth_getBalance",
        state_read_at_param(1),
        get_balance,
    );
    module.add(
        RpcMethodThreadPolicy::ShortRead,
        "eth_getTransactionCount",
        nonce,
        get_transaction_count,
    );
    module.add(
        RpcMethodThreadPolicy::ShortReadIf(is_not_pending_read),
        "eth_getCode",
        state_read_at_param(1),
        get_code,
    );
    module.add(
        RpcMethodThreadPolicy::ShortReadIf(is_not_pending_read),
        "eth_getStorageAt",
        state_read_at_param(2),
        get_storage_at,
    );
    module.add(RpcMethodThreadPolicy::Read, "eth_getStorageValues", values, get_storage_values);
    module.add_cancellable(
        RpcMethodThreadPolicy::Read,
        "eth_getAccount",
        proof_read_at_param(1),
        get_account,
    );
    module.add(
        RpcMethodThreadPolicy::Read,
        "eth_getAccountInfo",
        state_read_at_param(1),
        get_account_info,
    );
}

/// Returns whether the request certainly does not name the `pending` block, whose state requires
/// executing the pool's transactions.
fn is_not_pending_read(_: &RpcApi, params: &Params<'_>) -> bool {
    // No address or slot has a `p`, or an escape that may stand for one.
    !params.as_str().is_some_and(|json| json.contains(['p', 'P', '\\']))
}

fn get_balance(api: &RpcApi, (address, block): (Address, Option<BlockId>)) -> RpcResult<U256> {
    let view = api.state_view_at(block)?;
    Ok(view.account(address)?.unwrap_or_default().balance)
}

fn get_transaction_count(
    api: &RpcApi,
    (address, block): (Address, Option<BlockId>),
) -> RpcResult<U64> {
    let block = block.unwrap_or_default();
    if block == BlockId::pending() {
        return api.pending_nonce(address).map(U64::from);
    }
    Ok(U64::from(api.state_at(block)?.view.account(address)?.unwrap_or_default().nonce))
}

impl RpcApi {
    /// Returns an account's next nonce after its executable transactions in the pool.
    pub(crate) fn pending_nonce(&self, address: Address) -> RpcResult<u64> {
        let base_fee = self.next_base_fee().unwrap_or(0).into();
        let read = || attach_current_trial(self.head_state()?).account(address);
        if self.fork_backend().is_some() {
            // A fetch must not wait under the lock.
            read()?;
        }
        // A block changes pool and state under this lock.
        let pool = self.pool.read();
        let account = read()?;
        Ok(pool.pending_nonce(address, account.unwrap_or_default().nonce, base_fee))
    }

    /// Returns the state at a block; at `pending`, with the pool applied.
    pub fn state_view_at(&self, block: Option<BlockId>) -> RpcResult<StateView> {
        match self.skip_empty_pending_block(block.unwrap_or_default()) {
            id if id.is_pending() => Ok(attach_current_trial(self.pending_state()?.0)),
            id => Ok(self.state_at(id)?.view),
        }
    }
}

fn get_code(api: &RpcApi, (address, block): (Address, Option<BlockId>)) -> RpcResult<Bytes> {
    let view = api.state_view_at(block)?;
    match view.account(address)? {
        Some(account) if account.has_code() => Ok(view.code(account.code_hash)?),
        _ => Ok(Bytes::new()),
    }
}

/// Returns an account as the state trie holds it. An absent account yields `None`, or an empty
/// account if the RPC rules require that.
fn get_account(
    api: &RpcApi,
    (address, block): (Address, Option<BlockId>),
    cancel: &CancelToken,
) -> RpcResult<Option<TrieAccount>> {
    let block = api.skip_empty_pending_block(block.unwrap_or_default());
    let state = api.stored_or_pending_state_at(block)?;
    let Some(Account { nonce, balance, code_hash }) = state.view.account(address)? else {
        return Ok(api.rules.absent_account_is_empty.then(TrieAccount::default));
    };

    // Other accounts have no effect on the storage root.
    let changes = api.unsealed_changes(&state)?.map(|changes| {
        let own = changes.accounts.iter().filter(|account| account.address == address);
        StateDiff { accounts: own.cloned().collect(), codes: Vec::new() }
    });
    let block = state.stored_block_number();
    let storage_root = api
        .backend
        .account_proof(block, changes.as_ref(), address, &[], &|| cancel.should_stop())?
        .storage_root;
    Ok(Some(TrieAccount { nonce, balance, code_hash, storage_root }))
}

fn get_account_info(
    api: &RpcApi,
    (address, block): (Address, Option<BlockId>),
) -> RpcResult<AccountInfo> {
    let view = api.state_view_at(block)?;
    let account = view.account(address)?.unwrap_or_default();
    let code = if account.has_code() { view.code(account.code_hash)? } else { Bytes::new() };
    Ok(AccountInfo { balance: account.balance, nonce: account.nonce, code })
}

fn get_storage_at(
    api: &RpcApi,
    (address, FreeTextParam(slot), block): (Address, FreeTextParam<String>, Option<BlockId>),
) -> RpcResult<B256> {
    let slot = parse_storage_slot(&slot)?;
    let view = api.state_view_at(block)?;
    Ok(view.storage(address, slot)?.into())
}

fn get_storage_values(
    api: &RpcApi,
    (FreeTextParam(request), block): (
        FreeTextParam<BTreeMap<Address, Vec<String>>>,
        Option<BlockId>,
    ),
) -> RpcResult<BTreeMap<Address, Vec<B256>>> {
    if request.values().all(Vec::is_empty) {
        return Err(RpcError::invalid_params("empty request"));
    }
    let view = api.state_view_at(block)?;
    let mut values = BTreeMap::new();
    for (address, slots) in request {
        let read = |slot: &String| Ok(view.storage(address, parse_storage_slot(slot)?)?.into());
        values.insert(address, slots.iter().map(read).collect::<RpcResult<Vec<B256>>>()?);
    }
    Ok(values)
}

/// Parses a storage slot as geth does: hex of up to 32 bytes, with or without `0x`.
pub fn parse_storage_slot(text: &str) -> RpcResult<U256> {
    let digits = text.strip_prefix("0x").or_else(|| text.strip_prefix("0X")).unwrap_or(text);
    if digits.len() > 64 {
        let message = format!("storage key too long (want at most 32 bytes): {text:?}");
        return Err(RpcError::invalid_params(message));
    }
    let even = if digits.len() % 2 == 1 { format!("0{digits}") } else { digits.to_owned() };
    let bytes = hex::decode(even)
        .map_err(|_| RpcError::invalid_params(format!("invalid hex in storage key: {text:?}")))?;
    Ok(U256::from_be_slice(&bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn storage_slot_arguments_parse_as_in_geth() {
        let rows = [("0x0", 0), ("0x00", 0), ("1f", 31), ("0x", 0), ("0x123", 0x123)];
        for (text, slot) in rows {
            assert_eq!(parse_storage_slot(text).expect(text), U256::from(slot));
        }
        let long = format!("0x{}", "0".repeat(65));
        let error = parse_storage_slot(&long).expect_err("33 bytes");
        let message = format!("storage key too long (want at most 32 bytes): {long:?}");
        assert_eq!(error.code_and_message(), (-32602, message.as_str()));
        assert!(parse_storage_slot("0xzz").is_err());
    }
}
