//! Environments of blocks and transactions, and the header of the next block.

use super::{coinbase, constantinople, precompile_crypto};
use alloy_consensus::{Header, Sealed, Transaction as _, TxEnvelope, Typed2718};
use alloy_eips::{
    eip1559::{BaseFeeParams, INITIAL_BASE_FEE, calculate_block_gas_limit},
    eip4895::Withdrawal,
    eip7928::EMPTY_BLOCK_ACCESS_LIST_HASH,
};
use alloy_evm::{EvmEnv, ToTxEnv};
use alloy_hardforks::EthereumHardforks;
use alloy_primitives::{Address, B256, Bytes, U256};
use blockraft_primitives::{ChainSpec, PoaClientDeviation, Transaction};
use revm::{context::TxEnv, primitives::hardfork::SpecId};

/// The header fields that a block's proposer chooses. The rest follow from the parent and the
/// transactions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BlockAttributes {
    /// Block timestamp in Unix seconds, not below the parent's.
    pub timestamp: u64,
    /// The account that receives the block's priority fees.
    pub fee_recipient: Address,
    /// Target gas limit; a block moves towards it by less than 1/1024 of the parent's (EIP-1559).
    pub gas_limit: u64,
    /// The value that the PREVRANDAO opcode returns (EIP-4399).
    pub prev_randao: B256,
    /// The header's extra data, at most 32 bytes.
    pub extra_data: Bytes,
    /// The parent beacon block root (EIP-4788). Defaults to zero from Cancun on, and is ignored
    /// before.
    pub parent_beacon_block_root: Option<B256>,
    /// The withdrawals (EIP-4895); ignored before Shanghai.
    pub withdrawals: Vec<Withdrawal>,
    /// The slot number (EIP-7843). Defaults to the parent's plus one, and is ignored before
    /// Amsterdam.
    pub slot_number: Option<u64>,
    /// Whether the base fee is fixed at zero.
    pub gasless: bool,
    /// Base fee override, in wei per gas. If `None`, the base fee is derived from the parent.
    pub base_fee: Option<u64>,
    /// Whether to use `gas_limit` exactly, ignoring the bound on the change from the parent's.
    pub use_exact_gas_limit: bool,
    /// The difficulty of a block before the merge. Defaults to 1.
    pub difficulty: Option<U256>,
}

/// Returns the EVM environment of the block with this header, for calls, traces and re-execution.
pub fn evm_env(spec: &ChainSpec, header: &Header) -> EvmEnv {
    // Every EVM gets its environment here, so the provider is installed before any precompile runs.
    precompile_crypto::install_crypto_provider();
    let blob_params = spec.blob_params(header.timestamp);
    let mut env = EvmEnv::for_eth_block(header, spec, spec.chain_id, blob_params);
    env.block_env.beneficiary = spec.fee_recipient(header);
    // A proof-of-authority chain, and one that was taken over, pass from London to later hardforks
    // without Paris.
    if env.cfg_env.spec == SpecId::LONDON && spec.is_post_merge(header) {
        env.cfg_env.spec = SpecId::MERGE;
    }
    if env.cfg_env.spec >= SpecId::MERGE {
        env.block_env.prevrandao = Some(header.mix_hash);
    } else if let Some(address) = spec.coinbase_override(header) {
        env.block_env.prevrandao = Some(coinbase::encode_as_prevrandao(address));
    }
    if spec.has_poa_deviation(header, PoaClientDeviation::ZeroBlobFee)
        && let Some(blob) = &mut env.block_env.blob_excess_gas_and_price
    {
        blob.blob_gasprice = 0;
    }
    if constantinople::is_constantinople_block(spec, header.number) {
        constantinople::set_eip1283_prices(&mut env.cfg_env);
    }
    env.cfg_env.limit_contract_code_size = spec.code_size_limit(header.number);
    let rules = spec.rules();
    env.cfg_env.disable_eip3607 = rules.skips_sender_checks;
    // From Amsterdam on the cap bounds execution alone, and not the gas limit.
    if rules.ignores_tx_gas_cap && env.cfg_env.spec < SpecId::AMSTERDAM {
        env.cfg_env.tx_gas_limit_cap = Some(u64::MAX);
    }
    env
}

