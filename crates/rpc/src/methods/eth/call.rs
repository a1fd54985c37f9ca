//! `eth_call`: executes a call on the state of a block, without creating a transaction.

use crate::{
    context::{RpcApi, forked_state_reads, workers::CancelToken},
    error::{RpcError, RpcErrorKind, RpcResult},
    methods::{
        console_log::{CONSOLE_LOG_ADDRESS, ConsoleLogInspector, format_reverted_call},
        eth::call_simulation::{CallSimulation, EthCallParams},
        method_metadata::state_read_at_param,
        registry::{MethodRegistry, RpcMethodThreadPolicy},
    },
};
use alloy_primitives::Bytes;
use blockraft_api::DevConsoleLineKind;
use jsonrpsee::types::Params;
use revm::context::{
    TxEnv,
    result::{ExecutionResult, InvalidTransaction},
};
use serde::Deserialize;

/// The thread policy of the methods with which wallets prepare a transaction.
pub(crate) const EVM_CALL_OR_TRANSFER: RpcMethodThreadPolicy =
    RpcMethodThreadPolicy::EvmCallUnless(may_be_plain_transfer);

/// The maximum length of the parameters of a plain transfer. It excludes blobs and long lists.
const TRANSFER_PARAM_BYTES_MAX: usize = 512;

pub(crate) fn register(module: &mut MethodRegistry) {
    module.add_cancellable(EVM_CALL_OR_TRANSFER, "eth_call", state_read_at_param(1), eth_call);
}

/// Returns whether a request has no calldata, and runs on the newest state.
fn may_be_plain_transfer(params: &Params<'_>) -> bool {
    #[derive(Deserialize)]
    struct Calldata<'a> {
        data: Option<&'a str>,
        input: Option<&'a str>,
    }

    if params.len_bytes() > TRANSFER_PARAM_BYTES_MAX {
        return false;
    }
    let mut params = params.sequence();
    let Ok(Calldata { data, input }) = params.next() else { return false };
    [data, input].iter().flatten().all(|hex| *hex == "0x")
        && matches!(params.optional_next(), Ok(None | Some("latest" | "pending")))
}

fn eth_call(
    api: &RpcApi,
    (request, block, state_overrides, block_overrides): EthCallParams,
    cancel: &CancelToken,
) -> RpcResult<Bytes> {
    let overrides = (state_overrides, block_overrides);
    let mut simulation =
        CallSimulation::at_block(api, block.unwrap_or_default(), overrides, cancel)?;
    let tx = simulation.build_tx_env(request.into_call_request(cancel)?)?;
    let mut inspectors = (ConsoleLogInspector::default(), simulation.cancel_inspector());
    let outcome = if api.activity_sender.is_some() {
        // An inspector is slow, so a call gets one only if it uses `console.log`.
        match simulation.run_unless_it_uses(CONSOLE_LOG_ADDRESS, tx.clone())? {
            Some(outcome) => Ok(outcome),
            None => simulation
                .run_with_inspector(tx.clone(), &mut inspectors)
                .map(|outcome| outcome.map(|executed| executed.result)),
        }
    } else {
        simulation.run(tx.clone())
    };
    if api.activity_sender.is_some() && !forked_state_reads::has_guessed_base_value() {
        api.print_console_logs(inspectors.0.into_lines());
        if let Ok(Ok(ExecutionResult::Revert { output, .. })) = &outcome {
            let text = format_reverted_call(api, "eth_call", &tx, output);
            api.print_activity([DevConsoleLineKind::RevertedCall.line_with_text(text)]);
        }
    }
    match outcome? {
        Ok(ExecutionResult::Success { output, .. }) => Ok(output.into_data()),
        Ok(ExecutionResult::Revert { output, .. }) => Err(RpcError::revert(&output)),
        Ok(ExecutionResult::Halt { reason, .. }) => Err(simulation.halt_error(&reason)),
        Err(invalid) => Err(invalid_call_error(&simulation, &invalid, &tx)),
    }
}

/// Returns geth's error for a call that fails validation before it executes.
pub fn invalid_call_error(
    simulation: &CallSimulation<'_>,
    invalid: &InvalidTransaction,
    tx: &TxEnv,
) -> RpcError {
    let text = simulation.invalid_tx_text(invalid, tx);
    let kind = match invalid {
        // Estimates, bundles and traces report this fault in geth's form on every chain.
        InvalidTransaction::CreateInitCodeSizeLimit => RpcErrorKind::InitCodeTooLarge,
        other => other.into(),
    };
    RpcError::server(format!("err: {text} (supplied gas {})", tx.gas_limit)).with_kind(kind)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_short_request_without_calldata_on_the_newest_state_may_be_a_plain_transfer() {
        let long = format!("{{{}}}", " ".repeat(TRANSFER_PARAM_BYTES_MAX));
        let calls = [
            ("{}", true),
            (r#"{"value":"0x1","data":"0x","input":null}"#, true),
            (r#"{"data":"0x00"}"#, false),
            (r#"{"data":"0x","input":"0x00"}"#, false),
            ("7", false),
            (long.as_str(), false),
        ];
        let blocks = [
            ("", true),
            (",null", true),
            (r#","latest""#, true),
            (r#","pending""#, true),
            (r#","0x1""#, false),
            (r#",{"blockNumber":"0x1"}"#, false),
        ];
        for (call, is_plain) in calls {
            for (block, is_newest) in blocks {
                let json = format!("[{call}{block}]");
                let params = Params::new(Some(json.as_str()));
                assert_eq!(may_be_plain_transfer(&params), is_plain && is_newest, "{json}");
            }
        }
    }
}
