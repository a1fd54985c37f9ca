//! Tests that a devnet supervises its members, however they were started.

use super::harness::{
    Devnet, DevnetNode, blockraft_command, reserve_ports, run_on_datadir, send_signal,
};
use blockraft_test_support::{NodeProcess, RpcClient, http_get, wait_for_pid_exit, wait_until};
use serde_json::json;
use std::{fs, path::Path};

const TEST_KEY: &str = "the-key-of-this-devnet";

/// Starts a command line in `folder`.
fn spawn_command_line(folder: &Path, line: &str) -> NodeProcess {
    let mut command = blockraft_command(&line.split(' ').collect::<Vec<_>>());
    NodeProcess::spawn_graceful(command.current_dir(folder))
}

/// Runs a command line that must fail, and returns its standard error.
fn expect_failure(folder: &Path, line: &str) -> String {
    let mut process = spawn_command_line(folder, line);
    assert!(!process.wait_for_exit().success(), "{line}");
    process.stderr()
}

fn wait_until_ready(process: &mut NodeProcess, port: u16) {
    let url = format!("http://127.0.0.1:{port}/readyz");
    process.wait_until(|_| http_get(&url).ok().filter(|(status, _)| *status == 200)).unwrap();
}

/// Returns whether a node serves a test method without a key, and whether it does so with the
/// devnet's test key.
fn test_method_access(port: u16) -> [bool; 2] {
    let node = RpcClient::localhost(port);
    [&node, &node.with_path(TEST_KEY)]
        .map(|it| it.try_call("eth_requestAccounts", json!([])).is_ok())
}

/// Kills a process of node 1, and returns the arguments of the restart command that the devnet
/// prints.
fn kill_and_read_restart_command(devnet: &NodeProcess, pid: u32) -> String {
    let known = devnet.stderr().len();
    send_signal(pid, "KILL");
    wait_for_pid_exit(pid);
    wait_until("the report of the exit", || {
        let messages = devnet.stderr();
        let report = messages[known..].split_once("node 1 stopped")?.1.split_once('\n')?.0;
        Some(report.split_once("again with: blockraft ")?.1.to_owned())
    })
}

#[test]
fn restarted_member_keeps_its_guard_and_is_watched_and_stopped_by_its_devnet() {
    let dir = tempfile::tempdir().unwrap();
    let port = reserve_ports(6);
    let folder = dir.path();
    let member = dir.path().join("net/node-1");
    let rerun = format!("devnet -o json -b 0 --datadir net -p {port} --raft-port {}", port + 3);
    let by_hand = "node --config net/node-1/node.toml";
    let mut devnet =
        spawn_command_line(folder, &format!("{rerun} --test-key {TEST_KEY} --client-name first"));
    let first_pid = devnet.wait_for_banner().unwrap()["nodes"][0]["pid"].as_u64().unwrap();
    RpcClient::localhost(port).with_path(TEST_KEY).call("anvil_mine", json!(["0x3"]));
    assert!(expect_failure(folder, &rerun).contains("in use by a running devnet"));
    assert!(expect_failure(folder, "devnet restart 4 --datadir net").contains("no node 4"));

    // The printed command needs neither the member's files nor the devnet's working directory.
    let restart = kill_and_read_restart_command(&devnet, first_pid as u32);
    fs::remove_dir_all(&member).unwrap();
    assert!(expect_failure(folder, by_hand).contains(&restart));
    let mut restarted = spawn_command_line(Path::new("/"), &restart);
    wait_until_ready(&mut restarted, port);
    assert_eq!(test_method_access(port), [false, true]);
    let node = RpcClient::localhost(port);
    assert_eq!(node.call("eth_blockNumber", json!([])), "0x3");
    assert!(node.call("web3_clientVersion", json!([])).to_string().contains("first"));

    assert_eq!(kill_and_read_restart_command(&devnet, restarted.id()), restart);
    let mut keyless = spawn_command_line(folder, by_hand);
    wait_until_ready(&mut keyless, port);
    assert_eq!(test_method_access(port), [false, true]);
    assert!(keyless.stderr().contains(&restart), "{}", keyless.stderr());

    assert!(devnet.stop("INT").success());
    assert!(keyless.wait_for_exit().success());
    let files = ["../last-run.json", "node.toml"].map(|name| fs::read_to_string(member.join(name)));
    let outputs = [devnet.output(), restarted.output(), keyless.output()];
    assert!(files.map(Result::unwrap).iter().chain(&outputs).all(|text| !text.contains(TEST_KEY)));

    // Without a running devnet, the directory records that a key was set.
    let mut standalone = spawn_command_line(folder, &restart);
    standalone.wait_for_rpc(port);
    assert_eq!(test_method_access(port), [false, true]);
}

