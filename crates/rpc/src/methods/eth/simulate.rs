//! `eth_simulateV1`: executes a sequence of hypothetical blocks on top of a block, and discards
//! their state (ethereum/execution-apis, `src/eth/execute.yaml`).

mod access_recorder;
mod block_plan;
mod logs;
mod simulator;
mod state_diff;

use crate::{
    context::{RpcApi, workers::CancelToken},
    error::{CLIENT_LIMIT_EXCEEDED_CODE, RpcError, RpcResult},
    methods::{
        eth::{call_many::total_call_count_limit, state_overrides::StateOverrides},
        method_metadata::{RpcMethodProperties, state_read_at_param},
        param_array_limits::{JsonArrayLimitScope, JsonPathStep, ParamListLimit},
        registry::{MethodRegistry, RpcMethodThreadPolicy},
        transaction_args::TransactionArgs,
    },
};
use alloy_eips::{BlockId, eip4895::Withdrawals};
use alloy_rpc_types_eth::{BlockOverrides, simulate::SimulatedBlock};
use blockraft_primitives::limits::{
    RPC_SIMULATED_BLOCK_CALL_COUNT_MAX, RPC_SIMULATED_BLOCK_COUNT_MAX,
};
use serde::Deserialize;
use simulator::BlockSimulator;

pub(crate) use state_diff::cached_state_diff;

/// The JSON path to the calls of each simulated block.
const BLOCK_CALLS_PATH: &[JsonPathStep] = &[
    JsonPathStep::Index(0),
    JsonPathStep::Field("blockStateCalls"),
    JsonPathStep::Each,
    JsonPathStep::Field("calls"),
];

const SIMULATE_LIST_LIMITS: [ParamListLimit; 3] = [
    ParamListLimit {
        item_name: "blocks",
        count_max: RPC_SIMULATED_BLOCK_COUNT_MAX as usize,
        path: &[JsonPathStep::Index(0), JsonPathStep::Field("blockStateCalls")],
        scope: JsonArrayLimitScope::EachList,
        error: |_| RpcError::new(CLIENT_LIMIT_EXCEEDED_CODE, "too many blocks"),
    },
    ParamListLimit {
        item_name: "calls in a block",
        count_max: RPC_SIMULATED_BLOCK_CALL_COUNT_MAX,
        path: BLOCK_CALLS_PATH,
        scope: JsonArrayLimitScope::EachList,
        error: |count| {
            let limit = RPC_SIMULATED_BLOCK_CALL_COUNT_MAX;
            RpcError::new(
                CLIENT_LIMIT_EXCEEDED_CODE,
                format!("too many calls in block: {count} > {limit}"),
            )
        },
    },
    total_call_count_limit(BLOCK_CALLS_PATH),
];

pub(crate) fn register(module: &mut MethodRegistry) {
    let declaration =
        RpcMethodProperties { param_list_limits: &SIMULATE_LIST_LIMITS, ..state_read_at_param(1) };
    module.add_cancellable(
        RpcMethodThreadPolicy::EvmCall,
        "eth_simulateV1",
        declaration,
        simulate_v1,
    );
}

/// The first parameter of `eth_simulateV1`: the blocks to simulate, and the options.
#[derive(Debug, Deserialize)]
// `expecting` fixes the text that clients see in decoding errors.
#[serde(rename_all = "camelCase", expecting = "struct Payload")]
struct SimulatePayload {
    block_state_calls: Vec<BlockCalls>,
    #[serde(flatten)]
    options: SimulateOptions,
}

#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct SimulateOptions {
    /// Whether value transfers are reported as logs of a call.
    trace_transfers: bool,
    /// Whether nonces and base fees are validated as in a real block.
    validation: bool,
    return_full_transactions: bool,
}

/// The calls and overrides of one block in an `eth_simulateV1` request.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct BlockCalls {
    block_overrides: Option<HeaderOverrides>,
    /// State overrides, which are applied before the block executes.
    state_overrides: Option<StateOverrides>,
    calls: Vec<TransactionArgs>,
}

#[derive(Debug, Default, Deserialize)]
struct HeaderOverrides {
    #[serde(flatten)]
    fields: BlockOverrides,
    withdrawals: Option<Withdrawals>,
}

fn simulate_v1(
    api: &RpcApi,
    (payload, block): (SimulatePayload, Option<BlockId>),
    cancel: &CancelToken,
) -> RpcResult<Vec<SimulatedBlock>> {
    let SimulatePayload { block_state_calls: blocks, options } = payload;
    if blocks.is_empty() {
        return Err(RpcError::invalid_params("empty input"));
    }
    let base = api.stored_or_pending_state_at(block.unwrap_or_default())?;
    let blocks = block_plan::plan_simulated_blocks(&base.header, blocks)?;
    let mut simulator = BlockSimulator::new(api, base, options, cancel);
    blocks.into_iter().map(|block| simulator.simulate_block(block)).collect()
}
