//! Runs every server with output that cannot be written.

use super::harness::{Devnet, blockraft_command, reserve_ports};
use blockraft_test_support::{ChildProcessGuard, RpcClient, http_get, wait_until};
use serde_json::json;
use std::{io, process::Stdio};

const SENDER: &str = "0xf39fd6e51aad88f6f4ce6ab8827279cfffb92266";

#[test]
fn servers_outlive_a_closed_pipe() {
    check_every_server(|| {
        let (_reader, writer) = io::pipe().unwrap();
        writer.into()
    });
}

#[test]
#[cfg(target_os = "linux")]
fn servers_outlive_a_full_disk() {
    check_every_server(|| std::fs::File::create("/dev/full").unwrap().into());
}

fn check_every_server(open_output: fn() -> Stdio) {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start_nodes(1, &dir.path().join("net"), &["-b", "0"], &[]);
    for template in [
        "dev --datadir dev -p RPC",
        "dev -o json --datadir dev -p RPC",
        "anvil -p RPC",
        "devnet --nodes 1 --datadir devnet -p 0 --cluster-port RPC",
        "forward MEMBER -p RPC",
        "node --development --genesis net/node-1/genesis.json --datadir node --log-json true \
         --node-id 1 --rpc-addr 127.0.0.1:RPC --raft-addr RAFT --members 1=RAFT/127.0.0.1:RPC",
    ] {
        let port = reserve_ports(2);
        let line = template
            .replace("RPC", &port.to_string())
            .replace("RAFT", &format!("127.0.0.1:{}", port + 1))
            .replace("MEMBER", &net.nodes[0].url);
        let mut command = blockraft_command(&line.split(' ').collect::<Vec<_>>());
        command.current_dir(&dir).stdout(open_output()).stderr(open_output());
        let mut server = ChildProcessGuard::spawn_graceful(&mut command);

        let rpc = RpcClient::localhost(port);
        wait_until(&line, || {
            assert_eq!(server.exit_status(), None, "{line}");
            rpc.try_call("eth_sendTransaction", json!([{"from": SENDER, "to": SENDER}])).ok()
        });
        rpc.call("evm_mine", json!([]));
        if line.starts_with("node") {
            let (_, metrics) = http_get(&format!("http://127.0.0.1:{port}/metrics")).unwrap();
            assert!(metrics.contains("\nblockraft_output_failures_total "));
        }
        assert!(server.stop("TERM").success(), "{line}");
    }
}

#[test]
fn genesis_fails_if_its_pipe_is_closed() {
    let (reader, writer) = io::pipe().unwrap();
    drop(reader);
    let mut genesis = blockraft_command(&["genesis", "--chain-id", "7", "--free-gas"]);
    let output = genesis.stdout(writer).output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("Broken pipe"), "{output:?}");
}
