//! `eth_estimateGas`: geth's binary search for the lowest gas limit that a call succeeds with.

use crate::{
    context::{api::Api, fork, workers::CancelToken},
    error::{ErrorKind, RpcError, RpcResult},
    methods::{
        console::{ConsoleLogs, reverted_call_text},
        declaration::state_at,
        eth::evm::{CallParams, Simulation, TX_GAS_MAX_AMSTERDAM, fee_cap},
        module::{Module, Run},
    },
};
use alloy_eips::{eip4844::DATA_GAS_PER_BLOB, eip7825::MAX_TX_GAS_LIMIT_OSAKA};
use alloy_primitives::{TxKind, U64, U256};
use alloy_rpc_types_eth::TransactionRequest;
use blockraft_api::ActivityKind;
use revm::{
    context::{
        TxEnv,
        result::{ExecutionResult, HaltReason, InvalidTransaction},
    },
    primitives::hardfork::SpecId,
};

/// Gas cost of a plain value transfer to an existing account.
const TRANSFER_GAS: u64 = 21_000;
/// Minimum gas cost of a transaction from Amsterdam on (EIP-2780).
const TX_GAS_MIN_AMSTERDAM: u64 = 12_000;
/// Gas that a call with value gives its callee for free (EIP-150).
const CALL_STIPEND: u64 = 2_300;

pub(crate) fn register(module: &mut Module) {
    module.add_cancellable(Run::Call, "eth_estimateGas", state_at(1), estimate_gas);
}

pub(crate) fn estimate_gas(
    api: &Api,
    (request, block, state_overrides, block_overrides): CallParams,
    cancel: &CancelToken,
) -> RpcResult<U64> {
    let request = request.resolve()?;
    let overrides = (state_overrides, block_overrides);
    let mut simulation = match block.unwrap_or_default() {
        id if !id.is_latest() => Simulation::at(api, id, overrides, cancel)?,
        latest => {
            // The head's state, but the number and time of the block that the transaction will be
            // in.
            let head = api.state(latest)?;
            let mut header = api.next_header(&head.header);
            let is_below_base_fee =
                header.base_fee_per_gas.is_some_and(|next| fee_cap(&request) < U256::from(next));
            if is_below_base_fee && !api.has_test_methods() {
                // A transaction may wait for the base fee to fall. geth checks against the head's
                // base fee.
                header.base_fee_per_gas = head.header.base_fee_per_gas.or(header.base_fee_per_gas);
            }
            Simulation::of_call(api, head.view, &header, overrides, cancel)?
        }
    };
    let is_amsterdam = simulation.env.cfg_env.spec >= SpecId::AMSTERDAM;
    let gas_min = if is_amsterdam { TX_GAS_MIN_AMSTERDAM } else { TRANSFER_GAS };
    let mut high = match request.gas {
        Some(gas) if gas >= gas_min => gas,
        _ => simulation.env.block_env.gas_limit,
    };
    if is_amsterdam {
        // A transaction's gas beyond the cap is for state gas alone (EIP-8037), as in a block.
        simulation.env.cfg_env.tx_gas_limit_cap = None;
        high = high.min(TX_GAS_MAX_AMSTERDAM);
    } else if simulation.env.cfg_env.spec >= SpecId::OSAKA && !api.spec().rules().any_gas_limit {
        high = high.min(MAX_TX_GAS_LIMIT_OSAKA);
    }
    high = high.min(gas_allowance(&mut simulation, &request)?).min(simulation.gas_cap());
    let tx = simulation.transaction(request)?;
    let mut search = Search { simulation, tx };

    if search.is_plain_transfer()?
        && let Some(gas) = search.transfer_gas(high)?
    {
        return Ok(U64::from(gas));
    }
    let estimate = search.bisect(high);
    if api.activity.is_some()
        && let Err(error) = &estimate
        && let ErrorKind::Revert(output) = error.kind()
    {
        search.print_revert(api, high, output);
    }
    estimate.map(U64::from)
}

/// Returns the highest gas limit that the sender can pay for.
fn gas_allowance(simulation: &mut Simulation<'_>, request: &TransactionRequest) -> RpcResult<u64> {
    let fee_cap = fee_cap(request);
    if fee_cap.is_zero() {
        return Ok(u64::MAX);
    }
    let sender = request.from.unwrap_or_default();
    let balance = simulation.account(sender)?.balance;
    // A sender that transfers its whole balance has nothing left for gas.
    if request.value.is_some_and(|value| value >= balance) {
        return Err(RpcError::unaffordable_transfer());
    }
    let blob_count = request.blob_versioned_hashes.as_ref().map_or(0, Vec::len) as u64;
    let blob_cost = U256::from(blob_count * DATA_GAS_PER_BLOB)
        * U256::from(request.max_fee_per_blob_gas.unwrap_or(0));
    let available = (balance - request.value.unwrap_or_default()).checked_sub(blob_cost);
    let available = available.ok_or_else(RpcError::unaffordable_transfer)?;
    Ok((available / fee_cap).saturating_to())
}

/// The result of a run with one gas limit.
enum Attempt {
    /// The gas limit is sufficient. `used` is the gas used after refunds, and `peak` the highest
    /// usage.
    Ok { used: u64, peak: u64 },
    /// The gas limit is too low.
    OutOfGas,
    /// The transaction fails for a reason other than its gas limit.
    Failed(RpcError),
}

