//! Rebuilds the state inside a block by executing its transactions again.

use super::evm::Simulation;
use crate::{
    context::{api::Api, workers::CancelToken},
    error::{RpcError, RpcResult},
};
use alloy_eips::BlockId;
use alloy_evm::{EvmFactory, ToTxEnv, eth::EthEvmFactory};
use alloy_primitives::U256;
use alloy_rpc_types_eth::{BlockOverrides, state::StateOverride};
use blockraft_execution::{before_transactions, evm_env, overwritten_slots};
use blockraft_primitives::{SealedBlock, Transaction};
use revm::context::{TxEnv, result::ExecutionResult};

/// The state that a block's transactions began with, under the block's own rules.
pub(crate) fn state_before_block<'a>(
    api: &Api,
    block: &SealedBlock,
    cancel: &'a CancelToken,
) -> RpcResult<Simulation<'a>> {
    let parent = block.number().checked_sub(1).filter(|_| !api.is_genesis(block.number()));
    let parent = parent.ok_or_else(|| RpcError::server("genesis is not traceable"))?;
    let mut simulation = Simulation::at(api, parent.into(), (None, None), cancel)?;
    if api.fork().is_some() {
        // As when the block was built: the old values of these slots are not fetched.
        let view = api.state(parent.into())?.view;
        for (address, slot) in overwritten_slots(&view, &api.spec(), parent, block.header.timestamp)
        {
            let set = simulation.state.insert_account_storage(address, slot, U256::MAX);
            set.map_err(RpcError::server)?;
        }
    }
    simulation.env = evm_env(&api.spec(), &block.header);
    let env = simulation.env.clone();
    let mut evm = EthEvmFactory::default().create_evm(&mut simulation.state, env);
    before_transactions(&api.spec(), &mut evm, &block.header).map_err(RpcError::server)?;
    drop(evm);
    Ok(simulation)
}

/// The state that one of a block's transactions ran on.
pub(crate) fn state_before_transaction<'a>(
    api: &Api,
    block: &SealedBlock,
    index: usize,
    cancel: &'a CancelToken,
) -> RpcResult<Simulation<'a>> {
    let mut simulation = state_before_block(api, block, cancel)?;
    for earlier in &block.transactions[..index] {
        simulation.commit(env_of(earlier))?.map_err(RpcError::server)?;
    }
    Ok(simulation)
}

/// The state inside a block, before its transaction at `index`, for a call that is in no block.
pub(crate) fn state_inside_block<'a>(
    api: &Api,
    id: BlockId,
    index: usize,
    (state, block): (Option<StateOverride>, Option<BlockOverrides>),
    cancel: &'a CancelToken,
) -> RpcResult<Simulation<'a>> {
    let found = api.block(id)?.ok_or_else(|| RpcError::server("block not found"))?;
    let count = found.transactions.len();
    if index > count {
        let text = format!("transaction index {index} out of range: the block has {count}");
        return Err(RpcError::server(text));
    }
    let mut simulation = state_before_transaction(api, &found, index, cancel)?;
    simulation.relax_checks();
    simulation.override_block(block);
    simulation.override_state(state.unwrap_or_default())?;
    Ok(simulation)
}

/// Runs one of a block's transactions again.
pub(crate) fn run_again(
    api: &Api,
    block: &SealedBlock,
    index: usize,
    cancel: &CancelToken,
) -> RpcResult<ExecutionResult> {
    let mut simulation = state_before_transaction(api, block, index, cancel)?;
    simulation.run(env_of(&block.transactions[index]))?.map_err(RpcError::server)
}

pub(crate) fn env_of(tx: &Transaction) -> TxEnv {
    tx.as_ref().to_tx_env()
}
