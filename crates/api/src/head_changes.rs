//! The recent changes of the head, from which subscriptions and filters continue on any member.
//!
//! A change is identified by its position in the Raft log, which is the same on every member. A
//! hash would not do: a block that is mined again after an unwind is a new event, and may have the
//! same hash.

mod unwinds;

pub use unwinds::{RecentUnwinds, UnwindRecord, UnwoundBlockLogs};

use crate::{HeadChangePosition, HeadHistoryCursor};
use alloy_eips::{BlockNumHash, eip2718::Encodable2718};
use blockraft_primitives::{
    SealedBlock, event_log_memory_bytes,
    limits::{HEAD_HISTORY_BYTES_MAX, HEAD_HISTORY_LEN_MAX, RPC_SUBSCRIPTION_MISSED_BLOCKS_MAX},
};
use blockraft_storage::Store;
use parking_lot::Mutex;
use std::{
    collections::VecDeque,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
};
use tokio::sync::broadcast;
use unwinds::UnwindHistory;

/// The maximum number of records that one call of [`HeadHistory::changes_after`] takes from the
/// history.
const HISTORY_PAGE_LEN: usize = 128;
/// The number of head updates that are buffered for the slowest receiver.
const UPDATE_CHANNEL_LEN: usize = 1024;
/// Estimated memory of a header, or of a transaction and its receipt, without data and logs.
const ITEM_OVERHEAD_BYTES: usize = 1024;

/// A change of the chain's head.
#[derive(Clone, Debug)]
pub enum HeadChange {
    /// A block became visible.
    BlockAdded(Arc<SealedBlock>),
    /// The last blocks were unwound, by a consensus client or a test method. Holds the unwound
    /// blocks, oldest first.
    BlocksUnwound(Arc<[Arc<SealedBlock>]>),
    /// A state transfer added several blocks at once, all of which can be read.
    StateTransferred,
}

/// A head change that has just happened, and the position in the head history after it.
#[derive(Clone, Debug)]
pub struct HeadChangeNotification {
    /// The change. After [`HeadChange::StateTransferred`], subscribers must call
    /// [`HeadHistory::changes_after`].
    pub change: HeadChange,
    /// The position in the head history after the change.
    pub cursor: HeadHistoryCursor,
}

/// A past head change, as the history retains it.
#[derive(Clone, Debug)]
pub struct HeadChangeRecord {
    /// The unwound blocks, oldest first; `None` if the change added the cursor's head.
    pub unwound_blocks: Option<Arc<[Arc<SealedBlock>]>>,
    /// The position in the head history after the change.
    pub cursor: HeadHistoryCursor,
}

/// The recent changes of this member's head. It retains unwound blocks in memory; added ones are in
/// the store.
#[derive(Debug)]
pub struct HeadHistory {
    /// Broadcasts each head change, in the order of the history.
    pub updates: broadcast::Sender<HeadChangeNotification>,
    window: Mutex<HeadHistoryWindow>,
    unwinds: Mutex<UnwindHistory>,
    /// Counts the starts and the ends of replacements of blocks, so it is odd during one.
    replacement_sequence: AtomicU64,
}

/// Marks the time in which the store may have replaced blocks that the history still has.
#[derive(Debug)]
pub struct BlockReplacementGuard<'a>(&'a AtomicU64);

impl Drop for BlockReplacementGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_add(1, SeqCst);
    }
}

/// The most recent head changes, which are retained in memory.
#[derive(Debug)]
struct HeadHistoryWindow {
    /// The position in the head history before the oldest retained change.
    start: HeadHistoryCursor,
    records: VecDeque<HeadChangeRecord>,
    /// The memory size in bytes of the unwound blocks in `records`.
    unwound_bytes: usize,
}

impl HeadHistory {
    /// Creates an empty history that begins at the store's head.
    pub fn new(store: &Store) -> Self {
        Self {
            updates: broadcast::Sender::new(UPDATE_CHANNEL_LEN),
            window: Mutex::new(HeadHistoryWindow::starting_at_head(store)),
            unwinds: Mutex::new(UnwindHistory::starting_at(store.applied_index().unwrap_or(0))),
            replacement_sequence: AtomicU64::new(0),
        }
    }

