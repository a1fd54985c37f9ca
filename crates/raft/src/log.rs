//! The log store: openraft's storage contract over a [`LogDevice`].
//!
//! [`store::LogStore`] is what openraft's core writes to, [`writer`] is the one thread that touches
//! the device, [`cache::LogCache`] is the recent part of the log in memory, and
//! [`reader::LogReader`] is what replication and apply read.

mod cache;
mod device;
mod discarded;
mod reader;
mod store;
mod writer;

pub(crate) use cache::LogCache;
pub use device::LogDevice;
pub use discarded::logged_entries;
#[cfg(test)]
pub(crate) use store::open_cache_with_terms;
pub(crate) use store::{LogStore, corrupt, open_cache, read_log_id};
