//! The recent changes of the head, from which a subscription continues on another member.
//!
//! A change is identified by its position in the Raft log, which is the same on every member. A
//! hash would not do: a block that is mined again after an unwind is a new event, and may have the
//! same hash.

use alloy_eips::{BlockNumHash, eip2718::Encodable2718};
use blockraft_primitives::{
    SealedBlock,
    limits::{HEAD_HISTORY_BYTES_MAX, HEAD_HISTORY_LEN_MAX, RPC_MISSED_BLOCK_COUNT_MAX},
    log_memory_bytes,
};
use blockraft_storage::Store;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::{collections::VecDeque, sync::Arc};
use tokio::sync::broadcast;

/// The maximum number of records that one call of [`HeadHistory::replay`] takes from the history.
const PAGE_LEN: usize = 128;
/// The number of head updates that are buffered for the slowest receiver.
const CHANNEL_LEN: usize = 1024;
/// Estimated memory of a header, or of a transaction and its receipt, without data and logs.
const OVERHEAD_BYTES: usize = 1024;

/// A change of the chain's head.
#[derive(Clone, Debug)]
pub enum HeadChange {
    /// A block became visible.
    Added(Arc<SealedBlock>),
    /// The last blocks were unwound, by a consensus client or a test method. Holds the unwound
    /// blocks that have logs, oldest first.
    Removed(Arc<[Arc<SealedBlock>]>),
    /// A state transfer added several blocks at once, all of which can be read.
    Jumped {
        /// The number of the head before the state transfer.
        from: u64,
        /// The number of the head after the state transfer.
        to: u64,
    },
}

/// The position of a change among all changes of a cluster's head.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ChangePosition {
    log_index: u64,
    /// The number of an added block. It is 0 for an unwind, which precedes the blocks of its entry.
    order: u64,
}

/// The point up to which a subscriber has received head changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeadCursor {
    /// The position of the last change; `None` if its block was read from the chain, without its
    /// log entry.
    pub position: Option<ChangePosition>,
    /// The head after that change.
    pub head: BlockNumHash,
}

/// A head change that has just happened, and the cursor after it.
#[derive(Clone, Debug)]
pub struct HeadUpdate {
    /// The change. After [`HeadChange::Jumped`], subscribers must call [`HeadHistory::replay`].
    pub change: HeadChange,
    /// The cursor after the change.
    pub cursor: HeadCursor,
}

/// A past head change, as the history retains it.
#[derive(Clone, Debug)]
pub struct HeadRecord {
    /// The unwound blocks, oldest first; `None` if the change added the cursor's head.
    pub removed: Option<Arc<[Arc<SealedBlock>]>>,
    /// The cursor after the change.
    pub cursor: HeadCursor,
}

/// The recent changes of this member's head. It retains unwound blocks in memory; added ones are in
/// the store.
#[derive(Debug)]
pub struct HeadHistory {
    /// Receives each change in the order of the history.
    pub updates: broadcast::Sender<HeadUpdate>,
    window: Mutex<Window>,
}

/// The retained part of the head history.
#[derive(Debug)]
struct Window {
    /// The cursor before the oldest record.
    start: HeadCursor,
    records: VecDeque<HeadRecord>,
    /// The memory of the unwound blocks in `records`.
    bytes: usize,
}

impl HeadHistory {
    /// Creates an empty history that begins at the store's head.
    pub fn new(store: &Store) -> Self {
        Self { updates: broadcast::Sender::new(CHANNEL_LEN), window: Mutex::new(Window::at(store)) }
    }

    /// Records a block that the entry at `log_index` has added.
    pub fn record_block(&self, log_index: u64, block: &Arc<SealedBlock>) {
        let position = Some(ChangePosition { log_index, order: block.number() });
        let cursor = HeadCursor { position, head: BlockNumHash::new(block.number(), block.hash()) };
        self.record(HeadRecord { removed: None, cursor }, HeadChange::Added(block.clone()));
    }

    /// Records that the entry at `log_index` has removed blocks or replaced the genesis, which made
    /// `head` the head.
    pub fn record_unwind(&self, log_index: u64, head: BlockNumHash, removed: &[Arc<SealedBlock>]) {
        let cursor = HeadCursor { position: Some(ChangePosition { log_index, order: 0 }), head };
        let removed: Arc<[_]> = removed.into();
        let record = HeadRecord { removed: Some(removed.clone()), cursor };
        self.record(record, HeadChange::Removed(removed));
    }