    /// Begins an unwind or a state transfer. The guard is held until that is recorded here.
    pub fn begin_replacement(&self) -> BlockReplacementGuard<'_> {
        self.replacement_sequence.fetch_add(1, SeqCst);
        BlockReplacementGuard(&self.replacement_sequence)
    }

    /// Runs a read of the store, with the unwinds after `log_index`. Returns `None` if blocks were
    /// being replaced, because the two may then disagree.
    pub fn read_with_unwinds<T>(
        &self,
        log_index: Option<u64>,
        read: impl FnOnce(RecentUnwinds) -> T,
    ) -> Option<T> {
        let sequence = self.replacement_sequence.load(SeqCst);
        if sequence % 2 == 1 {
            return None;
        }
        let unwinds = self.unwinds.lock().after(log_index);
        let result = read(unwinds);
        (self.replacement_sequence.load(SeqCst) == sequence).then_some(result)
    }

    /// Records a block that the entry at `log_index` has added.
    pub fn record_block(&self, log_index: u64, block: &Arc<SealedBlock>) {
        let position = Some(HeadChangePosition { log_index, order: block.number() });
        let cursor =
            HeadHistoryCursor { position, head: BlockNumHash::new(block.number(), block.hash()) };
        self.append_and_broadcast(
            HeadChangeRecord { unwound_blocks: None, cursor },
            HeadChange::BlockAdded(block.clone()),
        );
    }

    /// Records that the entry at `log_index` has removed blocks, which made `head` the head.
    /// The `unread` blocks precede `removed`.
    pub fn record_unwind(
        &self,
        log_index: u64,
        head: BlockNumHash,
        unread: Range<u64>,
        removed: &[Arc<SealedBlock>],
    ) {
        self.unwinds.lock().record(log_index, head, unread, removed);
        let cursor =
            HeadHistoryCursor { position: Some(HeadChangePosition { log_index, order: 0 }), head };
        let removed: Arc<[_]> = removed.into();
        let record = HeadChangeRecord { unwound_blocks: Some(removed.clone()), cursor };
        self.append_and_broadcast(record, HeadChange::BlocksUnwound(removed));
    }

    /// Returns whether the unwind that led to `cursor` has removed more blocks than it reports.
    pub fn is_partial_unwind(&self, cursor: HeadHistoryCursor) -> bool {
        cursor.position.is_some_and(|position| self.unwinds.lock().is_partial(position.log_index))
    }

    /// Reads as many of the last blocks as the history can retain, oldest first. It stops at the
    /// genesis, and at a block that is pruned or damaged. Blocking.
    pub fn read_last_blocks(store: &Store) -> Vec<Arc<SealedBlock>> {
        let mut blocks = Vec::new();
        let mut bytes = 0;
        for number in (store.genesis().header.number + 1..=store.head_number()).rev() {
            let Ok(Some(block)) = store.block(number) else { break };
            bytes += block_memory_bytes(&block);
            if bytes > HEAD_HISTORY_BYTES_MAX {
                break;
            }
            blocks.push(block);
        }
        blocks.reverse();
        blocks
    }

    /// Restarts the head history after a state transfer, which skips log entries.
    pub fn record_state_transfer(&self, store: &Store) {
        *self.unwinds.lock() = UnwindHistory::starting_at(store.applied_index().unwrap_or(0));
        let empty = HeadHistoryWindow::starting_at_head(store);
        let cursor = empty.start;
        let mut window = self.window.lock();
        *window = empty;
        let change = HeadChange::StateTransferred;
        let _no_receiver = self.updates.send(HeadChangeNotification { change, cursor });
    }

    /// Returns the position in the head history after the last change.
    pub fn latest_cursor(&self) -> HeadHistoryCursor {
        let window = self.window.lock();
        window.records.back().map_or(window.start, |record| record.cursor)
    }

    /// Returns the next head changes after `cursor`, or none if it is up to date. Returns `None` if
    /// they are not known. Blocking.
    ///
    /// A cursor that is older than the history continues with the blocks of the chain, if its head
    /// is still among them.
    pub fn changes_after(
        &self,
        store: &Store,
        cursor: HeadHistoryCursor,
    ) -> Option<Vec<HeadChangeRecord>> {
        let window = self.window.lock();
        let start = window.start;
        if cursor.position >= start.position {
            let next = window.records.partition_point(|it| it.cursor.position <= cursor.position);
            return Some(window.records.range(next..).take(HISTORY_PAGE_LEN).cloned().collect());
        }
        if cursor.position.is_none() && cursor.head.number > start.head.number {
            let found = window.records.iter().find(|record| record.cursor.head == cursor.head)?;
            return Some(vec![HeadChangeRecord::cursor_only(found.cursor)]);
        }
        drop(window);
        if start.head.number.checked_sub(cursor.head.number)? > RPC_SUBSCRIPTION_MISSED_BLOCKS_MAX {
            return None;
        }
        let mut records = vec![HeadChangeRecord::cursor_only(start)];
        let mut head = start.head;
        while head.number > cursor.head.number {
            records.push(HeadChangeRecord {
                unwound_blocks: None,
                cursor: HeadHistoryCursor { position: None, head },
            });
            head = BlockNumHash::new(
                head.number - 1,
                self.find_block(store, head)?.header.parent_hash,
            );
        }
        records.reverse();
        (head == cursor.head).then_some(records)
    }

    /// Returns a block of the chain, or one that was unwound recently. Blocking.
    pub fn find_block(&self, store: &Store, id: BlockNumHash) -> Option<Arc<SealedBlock>> {
        let stored = store.block(id.number).ok().flatten();
        stored.filter(|block| block.hash() == id.hash).or_else(|| {
            let window = self.window.lock();
            let mut removed =
                window.records.iter().flat_map(HeadChangeRecord::unwound_blocks_or_empty);
            removed.find(|block| block.hash() == id.hash).cloned()
        })
    }

    fn append_and_broadcast(&self, record: HeadChangeRecord, change: HeadChange) {
        let cursor = record.cursor;
        let bytes = record.memory_bytes();
        let mut window = self.window.lock();
        window.unwound_bytes += bytes;
        window.records.push_back(record);
        while (window.records.len() > HEAD_HISTORY_LEN_MAX
            || window.unwound_bytes > HEAD_HISTORY_BYTES_MAX)
            && let Some(oldest) = window.records.pop_front()
        {
            window.unwound_bytes -= oldest.memory_bytes();
            window.start = oldest.cursor;
        }
        let _no_receiver = self.updates.send(HeadChangeNotification { change, cursor });
    }
}

