//! The log store: openraft's storage contract over a [`LogDevice`].
//!
//! openraft's core writes to [`store::LogStore`], which passes the writes to the [`writer`] thread.
//! [`cache::LogCache`] holds the recent part of the log in memory. Replication and the state
//! machine read through [`reader::LogReader`].

mod cache;
mod device;
mod discarded_entries;
mod disk_device;
mod reader;
mod store;
mod writer;

pub(crate) use cache::LogCache;
pub use device::LogDevice;
pub use discarded_entries::read_application_entries;
#[cfg(test)]
pub(crate) use store::load_log_cache_with_terms;
pub(crate) use store::{LogStore, load_log_cache, read_log_id};
