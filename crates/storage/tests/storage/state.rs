//! Compares the state at every height with an in-memory model, however much of it is persisted.

use crate::common::{ModelChain, addresses, options, slots};
use alloy_primitives::U256;
use blockraft_primitives::{
    Account, AccountChange, AccountDiff, SealedBlock, SlotChange, StateDiff, StateReadError,
    StateReader,
};
use blockraft_storage::{MaintenanceStore, StateMachineUpdate, Store};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use tempfile::TempDir;

/// Checks that reads from a store do not depend on when it was persisted or reopened.
fn check(seed: u64, shards: u8, blocks: u64, history_blocks: u64) {
    let dir = TempDir::new().unwrap();
    let mut chain = ModelChain::new(seed, shards);
    let mut rng = SmallRng::seed_from_u64(seed ^ 0xff);
    chain.init(dir.path());
    let mut store = Store::open_with_options(dir.path(), options(history_blocks)).unwrap();
    let mut views = Vec::new();
    let mut applied = 0;
    let mut durable = 0;
    for _ in 0..blocks {
        if applied == chain.head() {
            chain.extend();
        }
        store.apply(chain.steps[applied as usize].clone());
        applied += 1;
        views.push(store.state_view(applied).unwrap());
        if rng.random_ratio(1, 4) {
            let persisted = store.persist().unwrap();
            assert_eq!(persisted.block_count as u64, applied - durable);
            assert_eq!(persisted.applied_position, store.applied_position());
            durable = applied;
        }
        if rng.random_ratio(1, 15) {
            views.clear();
            drop(store);
            store = Store::open_with_options(dir.path(), options(history_blocks)).unwrap();
            applied = durable;
            assert_eq!(store.head().number, applied);
            assert_eq!(store.pool_records().unwrap(), chain.pools[applied as usize]);
            chain.check_flat_state(&store, applied);
        }
        let number = rng.random_range(store.oldest_state_block()..=applied);
        chain.check_state(&store.state_view(number).unwrap(), number);
    }
    let oldest = store.oldest_state_block();
    chain.check_store(&store, oldest);
    for view in views.iter().filter(|view| view.block_number() >= oldest) {
        chain.check_state(view, view.block_number());
    }
    store.persist().unwrap();
    let oldest = store.oldest_state_block();
    assert_eq!(oldest, applied.saturating_sub(history_blocks).min(oldest));
    chain.check_store(&store, oldest);
    chain.check_flat_state(&store, applied);
    for number in oldest..=applied {
        let diff = store.reverse_diff_since(number, usize::MAX).unwrap();
        let mut state = chain.states[applied as usize].clone();
        state.apply(&diff);
        chain.check_memory_state(&state, number);
        chain.check_past_state(&store, number);
    }
    let mut state = chain.states[applied as usize].clone();
    for number in (oldest + 1..=applied).rev() {
        let before = store.reverse_diff(number).unwrap();
        before.assert_sorted();
        state.apply(&before);
        chain.check_memory_state(&state, number - 1);
    }
}

#[test]
fn state_view_reads_the_state_at_its_block() {
    for seed in 0..12 {
        check(seed, 1 << (seed % 5), 60, u64::MAX);
    }
}

#[test]
fn history_window_advances_with_the_head() {
    for seed in 20..30 {
        check(seed, 4, 80, seed % 8);
    }
}

/// Checks that a key's past values are found however often it changed, and that a full unwind
/// restores the genesis state.
#[test]
fn frequently_changed_keys_are_readable_at_every_block() {
    const BLOCKS: u64 = 2200;
    let account = addresses()[5];
    let contract = addresses()[1];
    let slot = slots()[3];
    let dir = TempDir::new().unwrap();
    let mut chain = ModelChain::new(8, 1);
    chain.init(dir.path());
    let store = Store::open_with_options(dir.path(), options(u64::MAX)).unwrap();
    let value_at =
        |number: u64| if number.is_multiple_of(7) { U256::ZERO } else { U256::from(number) };
    for number in 1..=BLOCKS {
        let balance = value_at(number);
        let change = if balance.is_zero() {
            AccountChange::Deleted
        } else {
            AccountChange::Set(Account { balance, ..Account::default() })
        };
        let storage = vec![SlotChange { slot, value: value_at(number) }];
        let mut accounts = vec![
            AccountDiff { address: account, change, storage_wiped: false, storage: vec![] },
            AccountDiff {
                address: contract,
                change: AccountChange::Unchanged,
                storage_wiped: false,
                storage,
            },
        ];
        accounts.sort_by_key(|account| account.address);
        store.apply(chain.extend_with(StateDiff { accounts, codes: vec![] }));
        if number % 90 == 0 {
            store.persist().unwrap();
        }
    }
    store.persist().unwrap();
    let check = |head: u64| {
        for number in 1..=head {
            let view = store.state_view(number).unwrap();
            let balance = view.account(account).unwrap().map_or(U256::ZERO, |a| a.balance);
            let expected = value_at(number);
            assert_eq!((balance, view.storage(contract, slot).unwrap()), (expected, expected));
        }
        assert_eq!(store.state_view(0).unwrap().account(account).unwrap(), None);
    };
    check(BLOCKS);
    for to in [2047, 1024, 33, 32, 3] {
        let applied = store.applied_position();
        store.unwind(to, StateMachineUpdate::applied_position_only(applied)).unwrap();
        check(to);
    }
    store.unwind(0, StateMachineUpdate::applied_position_only(store.applied_position())).unwrap();
    drop(store);
    let maintenance = MaintenanceStore::open(dir.path(), options(u64::MAX)).unwrap();
    assert_eq!(
        state_record_counts(&maintenance),
        [("accounts", 3), ("storage", 2), ("reverse_diffs", 0), ("removals", 0)]
    );
}

