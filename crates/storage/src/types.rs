//! The value types of this crate's public API.

use alloy_primitives::{Address, B256, U256};
pub use blockraft_primitives::StateMachineUpdate;
use blockraft_primitives::{
    Account, AppliedLogPosition, NodeId, PoolAdmissionId, PoolTransactionRecord,
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The identity of a data directory. Written once by [`crate::init_datadir`], never changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeIdentity {
    /// The id of the cluster. Members refuse a peer with another cluster id.
    pub cluster_id: B256,
    /// The id of this node in the cluster.
    pub node_id: NodeId,
}

/// The retention, size and durability options with which a store is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreOptions {
    /// The number of blocks below the head whose state remains readable; `u64::MAX` retains all
    /// history.
    pub state_history_blocks: u64,
    /// The number of latest blocks that are retained with their receipts; `u64::MAX` retains all. A
    /// block whose state is retained is never pruned.
    pub retained_blocks: u64,
    /// The maximum size in bytes of each MDBX environment's memory map, and so of its file. The map
    /// is also limited to the size of the disk, except on small disks.
    pub map_bytes_max: usize,
    /// Whether writes to the log, chain and state are synced to disk. If not, the directory
    /// survives a killed process but not a machine crash, which suits a chain that lives only as
    /// long as its process.
    pub is_durable: bool,
    /// The limit on the memory of changed rows that large tables of the state collect before they
    /// write them, for all shards together.
    pub row_buffer_bytes: usize,
}

/// The amount of applied data that is not yet persisted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PersistBacklog {
    /// The number of blocks that are not yet persisted.
    pub block_count: usize,
    /// The number of accounts and slots that the unpersisted blocks changed.
    pub key_count: usize,
    /// The estimated memory of all unpersisted steps, with or without a block, in bytes.
    pub memory_bytes: usize,
}

/// The result of [`crate::Store::persist`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PersistReport {
    /// The applied log position that is now on disk.
    pub applied_position: AppliedLogPosition,
    /// The number of blocks that this call wrote.
    pub block_count: usize,
    /// The number of accounts and slots that the written blocks changed, counted separately for
    /// each block.
    pub key_count: usize,
}

/// The position of a transaction in the chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransactionLocation {
    /// Block number.
    pub block: u64,
    /// The transaction's index in its block.
    pub index: usize,
}

/// The filter of `eth_getLogs`. An empty list matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventLogQuery {
    /// The first block of the searched range.
    pub from_block: u64,
    /// The last block of the searched range, inclusive.
    pub to_block: u64,
    /// The accepted addresses of the contract that emitted a log.
    pub addresses: Vec<Address>,
    /// The accepted topics at each position.
    pub topics: [Vec<B256>; 4],
}

/// One entry of the Raft log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftLogRecord {
    /// The entry's index in the Raft log.
    pub index: u64,
    /// The encoded entry, which this crate does not interpret.
    pub bytes: Bytes,
}

/// The range of entries in the Raft log. Both bounds are `None` if the log is empty.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RaftLogBounds {
    /// The index of the first entry in the log.
    pub first: Option<u64>,
    /// The index of the last entry in the log.
    pub last: Option<u64>,
}

/// The net effect of many changes of the pool on one stored record.
pub(crate) type TxPoolRecordUpdate<'a> = (PoolAdmissionId, Option<&'a PoolTransactionRecord>);

/// A non-empty slot with the preimage of its hashed key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotWithPreimage {
    /// keccak256 of the slot's number, by which slots are sorted.
    pub hash: B256,
    /// The storage slot's number.
    pub slot: U256,
    /// The slot's value, which is never zero.
    pub value: U256,
}

/// An account with the preimage of its hashed address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AccountWithPreimage {
    /// keccak256 of the address, by which accounts are sorted.
    pub hash: B256,
    /// The account's address.
    pub address: Address,
    /// The account's nonce, balance and code hash.
    pub account: Account,
}

/// Identifies a period in which the chain has only grown. See
/// [`crate::Store::chain_history_epoch`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ChainHistoryEpoch {
    pub(crate) generation: u64,
    pub(crate) unwind_count: usize,
}