#[test]
fn commands_on_a_devnets_directory_avoid_a_removed_member() {
    let dir = tempfile::tempdir().unwrap();
    let port = reserve_ports(6);
    let folder = dir.path();
    let root = dir.path().join("net");
    let line = format!("devnet -o json -b 0 --datadir net -p {port} --raft-port {}", port + 3);
    let mut devnet = spawn_command_line(folder, &line);
    let banner = devnet.wait_for_banner().unwrap();
    run_on_datadir(&root, &["member", "remove", "1"]).unwrap();
    let second = RpcClient::localhost(port + 1);
    wait_until("a block without node 1", || second.try_call("anvil_mine", json!(["0x3"])).ok());
    let save = |name: &str| {
        let mut process =
            spawn_command_line(folder, &format!("snapshot save {name} -o json --datadir net"));
        assert!(process.wait_for_exit().success(), "{}", process.stderr());
        let saved: serde_json::Value = serde_json::from_str(&process.stdout()).unwrap();
        (saved["block"].as_u64().unwrap() >= 3, process.stderr().contains("warning: no member"))
    };
    wait_until("the members are ready", || {
        let urls = [1, 2].map(|offset| format!("http://127.0.0.1:{}/readyz", port + offset));
        urls.iter().all(|url| http_get(url).is_ok_and(|it| it.0 == 200)).then_some(())
    });
    assert_eq!(save("ready"), (true, false));

    send_signal(banner["nodes"][2]["pid"].as_u64().unwrap() as u32, "KILL");
    let second_url = format!("http://127.0.0.1:{}/readyz", port + 1);
    wait_until("node 2 has no leader", || http_get(&second_url).ok().filter(|it| it.0 != 200));
    assert_eq!(save("leaderless"), (true, true));
}

#[test]
#[cfg(target_os = "linux")]
fn members_get_a_flag_or_else_its_variable() {
    let options = [
        ("history", "400", "full"),
        ("blocks", "500", "full"),
        ("block-time", "0.5", "1.5"),
        ("empty-block-time", "2.5", "3.5"),
        ("client-name", "variable", "flag"),
        ("distribution", "off", "auto"),
        ("http-vhosts", "variable.test", "flag.test"),
        ("raft-election-ms", "1100", "1200"),
        ("rpc.gascap", "1000000", "2000000"),
        ("admin-key", "the-key-of-the-variable", "the-key-of-the-flag"),
        ("follow-lag", "11", "12"),
        ("log-json", "true", "false"),
    ];
    let variable =
        |option: &str| format!("BLOCKRAFT_{}", option.to_uppercase().replace(['-', '.'], "_"));
    for has_flags in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut command = blockraft_command(&["devnet", "-ojson", "--nodes=1", "-p0", "--datadir"]);
        command.arg(dir.path()).env("BLOCKRAFT_NODE_ID", "9").env("BLOCKRAFT_TRIE_MEMORY", "64");
        for (option, of_variable, of_flag) in options {
            command.env(variable(option), of_variable);
            if has_flags {
                command.arg(format!("--{option}={of_flag}"));
            }
        }
        let mut devnet = NodeProcess::spawn_graceful(&mut command);
        let banner = devnet.wait_for_banner().unwrap();

        let pid = &banner["nodes"][0]["pid"];
        let environment = fs::read_to_string(format!("/proc/{pid}/environ")).unwrap();
        let file = fs::read_to_string(dir.path().join("node-1/node.toml")).unwrap();
        let file: toml::Table = file.parse().unwrap();
        let effective = |option: &str| {
            let prefix = variable(option) + "=";
            match environment.split('\0').find_map(|entry| entry.strip_prefix(&prefix)) {
                Some(value) => value.to_owned(),
                None => file[option].to_string().replace(['"', '[', ']'], ""),
            }
        };

        for (option, of_variable, of_flag) in options {
            assert_eq!(
                effective(option),
                if has_flags { of_flag } else { of_variable },
                "{option}"
            );
        }
        assert_eq!(effective("node-id"), "1");
        assert_eq!(effective("trie-memory"), "64");
    }
}

#[test]
fn devnet_that_restarts_on_other_ports_serves_only_once_its_members_have_recorded_them() {
    let dir = tempfile::tempdir().unwrap();
    for _ in 0..4 {
        let mut net = Devnet::start(dir.path(), &[]);
        for node in &net.nodes {
            let status = RpcClient::new(&node.url).call("blockraft_status", json!([]));
            let is_listed = |it: &DevnetNode| {
                status["members"].to_string().contains(&format!("\"{}\"", it.raft_addr))
            };
            assert!(net.nodes.iter().any(is_listed), "{status}");
        }
        assert!(net.interrupt().success());
    }
}
