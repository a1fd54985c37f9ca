//! Real clients against real nodes. The steps of `tests/clients/run.sh` are divided among tests so
//! that they run concurrently.

use std::{path::Path, process::Command};

fn run_client_test_steps(steps: &[&str]) {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/clients/run.sh");
    // The script's output is not captured, so that a skip is visible without `--nocapture`.
    let status = Command::new("bash")
        .arg(script)
        .arg(env!("CARGO_BIN_EXE_blockraft"))
        .args(steps)
        .status()
        .expect("bash starts");
    assert!(status.success(), "client tests failed: {status}");
}

#[test]
fn ethereum_client_libraries_work_against_any_member() {
    run_client_test_steps(&[
        "foundry", "viem", "ethers", "web3py", "examples", "page", "failover", "suite",
    ]);
}

#[test]
fn listeners_at_the_cluster_address_get_each_event_once_while_members_fail() {
    run_client_test_steps(&["listeners"]);
}

#[test]
fn responses_match_anvil_on_local_and_forked_chains() {
    run_client_test_steps(&["anvil", "providers"]);
}

#[test]
fn nodes_replicate_an_external_chain_and_take_over_its_block_production() {
    run_client_test_steps(&["follow"]);
}
