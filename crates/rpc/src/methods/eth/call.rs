//! `eth_call`: executes a call on the state of a block, without creating a transaction.

use crate::{
    context::{api::Api, fork, workers::CancelToken},
    error::{ErrorKind, RpcError, RpcResult},
    methods::{
        console::{ConsoleLogs, reverted_call_text},
        declaration::state_at,
        eth::evm::{CallParams, Simulation},
        module::{Module, Run},
    },
};
use alloy_primitives::Bytes;
use blockraft_api::ActivityKind;
use revm::context::{
    TxEnv,
    result::{ExecutionResult, InvalidTransaction},
};

pub(crate) fn register(module: &mut Module) {
    module.add_cancellable(Run::Call, "eth_call", state_at(1), call);
}

fn call(
    api: &Api,
    (request, block, state_overrides, block_overrides): CallParams,
    cancel: &CancelToken,
) -> RpcResult<Bytes> {
    let overrides = (state_overrides, block_overrides);
    let mut simulation = Simulation::at(api, block.unwrap_or_default(), overrides, cancel)?;
    let tx = simulation.transaction(request.resolve()?)?;
    let mut inspectors = (ConsoleLogs::default(), simulation.stopper());
    let outcome = if api.activity.is_some() {
        simulation
            .run_with(tx.clone(), &mut inspectors)
            .map(|outcome| outcome.map(|executed| executed.result))
    } else {
        simulation.run(tx.clone())
    };
    if api.activity.is_some() && !fork::has_guessed() {
        api.print(inspectors.0.into_lines());
        if let Ok(Ok(ExecutionResult::Revert { output, .. })) = &outcome {
            let text = reverted_call_text("eth_call", &tx, output);
            api.print_lines([ActivityKind::RevertedCall.line(text)]);
        }
    }
    match outcome? {
        Ok(ExecutionResult::Success { output, .. }) => Ok(output.into_data()),
        Ok(ExecutionResult::Revert { output, .. }) => Err(RpcError::revert(&output)),
        Ok(ExecutionResult::Halt { reason, .. }) => Err(simulation.halt_error(&reason)),
        Err(invalid) => Err(invalid_call(&simulation, &invalid, &tx)),
    }
}

/// Returns geth's error for a call that fails validation before it executes.
pub(crate) fn invalid_call(
    simulation: &Simulation<'_>,
    invalid: &InvalidTransaction,
    tx: &TxEnv,
) -> RpcError {
    let text = simulation.invalid_text(invalid, tx);
    let kind = match invalid {
        // Estimates, bundles and traces report this fault in geth's form on every chain.
        InvalidTransaction::CreateInitCodeSizeLimit => ErrorKind::InitCodeTooLarge,
        other => other.into(),
    };
    RpcError::server(format!("err: {text} (supplied gas {})", tx.gas_limit)).with_kind(kind)
}
