//! anvil's `eth_estimateGas`: the exact lowest gas limit, on the pending state unless a block is
//! named.

use super::errors::TX_REJECTED_CODE;
use crate::{
    context::{RpcApi, workers::CancelToken},
    error::{RpcError, RpcResult},
    methods::eth::{
        self,
        call_simulation::{CallFailure, CallSimulation, EthCallParams},
    },
};
use alloy_eips::BlockId;
use alloy_primitives::{Address, TxKind, U64};
use alloy_rpc_types_eth::TransactionRequest;
use blockraft_primitives::VALUE_TRANSFER_GAS;
use revm::{context::TxEnv, primitives::hardfork::SpecId};

/// An upper bound on the addresses of precompiles.
const PRECOMPILE_ADDRESS_MAX: Address = Address::new({
    let mut bytes = [0; 20];
    bytes[18] = 1;
    bytes
});

/// Serves `eth_estimateGas`, and retains a failure for the live page.
pub(super) fn serve_estimate(
    api: &RpcApi,
    params: EthCallParams,
    cancel: &CancelToken,
) -> RpcResult<U64> {
    eth::gas_estimation::estimate_and_record_failure(api, params, cancel, estimate_gas)
}

pub(super) fn estimate_gas(
    api: &RpcApi,
    params: EthCallParams,
    cancel: &CancelToken,
) -> RpcResult<U64> {
    let (request, block, state, block_overrides) = params;
    let request = request.into_call_request(cancel)?;
    let block = block.unwrap_or(BlockId::pending());
    let overrides = (state.clone(), block_overrides.clone());
    let mut simulation = CallSimulation::for_transaction(api, block, &request, overrides, cancel)?;
    if simulation.env.cfg_env.spec >= SpecId::AMSTERDAM {
        // From Amsterdam on, even a value transfer has no fixed gas cost.
        drop(simulation);
        let block = if block.is_latest() { BlockId::pending() } else { block };
        return eth::gas_estimation::find_gas_limit(
            api,
            (request.into(), Some(block), state, block_overrides),
            cancel,
        );
    }
    if is_plain_transfer(&mut simulation, &request)? {
        return Ok(U64::from(VALUE_TRANSFER_GAS));
    }
    let allowance = affordable_gas(&mut simulation, &request);
    let tx = simulation.build_tx_env(request)?;
    let high = tx.gas_limit.min(allowance?);
    let tx = TxEnv { gas_limit: high, ..tx };
    let estimate = simulation.search_gas_limit(&tx, |gas, succeeds| {
        lowest_gas_limit(eth::gas_estimation::peak_gas(gas), high, succeeds)
    })?;
    estimate.map(U64::from).map_err(|failure| match failure {
        CallFailure::OutOfGas => RpcError::new(
            TX_REJECTED_CODE,
            format!("Out of gas: gas required exceeds allowance: {high}"),
        ),
        CallFailure::Revert(output) => RpcError::revert(&output),
        CallFailure::Halt(reason) => simulation.halt_error(&reason),
        CallFailure::Invalid(invalid) => {
            RpcError::server(simulation.invalid_tx_text(&invalid, &tx)).with_kind(&invalid)
        }
    })
}

/// Returns the lowest sufficient limit of a transaction that uses `peak` gas with the limit `high`.
fn lowest_gas_limit(
    peak: u64,
    mut high: u64,
    succeeds: &mut dyn FnMut(u64) -> RpcResult<bool>,
) -> RpcResult<u64> {
    // Most transactions need what they spend, or a little more for the gas that calls hold back
    // (EIP-150).
    let mut guesses = [peak, peak + peak / 16 + 2_300].into_iter();
    let mut low = peak.saturating_sub(1);
    while low + 1 < high {
        let gas = guesses.next().filter(|gas| *gas < high).unwrap_or_else(|| low.midpoint(high));
        if succeeds(gas)? { high = gas } else { low = gas }
    }
    Ok(high)
}

/// Returns whether the request runs no code. anvil does not check the sender's balance for such a
/// request.
fn is_plain_transfer(
    simulation: &mut CallSimulation<'_>,
    request: &TransactionRequest,
) -> RpcResult<bool> {
    let Some(TxKind::Call(to)) = request.to else { return Ok(false) };
    let has_no_payload = request.input.input().is_none_or(|input| input.is_empty())
        && request.authorization_list.is_none()
        && request.access_list.is_none()
        && request.blob_versioned_hashes.is_none();
    let account = simulation.account(to)?;
    let may_be_precompile = !to.is_zero() && to <= PRECOMPILE_ADDRESS_MAX;
    Ok(has_no_payload && !may_be_precompile && account.is_empty_code_hash())
}

/// Returns the most gas that the sender can pay for.
fn affordable_gas(
    simulation: &mut CallSimulation<'_>,
    request: &TransactionRequest,
) -> RpcResult<u64> {
    let price = simulation.required_fee_cap(request);
    let Some(sender) = request.from.filter(|_| !price.is_zero()) else { return Ok(u64::MAX) };
    let remaining_balance =
        simulation.account(sender)?.balance.checked_sub(request.value.unwrap_or_default());
    let remaining_balance =
        remaining_balance.ok_or_else(RpcError::insufficient_funds_for_transfer)?;
    Ok((remaining_balance / price).saturating_to())
}