/// Returns revm's environment of a transaction. alloy-evm's conversion gives the same result but is
/// slower, because it starts from revm's default environment.
pub(crate) fn tx_env(tx: &Transaction) -> TxEnv {
    if let TxEnvelope::Eip4844(_) | TxEnvelope::Eip7702(_) = ***tx {
        return tx.as_ref().to_tx_env();
    }
    TxEnv {
        tx_type: tx.ty(),
        caller: tx.signer(),
        gas_limit: tx.gas_limit(),
        gas_price: tx.max_fee_per_gas(),
        kind: tx.kind(),
        value: tx.value(),
        data: tx.input().clone(),
        nonce: tx.nonce(),
        chain_id: tx.chain_id(),
        access_list: tx.access_list().cloned().unwrap_or_default(),
        gas_priority_fee: tx.max_priority_fee_per_gas(),
        blob_hashes: Vec::new(),
        max_fee_per_blob_gas: 0,
        authorization_list: Vec::new(),
    }
}

/// Returns the header of the next block on `parent`, with the fields that are known before
/// execution. Roots, bloom and gas used have their empty values, and fields that the hardfork lacks
/// are `None`. If no consensus client supplies slot numbers, the first block that has one uses its
/// height.
pub fn next_block_header(
    spec: &ChainSpec,
    parent: &Sealed<Header>,
    attributes: &BlockAttributes,
) -> Header {
    let number = parent.number + 1;
    let timestamp = attributes.timestamp;
    let is_merged = spec.is_next_block_post_merge(parent);
    let is_shanghai = spec.is_shanghai_active_at_timestamp(timestamp);
    let is_cancun = spec.is_cancun_active_at_timestamp(timestamp);
    let is_prague = spec.is_prague_active_at_timestamp(timestamp);
    let is_amsterdam = spec.is_amsterdam_active_at_timestamp(timestamp);
    let next_slot = || parent.slot_number.unwrap_or(parent.number).saturating_add(1);
    let excess_blob_gas = spec
        .blob_params(timestamp)
        .map(|params| parent.next_block_excess_blob_gas(params).unwrap_or_default());
    Header {
        parent_hash: parent.hash(),
        beneficiary: attributes.fee_recipient,
        difficulty: if is_merged { U256::ZERO } else { attributes.difficulty.unwrap_or(U256::ONE) },
        number,
        gas_limit: next_gas_limit(spec, parent, attributes),
        timestamp,
        extra_data: attributes.extra_data.clone(),
        mix_hash: attributes.prev_randao,
        base_fee_per_gas: next_base_fee(spec, parent, attributes),
        withdrawals_root: is_shanghai
            .then(|| alloy_consensus::proofs::calculate_withdrawals_root(&attributes.withdrawals)),
        blob_gas_used: is_cancun.then_some(0),
        excess_blob_gas: if is_cancun { excess_blob_gas } else { None },
        parent_beacon_block_root: is_cancun
            .then(|| attributes.parent_beacon_block_root.unwrap_or_default()),
        requests_hash: is_prague.then_some(alloy_eips::eip7685::EMPTY_REQUESTS_HASH),
        block_access_list_hash: is_amsterdam.then_some(EMPTY_BLOCK_ACCESS_LIST_HASH),
        slot_number: is_amsterdam.then(|| attributes.slot_number.unwrap_or_else(next_slot)),
        ..Default::default()
    }
}

/// Returns the next block's gas limit: as close to the target as EIP-1559 allows. The London
/// activation block starts from twice its parent's limit.
fn next_gas_limit(spec: &ChainSpec, parent: &Header, attributes: &BlockAttributes) -> u64 {
    if attributes.use_exact_gas_limit {
        return attributes.gas_limit;
    }
    let is_london = spec.is_london_active_at_block(parent.number + 1);
    let parent_gas_limit = if is_london && parent.base_fee_per_gas.is_none() {
        let elasticity = BaseFeeParams::ethereum().elasticity_multiplier as u64;
        // A valid gas limit is below 2^63.
        parent.gas_limit.saturating_mul(elasticity).min(i64::MAX as u64)
    } else {
        parent.gas_limit
    };
    calculate_block_gas_limit(parent_gas_limit, attributes.gas_limit)
}

fn next_base_fee(spec: &ChainSpec, parent: &Header, attributes: &BlockAttributes) -> Option<u64> {
    if !spec.is_london_active_at_block(parent.number + 1) {
        return None;
    }
    if attributes.gasless || attributes.base_fee.is_some() {
        return Some(attributes.base_fee.unwrap_or(0));
    }
    Some(spec.next_base_fee(parent).unwrap_or(INITIAL_BASE_FEE))
}

#[cfg(test)]
mod tests;
