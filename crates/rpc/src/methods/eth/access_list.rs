//! `eth_createAccessList`: generates the access list of a call (EIP-2930).

use crate::{
    context::{RpcApi, workers::CancelToken},
    error::{RpcError, RpcResult},
    methods::{
        eth::{
            call::invalid_call_error,
            call_simulation::{CallSimulation, EthCallParams},
        },
        method_metadata::state_read_at_param,
        registry::{MethodRegistry, RpcMethodThreadPolicy},
    },
};
use alloy_primitives::U256;
use alloy_rpc_types_eth::{AccessList, AccessListResult};
use blockraft_primitives::StateReader;
use revm::context::result::ExecutionResult;
use revm_inspectors::access_list::AccessListInspector;

/// Maximum number of executions in which `eth_createAccessList` must converge. Each run may reach
/// further with the gas that the previous list saved.
const ACCESS_LIST_RUN_COUNT_MAX: usize = 16;

pub(crate) fn register(module: &mut MethodRegistry) {
    module.add_cancellable(
        RpcMethodThreadPolicy::EvmCall,
        "eth_createAccessList",
        state_read_at_param(1),
        create_access_list,
    );
}

/// Reruns the call with the previous run's access list until the list converges. A failing call
/// returns its list along with the failure, unless the rules make it an error.
fn create_access_list(
    api: &RpcApi,
    (request, block, state_overrides, block_overrides): EthCallParams,
    cancel: &CancelToken,
) -> RpcResult<AccessListResult> {
    let overrides = (state_overrides, block_overrides);
    let request = request.into_call_request(cancel)?;
    let block = block.unwrap_or_default();
    let mut simulation = CallSimulation::for_transaction(api, block, &request, overrides, cancel)?;
    let mut tx = simulation.build_tx_env(request.clone())?;
    if request.nonce.is_none() {
        // The address of a created contract depends on the nonce.
        let sender = simulation.state.db.reader().account(tx.caller)?;
        tx.nonce = sender.unwrap_or_default().nonce;
    }
    let mut rounds = 0;
    loop {
        let collector = AccessListInspector::new(tx.access_list.clone());
        let mut inspector = (collector, simulation.cancel_inspector());
        let outcome = simulation.run_with_inspector(tx.clone(), &mut inspector)?;
        let result =
            outcome.map_err(|invalid| invalid_call_error(&simulation, &invalid, &tx))?.result;
        let access_list = inspector.0.into_access_list();
        rounds += 1;
        if access_list == tx.access_list || rounds == ACCESS_LIST_RUN_COUNT_MAX {
            return match (&result, api.rules.calls.access_list_needs_success) {
                (ExecutionResult::Revert { output, .. }, true) => Err(RpcError::revert(output)),
                (ExecutionResult::Halt { reason, .. }, true) => Err(simulation.halt_error(reason)),
                _ => Ok(access_list_result(&simulation, access_list, &result)),
            };
        }
        tx.access_list = access_list;
        if tx.tx_type == 0 {
            // EIP-2930: a list makes a legacy call a typed one, and its entries cost gas.
            tx.tx_type = 1;
        }
    }
}

fn access_list_result(
    simulation: &CallSimulation<'_>,
    access_list: AccessList,
    result: &ExecutionResult,
) -> AccessListResult {
    let error = match result {
        ExecutionResult::Success { .. } => None,
        ExecutionResult::Revert { .. } => Some("execution reverted".to_owned()),
        ExecutionResult::Halt { reason, .. } => Some(simulation.halt_text(reason)),
    };
    AccessListResult { access_list, gas_used: U256::from(result.tx_gas_used()), error }
}
