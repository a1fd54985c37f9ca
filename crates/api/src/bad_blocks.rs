//! Payloads that a member checked and found invalid.

use alloy_consensus::{Block, TxEnvelope};
use alloy_rlp::Encodable;
use blockraft_primitives::limits::{RPC_BAD_BLOCK_BYTES_MAX, RPC_BAD_BLOCK_COUNT_MAX};
use parking_lot::Mutex;
use std::{collections::VecDeque, sync::Arc};

/// The last invalid blocks since the node started, newest first. The Engine API's task writes it,
/// the RPC server reads it.
#[derive(Debug, Default)]
pub struct BadBlockCache(Mutex<VecDeque<Arc<Block<TxEnvelope>>>>);

impl BadBlockCache {
    /// Adds a block, and evicts the oldest ones beyond the limits.
    pub fn insert(&self, block: Block<TxEnvelope>) {
        let mut blocks = self.0.lock();
        blocks.retain(|known| known.header != block.header);
        blocks.push_front(Arc::new(block));
        let mut bytes = 0;
        let fitting = blocks.iter().take_while(|block| {
            bytes += block.length();
            bytes <= RPC_BAD_BLOCK_BYTES_MAX
        });
        let count = fitting.count().clamp(1, RPC_BAD_BLOCK_COUNT_MAX);
        blocks.truncate(count);
    }

    /// Returns the blocks, newest first.
    pub fn list(&self) -> Vec<Arc<Block<TxEnvelope>>> {
        self.0.lock().iter().cloned().collect()
    }
}
