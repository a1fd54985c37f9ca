//! Switches that select between geth's and anvil's behaviour in the standard RPC methods.
//!
//! They are chosen once, when the server starts. A method that differs as a whole is replaced
//! instead, see `methods/anvil/`.

use super::{RpcApi, workers::CancelToken};
use crate::error::RpcResult;
use alloy_rpc_types_eth::TransactionRequest;
use blockraft_primitives::limits::{RPC_GAS_CAP, RPC_REQUEST_BYTES_MAX, RPC_RESPONSE_BYTES_MAX};
use serde_json::value::RawValue;

/// Fills in the missing fields of a transaction request.
pub(crate) type FillTransactionFn =
    fn(&RpcApi, TransactionRequest, &CancelToken) -> RpcResult<TransactionRequest>;
/// Returns the standard form of a method's parameters; `None` if they need no change.
pub(crate) type NormalizeParamsFn = fn(&str, &RawValue) -> Option<Box<RawValue>>;

/// The switches that select how RPC methods respond, as geth or as anvil. None of them affects the
/// chain.
#[derive(Debug)]
pub struct RpcRules {
    pub(crate) calls: EthCallRules,
    /// The largest request on the public port, in bytes.
    pub(crate) request_bytes_max: u32,
    /// The largest response on the public port, in bytes.
    pub(crate) response_bytes_max: u32,
    /// Bytes, addresses and hashes in parameters must begin with `0x`.
    pub(crate) requires_hex_prefix: bool,
    /// Converts non-standard forms of parameters to the standard form, so that they are accepted.
    pub(crate) normalize_params: Option<NormalizeParamsFn>,
    /// The function that fills in a transaction that the node signs, in place of the standard
    /// defaults.
    pub(crate) fill_transaction: Option<FillTransactionFn>,
    /// Sending a transaction a second time is an error. Otherwise it returns the hash again.
    pub(crate) refuses_known_transactions: bool,
    /// `eth_getAccount` returns an empty account instead of `null`.
    pub(crate) absent_account_is_empty: bool,
    /// `eth_getProof` proves the state with the edits of test methods and with the pending block,
    /// whose root no header has.
    pub(crate) proves_unsealed_state: bool,
    /// The error for a state read at a future block includes the head's number.
    pub(crate) reports_head_in_block_error: bool,
    /// `eth_estimateGas` without a block runs on the pending state.
    pub(crate) estimates_on_pending_state: bool,
    /// The pending block has a hash, a nonce and a miner instead of `null`.
    pub(crate) seals_pending_block: bool,
    /// A block after the merge has a `totalDifficulty` of zero.
    pub(crate) reports_total_difficulty: bool,
    /// Every receipt has its block's `blobGasPrice` and `blockTimestamp`.
    pub(crate) receipts_have_block_fields: bool,
    /// `eth_getTransactionByHash` gives a pooled transaction the price that it would pay in the
    /// next block, instead of its fee cap.
    pub(crate) prices_pooled_transactions: bool,
    /// `txpool_content` and `txpool_inspect` write addresses in lower case, without a checksum.
    pub(crate) lowercases_pool_addresses: bool,
    /// `newHeads` sends the block with its transaction hashes instead of the header.
    pub(crate) new_heads_are_blocks: bool,
    /// The block range of a log query may have any length, and is clamped to the head.
    pub(crate) clamps_log_ranges: bool,
    /// `trace_filter` without `fromBlock` begins at the first block instead of the head.
    pub(crate) traces_from_first_block: bool,
    /// The first poll of a filter includes the past logs from its `fromBlock` on.
    pub(crate) first_poll_has_past_logs: bool,
    /// A state dump includes the blocks since the genesis, instead of only the head.
    pub saves_all_blocks: bool,
    /// Loading a state dump never lowers a nonce, so the chain's transactions stay valid.
    pub load_state_preserves_nonces: bool,
    /// A fixed timestamp interval takes precedence over the interval of `anvil_mine`.
    pub prefers_fixed_timestamp_interval: bool,
}

/// The rules of `eth_call` and of the other methods that run the EVM.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EthCallRules {
    /// The maximum gas that one request may execute.
    pub(crate) gas_max: u64,
    /// The most gas that a call without a gas limit gets, if that is below `gas_max`. With a price,
    /// its sender must afford all of it, and clients fund senders for geth's default.
    pub(crate) default_gas_max: Option<u64>,
    /// State gas may raise a call's gas beyond `gas_max`, up to the block's limit (EIP-8037).
    pub(crate) adds_state_gas: bool,
    /// A call without a gas limit gets the block gas limit instead of the RPC gas cap.
    pub(crate) defaults_to_block_gas: bool,
    /// A call sees the block's base fee and need not pay it. Otherwise a call without a price sees
    /// a base fee of zero.
    pub(crate) waives_base_fee: bool,
    /// `maxFeePerGas` overrides `gasPrice`, must cover the tip, and must be affordable whatever the
    /// gas costs.
    pub(crate) charges_fee_cap: bool,
    /// EVM calls have the longer timeout that test suites need.
    pub(crate) has_extended_timeout: bool,
    /// `eth_createAccessList` returns an error for a failing call, instead of the list with the
    /// failure.
    pub(crate) access_list_needs_success: bool,
}

impl RpcRules {
    /// The default rules, which match geth's behaviour.
    pub(crate) const STANDARD: Self = Self {
        calls: EthCallRules {
            gas_max: RPC_GAS_CAP,
            default_gas_max: None,
            adds_state_gas: true,
            defaults_to_block_gas: false,
            waives_base_fee: false,
            charges_fee_cap: false,
            has_extended_timeout: false,
            access_list_needs_success: false,
        },
        request_bytes_max: RPC_REQUEST_BYTES_MAX,
        response_bytes_max: RPC_RESPONSE_BYTES_MAX,
        requires_hex_prefix: true,
        normalize_params: None,
        fill_transaction: None,
        refuses_known_transactions: false,
        absent_account_is_empty: false,
        proves_unsealed_state: false,
        reports_head_in_block_error: false,
        estimates_on_pending_state: false,
        seals_pending_block: false,
        reports_total_difficulty: false,
        receipts_have_block_fields: false,
        prices_pooled_transactions: false,
        lowercases_pool_addresses: false,
        new_heads_are_blocks: false,
        clamps_log_ranges: false,
        traces_from_first_block: false,
        first_poll_has_past_logs: false,
        saves_all_blocks: false,
        load_state_preserves_nonces: false,
        prefers_fixed_timestamp_interval: false,
    };
}
