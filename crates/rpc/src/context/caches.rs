//! The caches of read methods. Their keys include the hash of a block or of code, so no entry is
//! served for another chain.

use super::call_database::BlockWrites;
use alloy_primitives::B256;
use blockraft_execution::CodeCache;
use blockraft_primitives::limits::{RPC_FEE_CACHE_BYTES_MAX, RPC_REPLAY_CACHE_BYTES_MAX};
use blockraft_storage::{Cache, HistoryVersion};
use parking_lot::RwLock;

/// The caches of one RPC server's read methods.
pub(crate) struct Caches {
    /// Analysed bytecode for calls. Block execution has a separate cache, so that calls neither
    /// evict its code nor hold its lock.
    pub(crate) code: CodeCache,
    /// The distinct tips of a block in ascending order, each with the gas used at that tip or less.
    pub(crate) tips: Cache<B256, Vec<(u128, u64)>>,
    /// The `eth_feeHistory` rewards, by block hash and the bit patterns of the requested
    /// percentiles. Far more blocks fit here than in `tips`.
    pub(crate) rewards: Cache<(B256, Vec<u64>), Vec<u128>>,
    /// The writes of re-executed transactions, by block. The hash alone is not enough: after a
    /// revert or a reset, test methods can produce the same block from another state.
    pub(crate) replays: Cache<(B256, HistoryVersion), RwLock<BlockWrites>>,
}

impl Caches {
    pub(super) fn new() -> Self {
        Self {
            code: CodeCache::default(),
            tips: Cache::new(RPC_FEE_CACHE_BYTES_MAX),
            rewards: Cache::new(RPC_FEE_CACHE_BYTES_MAX),
            replays: Cache::new(RPC_REPLAY_CACHE_BYTES_MAX),
        }
    }

    /// Updates the metric of each cache's size.
    pub(crate) fn record_sizes(&self) {
        for (cache, bytes) in [
            ("call_code", self.code.bytes()),
            ("fee_tips", self.tips.bytes()),
            ("fee_rewards", self.rewards.bytes()),
            ("replayed_states", self.replays.bytes()),
        ] {
            metrics::gauge!("blockraft_cache_bytes", "cache" => cache).set(bytes as f64);
        }
    }
}