    /// Restarts the history after a state transfer, which skips log entries. `from` is the head
    /// before it.
    pub fn record_transfer(&self, store: &Store, from: u64) {
        let empty = Window::at(store);
        let cursor = empty.start;
        let mut window = self.window.lock();
        *window = empty;
        let change = HeadChange::Jumped { from, to: cursor.head.number };
        let _no_receiver = self.updates.send(HeadUpdate { change, cursor });
    }

    /// Returns the cursor after the last change.
    pub fn latest(&self) -> HeadCursor {
        let window = self.window.lock();
        window.records.back().map_or(window.start, |record| record.cursor)
    }

    /// Returns the next head changes after `cursor`, or none if it is up to date. Returns `None` if
    /// they are not known. Blocking.
    ///
    /// A cursor that is older than the history continues with the blocks of the chain, if its head
    /// is still among them.
    pub fn replay(&self, store: &Store, cursor: HeadCursor) -> Option<Vec<HeadRecord>> {
        let window = self.window.lock();
        let start = window.start;
        if cursor.position >= start.position {
            let next = window.records.partition_point(|it| it.cursor.position <= cursor.position);
            return Some(window.records.range(next..).take(PAGE_LEN).cloned().collect());
        }
        if cursor.position.is_none() && cursor.head.number > start.head.number {
            let found = window.records.iter().find(|record| record.cursor.head == cursor.head)?;
            return Some(vec![HeadRecord::without_events(found.cursor)]);
        }
        drop(window);
        if start.head.number.checked_sub(cursor.head.number)? > RPC_MISSED_BLOCK_COUNT_MAX {
            return None;
        }
        let mut records = vec![HeadRecord::without_events(start)];
        let mut head = start.head;
        while head.number > cursor.head.number {
            records.push(HeadRecord { removed: None, cursor: HeadCursor { position: None, head } });
            head = BlockNumHash::new(head.number - 1, self.block(store, head)?.header.parent_hash);
        }
        records.reverse();
        (head == cursor.head).then_some(records)
    }

    /// Returns a block of the chain, or one that was unwound recently. Blocking.
    pub fn block(&self, store: &Store, id: BlockNumHash) -> Option<Arc<SealedBlock>> {
        let stored = store.block(id.number).ok().flatten();
        stored.filter(|block| block.hash() == id.hash).or_else(|| {
            let window = self.window.lock();
            let mut removed = window.records.iter().flat_map(HeadRecord::removed_blocks);
            removed.find(|block| block.hash() == id.hash).cloned()
        })
    }

    fn record(&self, record: HeadRecord, change: HeadChange) {
        let cursor = record.cursor;
        let bytes = record.bytes();
        let mut window = self.window.lock();
        window.bytes += bytes;
        window.records.push_back(record);
        while (window.records.len() > HEAD_HISTORY_LEN_MAX || window.bytes > HEAD_HISTORY_BYTES_MAX)
            && let Some(oldest) = window.records.pop_front()
        {
            window.bytes -= oldest.bytes();
            window.start = oldest.cursor;
        }
        let _no_receiver = self.updates.send(HeadUpdate { change, cursor });
    }
}

impl Window {
    fn at(store: &Store) -> Self {
        let log_index = store.applied_index().unwrap_or(0);
        let head = store.shared_head();
        let start = HeadCursor {
            position: Some(ChangePosition { log_index, order: u64::MAX }),
            head: BlockNumHash::new(head.number, head.hash()),
        };
        Self { start, records: VecDeque::new(), bytes: 0 }
    }
}

impl HeadRecord {
    /// Returns a record that only moves a subscriber's cursor.
    fn without_events(cursor: HeadCursor) -> Self {
        Self { removed: Some(Arc::default()), cursor }
    }

    fn removed_blocks(&self) -> &[Arc<SealedBlock>] {
        self.removed.as_deref().unwrap_or_default()
    }

    fn bytes(&self) -> usize {
        let mut bytes = 0;
        for block in self.removed_blocks() {
            let logs = block.receipts.iter().flat_map(|receipt| &receipt.logs);
            bytes += OVERHEAD_BYTES * (1 + block.transactions.len());
            bytes += block.transactions.iter().map(|tx| tx.encode_2718_len()).sum::<usize>();
            bytes += logs.map(log_memory_bytes).sum::<usize>();
        }
        bytes
    }
}
