//! The check that a block can be applied without work in the trie.

use super::{HeadTrie, SlotContent};
use blockraft_primitives::StateDiff;
use std::sync::Arc;

impl HeadTrie {
    /// Returns whether the trie already holds `diff` as the next block, is not in use, and needs no maintenance after it.
    pub(crate) fn holds_next(&self, diff: &Arc<StateDiff>) -> bool {
        self.slot.try_lock().is_some_and(|slot| {
            matches!(slot.content, SlotContent::Trie(_))
                && slot.ahead.front().is_some_and(|next| Arc::ptr_eq(&next.diff, diff))
                && !slot.is_maintenance_due(self.store.head_number() + 1)
        })
    }
}
