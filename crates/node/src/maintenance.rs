//! The background tasks that check and maintain a running member's data directory.

pub(crate) mod block_storage;
pub(crate) mod execution_audit;
pub(crate) mod state_scrub;
