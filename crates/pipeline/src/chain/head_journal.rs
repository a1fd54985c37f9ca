//! Keeps the journal of recent heads, by which members compare their chains.

use super::ReplicatedChain;
use blockraft_membership::HeadAtLogIndex;

impl ReplicatedChain {
    /// Returns the store's applied log index and head block. An entry with several steps may be
    /// only partly applied at that point.
    pub fn current_chain_point(&self) -> HeadAtLogIndex {
        loop {
            let applied = self.store.applied_position();
            let head = self.store.head_arc();
            if self.store.applied_index() == applied.position.map(|position| position.index) {
                let position = applied.position.unwrap_or_default();
                let exact = Some((position.term, applied.next_admission.0));
                return HeadAtLogIndex {
                    index: position.index,
                    number: head.number,
                    hash: head.hash(),
                    exact,
                };
            }
        }
    }

    /// Records the log index and the head block in the journal of recent heads, after an entry has
    /// been applied.
    pub(crate) fn record_chain_point(&self) {
        let point = self.current_chain_point();
        self.head_journal.lock().record(point);
    }
}
