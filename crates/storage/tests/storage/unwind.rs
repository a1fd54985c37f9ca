//! Tests that after an unwind, the store reads as if the unwound blocks had never been applied.

use crate::common::{ModelChain, addresses, options, passes_in_own_process};
use blockraft_primitives::{
    AppliedLogPosition, PoolAdmissionId, RaftLogPosition, StateReadError, StateReader,
    StoredPoolChange,
};
use blockraft_storage::{StateMachineUpdate, StorageError, Store};
use rand::RngExt;

const HISTORY: u64 = 20;

/// Unwinds the reference chain to block `to`, and returns the changes that restore the pool's
/// records.
fn unwind_model(chain: &mut ModelChain, to: u64) -> Vec<StoredPoolChange> {
    let retained = chain.pools[to as usize].clone();
    let removed =
        chain.pool.keys().filter(|id| retained.iter().all(|record| record.admission_id != **id));
    let mut changes: Vec<StoredPoolChange> =
        removed.map(|id| StoredPoolChange::Remove(*id)).collect();
    changes.extend(retained.iter().cloned().map(StoredPoolChange::Put));
    chain.pool = retained.into_iter().map(|record| (record.admission_id, record)).collect();
    chain.steps.truncate(to as usize);
    let count = to as usize + 1;
    chain.states.truncate(count);
    chain.blocks.truncate(count);
    chain.pools.truncate(count);
    changes
}

fn position(chain: &ModelChain, index: u64) -> AppliedLogPosition {
    let position = Some(RaftLogPosition { term: 4, leader: 1, index });
    AppliedLogPosition {
        position,
        membership: vec![9],
        next_admission: PoolAdmissionId(chain.next_admission),
    }
}

#[test]
fn unwind_removes_all_traces_of_the_unwound_blocks() {
    let seed = std::env::var("SEED").map_or(0x75, |seed| seed.parse().unwrap());
    println!("SEED={seed}");
    let mut chain = ModelChain::new(seed, 4);
    let datadir = tempfile::tempdir().unwrap();
    chain.init(datadir.path());
    let mut store = Store::open_with_options(datadir.path(), options(HISTORY)).unwrap();
    for round in 0..30 {
        for _ in 0..chain.rng.random_range(1..5) {
            chain.extend_after_unwind(&store);
            if chain.rng.random_ratio(1, 3) {
                store.persist().unwrap();
            }
        }
        let head = chain.head();
        let deepest = store.oldest_state_block().max(head.saturating_sub(6));
        let to = chain.rng.random_range(deepest..=head);
        let retained_view = store.state_view(to).unwrap();
        let unwound_view = store.state_view(head).unwrap();
        let unwound: Vec<_> = chain.blocks[to as usize + 1..].to_vec();
        let pool_changes = unwind_model(&mut chain, to);
        let applied = position(&chain, 1000 + round);
        store
            .unwind(
                to,
                StateMachineUpdate {
                    pool_changes,
                    ..StateMachineUpdate::applied_position_only(applied)
                },
            )
            .unwrap();
        chain.check_state(&retained_view, to);

        assert_eq!(
            (store.head().number, store.applied_position()),
            (to, position(&chain, 1000 + round))
        );
        store.persist().unwrap();
        assert_eq!(store.persisted_position(), position(&chain, 1000 + round));
        chain.check_store(&store, store.oldest_state_block());
        chain.check_flat_state(&store, to);
        chain.check_state(&retained_view, to);
        for block in unwound {
            assert_eq!(store.block_number_by_hash(&block.hash()).unwrap(), None);
            for tx in &block.transactions {
                assert_eq!(store.transaction_location(tx.tx_hash()).unwrap(), None);
            }
        }
        if head > to {
            let read = unwound_view.account(addresses()[0]);
            assert!(matches!(read, Err(StateReadError::UnknownBlock(n)) if n == head), "{read:?}");
        }
        if chain.rng.random_ratio(1, 4) {
            drop((store, retained_view, unwound_view));
            store = Store::open_with_options(datadir.path(), options(HISTORY)).unwrap();
            chain.check_store(&store, store.oldest_state_block());
            assert_eq!(store.pool_records().unwrap(), chain.pools[to as usize]);
        }
    }
}

#[test]
#[should_panic(expected = "the applied position never decreases")]
fn store_refuses_a_lower_applied_position() {
    let chain = ModelChain::new(7, 1);
    let datadir = tempfile::tempdir().unwrap();
    chain.init(datadir.path());
    let store = Store::open_with_options(datadir.path(), options(3)).unwrap();
    for index in [2, 1] {
        store.apply(StateMachineUpdate::applied_position_only(position(&chain, index)));
    }
}

#[test]
fn unwind_is_limited_to_retained_history() {
    let mut chain = ModelChain::new(7, 1);
    let datadir = tempfile::tempdir().unwrap();
    chain.init(datadir.path());
    let store = Store::open_with_options(datadir.path(), options(3)).unwrap();
    for _ in 0..10 {
        store.apply(chain.extend());
        store.persist().unwrap();
    }
    assert_eq!(store.oldest_state_block(), 7);
    for to in [6, 11] {
        let refused =
            store.unwind(to, StateMachineUpdate::applied_position_only(position(&chain, 1000)));
        assert!(
            matches!(refused, Err(StorageError::UnwindOutOfRange { oldest: 7, head: 10, .. })),
            "{refused:?}"
        );
    }
    chain.check_store(&store, 7);
}

