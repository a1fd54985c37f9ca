//! `eth_simulateV1`: executes a sequence of hypothetical blocks on top of a block, and discards
//! their state (ethereum/execution-apis, `src/eth/execute.yaml`).

mod accesses;
mod changes;
mod logs;
mod plan;
mod simulator;

use crate::{
    context::{api::Api, workers::CancelToken},
    error::{REQUEST_TOO_LARGE, RpcError, RpcResult},
    methods::{
        declaration::{Declaration, state_at},
        eth::{call_many::call_limit, overrides::StateOverrides},
        lists::{ListLimit, Scope, Step},
        module::{Module, Run},
        request::TransactionArgs,
    },
};
use alloy_eips::{BlockId, eip4895::Withdrawals};
use alloy_rpc_types_eth::{BlockOverrides, simulate::SimulatedBlock};
use blockraft_primitives::limits::{
    RPC_SIMULATED_BLOCK_CALL_COUNT_MAX, RPC_SIMULATED_BLOCK_COUNT_MAX,
};
use serde::Deserialize;
use simulator::Simulator;

pub(crate) use changes::changes;

/// The JSON path to the calls of each simulated block.
const CALLS: &[Step] =
    &[Step::Index(0), Step::Field("blockStateCalls"), Step::Each, Step::Field("calls")];

const LIST_LIMITS: [ListLimit; 3] = [
    ListLimit {
        items: "blocks",
        count_max: RPC_SIMULATED_BLOCK_COUNT_MAX as usize,
        path: &[Step::Index(0), Step::Field("blockStateCalls")],
        scope: Scope::EachList,
        error: |_| RpcError::new(REQUEST_TOO_LARGE, "too many blocks"),
    },
    ListLimit {
        items: "calls in a block",
        count_max: RPC_SIMULATED_BLOCK_CALL_COUNT_MAX,
        path: CALLS,
        scope: Scope::EachList,
        error: |count| {
            let limit = RPC_SIMULATED_BLOCK_CALL_COUNT_MAX;
            RpcError::new(REQUEST_TOO_LARGE, format!("too many calls in block: {count} > {limit}"))
        },
    },
    call_limit(CALLS),
];

pub(crate) fn register(module: &mut Module) {
    let declaration = Declaration { lists: &LIST_LIMITS, ..state_at(1) };
    module.add_cancellable(Run::Call, "eth_simulateV1", declaration, simulate);
}

/// The parameters of `eth_simulateV1`.
#[derive(Debug, Deserialize)]
// `expecting` fixes the text that clients see in decoding errors.
#[serde(rename_all = "camelCase", expecting = "struct Payload")]
struct Payload {
    block_state_calls: Vec<BlockCalls>,
    #[serde(flatten)]
    options: Options,
}

#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Options {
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

fn simulate(
    api: &Api,
    (payload, block): (Payload, Option<BlockId>),
    cancel: &CancelToken,
) -> RpcResult<Vec<SimulatedBlock>> {
    let Payload { block_state_calls: blocks, options } = payload;
    if blocks.is_empty() {
        return Err(RpcError::invalid_params("empty input"));
    }
    let base = api.state(block.unwrap_or_default())?;
    let blocks = plan::plan(&base.header, blocks)?;
    let mut simulator = Simulator::new(api, base, options, cancel);
    blocks.into_iter().map(|block| simulator.run(block)).collect()
}
