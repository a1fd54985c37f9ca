//! The log store: openraft's storage contract over a [`LogDevice`].
//!
//! openraft's core writes to [`store::LogStore`], which passes the writes to the [`writer`] thread.
//! [`cache::LogCache`] holds the recent part of the log in memory. Replication and the state
//! machine read through [`reader::LogReader`].

mod cache;
mod device;
mod discarded;
mod disk_device;
mod reader;
mod store;
mod writer;

pub(crate) use cache::LogCache;
pub use device::LogDevice;
pub use discarded::logged_entries;
#[cfg(test)]
pub(crate) use store::open_cache_with_terms;
pub(crate) use store::{LogStore, open_cache, read_log_id};
