//! Reconstructs the state inside a block by re-executing its transactions.

use super::call_simulation::CallSimulation;
use crate::{
    context::{
        RpcApi,
        call_database::{BlockWrites, system_calls::apply_system_calls},
        transaction_search::LocatedTransaction,
        workers::CancelToken,
    },
    error::{RpcError, RpcResult},
    methods::eth::state_overrides::StateOverrides,
};
use alloy_consensus::{Header, Sealed};
use alloy_eips::BlockId;
use alloy_evm::ToTxEnv;
use alloy_rpc_types_eth::BlockOverrides;
use blockraft_primitives::{Transaction, limits::RPC_TRACE_STATE_CACHE_BYTES_MAX};
use blockraft_storage::{IncludedTransaction, TransactionSelector};
use parking_lot::RwLock;
use revm::{
    DatabaseCommit,
    context::{TxEnv, result::ExecutionResult},
};
use std::{ops::Range, sync::Arc};

/// Returns the state before a block's first transaction, in that block's environment.
pub(crate) fn state_before_block<'a>(
    api: &RpcApi,
    header: &Header,
    cancel: &'a CancelToken,
) -> RpcResult<CallSimulation<'a>> {
    let parent = header.number.checked_sub(1).filter(|_| !api.is_genesis(header.number));
    let parent = parent.ok_or_else(|| RpcError::server("genesis is not traceable"))?;
    api.ensure_block_has_changes(header.number)?;
    let mut simulation = CallSimulation::at_block(api, parent.into(), (None, None), cancel)?;
    simulation.set_block_env(header);
    apply_system_calls(&api.chain_spec(), &mut simulation.state, header)
        .map_err(RpcError::server)?;
    Ok(simulation)
}

/// Returns the state before a transaction of a stored block. It resumes from the cached work of
/// earlier requests, so that tracing a block's transactions one by one, in any order, re-executes
/// each only once.
pub(crate) fn state_before_transaction<'a>(
    api: &RpcApi,
    header: &Sealed<Header>,
    index: usize,
    cancel: &'a CancelToken,
) -> RpcResult<CallSimulation<'a>> {
    // A run on a fork may rest on guessed values.
    if index == 0 || api.fork_backend().is_some() {
        return reexecute_from_block_start(api, header, index, cancel);
    }
    let key = (header.hash(), api.store.chain_history_epoch());
    let mut simulation = state_before_block(api, header, cancel)?;
    let system_calls = std::mem::take(&mut simulation.state.cache);
    let cache = &api.caches.block_writes;
    let writes =
        cache.get(&key).unwrap_or_else(|| Arc::new(RwLock::new(BlockWrites::new(&system_calls))));
    let cached_count = writes.read().tx_count.min(index);
    simulation.state.db.set_block_writes(writes.clone(), cached_count);
    let outcome =
        read_block_transactions(api, header, cached_count..index)?.iter().try_for_each(|earlier| {
            let mut cancel_inspector = simulation.cancel_inspector();
            let executed = simulation
                .run_with_inspector(tx_env_of(&earlier.transaction), &mut cancel_inspector)?
                .map_err(RpcError::server)?;
            let mut writes = writes.write();
            // Another request may be re-executing the same block.
            if writes.tx_count == earlier.index
                && writes.bytes
                    < blockraft_storage::budgeted_cache_bytes(RPC_TRACE_STATE_CACHE_BYTES_MAX) / 2
            {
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

/// Returns the state before a transaction by re-executing its block from the start, without the
/// cache of earlier re-executions.
fn reexecute_from_block_start<'a>(
    api: &RpcApi,
    header: &Sealed<Header>,
    index: usize,
    cancel: &'a CancelToken,
) -> RpcResult<CallSimulation<'a>> {
    let mut simulation = state_before_block(api, header, cancel)?;
    for earlier in read_block_transactions(api, header, 0..index)? {
        simulation.run_and_commit(tx_env_of(&earlier.transaction))?.map_err(RpcError::server)?;
    }
    Ok(simulation)
}

/// Reads the transactions at `indices` of a block, without decoding the others.
fn read_block_transactions(
    api: &RpcApi,
    header: &Sealed<Header>,
    indices: Range<usize>,
) -> RpcResult<Vec<IncludedTransaction>> {
    let excerpt = api.store.partial_block(header.number, TransactionSelector::Indices(&indices))?;
    // The block may have been replaced since its header was read.
    let excerpt = excerpt.filter(|it| it.header.hash() == header.hash());
    Ok(excerpt.ok_or_else(|| RpcError::server("block not found"))?.transactions)
}

/// Returns the state before a block's transaction at `index`, prepared for calls.
/// Every change of the block is in the simulation's own cache, where it can be listed.
pub(crate) fn state_inside_block<'a>(
    api: &RpcApi,
    id: BlockId,
    index: usize,
    overrides: (Option<StateOverrides>, Option<BlockOverrides>),
    cancel: &'a CancelToken,
) -> RpcResult<CallSimulation<'a>> {
    let block = api.block(id)?.ok_or_else(|| RpcError::server("block not found"))?;
    let count = block.transactions.len();
    if index > count {
        let text = format!("transaction index {index} out of range: the block has {count}");
        return Err(RpcError::server(text));
    }
    let mut simulation = state_before_block(api, &block.header, cancel)?;
    for earlier in &block.transactions[..index] {
        simulation.run_and_commit(tx_env_of(earlier))?.map_err(RpcError::server)?;
    }
    simulation.is_forecast = id.is_pending();
    let (state_overrides, block_overrides) = overrides;
    simulation.prepare_for_calls(state_overrides, block_overrides)?;
    Ok(simulation)
}

/// Re-executes a transaction of the chain on its original state.
pub(crate) fn reexecute_transaction(
    api: &RpcApi,
    located: &LocatedTransaction,
    cancel: &CancelToken,
) -> RpcResult<ExecutionResult> {
    let (header, tx) = located;
    let mut simulation = state_before_transaction(api, header, tx.index, cancel)?;
    simulation.run(tx_env_of(&tx.transaction))?.map_err(RpcError::server)
}

pub(crate) fn tx_env_of(tx: &Transaction) -> TxEnv {
    tx.as_ref().to_tx_env()
}
