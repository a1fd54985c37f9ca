//! `eth_simulateV1`: blocks that could follow a block, run one after the other and then forgotten
//! (ethereum/execution-apis, `src/eth/execute.yaml`).

mod accesses;
mod changes;
mod logs;
mod plan;
mod simulator;

use crate::{
    context::{api::Api, workers::CancelToken},
    error::{REQUEST_TOO_LARGE, RpcError, RpcResult},
    methods::module::{Module, Run},
};
use alloy_eips::{BlockId, eip4895::Withdrawals};
use alloy_rpc_types_eth::{
    BlockOverrides, TransactionRequest, simulate::SimulatedBlock, state::StateOverride,
};
use blockraft_primitives::limits::{
    RPC_SIMULATED_BLOCK_CALL_COUNT_MAX, RPC_SIMULATED_BLOCK_COUNT_MAX, RPC_SIMULATED_CALL_COUNT_MAX,
};
use serde::Deserialize;
use simulator::Simulator;

pub(crate) use changes::changes;

pub(crate) fn register(module: &mut Module) {
    module.add_cancellable(Run::Call, "eth_simulateV1", simulate);
}

/// The parameters of `eth_simulateV1`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Payload {
    block_state_calls: Vec<BlockCalls>,
    #[serde(flatten)]
    options: Options,
}

#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Options {
    /// Ether that moves shows among a call's logs.
    trace_transfers: bool,
    /// Nonces and base fees count as in a real block.
    validation: bool,
    return_full_transactions: bool,
}

/// One block of a simulation.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct BlockCalls {
    block_overrides: Option<HeaderOverrides>,
    /// Written before the block runs.
    state_overrides: Option<StateOverride>,
    calls: Vec<TransactionRequest>,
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
    check_size(&blocks)?;
    let base = api.state(block.unwrap_or_default())?;
    let blocks = plan::plan(&base.header, blocks)?;
    let mut simulator = Simulator::new(api, base, options, cancel);
    blocks.into_iter().map(|block| simulator.run(block)).collect()
}

fn check_size(blocks: &[BlockCalls]) -> RpcResult<()> {
    if blocks.is_empty() {
        return Err(RpcError::invalid_params("empty input"));
    }
    let too_large = |text: String| Err(RpcError::new(REQUEST_TOO_LARGE, text));
    if blocks.len() > RPC_SIMULATED_BLOCK_COUNT_MAX as usize {
        return too_large("too many blocks".to_owned());
    }
    let most = blocks.iter().map(|block| block.calls.len()).max().unwrap_or_default();
    if most > RPC_SIMULATED_BLOCK_CALL_COUNT_MAX {
        let text =
            format!("too many calls in block: {most} > {RPC_SIMULATED_BLOCK_CALL_COUNT_MAX}");
        return too_large(text);
    }
    let all: usize = blocks.iter().map(|block| block.calls.len()).sum();
    match all > RPC_SIMULATED_CALL_COUNT_MAX {
        true => too_large(format!("too many calls: {all} > {RPC_SIMULATED_CALL_COUNT_MAX}")),
        false => Ok(()),
    }
}
