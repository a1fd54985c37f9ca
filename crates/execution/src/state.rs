//! State during block execution: caches over the parent state, the committed changes and the
//! transaction selection.

pub(crate) mod block_state;
pub(crate) mod commit_state;
pub(crate) mod selection;
mod sort;
