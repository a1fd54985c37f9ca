//! State during block execution: caches over the parent state, the committed changes and the
//! transaction selection.

pub(crate) mod cached_state;
pub(crate) mod commit_state;
mod diff_sorting;
pub(crate) mod tx_selection;
