//! `eth_estimateGas`: geth's binary search for the lowest gas limit that a call succeeds with.
//!
//! Many contracts do extra work once per timestamp or block number, and clients send exactly the
//! estimate. So a limit for the next block also suffices one block and one second after the last
//! block in its state. Only the next block decides whether an estimate fails.

use crate::{
    context::{RpcApi, failed_estimates::EstimatedCall, forked_state_reads, workers::CancelToken},
    error::{RpcError, RpcErrorKind, RpcResult},
    methods::{
        console_log::{ConsoleLogInspector, format_reverted_call},
        eth::{
            call::EVM_CALL_OR_TRANSFER,
            call_simulation::{
                AMSTERDAM_TX_GAS_LIMIT_MAX, BlockAdvance, CallFailure, CallSimulation,
                EthCallParams,
            },
        },
        method_metadata::state_read_at_param,
        registry::MethodRegistry,
    },
};
use alloy_eips::{eip4844::DATA_GAS_PER_BLOB, eip7825::MAX_TX_GAS_LIMIT_OSAKA};
use alloy_primitives::{U64, U256};
use alloy_rpc_types_eth::TransactionRequest;
use blockraft_api::DevConsoleLineKind;
use blockraft_primitives::VALUE_TRANSFER_GAS;
use revm::{
    context::{TxEnv, result::ResultGas},
    primitives::hardfork::SpecId,
};

/// Minimum gas cost of a transaction from Amsterdam on (EIP-2780).
const TX_GAS_MIN_AMSTERDAM: u64 = 12_000;
/// Gas that a call with value gives its callee for free (EIP-150).
const CALL_STIPEND_GAS: u64 = 2_300;

pub(crate) fn register(module: &mut MethodRegistry) {
    module.add_cancellable(
        EVM_CALL_OR_TRANSFER,
        "eth_estimateGas",
        state_read_at_param(1),
        estimate_gas,
    );
}

/// Estimates the gas of a transaction. A development chain retains a failure.
pub(crate) fn estimate_gas(
    api: &RpcApi,
    params: EthCallParams,
    cancel: &CancelToken,
) -> RpcResult<U64> {
    estimate_and_record_failure(api, params, cancel, find_gas_limit)
}

/// Runs `estimate`, and on a development chain retains its failure for the live page.
pub(crate) fn estimate_and_record_failure(
    api: &RpcApi,
    params: EthCallParams,
    cancel: &CancelToken,
    estimate: fn(&RpcApi, EthCallParams, &CancelToken) -> RpcResult<U64>,
) -> RpcResult<U64> {
    // A worker repeats an estimate that fails on the connection's task.
    if !api.has_test_methods() || !cancel.is_on_worker() {
        return estimate(api, params, cancel);
    }
    let call = EstimatedCall::from(params.0.fields());
    estimate(api, params, cancel).inspect_err(|error| api.record_failed_estimate(call, error))
}

/// Returns a gas limit close to the lowest with which a transaction succeeds.
pub(crate) fn find_gas_limit(
    api: &RpcApi,
    (request, block, state_overrides, block_overrides): EthCallParams,
    cancel: &CancelToken,
) -> RpcResult<U64> {
    let request = request.into_call_request(cancel)?;
    let block = block.unwrap_or_default();
    let overrides = (state_overrides, block_overrides);
    let mut simulation = CallSimulation::for_transaction(api, block, &request, overrides, cancel)?;

    let is_amsterdam = simulation.env.cfg_env.spec >= SpecId::AMSTERDAM;
    let gas_min = if is_amsterdam { TX_GAS_MIN_AMSTERDAM } else { VALUE_TRANSFER_GAS };
    let mut high = match request.gas {
        Some(gas) if gas >= gas_min => gas,
        _ => simulation.env.block_env.gas_limit,
    };
    if is_amsterdam {
        // A transaction's gas beyond the cap is for state gas alone (EIP-8037), as in a block.
        simulation.env.cfg_env.tx_gas_limit_cap = None;
        high = high.min(AMSTERDAM_TX_GAS_LIMIT_MAX);
    } else if simulation.env.cfg_env.spec >= SpecId::OSAKA
        && !api.chain_spec().rules().ignores_tx_gas_cap
    {
        high = high.min(MAX_TX_GAS_LIMIT_OSAKA);
    }
    high =
        high.min(affordable_gas_limit(&mut simulation, &request)?).min(simulation.call_gas_cap());
    let tx = simulation.build_tx_env(request)?;
    let mut search = GasLimitSearch { simulation, tx };

    if search.simulation.is_plain_value_transfer(&search.tx)?
        && let Some(gas) = search.value_transfer_gas(high)?
    {
        return Ok(U64::from(gas));
    }
    let estimate = search.estimate(api, high);
    if api.activity_sender.is_some()
        && let Err(error) = &estimate
        && let RpcErrorKind::Revert(output) = error.kind()
    {
        search.print_revert(api, high, output);
    }
    estimate.map(U64::from)
}

