//! Searches for the blocks that hold certain logs, or transactions of an account.

use super::{
    blocks::Blocks,
    index::Search,
    keys::{self, Key},
};
use crate::{LogQuery, Order, StorageError};
use alloy_primitives::Address;
use blockraft_primitives::CommittedBlock;
use std::{collections::VecDeque, convert::Infallible, ops::Range, sync::Arc};

/// The criteria of a block search.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Wanted<'a> {
    Logs(&'a LogQuery),
    Account(Address),
    Sender(Address),
}

/// An iterator over the numbers of the blocks that may match a search. There are no false negatives
/// but may be false positives, so the caller checks each block. It reads the index lazily and holds
/// no MDBX transaction.
#[derive(Debug)]
pub struct BlockSearch {
    blocks: Arc<Blocks>,
    constraints: Vec<Vec<Key>>,
    /// Whether the constraints name only the keys of logs.
    is_for_logs: bool,
    order: Order,
    stored: Search,
    /// The blocks of the range that were not on disk when the search started, in ascending order.
    queued: VecDeque<CommittedBlock>,
}

impl BlockSearch {
    pub(crate) fn new(
        blocks: Arc<Blocks>,
        criteria: Wanted<'_>,
        range: Range<u64>,
        order: Order,
        mut unpersisted: VecDeque<CommittedBlock>,
    ) -> Self {
        let constraints = match criteria {
            Wanted::Logs(query) => keys::of_logs(query),
            Wanted::Account(address) => keys::of_account(&address),
            Wanted::Sender(address) => keys::of_sender(&address),
        };
        unpersisted.retain(|unpersisted| range.contains(&unpersisted.block.number()));
        let end = unpersisted.front().map_or(range.end, |unpersisted| unpersisted.block.number());
        let index_search = Search::new(&constraints, range.start..end, order);
        let is_for_logs = matches!(criteria, Wanted::Logs(_));
        Self { blocks, constraints, is_for_logs, order, stored: index_search, queued: unpersisted }
    }

    fn next_stored(&mut self) -> Option<Result<u64, StorageError>> {
        self.stored.next(&self.blocks.index).transpose()
    }

    fn next_queued(&mut self) -> Option<u64> {
        loop {
            let CommittedBlock { block, diff, .. } = match self.order {
                Order::Ascending => self.queued.pop_front()?,
                Order::Descending => self.queued.pop_back()?,
            };
            if block.transactions.is_empty() {
                continue;
            }
            let Ok(keys) =
                self.blocks.queued_keys.get_or_load((block.hash(), self.is_for_logs), || {
                    let keys = if self.is_for_logs {
                        keys::of_logs_in(&block)
                    } else {
                        keys::of_block(&block, &keys::touched(&block, &diff))
                    };
                    let bytes = keys.capacity() * size_of::<Key>();
                    Ok::<_, Infallible>((keys, bytes))
                });
            let matches_constraint = |constraint: &Vec<Key>| {
                constraint.iter().any(|key| keys.binary_search(key).is_ok())
            };
            if self.constraints.iter().all(matches_constraint) {
                return Some(block.number());
            }
        }
    }
}

impl Iterator for BlockSearch {
    type Item = Result<u64, StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        match self.order {
            Order::Ascending => self.next_stored().or_else(|| self.next_queued().map(Ok)),
            Order::Descending => self.next_queued().map(Ok).or_else(|| self.next_stored()),
        }
    }
}
