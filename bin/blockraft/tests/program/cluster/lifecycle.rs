//! Tests of starting, stopping and restarting nodes and devnets.

use crate::cluster::harness::{
    Devnet, assert_same_chain, blockraft_command, eventually, latest_block_number, rpc_call,
    signed_transfer, wait_for_receipt,
};
use alloy_primitives::Address;
use blockraft_test_support::NodeProcess;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread")]
async fn every_node_accepts_transactions_and_serves_the_same_chain() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start(dir.path(), &["--block-time", "0"]);
    let clients: Vec<_> = net.nodes.iter().map(|n| n.client()).collect();
    for (index, sender) in clients.iter().enumerate() {
        let to = Address::repeat_byte(0xa0 + index as u8);
        let (hash, raw) = signed_transfer(&net.keys[index], 0, to);
        let response =
            rpc_call(sender, "eth_sendRawTransaction", vec![raw.clone().into()]).await.unwrap();
        assert_eq!(response, hash.to_string());
        // Resending the transaction to any node returns the same hash.
        for other in &clients {
            let again =
                rpc_call(other, "eth_sendRawTransaction", vec![raw.clone().into()]).await.unwrap();
            assert_eq!(again, response);
        }
        for reader in &clients {
            let receipt = wait_for_receipt(reader, hash).await;
            assert_eq!(receipt["status"], "0x1");
            let balance =
                rpc_call(reader, "eth_getBalance", vec![to.to_string().into(), "latest".into()]);
            assert_eq!(balance.await.unwrap(), "0x1");
        }
    }
    assert_same_chain(&clients).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_devnet_resumes_from_its_data_directory() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start(dir.path(), &["--block-time", "0"]);
    let (first, raw) = signed_transfer(&net.keys[0], 0, Address::repeat_byte(1));
    rpc_call(&net.nodes[0].client(), "eth_sendRawTransaction", vec![raw.into()]).await.unwrap();
    wait_for_receipt(&net.nodes[0].client(), first).await;
    assert!(net.interrupt().success(), "Ctrl-C ends a devnet cleanly");

    let net = Devnet::start(dir.path(), &["--block-time", "0"]);
    for node in &net.nodes {
        assert_eq!(wait_for_receipt(&node.client(), first).await["status"], "0x1");
    }
    let (second, raw) = signed_transfer(&net.keys[0], 1, Address::repeat_byte(1));
    rpc_call(&net.nodes[1].client(), "eth_sendRawTransaction", vec![raw.into()]).await.unwrap();
    assert_eq!(wait_for_receipt(&net.nodes[2].client(), second).await["status"], "0x1");
}

#[tokio::test(flavor = "multi_thread")]
async fn graceful_shutdown_transfers_leadership_and_exits_cleanly() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start(dir.path(), &["--block-time", "0.1"]);
    let leader = net.leader;
    // Restart the node as a child of this test, so that its exit status can be read.
    net.node(leader).kill();
    net.node(leader).restart();
    let clients: Vec<_> = net.nodes.iter().map(|n| n.client()).collect();
    let restarted = net.node(leader).client();
    eventually("the node leads or follows again", Duration::from_secs(20), async || {
        let status = rpc_call(&restarted, "blockraft_status", vec![]).await.ok()?;
        status["leader"].as_u64()
    })
    .await;
    let started_at = std::time::Instant::now();
    assert!(net.node(leader).terminate().success(), "SIGTERM ends a node with status 0");
    assert!(started_at.elapsed() < Duration::from_secs(10), "within 10 s");
    let other = clients.iter().zip(&net.nodes).find(|(_, n)| n.id != leader).unwrap().0;
    let before = latest_block_number(other).await.unwrap();
    eventually("the others go on", Duration::from_secs(10), async || {
        latest_block_number(other).await.filter(|n| *n > before)
    })
    .await;
}

/// Exit code 0 shows that a handler ran. PID 1 gets no signal without one.
#[test]
fn signal_during_startup_terminates_the_process() {
    for (command, name) in [("node", "TERM"), ("node", "INT"), ("dev", "TERM")] {
        let dir = tempfile::tempdir().unwrap();
        let genesis = dir.path().join("genesis.json");
        assert!(std::process::Command::new("mkfifo").arg(&genesis).status().unwrap().success());
        let mut start = blockraft_command(&[command]);
        start.arg("--datadir").arg(dir.path().join("data")).arg("--genesis").arg(&genesis);
        let mut process = NodeProcess::spawn(start.env("BLOCKRAFT_NODE_ID", "1"));
        // Opening returns when the process reads its genesis, which never arrives.
        let _pipe = std::fs::File::options().write(true).open(&genesis).unwrap();
        assert_eq!(process.stop(name).code(), Some(0), "{command}, {name}");
    }
}

#[test]
fn init_waits_for_the_previous_process_to_release_the_data_directory_lock() {
    let dir = tempfile::tempdir().unwrap();
    let genesis = concat!(env!("CARGO_MANIFEST_DIR"), "/../../genesis/dev.json");
    let init = || super::harness::run_on_datadir(dir.path(), &["init", "--genesis", genesis]);
    init().unwrap();
    let store = blockraft_storage::Store::open(dir.path()).unwrap();
    std::thread::scope(|scope| {
        let again = scope.spawn(init);
        // A killed process holds its lock until the kernel has removed it.
        std::thread::sleep(std::time::Duration::from_millis(500));
        drop(store);
        again.join().unwrap().unwrap();
    });
}
