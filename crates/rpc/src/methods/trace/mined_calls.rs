//! The calls of mined transactions, from which the flat traces and Otterscan's views derive.
//!
//! An explorer asks for several views of one transaction, and an indexer for overlapping ranges, so
//! the calls are cached.

use super::{
    TraceBudget, run_with_call_tracer, state_before_block, state_before_transaction, tx_env_of,
};
use crate::{
    context::{RpcApi, caches::TransactionCalls, workers::CancelToken},
    error::RpcResult,
    methods::eth::call_simulation::CallSimulation,
};
use alloy_consensus::{Header, Sealed};
use alloy_primitives::B256;
use alloy_rpc_types_trace::parity::TransactionTrace;
use blockraft_primitives::{
    SealedBlock, Transaction,
    limits::{RPC_CALL_TRACE_CACHE_BYTES_MAX, RPC_TRACE_BYTES_MAX},
};
use blockraft_storage::{ChainHistoryEpoch, budgeted_cache_bytes};
use revm::{DatabaseCommit, state::EvmState};
use revm_inspectors::tracing::{TracingInspector, TracingInspectorConfig};
use std::sync::Arc;

/// The memory of a cached call beside its type and its data: the allocations of its trace address,
/// input and output.
const CALL_OVERHEAD_BYTES: usize = 128;

// Cached calls are not deducted from a response's budget, because all of them together fit into it.
const _: () = assert!(RPC_CALL_TRACE_CACHE_BYTES_MAX <= RPC_TRACE_BYTES_MAX);

/// Finds the calls of one block's transactions for one response.
pub(crate) struct BlockCallTracer<'a> {
    api: &'a RpcApi,
    header: &'a Sealed<Header>,
    /// The block's part of its cache keys, or `None` if its calls are not cached.
    cache_key: Option<(B256, ChainHistoryEpoch)>,
    budget: TraceBudget,
    cancel: &'a CancelToken,
}

impl<'a> BlockCallTracer<'a> {
    pub(crate) fn new(
        api: &'a RpcApi,
        header: &'a Sealed<Header>,
        cancel: &'a CancelToken,
    ) -> Self {
        // A run on a fork may rest on guessed values, and the pending block keeps changing.
        let epoch = api.store.chain_history_epoch();
        let is_cached = api.fork_backend().is_none()
            && matches!(api.store.header(header.number), Ok(Some(stored)) if stored.hash() == header.hash());
        let cache_key = is_cached.then(|| (header.hash(), epoch));
        Self { api, header, cache_key, budget: TraceBudget::default(), cancel }
    }

    /// Returns the calls of the block's transaction `tx`, which is at `index`.
    pub(crate) fn transaction(
        &mut self,
        index: usize,
        tx: &Transaction,
    ) -> RpcResult<Arc<TransactionCalls>> {
        if let Some(calls) = self.cached(index) {
            return Ok(calls);
        }
        let mut simulation = state_before_transaction(self.api, self.header, index, self.cancel)?;
        Ok(self.trace(&mut simulation, index, tx)?.0)
    }

    /// Returns the calls of each transaction of the block.
    pub(crate) fn block(mut self, block: &SealedBlock) -> RpcResult<Vec<Arc<TransactionCalls>>> {
        if let Some(calls) = (0..block.transactions.len()).map(|index| self.cached(index)).collect()
        {
            return Ok(calls);
        }

        let mut simulation = state_before_block(self.api, self.header, self.cancel)?;
        let mut traced = Vec::with_capacity(block.transactions.len());
        for (index, tx) in block.transactions.iter().enumerate() {
            let (calls, changes) = self.trace(&mut simulation, index, tx)?;
            simulation.state.commit(changes);
            traced.push(calls);
        }
        Ok(traced)
    }

    fn cached(&self, index: usize) -> Option<Arc<TransactionCalls>> {
        let (hash, epoch) = self.cache_key?;
        self.api.caches.transaction_calls.get(&(hash, epoch, index))
    }

    /// Runs the transaction at `index` on the state before it, and caches its calls. Also returns
    /// its state changes.
    fn trace(
        &mut self,
        simulation: &mut CallSimulation<'_>,
        index: usize,
        tx: &Transaction,
    ) -> RpcResult<(Arc<TransactionCalls>, EvmState)> {
        let tracer = TracingInspector::new(TracingInspectorConfig::default_parity())
            .with_limits(self.budget.tracer_limits());
        let (tracer, executed) = run_with_call_tracer(simulation, &tx_env_of(tx), tracer)?;
        self.budget.deduct_recorded_bytes(&tracer);

        let nodes = tracer.traces().nodes();
        let data_bytes: usize =
            nodes.iter().map(|node| node.trace.data.len() + node.trace.output.len()).sum();
        let creations = nodes.iter().filter(|node| node.kind().is_any_create());
        let created_addresses = creations.map(|node| node.trace.address).collect();
        let mut traces = tracer.into_parity_builder().into_transaction_traces();
        traces.shrink_to_fit();
        let call_bytes = |call: &TransactionTrace| {
            size_of_val(call) + size_of_val(&call.trace_address[..]) + CALL_OVERHEAD_BYTES
        };
        let bytes = data_bytes + traces.iter().map(call_bytes).sum::<usize>();

        let calls = Arc::new(TransactionCalls { traces, created_addresses });
        if let Some((hash, epoch)) = self.cache_key
            && bytes < budgeted_cache_bytes(RPC_CALL_TRACE_CACHE_BYTES_MAX) / 2
        {
            self.api.caches.transaction_calls.insert((hash, epoch, index), calls.clone(), bytes);
        }
        Ok((calls, executed.state))
    }
}

/// Returns the calls of a transaction, or `None` if no block includes it.
pub(crate) fn transaction_calls(
    api: &RpcApi,
    hash: &B256,
    cancel: &CancelToken,
) -> RpcResult<Option<Arc<TransactionCalls>>> {
    let Some((header, included)) = api.find_transaction(hash)? else { return Ok(None) };
    let mut tracer = BlockCallTracer::new(api, &header, cancel);
    tracer.transaction(included.index, &included.transaction).map(Some)
}
