//! Reconstructs the state inside a block by re-executing its transactions.

use super::evm::Simulation;
use crate::{
    methods::eth::overrides::StateOverrides,
    {
        context::{api::Api, call_database::BlockWrites, search::Located, workers::CancelToken},
        error::{RpcError, RpcResult},
    },
};
use alloy_consensus::{Header, Sealed};
use alloy_eips::BlockId;
use alloy_evm::{EvmFactory, ToTxEnv, eth::EthEvmFactory};
use alloy_primitives::U256;
use alloy_rpc_types_eth::BlockOverrides;
use blockraft_execution::{before_transactions, overwritten_slots};
use blockraft_primitives::{Transaction, limits::RPC_REPLAY_CACHE_BYTES_MAX};
use blockraft_storage::{IncludedTransaction, Selector};
use parking_lot::RwLock;
use revm::{
    DatabaseCommit,
    context::{TxEnv, result::ExecutionResult},
};
use std::{ops::Range, sync::Arc};

/// Returns the state before a block's first transaction, in that block's environment.
pub(crate) fn state_before_block<'a>(
    api: &Api,
    header: &Header,
    cancel: &'a CancelToken,
) -> RpcResult<Simulation<'a>> {
    let parent = header.number.checked_sub(1).filter(|_| !api.is_genesis(header.number));
    let parent = parent.ok_or_else(|| RpcError::server("genesis is not traceable"))?;
    let mut simulation = Simulation::at(api, parent.into(), (None, None), cancel)?;
    if api.fork().is_some() {
        // As when the block was built: the old values of these slots are not fetched.
        let view = api.state(parent.into())?.view;
        for (address, slot) in overwritten_slots(&view, &api.spec(), parent, header.timestamp) {
            let inserted = simulation.state.insert_account_storage(address, slot, U256::MAX);
            inserted.map_err(RpcError::server)?;
        }
    }
    simulation.enter_block(header);
    let env = simulation.env.clone();
    let mut evm = EthEvmFactory::default().create_evm(&mut simulation.state, env);
    before_transactions(&api.spec(), &mut evm, header).map_err(RpcError::server)?;
    drop(evm);
    Ok(simulation)
}

/// Returns the state before a transaction of a stored block. It resumes from the cached work of
/// earlier requests, so that tracing a block's transactions one by one, in any order, re-executes
/// each only once.
pub(crate) fn state_before_transaction<'a>(
    api: &Api,
    header: &Sealed<Header>,
    index: usize,
    cancel: &'a CancelToken,
) -> RpcResult<Simulation<'a>> {
    // A run on a fork may rest on guessed values.
    if index == 0 || api.fork().is_some() {
        return replay_from_start(api, header, index, cancel);
    }
    let key = (header.hash(), api.store.history_version());
    let mut simulation = state_before_block(api, header, cancel)?;
    let system_calls = std::mem::take(&mut simulation.state.cache);
    let cache = &api.caches.replays;
    let writes =
        cache.get(&key).unwrap_or_else(|| Arc::new(RwLock::new(BlockWrites::new(&system_calls))));
    let cached_count = writes.read().count.min(index);
    simulation.state.db.resume(writes.clone(), cached_count);
    let outcome = transactions(api, header, cached_count..index)?.iter().try_for_each(|earlier| {
        let mut cancel_inspector = simulation.stopper();
        let executed = simulation
            .run_with(env_of(&earlier.transaction), &mut cancel_inspector)?
            .map_err(RpcError::server)?;
        let mut writes = writes.write();
        // Another request may be re-executing the same block.
        if writes.count == earlier.index && writes.bytes < RPC_REPLAY_CACHE_BYTES_MAX / 2 {
            writes.push(&executed.state);
        }
        simulation.state.commit(executed.state);
        Ok(())
    });
    // Progress is kept after a timeout too.
    if cached_count < index {
        let bytes = writes.read().bytes;
        cache.insert(key, writes, bytes);
    }
    outcome.map(|()| simulation)
}

/// Returns the state before a transaction without the cache of earlier re-executions.
fn replay_from_start<'a>(
    api: &Api,
    header: &Sealed<Header>,
    index: usize,
    cancel: &'a CancelToken,
) -> RpcResult<Simulation<'a>> {
    let mut simulation = state_before_block(api, header, cancel)?;
    for earlier in transactions(api, header, 0..index)? {
        simulation.commit(env_of(&earlier.transaction))?.map_err(RpcError::server)?;
    }
    Ok(simulation)
}

/// Reads the transactions at `indices` of a block, without decoding the others.
fn transactions(
    api: &Api,
    header: &Sealed<Header>,
    indices: Range<usize>,
) -> RpcResult<Vec<IncludedTransaction>> {
    let excerpt = api.store.excerpt(header.number, Selector::Indices(&indices))?;
    // The block may have been replaced since its header was read.
    let excerpt = excerpt.filter(|it| it.header.hash() == header.hash());
    Ok(excerpt.ok_or_else(|| RpcError::server("block not found"))?.transactions)
}

/// Returns the state before a block's transaction at `index`, prepared for calls.
/// Every change of the block is in the simulation's own cache, where it can be listed.
pub(crate) fn state_inside_block<'a>(
    api: &Api,
    id: BlockId,
    index: usize,
    overrides: (Option<StateOverrides>, Option<BlockOverrides>),
    cancel: &'a CancelToken,
) -> RpcResult<Simulation<'a>> {
    let block = api.block(id)?.ok_or_else(|| RpcError::server("block not found"))?;
    let count = block.transactions.len();
    if index > count {
        let text = format!("transaction index {index} out of range: the block has {count}");
        return Err(RpcError::server(text));
    }
    let mut simulation = state_before_block(api, &block.header, cancel)?;
    for earlier in &block.transactions[..index] {
        simulation.commit(env_of(earlier))?.map_err(RpcError::server)?;
    }
    let (state_overrides, block_overrides) = overrides;
    simulation.prepare_calls(state_overrides, block_overrides)?;
    Ok(simulation)
}

/// Re-executes a transaction of the chain on its original state.
pub(crate) fn run_again(
    api: &Api,
    located: &Located,
    cancel: &CancelToken,
) -> RpcResult<ExecutionResult> {
    let (header, tx) = located;
    let mut simulation = state_before_transaction(api, header, tx.index, cancel)?;
    simulation.run(env_of(&tx.transaction))?.map_err(RpcError::server)
}

pub(crate) fn env_of(tx: &Transaction) -> TxEnv {
    tx.as_ref().to_tx_env()
}
