//! The value types of this crate's public API.

use alloy_primitives::{Address, B256, U256};
pub use blockraft_primitives::AppliedStep;
use blockraft_primitives::{Account, AdmissionId, AppliedPosition, NodeId, PoolRecord, limits};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The identity of a data directory. Written once by [`crate::init`], never changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The cluster: a node of another cluster is refused by its peers.
    pub cluster_id: B256,
    /// The id of this node in the cluster.
    pub node_id: NodeId,
}

/// Options of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreOptions {
    /// How many blocks below the head keep a readable state; `u64::MAX` keeps all of them.
    pub history_blocks: u64,
    /// How many of the last blocks are kept, with their receipts; `u64::MAX` keeps all. A block
    /// whose state is kept stays.
    pub blocks_kept: u64,
    /// Address space, and so the largest size, of each MDBX environment, bytes; no more than its
    /// disk has, but for small disks.
    pub map_bytes_max: usize,
    /// Whether writes to the log, chain and state are synced to disk. If not, the directory
    /// survives a killed process but not a machine crash, which suits a chain that lives only as
    /// long as its process.
    pub is_durable: bool,
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self {
            history_blocks: limits::HISTORY_BLOCK_COUNT_DEFAULT,
            blocks_kept: u64::MAX,
            map_bytes_max: limits::MDBX_MAP_BYTES_MAX,
            is_durable: true,
        }
    }
}

/// The applied steps that are not yet on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Backlog {
    /// Blocks.
    pub blocks: usize,
    /// Changed accounts and slots in them.
    pub keys: usize,
}

/// The result of [`crate::Store::persist`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PersistReport {
    /// The persisted position.
    pub applied: AppliedPosition,
    /// Blocks written by this call.
    pub blocks: usize,
    /// Changed accounts and slots in them, before coalescing.
    pub keys: usize,
}

/// The position of a transaction in the chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransactionLocation {
    /// Block number.
    pub block: u64,
    /// Place within the block, from 0.
    pub index: usize,
}

/// The filter of `eth_getLogs`. An empty list matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogQuery {
    /// First block.
    pub from: u64,
    /// Last block, inclusive.
    pub to: u64,
    /// The log's address is one of these.
    pub addresses: Vec<Address>,
    /// The topic at each position is one of these.
    pub topics: [Vec<B256>; 4],
}

/// One entry of the Raft log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogRecord {
    /// Log index.
    pub index: u64,
    /// The entry, opaque here.
    pub bytes: Bytes,
}

/// Which entries the Raft log holds; both `None` when it holds none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogBounds {
    /// Lowest index.
    pub first: Option<u64>,
    /// Highest index.
    pub last: Option<u64>,
}

/// The net effect of many [`PoolChange`]s on one stored record.
pub(crate) type PoolEffect<'a> = (AdmissionId, Option<&'a PoolRecord>);

/// A non-empty slot with the preimage of its hashed key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NamedSlot {
    /// keccak256 of the slot: the order of slots.
    pub hash: B256,
    /// The slot.
    pub slot: U256,
    /// The slot's value, which is never zero.
    pub value: U256,
}

/// An account with the preimage of its hashed address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NamedAccount {
    /// keccak256 of the address: the order of accounts.
    pub hash: B256,
    /// The address.
    pub address: Address,
    /// The account.
    pub account: Account,
}

/// Identifies a period in which the chain has only grown. See [`crate::Store::history_version`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct HistoryVersion {
    pub(crate) generation: u64,
    pub(crate) unwinds: usize,
}
