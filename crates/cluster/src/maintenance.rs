//! The background tasks that check and maintain a running member's data directory.

pub mod block_storage;
pub(crate) mod execution_audit;
pub(crate) mod state_scrub;

pub use block_storage::{
    BlockMaintenanceTask, FetchBlocksRequest, block_fetch_channel, serve_block_requests,
};
pub use execution_audit::audit_blocks;
pub use state_scrub::{StateScrubTask, StateScrubThrottle};
