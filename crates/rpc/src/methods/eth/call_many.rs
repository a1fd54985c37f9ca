//! Sequences of dependent calls: `eth_callMany`, and the code that `debug_traceCallMany` shares
//! with it.

use crate::{
    context::{api::Api, workers::CancelToken},
    error::{REQUEST_TOO_LARGE, RpcError, RpcResult, revert_text},
    methods::{
        declaration::{BlockParam, Declaration, ForkRoute, read_of},
        eth::{evm::Simulation, overrides::StateOverrides, replay::state_inside_block},
        lists::{ListLimit, Scope, Step},
        module::{Module, Run},
        params::{Ignored, LazyList},
        request::TransactionArgs,
    },
};
use alloy_rpc_types_eth::{
    BlockOverrides, Bundle, EthCallResponse, StateContext, TransactionIndex,
};
use blockraft_primitives::limits::RPC_SIMULATED_CALL_COUNT_MAX;
use revm::context::{TxEnv, result::ExecutionResult};

/// The bundles of a request. Their calls are limited, but any number of them may be empty.
pub(crate) type BundleList = LazyList<Bundle<TransactionArgs>>;

/// The declaration of a method that takes a [`BundleList`] and a [`StateContext`].
pub(crate) const BUNDLES: Declaration = Declaration {
    lists: &[call_limit(&[Step::Index(0), Step::Each, Step::Field("transactions")])],
    ..read_of(
        BlockParam::Field(1, "blockNumber"),
        ForkRoute::StateOrPosition(1, "transactionIndex"),
    )
};

/// Returns the limit on all calls of a request, which are in the lists at `path`.
pub(crate) const fn call_limit(path: &'static [Step]) -> ListLimit {
    ListLimit {
        items: "calls",
        count_max: RPC_SIMULATED_CALL_COUNT_MAX,
        path,
        scope: Scope::AllLists,
        error: |count| {
            let text = format!("too many calls: {count} > {RPC_SIMULATED_CALL_COUNT_MAX}");
            RpcError::new(REQUEST_TOO_LARGE, text)
        },
    }
}

pub(crate) fn register(module: &mut Module) {
    module.add_cancellable(Run::Call, "eth_callMany", BUNDLES, call_many);
}

/// Executes bundles of calls in sequence, each call on the state left by the previous ones.
pub(crate) struct Bundles<'a> {
    simulation: Simulation<'a>,
    bundles: BundleList,
}

impl<'a> Bundles<'a> {
    /// Prepares the state on which the first bundle executes. `context` names the block and the
    /// position in it; the default is after its last transaction.
    pub(crate) fn prepare(
        api: &Api,
        bundles: BundleList,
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
            Some(TransactionIndex::All) | None => Simulation::at(api, block, overrides, cancel)?,
        };
        Ok(Self { simulation, bundles })
    }

    /// Runs the bundles and returns one list of results for each. `run` must commit a call's
    /// changes, so that later calls see them.
    pub(crate) fn run<T>(
        self,
        mut run: impl FnMut(&mut Simulation<'a>, TxEnv) -> RpcResult<T>,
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
                let tx = simulation.transaction(request.resolve()?)?;
                run(&mut simulation, tx)
            };
            results.push(transactions.into_iter().map(&mut run_one).collect::<RpcResult<_>>()?);
            Ok(())
        })?;
        Ok(results)
    }
}

fn call_many(
    api: &Api,
    (bundles, context, overrides, _): (
        BundleList,
        Option<StateContext>,
        Option<StateOverrides>,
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
            ExecutionResult::Halt { reason, .. } => failed(simulation.halt_text(&reason)),
        })
    })
}
