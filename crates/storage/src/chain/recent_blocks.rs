//! An in-memory cache of the latest blocks. It holds every block that is not yet persisted, and
//! some that are.

use crate::TransactionLocation;
use alloy_primitives::{B256, map::B256Map};
use blockraft_primitives::{SealedBlock, block_body_memory_bytes, limits::RECENT_BLOCK_BYTES_MAX};
use std::{collections::BTreeMap, sync::Arc};

/// The minimum memory that a cached block counts for, in bytes. It limits the cache to 128
/// persisted blocks.
const BLOCK_BYTES_MIN: usize = RECENT_BLOCK_BYTES_MAX / 128;

/// The latest blocks in memory, indexed by number, block hash and transaction hash.
#[derive(Debug, Default)]
pub(crate) struct RecentBlocks {
    /// Each block with its estimated memory, in bytes.
    blocks: BTreeMap<u64, (Arc<SealedBlock>, usize)>,
    numbers_by_hash: B256Map<u64>,
    transaction_locations: B256Map<TransactionLocation>,
}

impl RecentBlocks {
    pub(crate) fn insert(&mut self, block: Arc<SealedBlock>) {
        let number = block.number();
        self.numbers_by_hash.insert(block.hash(), number);
        for (index, tx) in block.transactions.iter().enumerate() {
            let location = TransactionLocation { block: number, index };
            self.transaction_locations.insert(*tx.tx_hash(), location);
        }
        let bytes = block_body_memory_bytes(&block.transactions, &block.receipts);
        self.blocks.insert(number, (block, bytes));
    }

    /// Evicts the blocks up to `persisted`, except for the newest that fit into the limit: clients
    /// request those most often.
    pub(crate) fn evict_persisted(&mut self, persisted: u64) {
        let mut total = 0;
        let excess = self.blocks.range(..=persisted).rev().find(|(_, (_, bytes))| {
            total += BLOCK_BYTES_MIN.max(*bytes);
            total > crate::budgeted_cache_bytes(RECENT_BLOCK_BYTES_MAX)
        });
        let Some((&last_evicted, _)) = excess else { return };
        while let Some(oldest) =
            self.blocks.first_entry().filter(|entry| *entry.key() <= last_evicted)
        {
            let (block, _) = oldest.remove();
            self.unindex(&block);
        }
    }

    /// Removes the blocks above `number`, which were unwound.
    pub(crate) fn truncate(&mut self, number: u64) {
        for (block, _) in self.blocks.split_off(&(number + 1)).into_values() {
            self.unindex(&block);
        }
    }

    fn unindex(&mut self, block: &SealedBlock) {
        self.numbers_by_hash.remove(&block.hash());
        for tx in &block.transactions {
            self.transaction_locations.remove(tx.tx_hash());
        }
    }

    pub(crate) fn block(&self, number: u64) -> Option<&Arc<SealedBlock>> {
        self.blocks.get(&number).map(|(block, _)| block)
    }

    /// Returns the estimated memory of the blocks, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.blocks.values().map(|(_, bytes)| bytes + size_of::<SealedBlock>()).sum()
    }

    pub(crate) fn block_number(&self, hash: &B256) -> Option<u64> {
        self.numbers_by_hash.get(hash).copied()
    }

    pub(crate) fn transaction_location(&self, hash: &B256) -> Option<TransactionLocation> {
        self.transaction_locations.get(hash).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_consensus::{Header, Receipt, Sealable};
    use alloy_primitives::{Address, Bytes, Log};

    /// Inserts blocks 1 to 200, each with a log of `log_bytes`, and returns the oldest one that
    /// remains after eviction.
    fn oldest_retained(log_bytes: usize, persisted: u64) -> Option<u64> {
        let log = Log::new_unchecked(Address::ZERO, Vec::new(), Bytes::from(vec![0; log_bytes]));
        let mut recent = RecentBlocks::default();
        for number in 1..=200 {
            recent.insert(Arc::new(SealedBlock {
                header: Header { number, ..Header::default() }.seal_slow(),
                transactions: Vec::new(),
                receipts: vec![Receipt { logs: vec![log.clone()], ..Receipt::default() }],
                ommers: Vec::new(),
                withdrawals: None,
            }));
        }
        recent.evict_persisted(persisted);
        assert_eq!(recent.numbers_by_hash.len(), recent.blocks.len());
        recent.blocks.keys().next().copied()
    }

    #[test]
    fn block_cache_evicts_only_persisted_blocks_at_its_byte_limit() {
        assert_eq!(oldest_retained(0, 200), Some(73));
        assert_eq!(oldest_retained(RECENT_BLOCK_BYTES_MAX / 4, 200), Some(198));
        assert_eq!(oldest_retained(RECENT_BLOCK_BYTES_MAX, 150), Some(151));
    }
}
