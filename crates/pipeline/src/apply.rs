//! Apply: every member gives a committed entry its effect, and writes the result to disk later.

pub(crate) mod entry_events;
pub(crate) mod log_entry;
pub(crate) mod persister;

pub use persister::{PersistBacklogLimit, PersistenceService};
