//! Blocks that would be too long for the other members, or for clients.

use super::*;

#[test]
fn block_is_truncated_to_the_log_entry_size_limit() {
    let dir = tempfile::tempdir().unwrap();
    let mut world = World::new(&dir.path().join("data"), &[("shanghai", 0)], 5);
    let empty = world.build().entry.len();
    while world.chain.pool.read().status().0 < 20 {
        world.admit_some();
    }
    let whole = world.build();
    let all = whole.content.transactions.len();
    let limit = usize::midpoint(empty, whole.entry.len());
    Arc::get_mut(&mut world.builder).unwrap().limits.entry_bytes_max = limit;
    let cut = world.build();
    assert!(cut.entry.len() <= limit);
    assert!((1..all).contains(&cut.content.transactions.len()));
    world.apply_block(&cut.entry);

    // No transaction fits: each leaves the pool with a block of its own, and the chain keeps advancing.
    Arc::get_mut(&mut world.builder).unwrap().limits.entry_bytes_max = empty;
    while world.chain.pool.read().status().0 > 0 {
        let proposal = world.build();
        assert_eq!((proposal.content.transactions.len(), proposal.content.dropped.len()), (0, 1));
        assert_eq!(proposal.block.dropped.len(), 1);
        world.apply_block(&proposal.entry);
    }
}

#[test]
fn block_is_truncated_to_the_receipts_size_limit_but_keeps_one_transaction() {
    let dir = tempfile::tempdir().unwrap();
    let mut world = World::new(&dir.path().join("data"), &[("shanghai", 0)], 5);
    while world.chain.pool.read().status().0 < 20 {
        world.admit_some();
    }
    for (limit, counts) in [(12_000, 2..=10), (0, 1..=1)] {
        Arc::get_mut(&mut world.builder).unwrap().limits.receipts_bytes_max = limit;
        let count = world.build().content.transactions.len();
        assert!(counts.contains(&count), "{count} within {limit} bytes");
    }
}
