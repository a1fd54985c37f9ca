//! Sequences of dependent calls: `eth_callMany`, and the code that `debug_traceCallMany` shares with it.

use crate::{
    context::{api::Api, workers::CancelToken},
    error::{REQUEST_TOO_LARGE, RpcError, RpcResult, revert_text},
    methods::{
        eth::{
            evm::{Simulation, halt_text},
            replay::state_inside_block,
        },
        module::{Module, Run},
        params::Ignored,
    },
};
use alloy_rpc_types_eth::{
    BlockOverrides, Bundle, EthCallResponse, StateContext, TransactionIndex, TransactionRequest,
    state::StateOverride,
};
use blockraft_primitives::limits::RPC_SIMULATED_CALL_COUNT_MAX;
use revm::context::{TxEnv, result::ExecutionResult};

pub(crate) fn register(module: &mut Module) {
    module.add_cancellable(Run::Call, "eth_callMany", call_many);
}

/// Bundles of calls, and the state that they begin with.
pub(crate) struct Bundles<'a> {
    simulation: Simulation<'a>,
    bundles: Vec<Bundle>,
}

impl<'a> Bundles<'a> {
    /// `context` names the block and the position in it; the default is after its last transaction.
    pub(crate) fn prepare(
        api: &Api,
        bundles: Vec<Bundle>,
        context: Option<StateContext>,
        overrides: (Option<StateOverride>, Option<BlockOverrides>),
        cancel: &'a CancelToken,
    ) -> RpcResult<Self> {
        let count: usize = bundles.iter().map(|bundle| bundle.transactions.len()).sum();
        if count == 0 {
            return Err(RpcError::invalid_params("bundles are empty."));
        }
        if count > RPC_SIMULATED_CALL_COUNT_MAX {
            let text = format!("too many calls: {count} > {RPC_SIMULATED_CALL_COUNT_MAX}");
            return Err(RpcError::new(REQUEST_TOO_LARGE, text));
        }
        let context = context.unwrap_or_default();
        let block = context.block_number.unwrap_or_default();
        let simulation = match context.transaction_index {
            Some(TransactionIndex::Index(index)) => {
                state_inside_block(api, block, index, overrides, cancel)?
            }
            Some(TransactionIndex::All) | None => Simulation::at(api, block, overrides, cancel)?,
        };
        Ok(Self { simulation, bundles })
    }

    /// Runs the bundles and returns one list of results for each. `run` must commit a call's changes, so that later calls see them.
    pub(crate) fn run<T>(
        self,
        mut run: impl FnMut(&mut Simulation<'a>, TxEnv) -> RpcResult<T>,
    ) -> RpcResult<Vec<Vec<T>>> {
        let Self { mut simulation, bundles } = self;
        let env = simulation.env.clone();
        let mut results = Vec::with_capacity(bundles.len());
        for Bundle { transactions, block_override } in bundles {
            simulation.env = env.clone();
            simulation.override_block(block_override);
            let env = simulation.env.clone();
            let mut run_one = |request: TransactionRequest| {
                // Restore the environment, because a call without a gas price sets the base fee to zero.
                simulation.env = env.clone();
                let tx = simulation.transaction(request)?;
                run(&mut simulation, tx)
            };
            results.push(transactions.into_iter().map(&mut run_one).collect::<RpcResult<_>>()?);
        }
        Ok(results)
    }
}

fn call_many(
    api: &Api,
    (bundles, context, overrides, _): (
        Vec<Bundle>,
        Option<StateContext>,
        Option<StateOverride>,
        Ignored,
    ),
    cancel: &CancelToken,
) -> RpcResult<Vec<Vec<EthCallResponse>>> {
    Bundles::prepare(api, bundles, context, (overrides, None), cancel)?.run(|simulation, tx| {
        let failed = |text| EthCallResponse { value: None, error: Some(text) };
        let result = match simulation.commit(tx.clone())? {
            Ok(result) => result,
            Err(invalid) => return Ok(failed(simulation.invalid_text(&invalid, &tx))),
        };
        Ok(match result {
            ExecutionResult::Success { output, .. } => {
                EthCallResponse { value: Some(output.into_data()), error: None }
            }
            ExecutionResult::Revert { output, .. } => failed(revert_text(&output)),
            ExecutionResult::Halt { reason, .. } => failed(halt_text(&reason)),
        })
    })
}
