//! `eth_getProof`: Merkle proofs of an account and its storage slots (EIP-1186).

use crate::{
    context::{RpcApi, workers::CancelToken},
    error::{RpcError, RpcResult},
    methods::{
        eth::state::parse_storage_slot,
        method_metadata::{RpcMethodProperties, proof_read_at_param},
        param_array_limits::{JsonArrayLimitScope, JsonPathStep, ParamListLimit},
        params::FreeTextParam,
        registry::{MethodRegistry, RpcMethodThreadPolicy},
    },
};
use alloy_eips::BlockId;
use alloy_primitives::{Address, U256};
use alloy_rpc_types_eth::{EIP1186AccountProofResponse, EIP1186StorageProof};
use alloy_serde::JsonStorageKey;
use blockraft_primitives::{AccountProof, limits::RPC_PROOF_KEY_COUNT_MAX};

/// The limit on the number of storage keys in `eth_getProof`.
const PROOF_KEY_LIMIT: ParamListLimit = ParamListLimit {
    item_name: "slots",
    count_max: RPC_PROOF_KEY_COUNT_MAX,
    path: &[JsonPathStep::Index(1)],
    scope: JsonArrayLimitScope::EachList,
    error: |_| RpcError::invalid_params(format!("too many slots (max {RPC_PROOF_KEY_COUNT_MAX})")),
};

pub(crate) fn register(module: &mut MethodRegistry) {
    let declaration =
        RpcMethodProperties { param_list_limits: &[PROOF_KEY_LIMIT], ..proof_read_at_param(2) };
    module.add_cancellable(RpcMethodThreadPolicy::EvmCall, "eth_getProof", declaration, get_proof);
}

fn get_proof(
    api: &RpcApi,
    (address, FreeTextParam(texts), block): (Address, FreeTextParam<Vec<String>>, Option<BlockId>),
    cancel: &CancelToken,
) -> RpcResult<EIP1186AccountProofResponse> {
    let slots: Vec<U256> =
        texts.iter().map(|text| parse_storage_slot(text)).collect::<RpcResult<_>>()?;
    let block = api.skip_empty_pending_block(block.unwrap_or_default());
    let proof = if api.rules.proves_unsealed_state {
        prove_unsealed_state(api, block, address, &slots, cancel)?
    } else {
        prove_sealed_state(api, block, address, &slots, cancel)?
    };

    let account = proof.account.unwrap_or_default();
    let storage_proof = proof
        .slots
        .into_iter()
        .zip(&texts)
        .map(|(slot, text)| EIP1186StorageProof {
            key: json_storage_key(text, slot.slot),
            value: slot.value,
            proof: slot.nodes,
        })
        .collect();
    Ok(EIP1186AccountProofResponse {
        address,
        balance: account.balance,
        code_hash: account.code_hash,
        nonce: account.nonce,
        storage_hash: proof.storage_root,
        account_proof: proof.nodes,
        storage_proof,
    })
}

/// Proves an account against the state root in a block's header. Fails if a test method has changed
/// the account since, because the proof would contradict all other reads at that block.
fn prove_sealed_state(
    api: &RpcApi,
    id: BlockId,
    address: Address,
    slots: &[U256],
    cancel: &CancelToken,
) -> RpcResult<AccountProof> {
    let block = api.stored_header(id)?.ok_or_else(RpcError::header_not_found)?.number;
    ensure_root_covers_loaded_accounts(api, block)?;
    if api.account_edit_at(block, address)?.is_some() {
        return Err(RpcError::server(format!(
            "the state root of block {block} does not cover the changes that test methods have \
             made to {address} on top of it: request the proof at the next block, which evm_mine \
             makes"
        )));
    }
    Ok(api.backend.account_proof(block, None, address, slots, &|| cancel.should_stop())?)
}

/// Proves an account in the state that other reads at a block see.
fn prove_unsealed_state(
    api: &RpcApi,
    id: BlockId,
    address: Address,
    slots: &[U256],
    cancel: &CancelToken,
) -> RpcResult<AccountProof> {
    let state = api.stored_or_pending_state_at(id)?;
    let block = state.stored_block_number();
    ensure_root_covers_loaded_accounts(api, block)?;
    let changes = api.unsealed_changes(&state)?;
    Ok(api
        .backend
        .account_proof(block, changes.as_deref(), address, slots, &|| cancel.should_stop())?)
}

/// Fails if a load has given a block accounts that its state root does not cover.
fn ensure_root_covers_loaded_accounts(api: &RpcApi, block: u64) -> RpcResult<()> {
    api.ensure_complete_state_root(block)?;
    let development = api.store.development_state();
    if development.account_edits_at_block(block)?.is_some_and(|edits| edits.has_loaded_accounts) {
        return Err(RpcError::server(format!(
            "the state root of block {block} does not cover the accounts of a saved state that was \
             loaded on top of it: mine a block, and request the proof there"
        )));
    }
    Ok(())
}

/// Returns a storage key as geth echoes it: as a hash if the request gave all 32 bytes, and as a
/// number otherwise.
fn json_storage_key(text: &str, slot: U256) -> JsonStorageKey {
    let digits = text.strip_prefix("0x").unwrap_or(text);
    if digits.len() == 64 {
        JsonStorageKey::Hash(slot.into())
    } else {
        JsonStorageKey::Number(slot)
    }
}
