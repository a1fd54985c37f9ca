//! Follows geth's chains through `tests/clients/follow/`, which serves them as raw blocks and as JSON.

use crate::import::files::{every_fork, merged};
use std::{path::Path, process::Command};

/// Asserts that a node follows the chain of a folder's `genesis.json` and `chain.rlp`.
pub(crate) fn assert_is_followed(folder: &Path) {
    let status = Command::new("bash")
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/clients/run.sh"))
        .args([env!("CARGO_BIN_EXE_blockraft"), "follow"])
        .env("FOLLOW_TESTS", "chain_file")
        .env("CHAIN_FOLDER", folder)
        .status()
        .expect("bash starts");
    assert!(status.success(), "{}: {status}", folder.display());
}

#[test]
fn a_chain_file_behind_a_stub_is_followed_through_every_fork() {
    let dir = tempfile::tempdir().unwrap();
    for chain in [every_fork(dir.path()), merged(dir.path())].into_iter().flatten() {
        assert_is_followed(&chain.folder);
    }
}
