//! Everything BlockRaFT keeps on disk, over MDBX.
//!
//! **Public API**: [`init_datadir`] creates a data directory, [`Store`] is an open one, [`RaftLog`]
//! is its log, and [`StateView`] is the state at one block. All calls are synchronous: reads take
//! microseconds, [`RaftLog`] writes wait for the disk, and [`Store::persist`] and the calls of
//! [`state_transfer`] may block for a long time. This crate starts no thread and reads no clock.
//! Shards are written in parallel on the caller's rayon pool.
//!
//! **Invariants**
//! - A write to [`RaftLog`] is on disk when the call returns. Everything else can be rebuilt from
//!   the log.
//! - A shard's marker always matches its data, because both are written in one MDBX transaction.
//! - On disk, every shard is at the chain's head or ahead of it. Opening unwinds the shards that
//!   are ahead.
//! - An applied step becomes visible to readers immediately and atomically. A view always refers to
//!   the same block.
//! - Backups, generations and files are created atomically. A file written through
//!   [`AtomicFileWriter`] or [`write_file_durably`] is on disk with its name when the call returns.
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
mod cold_state;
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

pub use chain::block_logs::{EventLogMatcher, IncludedLog, MatchingBlockLogs};
pub use chain::block_record::EncodedBlockRecord;
pub use chain::block_search::MatchingBlockIterator;
pub use chain::block_search_order::BlockSearchOrder;
pub use chain::maintenance::SegmentSealPolicy;
pub use chain::partial_block_read::{IncludedTransaction, PartialBlock, TransactionSelector};
pub use chain::repair::{BlockRecordFetcher, BlockScrubCursor};
pub use chain::size_bounded_cache::BoundedCache;
pub use cold_state::{is_state_cold, record_used_state_keys};
pub use damage::DataCorruptionReport;
pub use datadir::disk_space::{DiskSpace, disk_space};
pub use datadir::durable_write::{
    AtomicFileWriter, create_dirs_durably, rename_durably, sync_dir, write_file_durably,
};
pub use datadir::file_removal::remove_file_if_exists;
pub use datadir::fingerprint::datadir_fingerprint;
pub use datadir::genesis_summary::GivenGenesisFile;
pub use datadir::genesis_workspace::{backup_check_workspace, genesis_workspace};
pub use datadir::marker_file::MarkerFile;
pub use datadir::open_file_limit::raise_open_file_limit;
pub use datadir::resource_budget::{ResourceBudget, budgeted_cache_bytes};
pub use datadir::retired_generations::{
    RetiredDataKind, RetiredGenerationCopy, RetiredGenerationInfo, RetiredGenerationOrFile,
};
pub use datadir::system_resources::{free_disk_bytes, memory_limit_bytes, thread_page_read_count};
pub use datadir::unflushed_directory::UnflushedDirectory;
pub use error::StorageError;
pub use log::RaftLog;
pub use mdbx::prefetch::PagePrefetcher;
pub use state::reverse_diff::HashedStateKey;
pub use state::shard::{
    BufferUsage, StaleTrieKeys, StateRecordCounts, TrieTableWrite, TrieWriteKind,
};
pub use store::compact::{CompactionReport, compact_datadir};
pub use store::fork_base::StoredForkBaseValues;
pub use store::generation_retirement::{
    RetirementStore, list_retired_generations, remove_retired_generation,
};
pub use store::head_change_lock::HeadChangeGuard;
pub use store::maintenance::{MaintenanceStore, MdbxEnvironmentSize};
pub use store::read_ahead::StateKey;
pub use store::staging_datadir::StagingDataDir;
pub use store::state_retention::read_recorded_state_retention;
pub use store::state_view::StateView;
pub use store::trie_store::{TrieStore, TrieTableLock};
pub use store::{
    Store, datadir_has_chain, init_datadir, read_datadir_identity, read_genesis_without_accounts,
    read_stored_balances, read_stored_genesis, read_stored_rules, state_transfer,
};
pub use tables::TableStats;
pub use types::{
    AccountWithPreimage, ChainHistoryEpoch, EventLogQuery, NodeIdentity, PersistBacklog,
    PersistReport, RaftLogBounds, RaftLogRecord, SlotWithPreimage, StateMachineUpdate,
    StoreOptions, TransactionLocation,
};
