//! The state while a block runs: caches over the parent state, and what is in the block.

pub(crate) mod block_state;
pub(crate) mod commit_state;
pub(crate) mod selection;
mod sort;
