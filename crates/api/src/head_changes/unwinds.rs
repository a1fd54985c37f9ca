//! The recent unwinds of the chain, from which filters report removed logs. They are retained apart
//! from added blocks, so that mining does not evict them.

use super::block_memory_bytes;
use alloy_eips::BlockNumHash;
use blockraft_primitives::{
    SealedBlock,
    limits::{HEAD_HISTORY_BYTES_MAX, HEAD_HISTORY_LEN_MAX},
};
use std::{collections::VecDeque, sync::Arc};

/// One unwind of the chain.
#[derive(Clone, Debug)]
pub struct UnwindRecord {
    /// The index of the log entry that has unwound the chain.
    pub log_index: u64,
    /// The head after the unwind.
    pub target: BlockNumHash,
    /// The unwound blocks that are still retained, oldest first.
    pub blocks: VecDeque<Arc<SealedBlock>>,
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
        removed: &[Arc<SealedBlock>],
    ) {
        let blocks: VecDeque<_> = removed.iter().cloned().collect();
        self.block_bytes += blocks.iter().map(block_memory_bytes).sum::<usize>();
        self.records.push_back(UnwindRecord { log_index, target, blocks });

        if self.records.len() > HEAD_HISTORY_LEN_MAX
            && let Some(oldest) = self.records.pop_front()
        {
            self.block_bytes -= oldest.blocks.iter().map(block_memory_bytes).sum::<usize>();
            self.start_index = oldest.log_index;
        }

        // An unwind keeps its target, so filters still report the blocks that have replaced these.
        let mut oldest = 0;
        while self.block_bytes > HEAD_HISTORY_BYTES_MAX {
            match self.records[oldest].blocks.pop_front() {
                Some(block) => self.block_bytes -= block_memory_bytes(&block),
                None => oldest += 1,
            }
        }
    }

    pub(super) fn after(&self, log_index: Option<u64>) -> RecentUnwinds {
        let first = self.records.partition_point(|record| Some(record.log_index) <= log_index);
        RecentUnwinds {
            records: self.records.range(first..).cloned().collect(),
            is_complete: log_index >= Some(self.start_index),
        }
    }
}
