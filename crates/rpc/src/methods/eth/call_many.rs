//! Sequences of dependent calls: `eth_callMany`, and the code that `debug_traceCallMany` shares
//! with it.

use crate::{
    context::{RpcApi, workers::CancelToken},
    error::{CLIENT_LIMIT_EXCEEDED_CODE, RpcError, RpcResult},
    methods::{
        eth::{
            call_simulation::CallSimulation, reexecution::state_inside_block,
            state_overrides::StateOverrides,
        },
        method_metadata::{
            BlockParamLocation, ForkRpcRouting, RpcMethodProperties, read_with_block_param,
        },
        param_array_limits::{JsonArrayLimitScope, JsonPathStep, ParamListLimit},
        params::{IgnoredParam, LazyParamList},
        registry::{MethodRegistry, RpcMethodThreadPolicy},
        transaction_args::TransactionArgs,
    },
};
use alloy_rpc_types_eth::{
    BlockOverrides, Bundle, EthCallResponse, StateContext, TransactionIndex,
};
use blockraft_contract_abi::revert_message;
use blockraft_primitives::limits::RPC_SIMULATED_CALL_COUNT_MAX;
use revm::context::{TxEnv, result::ExecutionResult};

/// The bundles of calls in a request such as `eth_callMany`. Their calls are limited, but any
/// number of them may be empty.
pub(crate) type CallBundleList = LazyParamList<Bundle<TransactionArgs>>;

/// The routing properties and list limits of an RPC method that takes a [`CallBundleList`] and a
/// [`StateContext`].
pub(crate) const CALL_BUNDLES_DECLARATION: RpcMethodProperties = RpcMethodProperties {
    param_list_limits: &[total_call_count_limit(&[
        JsonPathStep::Index(0),
        JsonPathStep::Each,
        JsonPathStep::Field("transactions"),
    ])],
    ..read_with_block_param(
        BlockParamLocation::Field(1, "blockNumber"),
        ForkRpcRouting::StateOrTxIndex(1, "transactionIndex"),
    )
};

/// Returns the limit on the total number of calls of a request, which are in the lists at `path`.
pub(crate) const fn total_call_count_limit(path: &'static [JsonPathStep]) -> ParamListLimit {
    ParamListLimit {
        item_name: "calls",
        count_max: RPC_SIMULATED_CALL_COUNT_MAX,
        path,
        scope: JsonArrayLimitScope::AllLists,
        error: |count| {
            let text = format!("too many calls: {count} > {RPC_SIMULATED_CALL_COUNT_MAX}");
            RpcError::new(CLIENT_LIMIT_EXCEEDED_CODE, text)
        },
    }
}

pub(crate) fn register(module: &mut MethodRegistry) {
    module.add_cancellable(
        RpcMethodThreadPolicy::EvmCall,
        "eth_callMany",
        CALL_BUNDLES_DECLARATION,
        call_many,
    );
}

/// Executes bundles of calls in sequence, each call on the state left by the previous ones.
pub(crate) struct CallBundleRunner<'a> {
    simulation: CallSimulation<'a>,
    bundles: CallBundleList,
}

impl<'a> CallBundleRunner<'a> {
    /// Prepares the state on which the first bundle executes. `context` names the block and the
    /// position in it; the default is after its last transaction.
    pub(crate) fn prepare(
        api: &RpcApi,
        bundles: CallBundleList,
        context: Option<StateContext>,
        overrides: (Option<StateOverrides>, Option<BlockOverrides>),
        cancel: &'a CancelToken,
    ) -> RpcResult<Self> {
        let mut is_empty = true;
        bundles.try_for_each(|bundle| {
            is_empty &= bundle.transactions.is_empty();
            Ok(())
        })?;
        if is_empty {
            return Err(RpcError::invalid_params("bundles are empty."));
        }
        let context = context.unwrap_or_default();
        let block = context.block_number.unwrap_or_default();
        let simulation = match context.transaction_index {
            Some(TransactionIndex::Index(index)) => {
                state_inside_block(api, block, index, overrides, cancel)?
            }
            Some(TransactionIndex::All) | None => {
                CallSimulation::at_block(api, block, overrides, cancel)?
            }
        };
        Ok(Self { simulation, bundles })
    }

    /// Runs the bundles and returns one list of results for each. `run` must commit a call's
    /// changes, so that later calls see them.
    pub(crate) fn run<T>(
        self,
        mut run: impl FnMut(&mut CallSimulation<'a>, TxEnv) -> RpcResult<T>,
    ) -> RpcResult<Vec<Vec<T>>> {
        let Self { mut simulation, bundles } = self;
        let env = simulation.env.clone();
        let mut results = Vec::new();
        bundles.try_for_each(|Bundle { transactions, block_override }| {
            simulation.env = env.clone();
            simulation.override_block(block_override);
            let env = simulation.env.clone();
            let mut run_one = |request: TransactionArgs| {
                // Restore the environment, because a call without a gas price sets the base fee to
                // zero.
                simulation.env = env.clone();
                let request = request.into_call_request(simulation.cancel)?;
                let tx = simulation.build_tx_env(request)?;
                run(&mut simulation, tx)
            };
            results.push(transactions.into_iter().map(&mut run_one).collect::<RpcResult<_>>()?);
            Ok(())
        })?;
        Ok(results)
    }
}

fn call_many(
    api: &RpcApi,
    (bundles, context, overrides, _): (
        CallBundleList,
        Option<StateContext>,
        Option<StateOverrides>,
        IgnoredParam,
    ),
    cancel: &CancelToken,
) -> RpcResult<Vec<Vec<EthCallResponse>>> {
    CallBundleRunner::prepare(api, bundles, context, (overrides, None), cancel)?.run(
        |simulation, tx| {
            let failed = |text| EthCallResponse { value: None, error: Some(text) };
            let result = match simulation.run_and_commit(tx.clone())? {
                Ok(result) => result,
                Err(invalid) => return Ok(failed(simulation.invalid_tx_text(&invalid, &tx))),
            };
            Ok(match result {
                ExecutionResult::Success { output, .. } => {
                    EthCallResponse { value: Some(output.into_data()), error: None }
                }
                ExecutionResult::Revert { output, .. } => failed(revert_message(&output)),
                ExecutionResult::Halt { reason, .. } => failed(simulation.halt_text(&reason)),
            })
        },
    )
}
