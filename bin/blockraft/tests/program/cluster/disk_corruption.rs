//! Tests that members detect, report and repair bit flips in their stored state and blocks.

use crate::cluster::harness::{
    Devnet, blockraft_command, eventually, rpc_call, run_on_datadir, signed_transfer,
    wait_for_receipt,
};
use alloy_primitives::{Address, keccak256};
use blockraft_test_support::http_get;
use std::{
    fs,
    io::{Seek, SeekFrom, Write},
    time::Duration,
};

/// Flips a bit in the balance of an account's flat record, even while a node has the file open.
/// Returns the account's shard and partition.
fn corrupt_account_balance(datadir: &std::path::Path, address: Address) -> (usize, u8) {
    let hashed = keccak256(address);
    let shard = usize::from(hashed[0]) * 4 / 256;
    let path = datadir.join(format!("state-{shard:02}/mdbx.dat"));
    let bytes = fs::read(&path).unwrap();
    let record = [hashed.as_slice(), address.as_slice()].concat();
    let offsets: Vec<usize> = bytes
        .windows(record.len())
        .enumerate()
        .filter(|(_, window)| *window == record)
        .map(|(offset, _)| offset + record.len() + 6)
        .collect();
    assert!(!offsets.is_empty(), "the account is on disk");
    let mut file = fs::File::options().write(true).open(&path).unwrap();
    for offset in offsets {
        file.seek(SeekFrom::Start(offset as u64)).unwrap();
        file.write_all(&[bytes[offset] ^ 0x10]).unwrap();
    }
    (shard, hashed[0])
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_with_corrupt_state_reports_the_location_and_steps_down() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start(dir.path(), &[]);
    let leader = net.leader;
    let damaged = net.node(leader).client();
    let url = net.node(leader).url.clone();
    let datadir = net.node(leader).datadir.clone();
    // No transaction touches the last genesis account, so it is only ever read from disk.
    let victim = net.keys.last().unwrap().address();
    let (shard, partition) = corrupt_account_balance(&datadir, victim);

    eventually("the damage is found and another one leads", Duration::from_secs(60), async || {
        let status = rpc_call(&damaged, "blockraft_status", vec![]).await.ok()?;
        let fault = status["fault"].as_str()?.to_owned();
        assert!(fault.contains(&format!("shard {shard}, partition {partition:#04x}")), "{fault}");
        status["leader"].as_u64().filter(|now| *now != leader)
    })
    .await;
    let ready = http_get(&format!("{url}/readyz")).unwrap();
    assert!(ready.0 == 503 && ready.1.contains("the state on disk is damaged"), "{ready:?}");
    let log = fs::read_to_string(datadir.join("node.log")).unwrap();
    assert!(log.contains("THE STATE ON DISK IS DAMAGED"), "the alarm is in the log");

    let peer = net.nodes.iter().find(|node| node.id != leader).unwrap().client();
    let (hash, raw) = signed_transfer(&net.keys[0], 0, Address::repeat_byte(7));
    rpc_call(&peer, "eth_sendRawTransaction", vec![raw.into()]).await.unwrap();
    wait_for_receipt(&peer, hash).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_state_is_repaired_at_startup_before_serving() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start(dir.path(), &[]);
    let victim = net.keys.last().unwrap().address();
    let id = net.nodes.iter().map(|node| node.id).find(|id| *id != net.leader).unwrap();
    let leader = net.node(net.leader).client();
    let (hash, raw) = signed_transfer(&net.keys[0], 0, Address::repeat_byte(7));
    rpc_call(&leader, "eth_sendRawTransaction", vec![raw.into()]).await.unwrap();
    wait_for_receipt(&leader, hash).await;

    net.node(id).kill();
    let datadir = net.node(id).datadir.clone();
    corrupt_account_balance(&datadir, victim);
    net.node(id).restart();
    let repaired = net.node(id).client();
    let balance = || vec![victim.to_string().into(), "latest".into()];
    let expected = rpc_call(&leader, "eth_getBalance", balance()).await.unwrap();
    eventually("it serves the chain's state", Duration::from_secs(60), async || {
        let balance = rpc_call(&repaired, "eth_getBalance", balance()).await.ok()?;
        assert_eq!(balance, expected, "nothing wrong is ever served");
        rpc_call(&repaired, "eth_getTransactionReceipt", vec![hash.to_string().into()])
            .await
            .ok()
            .filter(|receipt| !receipt.is_null())
    })
    .await;
    let log = fs::read_to_string(datadir.join("node.log")).unwrap();
    assert!(log.contains("checking and repairing it"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn blocks_outside_retention_return_the_pruned_history_error() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start(dir.path(), &["--blocks", "2"]);
    let client = net.node(net.leader).client();
    let block = async |number: &str| {
        rpc_call(&client, "eth_getBlockByNumber", vec![number.into(), false.into()]).await
    };
    let refusal = eventually("block 1 is pruned", Duration::from_secs(30), async || {
        rpc_call(&client, "evm_mine", vec![]).await.unwrap();
        block("0x1").await.err()
    })
    .await;
    assert!(refusal.to_string().contains("pruned history unavailable"), "{refusal}");
    let logs =
        rpc_call(&client, "eth_getLogs", vec![serde_json::json!({"fromBlock": "0x0"})]).await;
    assert_eq!(logs.unwrap_err().to_string(), refusal.to_string());
    for retained in ["0x0", "latest"] {
        assert!(block(retained).await.unwrap().is_object(), "{retained}");
    }
    rpc_call(&client, "eth_gasPrice", vec![]).await.unwrap();
}

/// Flips a bit in the middle of each of a member's segments.
fn corrupt_segments(datadir: &std::path::Path) {
    let files = fs::read_dir(datadir.join("chain/segments")).unwrap().map(|f| f.unwrap().path());
    let segments: Vec<_> = files.filter(|path| path.extension().unwrap() == "blocks").collect();
    assert!(!segments.is_empty());
    for path in segments {
        let mut bytes = fs::read(&path).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(&path, bytes).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_segment_is_repaired_both_offline_and_online() {
    let dir = tempfile::tempdir().unwrap();
    // No block may follow the backup, which must have every damaged one.
    let mut net = Devnet::start(dir.path(), &["--block-time", "0"]);
    let id = net.nodes.iter().map(|node| node.id).find(|id| *id != net.leader).unwrap();
    let client = net.node(id).client();
    let datadir = net.node(id).datadir.clone();
    // Only a node that the test has started can be stopped gracefully.
    net.node(id).kill();
    net.node(id).restart();
    let leader = net.node(net.leader).client();
    let mut receipts = Vec::new();
    for nonce in 0..2 {
        let (hash, raw) = signed_transfer(&net.keys[0], nonce, Address::repeat_byte(7));
        rpc_call(&leader, "eth_sendRawTransaction", vec![raw.into()]).await.unwrap();
        receipts.push(wait_for_receipt(&client, hash).await);
    }
    let backup = dir.path().join("backup").to_str().unwrap().to_owned();
    run_on_datadir(&datadir, &["snapshot", "save", &backup]).unwrap();
    net.node(id).terminate();
    let db = |args: &[&str]| {
        let args = [&["db"], args, &["--datadir", datadir.to_str().unwrap()]].concat();
        blockraft_command(&args).output().unwrap().status.code()
    };
    assert_eq!(db(&["compact"]), Some(0));
    corrupt_segments(&datadir);
    assert_eq!([db(&["check"]), db(&["scrub"]), db(&["repair"])], [Some(1); 3]);
    assert_eq!(db(&["repair", "--from", &backup]), Some(0));
    corrupt_segments(&datadir);
    let leader = net.node(net.leader);
    let peer = format!("{}={}", leader.id, leader.raft_addr);
    eventually("the repair succeeds", Duration::from_secs(30), async || {
        (db(&["repair", "--peer", &peer]) == Some(0)).then_some(())
    })
    .await;
    assert_eq!(db(&["scrub"]), Some(0));

    corrupt_segments(&datadir);
    net.node(id).restart();
    let expected = &receipts[0];
    eventually("the receipt is served again", Duration::from_secs(60), async || {
        let hash = expected["transactionHash"].clone();
        let got = rpc_call(&client, "eth_getTransactionReceipt", vec![hash]).await.ok()?;
        assert_eq!(got, *expected, "nothing wrong is ever served");
        Some(())
    })
    .await;
}
