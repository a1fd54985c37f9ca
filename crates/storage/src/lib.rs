//! Everything BlockRaFT keeps on disk, over MDBX.
//!
//! **Door**: [`init`] makes a data directory, [`Store`] is an open one, [`RaftLog`] its log,
//! [`StateView`] the state at one block. All calls are synchronous: reads take microseconds,
//! [`RaftLog`] writes wait for the disk, [`Store::persist`] and the calls of [`transfer`] take as long as
//! they need. This crate starts no thread and reads no clock; shards are written beside one another on
//! the rayon pool in which a call is made.
//!
//! **Invariants**
//! - What [`RaftLog`] took is on disk when the call returns; everything else can be made again from it.
//! - A shard's marker tells the truth: it is written in the MDBX transaction of the data it speaks of.
//! - On disk, every shard is at the chain's head or ahead of it; opening takes back what is ahead.
//! - Applying changes what readers see at once and all at once: a view is of one block, for good.
//! - A backup, a generation or a file is there whole or not at all.
//! - MDBX environments are never opened with a writable map.
//!
//! **Terms**: an *environment* is one MDBX file; a *shard* the environment of a range of partitions; a
//! *marker* where a shard stands; the *overlay* what is applied and not on disk; the *history* what
//! keys held before blocks; a *history index* at which blocks a key changed; a *tombstone* the record of a key that
//! is no more and has a history; a *generation* one set of chain and shards, replaced whole by a transfer.
//! What lies where: `tables.rs` and `datadir.rs`.

mod chain;
mod damage;
mod datadir;
mod error;
mod log;
mod mdbx;
mod state;
mod store;
mod tables;
mod types;

pub use chain::record::BlockRecord;
pub use chain::repair::{BlockScrub, BlockSource};
pub use chain::search::{BlockSearch, Order};
pub use chain::upkeep::Sealing;
pub use damage::Damage;
pub use datadir::disk::{DiskSpace, disk_space};
pub use datadir::machine::{free_disk_bytes, memory_limit_bytes, page_read_count};
pub use datadir::pending::PendingFile;
pub use error::StorageError;
pub use log::RaftLog;
pub use mdbx::plain::PlainTables;
pub use state::shard::{ScanCounts, StaleKeys, TrieWrite, TrieWriteKind};
pub use store::compact::{Compaction, compact};
pub use store::fork::StoredBaseValues;
pub use store::head_changes::HeadChangeGuard;
pub use store::maintenance::{EnvironmentSize, Maintenance};
pub use store::staging::Staging;
pub use store::trie::{TrieStore, TrieTableLock};
pub use store::view::StateView;
pub use store::{Store, has_chain, init, read_genesis, read_identity, read_rules, transfer};
pub use tables::TableSizes;
pub use types::{
    AppliedStep, Backlog, Identity, LogBounds, LogQuery, LogRecord, NamedAccount, NamedSlot,
    PersistReport, StoreOptions, TransactionLocation,
};
