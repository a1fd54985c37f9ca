//! The background tasks that check and maintain a running member's data directory.

pub(crate) mod blocks;
pub(crate) mod state_scrub;