/// Returns the number of records in each table that holds state or its history, summed over all
/// shards.
fn state_record_counts(maintenance: &MaintenanceStore) -> [(&'static str, u64); 4] {
    let sizes = maintenance.environment_sizes();
    ["accounts", "storage", "reverse_diffs", "removals"].map(|name| {
        let of_shards = sizes.iter().filter(|size| size.name.starts_with("state-"));
        let tables = of_shards.flat_map(|size| &size.tables).filter(|table| table.name == name);
        (name, tables.map(|table| table.entries).sum())
    })
}

#[test]
fn pruned_history_leaves_no_tombstones() {
    for (seed, shards) in [(61, 1), (62, 4)] {
        let dir = TempDir::new().unwrap();
        let mut chain = ModelChain::new(seed, shards);
        chain.init(dir.path());
        let store = Store::open_with_options(dir.path(), options(0)).unwrap();
        for _ in 0..60 {
            store.apply(chain.extend());
            store.persist().unwrap();
        }
        // A block without changes prunes all history but its own.
        for _ in 0..2 {
            store.apply(chain.extend_with(StateDiff::default()));
            store.persist().unwrap();
        }
        while store.buffer_usage().journal_bytes > 0 {
            store.sweep_buffers().unwrap();
        }
        chain.check_flat_state(&store, 62);
        drop(store);
        let maintenance = MaintenanceStore::open(dir.path(), options(0)).unwrap();
        let state = chain.states.last().unwrap();
        let slots: usize = state.storage.values().map(|slots| slots.len()).sum();
        let expected = [
            ("accounts", state.accounts.len() as u64),
            ("storage", slots as u64),
            ("reverse_diffs", 0),
            ("removals", 0),
        ];
        assert_eq!(state_record_counts(&maintenance), expected);
    }
}

#[test]
fn unsupported_directory_format_is_rejected_with_a_clear_error() {
    let dir = TempDir::new().unwrap();
    let chain = ModelChain::new(9, 1);
    chain.init(dir.path());
    drop(Store::open_with_options(dir.path(), options(8)).unwrap());
    // The version in the log: big-endian, behind its name.
    let path = dir.path().join("log/mdbx.dat");
    let mut bytes = std::fs::read(&path).unwrap();
    let offsets: Vec<usize> =
        (0..bytes.len() - 11).filter(|at| bytes[*at..].starts_with(b"version\0\0\0\x04")).collect();
    assert!(!offsets.is_empty());
    for at in offsets {
        bytes[at + 10] = 2;
    }
    std::fs::write(&path, bytes).unwrap();
    let refused = Store::open_with_options(dir.path(), options(8)).unwrap_err().to_string();
    assert!(refused.contains("has format version 2, expected 4"), "{refused}");
    assert!(refused.contains("recreate the directory"), "{refused}");
}

#[test]
fn view_outside_the_history_window_reports_pruned_state() {
    let dir = TempDir::new().unwrap();
    let mut chain = ModelChain::new(1, 2);
    chain.init(dir.path());
    let store = Store::open_with_options(dir.path(), options(2)).unwrap();
    let view = store.state_view(0).unwrap();
    for _ in 0..6 {
        store.apply(chain.extend());
        store.persist().unwrap();
    }
    // Pruning lags one persist behind, so that shards can be unwound after a crash.
    assert_eq!(store.oldest_state_block(), 4);
    let results: Vec<_> = addresses().into_iter().map(|address| view.account(address)).collect();
    for result in results {
        assert!(
            matches!(result, Err(StateReadError::Pruned { requested: 0, oldest: 4 })),
            "{result:?}"
        );
    }
}

#[test]
fn reverse_state_diff_to_an_earlier_block_covers_unpersisted_storage_wipes() {
    for seed in 40..60 {
        let dir = TempDir::new().unwrap();
        let mut chain = ModelChain::new(seed, 2);
        chain.init(dir.path());
        let store = Store::open_with_options(dir.path(), options(u64::MAX)).unwrap();
        for block in 1..=16 {
            store.apply(chain.extend());
            if block == 8 {
                store.persist().unwrap();
            }
        }
        for number in 0..=16 {
            let mut state = chain.states[16].clone();
            state.apply(&store.reverse_diff_since(number, usize::MAX).unwrap());
            chain.check_memory_state(&state, number);
        }
    }
}

#[test]
fn oversized_change_set_is_reported_as_pruned() {
    let dir = TempDir::new().unwrap();
    let mut chain = ModelChain::new(3, 4);
    chain.init(dir.path());
    let store = Store::open_with_options(dir.path(), options(u64::MAX)).unwrap();
    for block in 1..=20 {
        store.apply(chain.extend());
        if block == 10 {
            store.persist().unwrap();
        }
    }
    let all = store.reverse_diff_since(0, usize::MAX).unwrap().key_count();
    assert!(store.reverse_diff_since(0, all + addresses().len() * slots().len()).is_ok());
    let refused = store.reverse_diff_since(0, 10);
    assert!(matches!(refused, Err(StateReadError::Pruned { requested: 0, .. })), "{refused:?}");
    assert!(store.reverse_diff_since(20, 0).unwrap().is_empty());
}

#[test]
fn concurrent_readers_never_see_a_partly_applied_block() {
    let dir = TempDir::new().unwrap();
    let mut chain = ModelChain::new(5, 4);
    for _ in 0..300 {
        chain.extend();
    }
    chain.init(dir.path());
    let store = Store::open_with_options(dir.path(), options(40)).unwrap();
    let chain = &chain;
    std::thread::scope(|scope| {
        for seed in 0..3 {
            let store = store.clone();
            scope.spawn(move || {
                let mut rng = SmallRng::seed_from_u64(seed);
                while store.head().number < 300 {
                    let head = store.head().number;
                    let Ok(view) =
                        store.state_view(rng.random_range(head.saturating_sub(30)..=head))
                    else {
                        continue;
                    };
                    match chain.try_check_state(&view, view.block_number()) {
                        Ok(()) => {}
                        Err(StateReadError::Pruned { oldest, .. }) => {
                            assert!(oldest > view.block_number())
                        }
                        Err(error) => panic!("{error}"),
                    }
                }
            });
        }
        let persister = store.clone();
        scope.spawn(move || {
            while persister.persisted_position().position.is_none_or(|at| at.index < 3000) {
                persister.persist().unwrap();
            }
        });
        for step in &chain.steps {
            store.apply(step.clone());
            std::thread::yield_now();
        }
    });
    chain.check_store(&store, store.oldest_state_block());
}

#[test]
fn no_reader_finds_a_block_before_it_is_the_head() {
    let mut chain = ModelChain::new(6, 1);
    for _ in 0..200 {
        chain.extend();
    }
    let blocks = chain.steps.iter().filter_map(|step| step.block.as_ref()).map(|it| &it.block);
    let blocks: Vec<_> = blocks.filter(|block| !block.transactions.is_empty()).collect();
    assert!(blocks.len() > 50);

    let readers: [fn(&Store, &SealedBlock) -> bool; 5] = [
        |store, block| store.header(block.number()).unwrap().is_some(),
        |store, block| store.block(block.number()).unwrap().is_some(),
        |store, block| store.block_number_by_hash(&block.hash()).unwrap().is_some(),
        |store, block| store.recent_transaction(block.transactions[0].tx_hash()).is_some(),
        |store, block| {
            store.transaction_location(block.transactions[0].tx_hash()).unwrap().is_some()
        },
    ];
    for (index, finds) in readers.into_iter().enumerate() {
        let dir = TempDir::new().unwrap();
        chain.init(dir.path());
        let store = Store::open_with_options(dir.path(), options(40)).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| chain.steps.iter().for_each(|step| store.apply(step.clone())));
            for block in &blocks {
                while !finds(&store, block) {
                    std::hint::spin_loop();
                }
                assert!(store.head_number() >= block.number(), "reader {index}");
            }
        });
    }
}
