//! Re-executes a stopped node's chain serially, from its genesis and its transactions alone.

use blockraft_execution::execute_block;
use blockraft_primitives::MemoryState;
use blockraft_storage::{Store, read_genesis};
use blockraft_test_support::until;
use blockraft_trie::StateTrie;
use std::path::Path;

/// The chain height and the number of transactions that were re-executed.
#[derive(Debug)]
pub(crate) struct ReplayReport {
    pub(crate) height: u64,
    pub(crate) transactions: u64,
}

/// Re-executes every block, and asserts that its state root, receipts and gas match the stored
/// ones.
pub(crate) fn serially(datadir: &Path) -> ReplayReport {
    let store = open(datadir);
    let genesis = read_genesis(datadir).unwrap().expect("a chain");
    let mut state = MemoryState::default();
    let mut trie = StateTrie::new();
    state.apply(&genesis.state());
    state.block_hashes.insert(0, genesis.hash());
    trie.update(&genesis.state());
    assert_eq!(trie.root(), genesis.header.state_root);
    let mut report = ReplayReport { height: 0, transactions: 0 };
    for number in 1..=store.head().number {
        let block = store.block(number).unwrap().expect("every height has a block");
        let header = &block.header;
        let withdrawals: &[_] = block.withdrawals.as_deref().map_or(&[], Vec::as_slice);
        let executed =
            execute_block(&genesis.spec, &state, header, &block.transactions, &[], withdrawals)
                .unwrap_or_else(|error| panic!("block {number}: {error}"));
        assert_eq!(executed.receipts, block.receipts, "receipts of block {number}");
        assert_eq!(executed.gas_used, header.gas_used, "gas of block {number}");
        trie.push(&executed.diff).unwrap();
        assert_eq!(trie.root(), header.state_root, "state root of block {number}");
        state.apply(&executed.diff);
        state.block_hashes.insert(number, header.hash());
        report.height = number;
        report.transactions += block.transactions.len() as u64;
    }
    report
}

/// Opens a store, waiting for a stopped process to release the directory's lock.
fn open(datadir: &Path) -> Store {
    until("the release of the data directory", || match Store::open(datadir) {
        Err(blockraft_storage::StorageError::Locked { .. }) => None,
        opened => Some(opened.expect("a store")),
    })
}
