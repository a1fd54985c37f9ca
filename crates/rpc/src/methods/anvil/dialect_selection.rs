//! Selects the rules of a server's responses by the dialect of its chain.

use super::{param_rewrites, wallet};
use crate::context::rpc_rules::{EthCallRules, RpcRules};
use blockraft_primitives::{
    AnvilOptions, RpcDialect,
    limits::{
        DEVELOPMENT_CALL_GAS_MAX, DEVELOPMENT_RPC_MESSAGE_BYTES_MAX, RPC_DEVELOPMENT_GAS_CAP,
    },
};
use blockraft_storage::Store;

const ANVIL_RPC_RULES: RpcRules = RpcRules {
    calls: EthCallRules {
        gas_max: DEVELOPMENT_CALL_GAS_MAX,
        default_gas_max: None,
        adds_state_gas: false,
        defaults_to_block_gas: true,
        waives_base_fee: true,
        charges_fee_cap: true,
        has_extended_timeout: true,
        access_list_needs_success: true,
    },
    request_bytes_max: DEVELOPMENT_RPC_MESSAGE_BYTES_MAX,
    response_bytes_max: DEVELOPMENT_RPC_MESSAGE_BYTES_MAX,
    requires_hex_prefix: false,
    normalize_params: Some(param_rewrites::normalize_params),
    fill_transaction: Some(wallet::fill_anvil_defaults),
    refuses_known_transactions: true,
    absent_account_is_empty: true,
    proves_unsealed_state: true,
    reports_head_in_block_error: true,
    estimates_on_pending_state: true,
    seals_pending_block: true,
    reports_total_difficulty: true,
    receipts_have_block_fields: true,
    prices_pooled_transactions: true,
    lowercases_pool_addresses: true,
    new_heads_are_blocks: true,
    clamps_log_ranges: true,
    traces_from_first_block: true,
    first_poll_has_past_logs: true,
    saves_all_blocks: true,
    load_state_preserves_nonces: true,
    prefers_fixed_timestamp_interval: true,
};

/// Returns the chain's anvil options; `None` if it does not emulate anvil.
pub(super) fn anvil_options(store: &Store) -> Option<AnvilOptions> {
    let options = store.settings().options_at(0);
    match options.dialect {
        RpcDialect::Anvil(anvil) if options.development => Some(anvil),
        _ => None,
    }
}

/// Returns the RPC rules of the client that the chain emulates: anvil or geth. For `gas_cap`, see
/// [`RpcConfig::gas_cap`](crate::RpcConfig::gas_cap).
pub(crate) fn rpc_rules_for_chain(store: &Store, gas_cap: Option<u64>) -> RpcRules {
    let mut rules = anvil_options(store).map_or(RpcRules::STANDARD, |_| ANVIL_RPC_RULES);
    let is_development = store.settings().default_options().development;
    let calls = &mut rules.calls;
    match gas_cap {
        Some(0) => calls.gas_max = DEVELOPMENT_CALL_GAS_MAX,
        Some(gas) => calls.gas_max = gas.min(DEVELOPMENT_CALL_GAS_MAX),
        None if is_development && calls.gas_max < RPC_DEVELOPMENT_GAS_CAP => {
            calls.default_gas_max = Some(calls.gas_max);
            calls.gas_max = RPC_DEVELOPMENT_GAS_CAP;
        }
        None => {}
    }
    rules
}
