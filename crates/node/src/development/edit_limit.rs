//! Limits the account edits on top of the head, so that the next block can be replicated.

use blockraft_primitives::limits::DEVELOPMENT_HEAD_EDIT_BYTES_MAX;
use blockraft_storage::Store;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

/// The size of the edits that this leader has proposed and not yet applied.
#[derive(Debug, Default)]
pub(crate) struct HeadEditLimit {
    proposed_bytes: AtomicUsize,
}

/// Room for one proposed edit in the next block's log entry. It is held until the edit is applied.
pub(super) struct HeadEditReservation<'a> {
    limit: &'a HeadEditLimit,
    bytes: usize,
}

impl HeadEditLimit {
    /// Reserves room for an edit of at most `bytes` bytes, or returns the reason to refuse it.
    pub(super) fn reserve(
        &self,
        store: &Store,
        bytes: usize,
    ) -> Result<HeadEditReservation<'_>, String> {
        // An edit leaves this count only after it has reached the state, so this order misses none.
        let proposed_bytes = self.proposed_bytes.fetch_add(bytes, SeqCst) + bytes;
        let reservation = HeadEditReservation { limit: self, bytes };
        let development = store.development_state();
        let applied = development.account_edits_at_block(store.head_number());
        let applied = applied.map_err(|error| error.to_string())?;

        match DEVELOPMENT_HEAD_EDIT_BYTES_MAX.checked_sub(proposed_bytes) {
            Some(room) if applied.is_none_or(|edits| edits.fit_within(room)) => Ok(reservation),
            _ => Err(format!(
                "the account changes since the last block would exceed {} MiB, which the next \
                 block could not replicate: call evm_mine, and repeat the change",
                DEVELOPMENT_HEAD_EDIT_BYTES_MAX >> 20
            )),
        }
    }
}

impl Drop for HeadEditReservation<'_> {
    fn drop(&mut self) {
        self.limit.proposed_bytes.fetch_sub(self.bytes, SeqCst);
    }
}
