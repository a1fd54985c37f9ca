//! Tests that a devnet runs for as long as a majority of its members can.

use super::harness::{reserve_ports, send_signal};
use blockraft_test_support::{NodeProcess, RpcClient, http_get, wait_for_pid_exit, wait_until};
use serde_json::{Value, json};
use std::{fs, path::Path, process::Command};

const DAMAGE: [u8; 600] = [0x55; 600];

/// Starts a devnet of three on `folder/net`, with six ports from `port` on.
fn spawn_devnet(program: &Path, folder: &Path, port: u16) -> NodeProcess {
    let line = format!(
        "devnet -o json -b 0 --restart-members --datadir net -p {port} --raft-port {}",
        port + 3
    );
    NodeProcess::spawn_graceful(
        Command::new(program).env_clear().args(line.split(' ')).current_dir(folder),
    )
}

fn wait_until_ready(port: u16) {
    let url = format!("http://127.0.0.1:{port}/readyz");
    wait_until("the member is ready", || http_get(&url).ok().filter(|it| it.0 == 200));
}

/// Overwrites the start of a file, and returns its former content.
fn damage(path: &Path) -> Vec<u8> {
    let content = fs::read(path).unwrap();
    fs::write(path, [&DAMAGE, content.get(DAMAGE.len()..).unwrap_or_default()].concat()).unwrap();
    content
}

#[test]
fn existing_devnet_starts_with_any_majority_and_retries_the_damaged_member() {
    let dir = tempfile::tempdir().unwrap();
    let port = reserve_ports(6);
    let start = || spawn_devnet(Path::new(crate::binary_path()), dir.path(), port);
    start().wait_for_banner().unwrap();

    for (height, (id, name)) in
        (1..).zip([(1, "genesis.json"), (2, "log/mdbx.dat"), (3, "identity")])
    {
        let path = dir.path().join(format!("net/node-{id}/{name}"));
        let original = damage(&path);
        let mut devnet = start();
        let banner = devnet.wait_for_banner().unwrap();
        assert_eq!(banner["nodes"][usize::from(id - 1)]["pid"], Value::Null, "{name}");
        let cluster = RpcClient::new(banner["rpc"].as_str().unwrap());
        cluster.call("evm_mine", json!([]));
        assert_eq!(cluster.call("eth_blockNumber", json!([])), format!("{height:#x}"));
        wait_until("the remedy", || {
            devnet.stderr().contains(&format!("node-{id} aside")).then_some(())
        });

        assert!(fs::read(&path).unwrap().starts_with(&DAMAGE), "{name}");
        blockraft_storage::write_file_durably(&path, &original).unwrap();
        wait_until_ready(port + id - 1);
    }

    damage(&dir.path().join("net/node-1/genesis.json"));
    damage(&dir.path().join("net/node-3/log/mdbx.dat"));
    let error = start().wait_for_banner().unwrap_err();
    for part in ["node 1", "node 3", "only 1 of 3 voters", "blockraft recover"] {
        assert!(error.contains(part), "{part}: {error}");
    }
}

#[test]
fn member_is_restarted_after_the_program_was_replaced() {
    if !cfg!(all(target_os = "linux", not(portable))) {
        return blockraft_test_support::report_skipped_test("/proc/self/exe", None);
    }
    let dir = tempfile::tempdir().unwrap();
    let port = reserve_ports(6);
    // A link spares a copy, and must be on the program's file system.
    let links = tempfile::tempdir_in(Path::new(crate::binary_path()).parent().unwrap()).unwrap();
    let program = links.path().join("blockraft");
    fs::hard_link(crate::binary_path(), &program).unwrap();
    let mut devnet = spawn_devnet(&program, dir.path(), port);
    let pid = devnet.wait_for_banner().unwrap()["nodes"][0]["pid"].as_u64().unwrap() as u32;

    fs::remove_file(&program).unwrap();
    fs::write(&program, "another release").unwrap();
    send_signal(pid, "KILL");
    wait_for_pid_exit(pid);
    wait_until_ready(port);
}
