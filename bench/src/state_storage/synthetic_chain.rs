//! A store whose blocks apply the state changes that a benchmark specifies, without computing
//! roots.

use alloy_consensus::{Eip658Value, Header, Sealable, Sealed};
use alloy_primitives::{Address, B256, Log};
use blockraft_primitives::{
    AppliedLogPosition, ClusterGenesis, CommittedBlock, RaftLogPosition, Receipt, SealedBlock,
    StateDiff, Transaction,
};
use blockraft_storage::{NodeIdentity, StateMachineUpdate, Store, StoreOptions, init_datadir};
use std::{path::Path, sync::Arc};

/// A store to which a benchmark appends generated blocks.
pub(crate) struct SyntheticChainStore {
    pub(crate) store: Store,
    head: Sealed<Header>,
}

impl SyntheticChainStore {
    /// Creates an empty chain that retains all of its history.
    pub(crate) fn new(datadir: &Path) -> anyhow::Result<Self> {
        let options = StoreOptions { state_history_blocks: u64::MAX, ..StoreOptions::default() };
        Self::with_options(datadir, options)
    }

    pub(crate) fn with_options(datadir: &Path, options: StoreOptions) -> anyhow::Result<Self> {
        let json = r#"{"config": {"chainId": 1337, "blockraft": {"shards": 4}},
            "difficulty": "0x0", "gasLimit": "0x1c9c380", "alloc": {}}"#;
        let genesis = ClusterGenesis::from_json(json)?;
        init_datadir(datadir, &genesis, &NodeIdentity { cluster_id: genesis.hash(), node_id: 1 })?;
        let store = Store::open_with_options(datadir, options)?;
        let head = store.head();
        Ok(Self { store, head })
    }

    /// Appends a block that has the given state diff and no transactions, without persisting it.
    pub(super) fn apply_diff(&mut self, diff: StateDiff, logs: Vec<Log>) {
        let receipt = Receipt { status: Eip658Value::success(), cumulative_gas_used: 21_000, logs };
        self.apply_block(diff, Vec::new(), vec![receipt]);
    }

    /// Appends a block to the store, without persisting it.
    pub(crate) fn apply_block(
        &mut self,
        diff: StateDiff,
        transactions: Vec<Transaction>,
        receipts: Vec<Receipt>,
    ) {
        let number = self.head.number + 1;
        let header = Header { number, parent_hash: self.head.hash(), ..Header::default() };
        let block = SealedBlock {
            header: header.seal_slow(),
            transactions,
            receipts,
            ommers: Vec::new(),
            withdrawals: None,
        };
        self.head = block.header.clone();
        let position = Some(RaftLogPosition { term: 1, leader: 1, index: number });
        let applied = AppliedLogPosition { position, ..Default::default() };
        self.store.apply(StateMachineUpdate {
            block: Some(CommittedBlock {
                block: Arc::new(block),
                diff: Arc::new(diff),
                access_list: None,
            }),
            ..StateMachineUpdate::applied_position_only(applied)
        });
    }
}

/// Returns the address whose bytes encode `n`.
pub(super) fn numbered_address(n: usize) -> Address {
    Address::left_padding_from(&(n as u64).to_be_bytes())
}

/// Returns the log topic whose bytes encode `n`.
pub(super) fn numbered_topic(n: usize) -> B256 {
    B256::left_padding_from(&(n as u64).to_be_bytes())
}
