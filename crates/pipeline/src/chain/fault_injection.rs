//! Fault injection: a leader that computes a wrong state root, as with faulty memory.
//!
//! It works only on a development chain, where test methods can rewrite the state anyway.

use alloy_primitives::B256;
use blockraft_storage::Store;
use std::sync::LazyLock;

/// The height of the block that gets a wrong state root by fault injection.
static WRONG_ROOT_BLOCK_NUMBER: LazyLock<Option<u64>> =
    LazyLock::new(|| std::env::var("BLOCKRAFT_INJECT_WRONG_ROOT").ok()?.parse().ok());

/// Returns `root`, or a wrong state root if the fault is injected at block `number`.
pub(crate) fn maybe_corrupt_state_root(store: &Store, number: u64, root: B256) -> B256 {
    if *WRONG_ROOT_BLOCK_NUMBER != Some(number) || !store.settings().logged_kind().is_development {
        return root;
    }
    tracing::warn!(
        number,
        "BLOCKRAFT_INJECT_WRONG_ROOT is set: giving this block a wrong state root; unset the variable outside tests"
    );
    !root
}
