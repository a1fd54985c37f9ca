//! Re-executes a stopped node's chain serially, from its genesis and its transactions alone.

use blockraft_execution::execute_block;
use blockraft_primitives::MemoryState;
use blockraft_storage::{Store, read_stored_genesis};
use blockraft_test_support::wait_until;
use blockraft_trie::StateTrie;
use std::path::Path;

/// The chain height and the number of transactions that were re-executed.
#[derive(Debug)]
pub(crate) struct ReexecutionReport {
    pub(crate) height: u64,
    pub(crate) transaction_count: u64,
}

/// Re-executes every block, and asserts that its state root, receipts and gas match the stored
/// ones.
pub(crate) fn reexecute_chain(datadir: &Path) -> ReexecutionReport {
    let store = open_store_when_unlocked(datadir);
    let genesis = read_stored_genesis(datadir).unwrap().expect("a chain");
    let mut state = MemoryState::default();
    let mut trie = StateTrie::new();
    state.apply(&genesis.to_state_diff());
    state.block_hashes.insert(0, genesis.hash());
    trie.update(&genesis.to_state_diff());
    assert_eq!(trie.root(), genesis.header.state_root);
    let mut report = ReexecutionReport { height: 0, transaction_count: 0 };
    for number in 1..=store.head().number {
        let block = store.block(number).unwrap().expect("every height has a block");
        let header = &block.header;
        let withdrawals: &[_] = block.withdrawals.as_deref().map_or(&[], Vec::as_slice);
        let executed =
            execute_block(&genesis.spec, &state, header, &block.transactions, &[], withdrawals)
                .unwrap_or_else(|error| panic!("block {number}: {error}"));
        assert_eq!(executed.receipts, block.receipts, "receipts of block {number}");
        assert_eq!(executed.gas_used, header.gas_used, "gas of block {number}");
        trie.try_update(&executed.diff).unwrap();
        assert_eq!(trie.root(), header.state_root, "state root of block {number}");
        state.apply(&executed.diff);
        state.block_hashes.insert(number, header.hash());
        report.height = number;
        report.transaction_count += block.transactions.len() as u64;
    }
    report
}

/// Opens a store, waiting for a stopped process to release the directory's lock.
fn open_store_when_unlocked(datadir: &Path) -> Store {
    wait_until("the release of the data directory", || match Store::open(datadir) {
        Err(blockraft_storage::StorageError::DataDirLocked { .. }) => None,
        opened => Some(opened.expect("a store")),
    })
}
