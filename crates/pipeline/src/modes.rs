//! The steps of development chains, forks, followed chains and those of a consensus client. Every
//! member must apply every kind of entry, so they are in this crate.

pub(crate) mod engine_payloads;
pub(crate) mod follower_chain_view;
pub(crate) mod fork_backend;
pub(crate) mod fork_blocks;
pub(crate) mod multi_step_entries;
pub mod read_only;

pub use engine_payloads::has_logged_forkchoice;
pub use follower_chain_view::has_instant_finality;
pub use read_only::{has_imported_head, is_read_only_chain};
