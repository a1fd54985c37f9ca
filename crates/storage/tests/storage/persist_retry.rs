//! Tests that a failed persist can be retried.

use crate::common::{ModelChain, options, passes_in_own_process};
use blockraft_storage::{StorageError, Store, state_transfer::StateTransferSource};
use tempfile::TempDir;

#[test]
fn failed_write_can_be_retried_without_affecting_readers() {
    if passes_in_own_process() {
        return;
    }
    let dir = TempDir::new().unwrap();
    let mut chain = ModelChain::new(78, 4);
    (0..15).for_each(|_| drop(chain.extend()));
    chain.init(dir.path());
    let store = Store::open_with_options(dir.path(), options(u64::MAX)).unwrap();
    let points = [
        "persist-shard-before-commit",
        "persist-shard-written",
        "persist-shards-synced",
        "persist-chain-before-commit",
        "persist-chain-written",
    ];
    for (step, (point, skipped_hits)) in
        chain.steps.iter().zip(points.iter().flat_map(|point| [(point, 0), (point, 1), (point, 3)]))
    {
        store.apply(step.clone());
        let before = store.persisted_position();
        let is_per_shard = point.contains("persist-shard-");
        let skipped_hits = if is_per_shard { skipped_hits } else { 0 };
        fail::cfg(*point, &format!("{skipped_hits}*off->1*return->off")).unwrap();
        let failed = store.persist();
        assert!(
            matches!(failed, Err(StorageError::Injected { point: at }) if at == *point),
            "{point} after {skipped_hits}: {failed:?}"
        );
        fail::remove(*point);
        assert_eq!(store.persisted_position(), before);
        chain.check_store(&store, 0);
        // A transfer's position covers every applied step, so reading it completes the persist.
        store.state_transfer_donor().fetch_position().unwrap();
        chain.check_store(&store, 0);
        store.persist().unwrap();
        assert_eq!(store.persisted_position(), store.applied_position());
        chain.check_store(&store, 0);
    }
    drop(store);
    let store = Store::open_with_options(dir.path(), options(u64::MAX)).unwrap();
    chain.check_store(&store, 0);
}
