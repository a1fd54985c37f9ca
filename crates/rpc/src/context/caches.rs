//! The caches of read methods. Their keys include the hash of a block or of code, so no entry is
//! served for another chain.

use super::call_database::BlockWrites;
use alloy_primitives::{Address, B256};
use alloy_rpc_types_trace::parity::TransactionTrace;
use blockraft_execution::CodeCache;
use blockraft_primitives::limits::{
    CODE_CACHE_BYTES_MAX, RPC_CALL_TRACE_CACHE_BYTES_MAX, RPC_FEE_CACHE_BYTES_MAX,
    RPC_TRACE_STATE_CACHE_BYTES_MAX,
};
use blockraft_storage::{BoundedCache, ChainHistoryEpoch, budgeted_cache_bytes};
use parking_lot::RwLock;

/// The caches of one RPC server's read methods.
pub(crate) struct RpcCaches {
    /// Analysed bytecode for calls. Block execution has a separate cache, so that calls neither
    /// evict its code nor hold its lock.
    pub(crate) code: CodeCache,
    /// The distinct tips of a block in ascending order, each with the gas used at that tip or less.
    pub(crate) block_tips: BoundedCache<B256, Vec<(u128, u64)>>,
    /// The `eth_feeHistory` rewards, by block hash and the bit patterns of the requested
    /// percentiles. Far more blocks fit here than in `block_tips`.
    pub(crate) fee_rewards: BoundedCache<(B256, Vec<u64>), Vec<u128>>,
    /// The writes of re-executed transactions, by block. The hash alone is not enough: after a
    /// revert or a reset, test methods can produce the same block from another state.
    pub(crate) block_writes: BoundedCache<(B256, ChainHistoryEpoch), RwLock<BlockWrites>>,
    /// The calls of mined transactions, by block, like `block_writes`, and by index.
    pub(crate) transaction_calls: BoundedCache<(B256, ChainHistoryEpoch, usize), TransactionCalls>,
}

/// The calls that a mined transaction has made.
#[derive(Debug)]
pub(crate) struct TransactionCalls {
    /// The calls in OpenEthereum's format, each before those below it.
    pub(crate) traces: Vec<TransactionTrace>,
    /// The address of each creation among them, which that format omits for one that has failed.
    pub(crate) created_addresses: Vec<Address>,
}

impl RpcCaches {
    pub(super) fn new() -> Self {
        Self {
            code: CodeCache::new(budgeted_cache_bytes(CODE_CACHE_BYTES_MAX)),
            block_tips: BoundedCache::within_budget(RPC_FEE_CACHE_BYTES_MAX),
            fee_rewards: BoundedCache::within_budget(RPC_FEE_CACHE_BYTES_MAX),
            block_writes: BoundedCache::within_budget(RPC_TRACE_STATE_CACHE_BYTES_MAX),
            transaction_calls: BoundedCache::within_budget(RPC_CALL_TRACE_CACHE_BYTES_MAX),
        }
    }

    /// Updates the metric of each cache's size.
    pub(crate) fn record_sizes(&self) {
        for (cache, bytes) in [
            ("call_code", self.code.memory_usage_bytes()),
            ("fee_tips", self.block_tips.memory_bytes()),
            ("fee_rewards", self.fee_rewards.memory_bytes()),
            ("replayed_states", self.block_writes.memory_bytes()),
            ("traced_calls", self.transaction_calls.memory_bytes()),
        ] {
            metrics::gauge!("blockraft_cache_bytes", "cache" => cache).set(bytes as f64);
        }
    }
}
