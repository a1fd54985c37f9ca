//! Follows a chain file through `tests/clients/follow/`, which serves it as raw blocks and as JSON.

use crate::{
    clients::{assert_client_script_succeeds, client_script_command},
    import::harness::all_hardforks_chain,
};
use std::path::Path;

/// Asserts that a node follows the chain of a folder's `genesis.json` and `chain.rlp`.
pub(crate) fn assert_node_follows_chain(folder: &Path) {
    assert_client_script_succeeds(
        client_script_command(&["follow"])
            .env("FOLLOW_TESTS", "chain_file")
            .env("CHAIN_FOLDER", folder),
    );
}

#[test]
fn node_syncs_from_a_mock_upstream_rpc_across_all_hardforks() {
    let dir = tempfile::tempdir().unwrap();
    let Some(chain) = all_hardforks_chain(dir.path()) else { return };
    assert_node_follows_chain(&chain.folder);
}
