//! Head change events, with derived values that are computed once for all subscribers.

use alloy_primitives::{B256, map::B256Map};
use blockraft_api::{HeadChange, HeadChangeNotification, HeadHistoryCursor};
use blockraft_primitives::SealedBlock;
use std::sync::{Arc, OnceLock};

/// The number of log fields that a filter may constrain: its address, and four topics.
const LOG_FILTER_FIELD_COUNT: usize = 5;

/// The values that a filter allows in each field, with addresses padded to words. An empty list
/// allows all.
pub(crate) type LogFilterValues = [Vec<B256>; LOG_FILTER_FIELD_COUNT];

/// A change of the chain's head, as it is delivered to subscribers. Each derived value is computed
/// when the first subscriber needs it.
pub(crate) struct HeadEvent {
    pub(crate) change: HeadChange,
    /// The position in the head history after the change.
    pub(crate) cursor: HeadHistoryCursor,
    /// The `newHeads` notification of an added block.
    pub(crate) header_json: OnceLock<String>,
    /// One index per filter field, which maps a value to the added block's logs that have it.
    logs_by_field: [OnceLock<B256Map<Vec<EventLogPosition>>>; LOG_FILTER_FIELD_COUNT],
}

/// The position of a log in its block.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EventLogPosition {
    pub(crate) log_index: usize,
    pub(crate) tx_index: usize,
    /// The index of the log in its receipt.
    pub(crate) receipt_log_index: usize,
}

impl EventLogPosition {
    /// Returns the positions of all logs of a block, in order.
    pub(crate) fn all_in_block(block: &SealedBlock) -> impl Iterator<Item = Self> {
        let receipts = block.receipts.iter().enumerate();
        let logs = receipts.flat_map(|(tx_index, receipt)| {
            (0..receipt.logs.len()).map(move |receipt_log_index| (tx_index, receipt_log_index))
        });
        logs.enumerate().map(|(log_index, (tx_index, receipt_log_index))| Self {
            log_index,
            tx_index,
            receipt_log_index,
        })
    }

    pub(crate) fn log(self, block: &SealedBlock) -> &alloy_primitives::Log {
        &block.receipts[self.tx_index].logs[self.receipt_log_index]
    }
}

impl HeadEvent {
    pub(crate) fn new(
        HeadChangeNotification { change, cursor }: HeadChangeNotification,
    ) -> Arc<Self> {
        Arc::new(Self {
            change,
            cursor,
            header_json: OnceLock::new(),
            logs_by_field: Default::default(),
        })
    }

    /// Returns the positions of the added block's logs that may match a filter, as lists from the
    /// index of its most selective field. `None` if no field is constrained, or the event is not an
    /// added block.
    pub(crate) fn candidate_logs(
        &self,
        allowed: &LogFilterValues,
    ) -> Option<Vec<&[EventLogPosition]>> {
        let HeadChange::BlockAdded(block) = &self.change else { return None };
        let mut best = None;
        let mut best_count = usize::MAX;
        // Later topics tend to be more selective, which saves indexing the other fields.
        for (field, values) in allowed.iter().enumerate().rev() {
            if values.is_empty() || best_count == 0 {
                continue;
            }
            let index = self.logs_by_field[field].get_or_init(|| index_logs_by_field(block, field));
            let lists: Vec<_> =
                values.iter().filter_map(|value| index.get(value)).map(Vec::as_slice).collect();
            let count = lists.iter().map(|list| list.len()).sum();
            if count < best_count {
                (best, best_count) = (Some(lists), count);
            }
        }
        best
    }
}

fn index_logs_by_field(block: &SealedBlock, field: usize) -> B256Map<Vec<EventLogPosition>> {
    let mut index = B256Map::<Vec<_>>::default();
    for position in EventLogPosition::all_in_block(block) {
        let log = position.log(block);
        let value = match field.checked_sub(1) {
            None => Some(log.address.into_word()),
            Some(topic) => log.topics().get(topic).copied(),
        };
        if let Some(value) = value {
            index.entry(value).or_default().push(position);
        }
    }
    index
}
