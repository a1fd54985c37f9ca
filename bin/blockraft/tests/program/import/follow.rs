//! Follows geth's chains through `tests/clients/follow/`, which serves them as raw blocks and as JSON.

use crate::import::files::{every_fork, merged};
use std::{path::Path, process::Command};

#[test]
fn a_chain_file_behind_a_stub_is_followed_through_every_fork() {
    let dir = tempfile::tempdir().unwrap();
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/clients/run.sh");
    for chain in [every_fork(dir.path()), merged(dir.path())].into_iter().flatten() {
        let status = Command::new("bash")
            .arg(&script)
            .args([env!("CARGO_BIN_EXE_blockraft"), "follow"])
            .env("FOLLOW_TESTS", "chain_file")
            .env("CHAIN_FOLDER", &chain.folder)
            .status()
            .expect("bash starts");
        assert!(status.success(), "{}: {status}", chain.folder.display());
    }
}
