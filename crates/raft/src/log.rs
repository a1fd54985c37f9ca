//! The log store: openraft's storage contract over a [`RaftLogDevice`].
//!
//! openraft's core writes to [`store::LogStore`], which passes the writes to the [`writer`] thread.
//! [`cache::RaftLogCache`] holds the recent part of the log in memory. Replication and the state
//! machine read through [`reader::LogReader`].

mod cache;
mod commit_hint;
mod discarded_entries;
mod disk_storage;
mod reader;
pub(crate) mod retention_holds;
mod storage_trait;
mod store;
mod writer;

pub(crate) use cache::RaftLogCache;
pub(crate) use commit_hint::CommitHintWriter;
pub use discarded_entries::read_application_entries;
pub(crate) use reader::{LogReader, is_placeholder};
pub use storage_trait::RaftLogDevice;
#[cfg(test)]
pub(crate) use store::load_log_cache_with_terms;
pub(crate) use store::{LogStore, load_log_cache, read_log_id};
pub(crate) use writer::retry_while_disk_full;
