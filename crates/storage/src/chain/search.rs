//! Searches for the blocks that hold certain logs, or transactions of an account.

use super::{
    blocks::Blocks,
    index::Search,
    keys::{self, Key},
};
use crate::{LogQuery, StorageError};
use alloy_primitives::Address;
use blockraft_primitives::CommittedBlock;
use std::{collections::VecDeque, convert::Infallible, ops::Range, sync::Arc};

/// The direction of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Oldest block first.
    Ascending,
    /// Newest block first.
    Descending,
}

impl Order {
    /// Returns the first `count` of ascending items in this order.
    pub(super) fn take<T>(self, items: impl DoubleEndedIterator<Item = T>, count: usize) -> Vec<T> {
        match self {
            Self::Ascending => items.take(count).collect(),
            Self::Descending => items.rev().take(count).collect(),
        }
    }
}

/// The criteria of a block search.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Wanted<'a> {
    Logs(&'a LogQuery),
    Account(Address),
    Sender(Address),
}

/// The numbers of the candidate blocks of a search. There are no false negatives but may be false
/// positives, so the caller checks each block. It reads the index lazily and holds no MDBX
/// transaction.
#[derive(Debug)]
pub struct BlockSearch {
    blocks: Arc<Blocks>,
    constraints: Vec<Vec<Key>>,
    /// Whether the constraints name only the keys of logs.
    is_for_logs: bool,
    order: Order,
    stored: Search,
    /// The blocks of the range that were not on disk when the search began, in ascending order.
    queued: VecDeque<CommittedBlock>,
}

impl BlockSearch {
    pub(crate) fn new(
        blocks: Arc<Blocks>,
        wanted: Wanted<'_>,
        range: Range<u64>,
        order: Order,
        mut queued: VecDeque<CommittedBlock>,
    ) -> Self {
        let constraints = match wanted {
            Wanted::Logs(query) => keys::of_logs(query),
            Wanted::Account(address) => keys::of_account(&address),
            Wanted::Sender(address) => keys::of_sender(&address),
        };
        queued.retain(|queued| range.contains(&queued.block.number()));
        let end = queued.front().map_or(range.end, |queued| queued.block.number());
        let stored = Search::new(&constraints, range.start..end, order);
        let is_for_logs = matches!(wanted, Wanted::Logs(_));
        Self { blocks, constraints, is_for_logs, order, stored, queued }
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
            let has_one = |of: &Vec<Key>| of.iter().any(|key| keys.binary_search(key).is_ok());
            if self.constraints.iter().all(has_one) {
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
