//! Real clients against real nodes. The steps of `tests/clients/run.sh` are divided among tests so
//! that they run concurrently.

use blockraft_test_support::is_left_to_full_run;
use std::{
    fs,
    io::{self, Write as _},
    path::Path,
    process::Command,
};
use tempfile::NamedTempFile;

/// Returns the command that runs these steps of the client script against the built program.
pub(crate) fn client_script_command(steps: &[&str]) -> Command {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/clients/run.sh");
    let mut command = Command::new("bash");
    command.arg(script).arg(crate::binary_path()).args(steps);
    command
}

/// Runs the client script and asserts that it succeeds. Its output contains errors that the steps
/// expect, so it is shown only after a failure or with `--nocapture`. Skips, and the parts
/// that are left to a full run, are always shown.
pub(crate) fn assert_client_script_succeeds(command: &mut Command) {
    // Reading a pipe would block for as long as any process outlives the script.
    let log = NamedTempFile::new().unwrap();
    let writer = log.reopen().unwrap();
    let status = command.stdout(writer.try_clone().unwrap()).stderr(writer).status().unwrap();

    let output = fs::read(&log).unwrap();
    for line in String::from_utf8_lossy(&output).lines() {
        if line.starts_with("SKIPPED: ") || line.starts_with("LEFT TO ") {
            // Writing to the handle bypasses the test harness's capture.
            io::stderr().write_all(format!("{line}\n").as_bytes()).unwrap();
        } else {
            println!("{line}");
        }
    }
    assert!(status.success(), "{command:?}: {status}");
}

fn run_client_test_steps(steps: &[&str]) {
    assert_client_script_succeeds(&mut client_script_command(steps));
}

#[test]
fn ethereum_client_libraries_work_against_any_member() {
    run_client_test_steps(&["foundry", "viem", "ethers", "web3py", "examples", "page"]);
}

#[test]
fn live_page_can_be_trusted_and_clicked_under_load() {
    if is_left_to_full_run("two minutes of a browser under load") {
        return;
    }
    run_client_test_steps(&["live"]);
}

#[test]
fn clients_continue_through_a_failover() {
    run_client_test_steps(&["failover"]);
}

#[test]
fn provider_suite_of_web3py_passes() {
    if is_left_to_full_run("the published suite") {
        return;
    }
    run_client_test_steps(&["suite"]);
}

#[test]
fn listeners_at_the_cluster_address_get_each_event_once_while_members_fail() {
    run_client_test_steps(&["listeners"]);
}

#[test]
fn clients_with_keys_work_in_a_browser_above_their_rate_and_until_their_revocation() {
    run_client_test_steps(&["keys"]);
}

#[test]
fn suggested_fees_are_mined_on_every_kind_of_chain() {
    run_client_test_steps(&["fees"]);
}

#[test]
fn estimated_gas_suffices_a_block_and_a_second_later() {
    run_client_test_steps(&["estimates"]);
}

#[test]
fn swaps_and_concurrent_payments_succeed_on_a_default_devnet() {
    run_client_test_steps(&["dapp"]);
}

#[test]
fn overload_only_delays_acknowledged_transactions() {
    run_client_test_steps(&["overload"]);
}

#[test]
fn responses_match_anvil_on_local_and_forked_chains() {
    let mut command = client_script_command(&["anvil", "providers"]);
    if is_left_to_full_run("all but the first seeds") {
        // Six seeds include each scenario of the differential test.
        for (variable, seeds) in [("ANVIL_SEEDS", "0 6"), ("PROVIDER_SEEDS", "0 2")] {
            if std::env::var_os(variable).is_none() {
                command.env(variable, seeds);
            }
        }
    }
    assert_client_script_succeeds(&mut command);
}

#[test]
fn nodes_replicate_an_external_chain_and_take_over_its_block_production() {
    run_client_test_steps(&["follow"]);
}

#[test]
fn team_shares_a_devnet_and_reads_its_contracts_by_name() {
    run_client_test_steps(&["team", "decoding", "hardhat"]);
}

#[test]
fn team_brings_its_state_restores_a_backup_and_finds_its_contracts() {
    run_client_test_steps(&["keeping", "paging"]);
}