/// Returns the highest gas limit that the sender can pay for.
fn affordable_gas_limit(
    simulation: &mut CallSimulation<'_>,
    request: &TransactionRequest,
) -> RpcResult<u64> {
    let fee_cap = simulation.required_fee_cap(request);
    if fee_cap.is_zero() {
        return Ok(u64::MAX);
    }
    let sender = request.from.unwrap_or_default();
    let balance = simulation.account(sender)?.balance;
    // A sender that transfers its whole balance has nothing left for gas.
    if request.value.is_some_and(|value| value >= balance) {
        return Err(RpcError::insufficient_funds_for_transfer());
    }
    let blob_count = request.blob_versioned_hashes.as_ref().map_or(0, Vec::len) as u64;
    let blob_cost = U256::from(blob_count * DATA_GAS_PER_BLOB)
        * U256::from(request.max_fee_per_blob_gas.unwrap_or(0));
    let available = (balance - request.value.unwrap_or_default()).checked_sub(blob_cost);
    let available = available.ok_or_else(RpcError::insufficient_funds_for_transfer)?;
    Ok((available / fee_cap).saturating_to())
}

/// Searches for the lowest gas limit with which a transaction succeeds.
struct GasLimitSearch<'a> {
    simulation: CallSimulation<'a>,
    tx: TxEnv,
}

