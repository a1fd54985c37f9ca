//! Tests that a stop fails if it cannot write the state, and that nothing is lost then.

use super::harness::{blockraft_command, compile_preload_library};
use crate::test_node::TestNode;
use blockraft_test_support::{NodeProcess, reserve_ports};
use serde_json::json;
use std::fs;

#[test]
fn stop_that_cannot_write_the_state_exits_with_one() {
    let dir = tempfile::tempdir().unwrap();
    let source = include_str!("failed_last_write/full_database.c");
    let Some(library) = compile_preload_library(dir.path(), source) else { return };
    let marker = dir.path().join("full");

    for (name, expected) in [("dev", "could not write its state"), ("devnet", "not stop cleanly")] {
        let start = || {
            let port = reserve_ports(4);
            let mut command = blockraft_command(&[name, "--block-time", "0", "-o", "json"]);
            command.args(["--port", &port.to_string(), "--datadir"]).arg(dir.path().join(name));
            if name == "devnet" {
                command.args(["--nodes", "1", "--raft-port", &(port + 2).to_string()]);
            }
            command.env("LD_PRELOAD", &library).env("FULL_DISK_MARKER", &marker);
            TestNode::wait_for_banner(NodeProcess::spawn_graceful(&mut command), port)
        };

        let mut node = start();
        fs::write(&marker, "").unwrap();
        node.call("anvil_mine", json!([2]));
        assert_eq!(node.process.stop("TERM").code(), Some(1), "{name}");
        assert!(node.output().contains(expected), "{}", node.output());

        fs::remove_file(&marker).unwrap();
        let node = start();
        assert_eq!(node.head_number(), 2, "{name}");
        node.stop();
    }
}
