//! Keeps the journal of recent heads, by which members compare their chains.

use super::Chain;
use blockraft_membership::ChainPoint;

impl Chain {
    /// Returns the store's applied log index and head block. An entry with several steps may be
    /// only partly applied at that point.
    pub(crate) fn stored_point(&self) -> ChainPoint {
        loop {
            let applied = self.store.applied();
            let head = self.store.shared_head();
            if self.store.applied_index() == applied.position.map(|position| position.index) {
                let position = applied.position.unwrap_or_default();
                let exact = Some((position.term, applied.next_admission.0));
                return ChainPoint {
                    index: position.index,
                    number: head.number,
                    hash: head.hash(),
                    exact,
                };
            }
        }
    }

    /// Records the log index and the head block in the journal, after an entry has been applied.
    pub(super) fn record_point(&self) {
        let point = self.stored_point();
        self.journal.lock().record(point);
    }
}
