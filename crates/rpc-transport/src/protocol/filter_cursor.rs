//! The position of a log or block filter's client in a chain that may be unwound.

use alloy_eips::BlockNumHash;
use alloy_primitives::B256;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The point up to which a filter's client has received all events. It is valid on every member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilterCursor {
    /// The lowest block that the filter has covered.
    pub first_block: u64,
    /// The first block that the client has not received.
    pub next_block: u64,
    /// The hash of the block before `next_block`.
    pub parent: Option<B256>,
    /// The log entry up to which unwinds are accounted for. A hash would not do: a block that is
    /// mined again is a new event, and may have the same hash.
    pub log_index: Option<u64>,
    /// The end of the blocks from `next_block` on that the client may have received already.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repeated_end: Option<u64>,
}

/// The cursor from which a poll reads.
#[derive(Clone, Copy, Debug)]
pub struct PollStart {
    /// The last cursor that the client is known to have reached.
    pub cursor: FilterCursor,
    /// Whether the client may have received events after the cursor.
    pub is_in_doubt: bool,
}

impl FilterCursor {
    /// Returns whether a client reaches this cursor after `other`.
    pub fn is_after(&self, other: &Self) -> bool {
        (self.log_index, self.next_block) > (other.log_index, other.next_block)
    }
}

impl PollStart {
    /// Accounts for an unwind to `target`, and returns the blocks whose logs are to be reported as
    /// removed.
    pub fn unwind_to(&mut self, target: BlockNumHash) -> Range<u64> {
        let cursor = &mut self.cursor;
        let received_end = cursor.next_block.max(cursor.repeated_end.unwrap_or(0));
        let received = cursor.first_block..if self.is_in_doubt { u64::MAX } else { received_end };

        let first_replaced = target.number + 1;
        if first_replaced <= cursor.next_block {
            cursor.next_block = first_replaced;
            cursor.parent = Some(target.hash);
        }
        cursor.first_block = cursor.first_block.min(first_replaced);
        cursor.repeated_end = cursor.repeated_end.map(|end| end.min(first_replaced));
        received
    }

    /// Returns the cursor after a poll that has reported the blocks up to `last`, on a member with
    /// this head and applied log index.
    pub fn advance(self, last: Option<BlockNumHash>, head: u64, log_index: u64) -> FilterCursor {
        let mut cursor = FilterCursor { log_index: Some(log_index), ..self.cursor };
        if let Some(last) = last {
            cursor.next_block = last.number + 1;
            cursor.parent = Some(last.hash);
        }
        let repeated_end = if self.is_in_doubt { Some(head + 1) } else { cursor.repeated_end };
        cursor.repeated_end = repeated_end.filter(|end| *end > cursor.next_block);
        cursor
    }
}
