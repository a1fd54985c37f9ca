//! Everything BlockRaFT keeps on disk, over MDBX.
//!
//! **Public API**: [`init`] creates a data directory, [`Store`] is an open one, [`RaftLog`] is its
//! log, and [`StateView`] is the state at one block. All calls are synchronous: reads take
//! microseconds, [`RaftLog`] writes wait for the disk, and [`Store::persist`] and the calls of
//! [`transfer`] may block for a long time. This crate starts no thread and reads no clock. Shards
//! are written in parallel on the caller's rayon pool.
//!
//! **Invariants**
//! - A write to [`RaftLog`] is on disk when the call returns. Everything else can be rebuilt from
//!   the log.
//! - A shard's marker always matches its data, because both are written in one MDBX transaction.
//! - On disk, every shard is at the chain's head or ahead of it. Opening unwinds the shards that
//!   are ahead.
//! - An applied step becomes visible to readers immediately and atomically. A view always refers to
//!   the same block.
//! - Backups, generations and files are created atomically. A file written through [`PendingFile`]
//!   or [`write_file`] is on disk with its name when the call returns.
//! - MDBX environments are never opened with a writable map.
//!
//! **Terms**: an *environment* is one MDBX file. A *shard* is the environment of a range of
//! partitions, and its *marker* records the block that it has reached. The *overlay* holds changes
//! that are applied but not yet persisted. The *history* holds the values of keys before each
//! block, and a *history index* lists the blocks at which a key changed. A *tombstone* is the
//! record of a deleted key that has history. A *generation* is one set of chain and shards, which a
//! state transfer replaces as a whole. A *segment* is an immutable file of old blocks. A *posting*
//! records that a block contains an index key, and an *index run* is a sorted file of postings. For
//! the on-disk layout, see `tables.rs` and `datadir.rs`.
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests write their own files"))]

mod chain;
mod damage;
mod datadir;
mod error;
mod log;
mod mdbx;
mod migrate;
mod state;
mod store;
mod tables;
mod types;

pub use chain::cache::Cache;
pub use chain::excerpt::{BlockExcerpt, IncludedTransaction, LogMatcher, Selector};
pub use chain::maintenance::Sealing;
pub use chain::record::BlockRecord;
pub use chain::repair::{BlockScrub, BlockSource};
pub use chain::search::BlockSearch;
pub use chain::search_order::Order;
pub use damage::Damage;
pub use datadir::disk::{DiskSpace, disk_space};
pub use datadir::machine::{free_disk_bytes, memory_limit_bytes, page_read_count};
pub use datadir::marker::MarkerFile;
pub use datadir::pending::{PendingFile, create_dirs, rename, sync_dir, write_file};
pub use datadir::removal::remove_file;
pub use datadir::retired::{Retired, RetiredChain, RetiredCopy, RetiredKind};
pub use error::StorageError;
pub use log::RaftLog;
pub use mdbx::plain::PlainTables;
pub use mdbx::prefetch::Prefetcher;
pub use state::shard::{ScanCounts, StaleKeys, TrieWrite, TrieWriteKind};
pub use store::compact::{Compaction, compact};
pub use store::fork::StoredBaseValues;
pub use store::head_changes::HeadChangeGuard;
pub use store::maintenance::{EnvironmentSize, Maintenance};
pub use store::retirement::{list_retired, remove_retired};
pub use store::staging::Staging;
pub use store::trie::{TrieStore, TrieTableLock};
pub use store::view::StateView;
pub use store::{Store, has_chain, init, read_genesis, read_identity, read_rules, transfer};
pub use tables::TableSizes;
pub use types::{
    AppliedStep, Backlog, HistoryVersion, Identity, LogBounds, LogQuery, LogRecord, NamedAccount,
    NamedSlot, PersistReport, StoreOptions, TransactionLocation,
};
