//! The recent unwinds of the chain, from which filters report removed logs. They are retained apart
//! from added blocks, so that mining does not evict them.

use alloy_eips::BlockNumHash;
use alloy_primitives::{Bloom, Bytes};
use blockraft_primitives::{
    SealedBlock,
    limits::{HEAD_HISTORY_BYTES_MAX, HEAD_HISTORY_LEN_MAX},
};
use blockraft_storage::IncludedLog;
use std::{collections::VecDeque, ops::Range, sync::Arc};

/// One unwind of the chain.
#[derive(Clone, Debug)]
pub struct UnwindRecord {
    /// The index of the log entry that has unwound the chain.
    pub log_index: u64,
    /// The head after the unwind.
    pub target: BlockNumHash,
    /// The unwound blocks that are still retained, oldest first.
    pub blocks: VecDeque<Arc<UnwoundBlockLogs>>,
    /// The numbers from the first to the last block whose logs were evicted.
    pub evicted_blocks: Range<u64>,
    /// The bloom of the evicted logs.
    pub evicted_bloom: Bloom,
    /// Whether the oldest blocks were never read. They count as evicted, and may have any log.
    is_partial: bool,
}

/// The parts of an unwound block that filters need.
#[derive(Debug)]
pub struct UnwoundBlockLogs {
    /// The block's number and hash.
    pub id: BlockNumHash,
    /// The block's timestamp, in Unix seconds.
    pub timestamp: u64,
    /// All logs, in block order.
    pub logs: Box<[IncludedLog]>,
    /// The bloom of the logs; `None` if there are none.
    bloom: Option<Box<Bloom>>,
}

/// The unwinds after a log index.
#[derive(Debug)]
pub struct RecentUnwinds {
    /// The retained unwinds, oldest first.
    pub records: Vec<UnwindRecord>,
    /// Whether the history reaches back to that index.
    pub is_complete: bool,
}

#[derive(Debug)]
pub(super) struct UnwindHistory {
    /// The log index after which every unwind is retained.
    start_index: u64,
    records: VecDeque<UnwindRecord>,
    block_bytes: usize,
}

impl UnwindHistory {
    pub(super) fn starting_at(start_index: u64) -> Self {
        Self { start_index, records: VecDeque::new(), block_bytes: 0 }
    }

    pub(super) fn record(
        &mut self,
        log_index: u64,
        target: BlockNumHash,
        unread: Range<u64>,
        removed: &[Arc<SealedBlock>],
    ) {
        let blocks: VecDeque<_> =
            removed.iter().map(|block| Arc::new(UnwoundBlockLogs::new(block))).collect();
        self.block_bytes += blocks.iter().map(|block| block.memory_bytes()).sum::<usize>();
        let is_partial = !unread.is_empty();
        self.records.push_back(UnwindRecord {
            log_index,
            target,
            blocks,
            evicted_blocks: unread,
            evicted_bloom: if is_partial { Bloom::repeat_byte(0xff) } else { Bloom::ZERO },
            is_partial,
        });

        if self.records.len() > HEAD_HISTORY_LEN_MAX
            && let Some(oldest) = self.records.pop_front()
        {
            self.block_bytes -=
                oldest.blocks.iter().map(|block| block.memory_bytes()).sum::<usize>();
            self.start_index = oldest.log_index;
        }

        // An unwind keeps its target, so the filters that need none of the evicted logs continue.
        let mut oldest = 0;
        while self.block_bytes > HEAD_HISTORY_BYTES_MAX {
            match self.records[oldest].evict_oldest_block() {
                Some(bytes) => self.block_bytes -= bytes,
                None => oldest += 1,
            }
        }
    }

    pub(super) fn is_partial(&self, log_index: u64) -> bool {
        let found = self.records.binary_search_by_key(&log_index, |record| record.log_index);
        found.is_ok_and(|position| self.records[position].is_partial)
    }

    pub(super) fn after(&self, log_index: Option<u64>) -> RecentUnwinds {
        let first = self.records.partition_point(|record| Some(record.log_index) <= log_index);
        RecentUnwinds {
            records: self.records.range(first..).cloned().collect(),
            is_complete: log_index >= Some(self.start_index),
        }
    }
}

impl UnwindRecord {
    /// Evicts a block if any is left, and returns its size in bytes.
    fn evict_oldest_block(&mut self) -> Option<usize> {
        let block = self.blocks.pop_front()?;
        if self.blocks.is_empty() {
            self.blocks.shrink_to_fit();
        }

        if let Some(bloom) = &block.bloom {
            if self.evicted_blocks.is_empty() {
                self.evicted_blocks.start = block.id.number;
            }
            self.evicted_blocks.end = block.id.number + 1;
            self.evicted_bloom.accrue_bloom(bloom);
        }
        Some(block.memory_bytes())
    }
}

impl UnwoundBlockLogs {
    fn new(block: &SealedBlock) -> Self {
        let mut logs = Vec::new();
        for (tx_index, (tx, receipt)) in block.transactions.iter().zip(&block.receipts).enumerate()
        {
            for mut log in receipt.logs.iter().cloned() {
                // Shared data could keep the buffer of the whole block alive.
                log.data.data = Bytes::copy_from_slice(&log.data.data);
                let log_index = logs.len();
                logs.push(IncludedLog { tx_index, tx_hash: *tx.tx_hash(), log_index, log });
            }
        }

        Self {
            id: BlockNumHash::new(block.number(), block.hash()),
            timestamp: block.header.timestamp,
            bloom: if logs.is_empty() { None } else { Some(Box::new(block.header.logs_bloom)) },
            logs: logs.into(),
        }
    }

    fn memory_bytes(&self) -> usize {
        let mut bytes = size_of::<Self>() + self.bloom.as_deref().map_or(0, size_of_val);
        for IncludedLog { log, .. } in &self.logs {
            bytes += size_of::<IncludedLog>() + size_of_val(log.topics()) + log.data.data.len();
        }
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unread_blocks_count_as_evicted_with_any_log() {
        for (unread, is_partial, bloom_byte) in
            [(0..0, false, 0), (5..5, false, 0), (5..7, true, 0xff)]
        {
            let mut history = UnwindHistory::starting_at(0);
            history.record(2, BlockNumHash::default(), unread.clone(), &[]);

            let record = history.after(Some(0)).records.remove(0);
            assert_eq!(record.evicted_blocks, unread);
            assert_eq!(record.evicted_bloom, Bloom::repeat_byte(bloom_byte));
            assert_eq!(
                [1, 2, 3].map(|index| history.is_partial(index)),
                [false, is_partial, false]
            );
        }
    }
}
