//! Searches for the blocks that hold certain logs, or transactions of an account.

use super::{
    blocks::Blocks,
    index::Search,
    keys::{self, Key},
};
use crate::{LogQuery, StorageError};
use alloy_primitives::{Address, Bloom, BloomInput};
use blockraft_primitives::CommittedBlock;
use std::{collections::VecDeque, ops::Range, sync::Arc};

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

/// The numbers of the candidate blocks of a search. There are no false negatives but may be false positives, so the caller checks
/// each block. It reads the index lazily and holds no MDBX transaction.
#[derive(Debug)]
pub struct BlockSearch {
    blocks: Arc<Blocks>,
    constraints: Vec<Vec<Key>>,
    /// The log query, for matching blocks of format 3, which have only their header blooms.
    logs: Option<LogQuery>,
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
        let (constraints, logs) = match wanted {
            Wanted::Logs(query) => (keys::of_logs(query), Some(query.clone())),
            Wanted::Account(address) => (keys::of_account(&address), None),
            Wanted::Sender(address) => (keys::of_sender(&address), None),
        };
        queued.retain(|queued| range.contains(&queued.block.number()));
        let end = queued.front().map_or(range.end, |queued| queued.block.number());
        let stored = Search::new(&constraints, range.start..end, order);
        Self { blocks, constraints, logs, order, stored, queued }
    }

    fn next_stored(&mut self) -> Result<Option<u64>, StorageError> {
        while let Some(number) = self.stored.next(&self.blocks.index)? {
            let is_ruled_out = self.blocks.index.is_format_3(number)
                && self.blocks.header(number)?.is_some_and(|header| match &self.logs {
                    Some(query) => !may_have_logs(&header.logs_bloom, query),
                    None => header.transaction_root_is_empty(),
                });
            if !is_ruled_out {
                return Ok(Some(number));
            }
        }
        Ok(None)
    }

    fn next_queued(&mut self) -> Option<u64> {
        loop {
            let CommittedBlock { block, diff, .. } = match self.order {
                Order::Ascending => self.queued.pop_front()?,
                Order::Descending => self.queued.pop_back()?,
            };
            let keys = match self.logs {
                Some(_) => keys::of_logs_in(&block),
                None => keys::of_block(&block, &keys::touched(&block, &diff)),
            };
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
            Order::Ascending => {
                self.next_stored().transpose().or_else(|| self.next_queued().map(Ok))
            }
            Order::Descending => {
                self.next_queued().map(Ok).or_else(|| self.next_stored().transpose())
            }
        }
    }
}

fn may_have_logs(bloom: &Bloom, query: &LogQuery) -> bool {
    let has = |value: &[u8]| bloom.contains_input(BloomInput::Raw(value));
    !bloom.is_zero()
        && (query.addresses.is_empty() || query.addresses.iter().any(|a| has(a.as_slice())))
        && query.topics.iter().all(|of| of.is_empty() || of.iter().any(|t| has(t.as_slice())))
}