#[test]
fn shared_reads_match_their_block_after_any_three_changes_of_the_store() {
    #[derive(Clone, Copy)]
    enum Change {
        Extend,
        Persist,
        Unwind,
        /// Replaces the head with another block, without a read in between.
        Replace,
    }
    let changes = [Change::Extend, Change::Persist, Change::Unwind, Change::Replace];
    let mut chain = ModelChain::new(11, 1);
    let datadir = tempfile::tempdir().unwrap();
    chain.init(datadir.path());
    let store = Store::open_with_options(datadir.path(), options(1000)).unwrap();
    for _ in 0..20 {
        store.apply(chain.extend());
    }

    // This de Bruijn sequence contains every triple of changes.
    let sequence = "000100200301101201302102202303103203311121131221231321332223233300";
    for (index, digit) in (1000..).zip(sequence.bytes()) {
        let change = changes[usize::from(digit - b'0')];
        let earlier_head = chain.head();
        let earlier_view = store.state_view(earlier_head).unwrap().with_shared_reads();
        let is_unwound = matches!(change, Change::Unwind | Change::Replace);
        if is_unwound {
            let pool_changes = unwind_model(&mut chain, earlier_head - 1);
            let step = StateMachineUpdate::applied_position_only(position(&chain, index));
            store.unwind(earlier_head - 1, StateMachineUpdate { pool_changes, ..step }).unwrap();
        }
        if matches!(change, Change::Extend | Change::Replace) {
            chain.extend_after_unwind(&store);
        }
        if matches!(change, Change::Persist) {
            store.persist().unwrap();
        }

        let earlier_read = chain.try_check_state(&earlier_view, earlier_head.min(chain.head()));
        assert_eq!(earlier_read.is_err(), is_unwound, "change {index}");
        for number in [chain.head(), chain.head() - 1, chain.head()] {
            chain.check_state(&store.state_view(number).unwrap().with_shared_reads(), number);
        }
    }
}

#[test]
fn unwind_removes_blocks_that_a_failed_write_has_left_in_the_shards() {
    if passes_in_own_process() {
        return;
    }
    for (point, to) in
        [("persist-shard-written", 4), ("persist-shards-synced", 3), ("persist-shards-synced", 1)]
    {
        let mut chain = ModelChain::new(12, 4);
        let datadir = tempfile::tempdir().unwrap();
        chain.init(datadir.path());
        let store = Store::open_with_options(datadir.path(), options(HISTORY)).unwrap();
        (0..3).for_each(|_| store.apply(chain.extend()));
        store.persist().unwrap();
        (0..5).for_each(|_| store.apply(chain.extend()));
        fail::cfg(point, "return").unwrap();
        store.persist().unwrap_err();
        fail::remove(point);

        let pool_changes = unwind_model(&mut chain, to);
        let step = StateMachineUpdate::applied_position_only(position(&chain, 1000));
        store.unwind(to, StateMachineUpdate { pool_changes, ..step }).unwrap();
        (0..2).for_each(|_| chain.extend_after_unwind(&store));
        store.persist().unwrap();
        chain.check_store(&store, 0);
        chain.check_flat_state(&store, to + 2);
    }
}

#[test]
fn failed_unwind_stays_visible_and_is_completed_by_the_next_write() {
    if passes_in_own_process() {
        return;
    }
    for point in ["blocks-files-written", "unwind-chain-written", "persist-shard-before-commit"] {
        let mut chain = ModelChain::new(13, 4);
        let datadir = tempfile::tempdir().unwrap();
        chain.init(datadir.path());
        let store = Store::open_with_options(datadir.path(), options(HISTORY)).unwrap();
        (0..6).for_each(|_| store.apply(chain.extend()));
        store.persist().unwrap();
        (0..2).for_each(|_| store.apply(chain.extend()));

        let pool_changes = unwind_model(&mut chain, 2);
        let applied = position(&chain, 1000);
        let step = StateMachineUpdate::applied_position_only(applied.clone());
        store.begin_unwind(2, StateMachineUpdate { pool_changes, ..step }).unwrap();
        fail::cfg(point, "return").unwrap();
        assert!(matches!(store.finish_unwind(), Err(StorageError::Injected { .. })), "{point}");
        fail::remove(point);
        chain.check_store(&store, 0);

        store.persist().unwrap();
        assert_eq!(store.persisted_position(), applied);
        assert_eq!(store.pool_records().unwrap(), chain.pools[2]);
        chain.check_flat_state(&store, 2);
        chain.extend_after_unwind(&store);
        store.persist().unwrap();
        drop(store);
        let store = Store::open_with_options(datadir.path(), options(HISTORY)).unwrap();
        chain.check_store(&store, 0);
    }
}
