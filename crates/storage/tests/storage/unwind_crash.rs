//! Tests a crash during an unwind.

use crate::common::{ModelChain, options, passes_in_own_process};
use blockraft_primitives::{AppliedLogPosition, RaftLogPosition};
use blockraft_storage::{StateMachineUpdate, StorageError, Store};

#[test]
fn opening_the_store_completes_an_interrupted_unwind() {
    if passes_in_own_process() {
        return;
    }
    for point in ["unwind-chain-written", "unwind-shard-written"] {
        let mut chain = ModelChain::new(11, 4);
        let datadir = tempfile::tempdir().unwrap();
        chain.init(datadir.path());
        let store = Store::open_with_options(datadir.path(), options(20)).unwrap();
        for _ in 0..8 {
            store.apply(chain.extend());
        }
        store.persist().unwrap();
        let position = Some(RaftLogPosition { term: 4, leader: 1, index: 500 });
        let applied = AppliedLogPosition { position, ..AppliedLogPosition::default() };
        fail::cfg(point, "return").unwrap();
        let result = store.unwind(3, StateMachineUpdate::applied_position_only(applied.clone()));
        assert!(matches!(result, Err(StorageError::Injected { .. })), "{point}: {result:?}");
        fail::remove(point);
        drop(store);

        chain.steps.truncate(3);
        chain.states.truncate(4);
        chain.blocks.truncate(4);
        let store = Store::open_with_options(datadir.path(), options(20)).unwrap();
        assert_eq!(store.applied_position(), applied, "{point}");
        chain.check_store(&store, 0);
        chain.check_flat_state(&store, 3);
    }
}
