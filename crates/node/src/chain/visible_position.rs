//! Derives the log position that a member's responses reflect from its store.

use blockraft_api::VisibleLogPosition;
use blockraft_primitives::is_tx_admission_entry;
use blockraft_raft::{CommittedEntry, partial_application_payload};
use blockraft_storage::Store;

/// Returns the position that covers all entries that a store has applied.
pub(super) fn applied_visible_position(store: &Store) -> VisibleLogPosition {
    let index = store.applied_index().unwrap_or(0);
    VisibleLogPosition::at(index, store.settings().stored_form().leaderships.id_at_index(index))
}

/// Returns the position of a member that starts. The last admissions count only for the pool, so
/// that a member without them can still serve the chain.
pub(super) fn startup_visible_position(store: &Store) -> VisibleLogPosition {
    let mut position = applied_visible_position(store);
    if let Some(index) = index_before_last_admissions(store)
        && store.settings().stored_form().leaderships.id_at_index(index) == position.leadership
    {
        position.chain = index;
    }
    position
}

/// Returns the index of the last applied entry that is not an admission, if the log has it.
fn index_before_last_admissions(store: &Store) -> Option<u64> {
    let applied = store.applied_position().position?;
    let log = store.raft_log();

    // After a state transfer, the log may lack the applied entries, or hold others in their place.
    let last = log.read(applied.index..applied.index + 1, usize::MAX).ok()?.pop()?;
    if CommittedEntry::decode(last.index, &last.bytes).ok()?.position.term != applied.term {
        return None;
    }

    let found = log.read_newest_matching(applied.index, 1, |record| {
        !partial_application_payload(record).is_some_and(is_tx_admission_entry)
    });
    Some(found.ok()?.first()?.index)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chain::tests::ChainTestHarness;

    #[test]
    fn last_admissions_count_for_the_chain_only_if_the_log_lacks_them() {
        for is_logged in [true, false] {
            let dir = tempfile::tempdir().unwrap();
            let mut world = ChainTestHarness::new(dir.path(), &[("shanghai", 0)], 1);
            world.writes_raft_log = true;
            world.admit_random_transactions();
            let block = world.build();
            world.apply_block(&block.encoded_entry);

            world.writes_raft_log = is_logged;
            for pool in 2..5 {
                let chain = if is_logged { 2 } else { pool };
                let expected = VisibleLogPosition { chain, pool, leadership: None };
                assert_eq!(startup_visible_position(&world.chain.store), expected);
                world.admit_random_transactions();
            }
        }
    }
}
