//! Searches for the blocks that hold certain logs, or transactions of an account.

use super::{
    block_index::PostingIntersection,
    blocks::BlockStore,
    index_keys::{self, BlockSearchKey},
};
use crate::{BlockSearchOrder, EventLogQuery, StorageError};
use alloy_primitives::Address;
use blockraft_primitives::CommittedBlock;
use std::{collections::VecDeque, convert::Infallible, ops::Range, sync::Arc};

/// The criteria by which the block index is searched, such as a log filter or an account.
#[derive(Clone, Copy, Debug)]
pub(crate) enum BlockSearchCriteria<'a> {
    Logs(&'a EventLogQuery),
    Account(Address),
    Sender(Address),
}

/// An iterator over the numbers of the blocks that may match a search. There are no false negatives
/// but may be false positives, so the caller checks each block. It reads the index lazily and holds
/// no MDBX transaction.
#[derive(Debug)]
pub struct MatchingBlockIterator {
    blocks: Arc<BlockStore>,
    constraints: Vec<Vec<BlockSearchKey>>,
    /// Whether the search matches only log addresses and topics.
    is_for_logs: bool,
    order: BlockSearchOrder,
    index_search: PostingIntersection,
    /// The blocks of the range that were not on disk when the search started, in ascending order.
    unpersisted: VecDeque<CommittedBlock>,
}

impl MatchingBlockIterator {
    pub(crate) fn new(
        blocks: Arc<BlockStore>,
        criteria: BlockSearchCriteria<'_>,
        range: Range<u64>,
        order: BlockSearchOrder,
        mut unpersisted: VecDeque<CommittedBlock>,
    ) -> Self {
        let constraints = match criteria {
            BlockSearchCriteria::Logs(query) => index_keys::log_constraints(query),
            BlockSearchCriteria::Account(address) => index_keys::account_constraints(&address),
            BlockSearchCriteria::Sender(address) => index_keys::sender_constraints(&address),
        };
        unpersisted.retain(|unpersisted| range.contains(&unpersisted.block.number()));
        let end = unpersisted.front().map_or(range.end, |unpersisted| unpersisted.block.number());
        let index_search = PostingIntersection::new(&constraints, range.start..end, order);
        let is_for_logs = matches!(criteria, BlockSearchCriteria::Logs(_));
        Self { blocks, constraints, is_for_logs, order, index_search, unpersisted }
    }

    fn next_persisted(&mut self) -> Option<Result<u64, StorageError>> {
        self.index_search.next(&self.blocks.index).transpose()
    }

    fn next_unpersisted(&mut self) -> Option<u64> {
        loop {
            let CommittedBlock { block, diff, .. } = match self.order {
                BlockSearchOrder::Ascending => self.unpersisted.pop_front()?,
                BlockSearchOrder::Descending => self.unpersisted.pop_back()?,
            };
            if block.transactions.is_empty() {
                continue;
            }
            let Ok(keys) =
                self.blocks.unpersisted_keys.get_or_load((block.hash(), self.is_for_logs), || {
                    let keys = if self.is_for_logs {
                        index_keys::block_log_keys(&block)
                    } else {
                        index_keys::block_keys(
                            &block,
                            &index_keys::touched_account_keys(&block, &diff),
                        )
                    };
                    let bytes = keys.capacity() * size_of::<BlockSearchKey>();
                    Ok::<_, Infallible>((keys, bytes))
                });
            let matches_constraint = |constraint: &Vec<BlockSearchKey>| {
                constraint.iter().any(|key| keys.binary_search(key).is_ok())
            };
            if self.constraints.iter().all(matches_constraint) {
                return Some(block.number());
            }
        }
    }
}

impl Iterator for MatchingBlockIterator {
    type Item = Result<u64, StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        match self.order {
            BlockSearchOrder::Ascending => {
                self.next_persisted().or_else(|| self.next_unpersisted().map(Ok))
            }
            BlockSearchOrder::Descending => {
                self.next_unpersisted().map(Ok).or_else(|| self.next_persisted())
            }
        }
    }
}
