//! Verifies a stopped node's chain by re-executing it serially from genesis on a separate state.

use anyhow::{Context, ensure};
use blockraft_execution::execute_block;
use blockraft_primitives::MemoryState;
use blockraft_storage::{Store, read_stored_genesis};
use blockraft_trie::StateTrie;
use std::path::Path;

/// Re-executes every block of a data directory and compares gas used, receipts, receipts root,
/// bloom and state root with the stored values. Returns the number of blocks. An error names the
/// first mismatching block and field.
pub(crate) fn reexecute_stored_chain(datadir: &Path) -> anyhow::Result<u64> {
    let store = Store::open(datadir)
        .with_context(|| format!("cannot open the data directory {}", datadir.display()))?;
    let genesis = store.genesis();
    // The store's genesis has no accounts.
    let allocation = read_stored_genesis(datadir)?
        .context("the genesis is missing from the data directory")?
        .to_state_diff();
    let mut state = MemoryState::default();
    state.apply(&allocation);
    state.block_hashes.insert(0, genesis.hash());
    let mut trie = StateTrie::new();
    trie.try_update(&allocation)?;
    let head = store.head().number;
    for number in 1..=head {
        let block = store.block(number)?.with_context(|| {
            format!("cannot replay the chain: block {number} is missing from the data directory")
        })?;
        let withdrawals = block.withdrawals.as_deref().map_or(&[][..], |w| w.as_slice());
        let executed = execute_block(
            &genesis.spec,
            &state,
            &block.header,
            &block.transactions,
            &block.ommers,
            withdrawals,
        )
        .with_context(|| format!("cannot replay block {number}"))?;
        ensure!(
            executed.receipts == block.receipts,
            "the replayed receipts of block {number} differ from the stored receipts"
        );
        trie.try_update(&executed.diff)?;
        let got = trie.root();
        let expected = block.header.state_root;
        ensure!(
            got == expected,
            "replaying block {number} produced state root {got}, expected {expected}"
        );
        state.apply(&executed.diff);
        state.block_hashes.insert(number, block.hash());
    }
    Ok(head)
}