impl HeadHistoryWindow {
    fn starting_at_head(store: &Store) -> Self {
        let log_index = store.applied_index().unwrap_or(0);
        let head = store.head_arc();
        let start = HeadHistoryCursor {
            position: Some(HeadChangePosition { log_index, order: u64::MAX }),
            head: BlockNumHash::new(head.number, head.hash()),
        };
        Self { start, records: VecDeque::new(), unwound_bytes: 0 }
    }
}

impl HeadChangeRecord {
    /// Returns a head change record that notifies of nothing, and only moves a subscriber's cursor.
    fn cursor_only(cursor: HeadHistoryCursor) -> Self {
        Self { unwound_blocks: Some(Arc::default()), cursor }
    }

    fn unwound_blocks_or_empty(&self) -> &[Arc<SealedBlock>] {
        self.unwound_blocks.as_deref().unwrap_or_default()
    }

    fn memory_bytes(&self) -> usize {
        self.unwound_blocks_or_empty().iter().map(block_memory_bytes).sum()
    }
}

fn block_memory_bytes(block: &Arc<SealedBlock>) -> usize {
    let logs = block.receipts.iter().flat_map(|receipt| &receipt.logs);
    ITEM_OVERHEAD_BYTES * (1 + block.transactions.len())
        + block.transactions.iter().map(|tx| tx.encode_2718_len()).sum::<usize>()
        + logs.map(event_log_memory_bytes).sum::<usize>()
}
