//! `eth_call`.

use crate::{
    context::{api::Api, workers::CancelToken},
    error::{RpcError, RpcResult},
    methods::{
        activity::ConsoleLogs,
        args::Args,
        eth::evm::{RunError, Simulation, halt_text},
        registry::Registry,
    },
};
use alloy_primitives::Bytes;
use alloy_rpc_types_eth::TransactionRequest;
use revm::context::{
    TxEnv,
    result::{ExecutionResult, InvalidTransaction},
};

pub(crate) fn register(registry: &mut Registry) {
    registry.call("eth_call", 4, call);
}

fn call(api: &Api, args: &Args, cancel: &CancelToken) -> RpcResult<Bytes> {
    let request: TransactionRequest = args.required(0)?;
    let mut simulation = Simulation::prepare(api, args, cancel)?;
    let tx = simulation.transaction(request)?;
    let mut watching = (ConsoleLogs::default(), simulation.stopper());
    let ran = match api.activity.is_some() {
        true => simulation.run_with(tx.clone(), &mut watching).map(|ran| ran.result),
        false => simulation.run(tx.clone()),
    };
    api.tell(watching.0.into_lines());
    match ran {
        Ok(ExecutionResult::Success { output, .. }) => Ok(output.into_data()),
        Ok(ExecutionResult::Revert { output, .. }) => Err(RpcError::revert(&output)),
        Ok(ExecutionResult::Halt { reason, .. }) => Err(RpcError::server(halt_text(&reason))),
        Err(RunError::Invalid(invalid)) => Err(invalid_call(&simulation, &invalid, &tx)),
        Err(RunError::Other(error)) => Err(error),
    }
}

/// geth's text for a call that fails before it runs.
pub(crate) fn invalid_call(
    simulation: &Simulation<'_>,
    invalid: &InvalidTransaction,
    tx: &TxEnv,
) -> RpcError {
    let text = simulation.invalid_text(invalid, tx);
    RpcError::server(format!("err: {text} (supplied gas {})", tx.gas_limit))
}
