//! Fault injection: a leader that computes a wrong state root, as with faulty memory, or whose
//! block build hangs, as on a faulty disk.
//!
//! It works only on a development chain, where test methods can rewrite the state anyway.

use alloy_primitives::B256;
use blockraft_storage::Store;
use std::sync::LazyLock;

/// The height of the block that gets a wrong state root by fault injection.
static WRONG_ROOT_BLOCK_NUMBER: LazyLock<Option<u64>> =
    LazyLock::new(|| std::env::var("BLOCKRAFT_INJECT_WRONG_ROOT").ok()?.parse().ok());

/// The height of the block whose build hangs by fault injection.
static HUNG_BUILD_BLOCK_NUMBER: LazyLock<Option<u64>> =
    LazyLock::new(|| std::env::var("BLOCKRAFT_INJECT_HUNG_BUILD").ok()?.parse().ok());

/// Never returns if the fault is injected at block `number`.
pub(crate) fn maybe_hang_build(store: &Store, number: u64) {
    if *HUNG_BUILD_BLOCK_NUMBER != Some(number) || !store.settings().logged_kind().is_development {
        return;
    }
    tracing::warn!(
        number,
        "BLOCKRAFT_INJECT_HUNG_BUILD is set: the build of this block hangs; unset the variable outside tests"
    );
    loop {
        std::thread::park();
    }
}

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