impl GasLimitSearch<'_> {
    /// Returns the transaction's highest use of gas; `None` if it fails with this limit.
    fn peak_gas_within(&mut self, gas_limit: u64) -> RpcResult<Option<u64>> {
        let tx = TxEnv { gas_limit, ..self.tx.clone() };
        Ok(self.simulation.search_gas_limit(&tx, |gas, _| Ok(peak_gas(gas)))?.ok())
    }

    /// Returns the gas of a transfer to an account without code; `None` if it fails with the
    /// highest limit.
    fn value_transfer_gas(&mut self, high: u64) -> RpcResult<Option<u64>> {
        for gas in [VALUE_TRANSFER_GAS.min(high), high] {
            if let Some(peak) = self.peak_gas_within(gas)? {
                return Ok(Some(peak));
            }
        }
        Ok(None)
    }

    /// Returns a sufficient limit up to `high`, or the error for the transaction's failure.
    fn estimate(&mut self, api: &RpcApi, high: u64) -> RpcResult<u64> {
        let tx = TxEnv { gas_limit: high, ..self.tx.clone() };
        let outcome = match self.simulation.advance {
            Some(advance) => self.search_now_and_later(api, &tx, advance)?,
            None => search(&mut self.simulation, &tx)?,
        };

        match outcome {
            Ok(estimate) => Ok(estimate),
            Err(CallFailure::OutOfGas) => Err(self.allowance_error(high)?),
            Err(CallFailure::Revert(output)) => Err(RpcError::revert(&output)),
            Err(CallFailure::Halt(reason)) => Err(self.simulation.halt_error(&reason)),
            Err(CallFailure::Invalid(invalid)) => {
                let text = self.simulation.invalid_tx_text(&invalid, &tx);
                Err(RpcError::server(format!("failed with {high} gas: {text}")).with_kind(&invalid))
            }
        }
    }

    /// Searches for a limit that suffices now, and also after `advance` unless the transaction then
    /// fails. The later limit is usually the higher one, so one run in the present confirms it.
    fn search_now_and_later(
        &mut self,
        api: &RpcApi,
        tx: &TxEnv,
        advance: BlockAdvance,
    ) -> RpcResult<Result<u64, CallFailure>> {
        let later = self.simulation.run_later(api, advance, tx, search)?;
        if !self.simulation.search_read_block_context {
            return later;
        }

        let Ok(later_limit) = later? else { return search(&mut self.simulation, tx) };
        if self.peak_gas_within(later_limit)?.is_some() {
            return Ok(Ok(later_limit));
        }
        Ok(search(&mut self.simulation, tx)?.map(|present_limit| present_limit.max(later_limit)))
    }

    /// Returns the error for a transaction that runs out of gas during estimation even with the
    /// highest limit. State gas makes ordinary deployments exceed a block, so that cause is named.
    fn allowance_error(&mut self, high: u64) -> RpcResult<RpcError> {
        let text = format!("gas required exceeds allowance ({high})");
        let env = &self.simulation.env;
        if env.cfg_env.spec >= SpecId::AMSTERDAM
            && high == env.block_env.gas_limit
            && let Some(peak) = self.peak_gas_within(AMSTERDAM_TX_GAS_LIMIT_MAX)?
        {
            let text = format!("{text}: the transaction needs {peak} gas; raise --gas-limit");
            return Ok(RpcError::server(text).with_kind(RpcErrorKind::EstimateAboveBlockLimit));
        }
        Ok(RpcError::server(text))
    }

    /// Prints why the transaction reverts, after its `console.log`. Clients do not send a
    /// transaction whose estimate fails, so no block will print these lines.
    fn print_revert(&mut self, api: &RpcApi, gas_limit: u64, output: &[u8]) {
        let tx = TxEnv { gas_limit, ..self.tx.clone() };
        let mut inspectors = (ConsoleLogInspector::default(), self.simulation.cancel_inspector());
        if self.simulation.run_with_inspector(tx, &mut inspectors).is_ok()
            && !forked_state_reads::has_guessed_base_value()
        {
            let mut lines = inspectors.0.into_lines();
            lines.push(format_reverted_call(api, "eth_estimateGas", &self.tx, output));
            api.print_activity(
                lines.into_iter().map(|text| DevConsoleLineKind::RevertedCall.line_with_text(text)),
            );
        }
    }
}

/// Returns the highest use of gas during a transaction, which is before its refund.
pub(crate) fn peak_gas(gas: &ResultGas) -> u64 {
    gas.total_gas_spent().max(gas.floor_gas())
}

/// Searches in the simulation's current environment, up to the gas limit of `tx`.
fn search(simulation: &mut CallSimulation<'_>, tx: &TxEnv) -> RpcResult<Result<u64, CallFailure>> {
    simulation.search_gas_limit(tx, |gas, succeeds| bisect(gas, tx.gas_limit, succeeds))
}

/// Runs geth's search for a transaction that has succeeded with the limit `high`, and used `gas`.
fn bisect(
    gas: &ResultGas,
    mut high: u64,
    succeeds: &mut dyn FnMut(u64) -> RpcResult<bool>,
) -> RpcResult<u64> {
    let mut low = gas.tx_gas_used().saturating_sub(1);
    // The usual result: the peak, and the 1/64 that each call holds back (EIP-150).
    let likely = (peak_gas(gas) + CALL_STIPEND_GAS) * 64 / 63;
    if likely < high {
        if succeeds(likely)? { high = likely } else { low = likely }
    }

    // geth's error ratio of 1.5 %: an exact result is not worth further runs.
    while low + 1 < high && u128::from(high - low) * 1_000 >= u128::from(high) * 15 {
        let middle = low.midpoint(high).min(low.saturating_mul(2));
        if succeeds(middle)? { high = middle } else { low = middle }
    }
    Ok(high)
}