/// Searches for the lowest gas limit with which a transaction succeeds.
struct Search<'a> {
    simulation: Simulation<'a>,
    tx: TxEnv,
}

impl Search<'_> {
    fn attempt(&mut self, gas_limit: u64) -> RpcResult<Attempt> {
        let tx = TxEnv { gas_limit, ..self.tx.clone() };
        match self.simulation.run(tx.clone())? {
            Ok(result) => Ok(attempt(&self.simulation, &result)),
            Err(
                InvalidTransaction::CallGasCostMoreThanGasLimit { .. }
                | InvalidTransaction::GasFloorMoreThanGasLimit { .. },
            ) => Ok(Attempt::OutOfGas),
            Err(invalid) => {
                let text = self.simulation.invalid_text(&invalid, &tx);
                let text = format!("failed with {gas_limit} gas: {text}");
                Ok(Attempt::Failed(RpcError::server(text).with_kind(&invalid)))
            }
        }
    }

    /// Returns whether the transaction is a plain transfer, which executes no code.
    fn is_plain_transfer(&mut self) -> RpcResult<bool> {
        let TxKind::Call(to) = self.tx.kind else { return Ok(false) };
        if !self.tx.data.is_empty() || !self.tx.authorization_list.is_empty() {
            return Ok(false);
        }
        Ok(self.simulation.account(to)?.is_empty_code_hash())
    }

    /// Returns the gas of a transfer to an account without code; `None` if it fails with the
    /// highest limit.
    fn transfer_gas(&mut self, high: u64) -> RpcResult<Option<u64>> {
        for gas in [TRANSFER_GAS.min(high), high] {
            if let Attempt::Ok { peak, .. } = self.attempt(gas)? {
                return Ok(Some(peak));
            }
        }
        Ok(None)
    }

    fn bisect(&mut self, mut high: u64) -> RpcResult<u64> {
        let (used, peak) = match self.attempt(high)? {
            Attempt::Ok { used, peak } => (used, peak),
            Attempt::Failed(error) => return Err(error),
            Attempt::OutOfGas => return Err(self.allowance_error(high)?),
        };
        let mut low = used.saturating_sub(1);
        // The usual result: the peak, and the 1/64 that each call holds back (EIP-150).
        let likely = (peak + CALL_STIPEND) * 64 / 63;
        if likely < high {
            self.narrow(likely, &mut low, &mut high)?;
        }
        while low + 1 < high {
            // geth's error ratio of 1.5 %: an exact result is not worth further runs.
            if u128::from(high - low) * 1_000 < u128::from(high) * 15 {
                break;
            }
            let middle = low.midpoint(high).min(low.saturating_mul(2));
            self.narrow(middle, &mut low, &mut high)?;
        }
        Ok(high)
    }

    /// Returns the error for a transaction that runs out of gas with the highest limit. State gas
    /// makes ordinary deployments exceed a block, so that cause is named.
    fn allowance_error(&mut self, high: u64) -> RpcResult<RpcError> {
        let text = format!("gas required exceeds allowance ({high})");
        let env = &self.simulation.env;
        if env.cfg_env.spec >= SpecId::AMSTERDAM
            && high == env.block_env.gas_limit
            && let Attempt::Ok { peak, .. } = self.attempt(TX_GAS_MAX_AMSTERDAM)?
        {
            let text = format!("{text}: the transaction needs {peak} gas; raise --gas-limit");
            return Ok(RpcError::server(text).with_kind(ErrorKind::NeedsLargerBlock));
        }
        Ok(RpcError::server(text))
    }

    /// Prints why the transaction reverts, after its `console.log`. Clients do not send a
    /// transaction whose estimate fails, so no block will print these lines.
    fn print_revert(&mut self, api: &Api, gas_limit: u64, output: &[u8]) {
        let tx = TxEnv { gas_limit, ..self.tx.clone() };
        let mut inspectors = (ConsoleLogs::default(), self.simulation.stopper());
        if self.simulation.run_with(tx, &mut inspectors).is_ok() && !fork::has_guessed() {
            let mut lines = inspectors.0.into_lines();
            lines.push(reverted_call_text("eth_estimateGas", &self.tx, output));
            api.print_lines(lines.into_iter().map(|text| ActivityKind::RevertedCall.line(text)));
        }
    }

    fn narrow(&mut self, gas: u64, low: &mut u64, high: &mut u64) -> RpcResult<()> {
        match self.attempt(gas)? {
            Attempt::Ok { .. } => *high = gas,
            Attempt::OutOfGas | Attempt::Failed(_) => *low = gas,
        }
        Ok(())
    }
}

fn attempt(simulation: &Simulation<'_>, result: &ExecutionResult) -> Attempt {
    match result {
        ExecutionResult::Success { gas, .. } => {
            let peak = gas.total_gas_spent().max(gas.floor_gas());
            Attempt::Ok { used: gas.tx_gas_used(), peak }
        }
        ExecutionResult::Revert { output, .. } => Attempt::Failed(RpcError::revert(output)),
        ExecutionResult::Halt { reason: HaltReason::OutOfGas(_), .. } => Attempt::OutOfGas,
        ExecutionResult::Halt { reason, .. } => Attempt::Failed(simulation.halt_error(reason)),
    }
}
