//! Apply: every member gives a committed entry its effect, and writes the result to disk later.

mod backlog_limit;
pub(crate) mod entry_events;
pub(crate) mod log_entry;
pub(crate) mod persister;

pub use backlog_limit::PersistBacklogLimit;
pub use persister::PersistenceService;
