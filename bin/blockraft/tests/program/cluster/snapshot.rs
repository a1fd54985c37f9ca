//! `blockraft snapshot`: a chain goes on from a file.

use crate::cluster::harness::{Devnet, call, eventually, receipt, run, transfer};
use alloy_primitives::Address;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_begins_with_what_another_one_had() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start_many(1, &dir.path().join("old"), &["--block-time", "0"], &[]);
    let (first, raw) = transfer(&net.keys[0], 0, Address::repeat_byte(1));
    call(&net.nodes[0].client(), "eth_sendRawTransaction", vec![raw.into()]).await.unwrap();
    receipt(&net.nodes[0].client(), first).await;
    // Acknowledged, and in no block: transactions before it are missing.
    let (waiting, raw) = transfer(&net.keys[0], 5, Address::repeat_byte(1));
    call(&net.nodes[0].client(), "eth_sendRawTransaction", vec![raw.into()]).await.unwrap();
    let (old, file) = (net.nodes[0].datadir.clone(), dir.path().join("chain.snapshot"));
    let file = file.to_str().unwrap();
    let saved = run(&old, &["snapshot", "save", file]).unwrap();
    assert_eq!(saved["block"], 1);
    let again = run(&old, &["snapshot", "save", file]).unwrap_err();
    assert!(again.contains("File exists"), "{again}");

    let folder = dir.path().join("backups");
    let folder = folder.to_str().unwrap();
    let bytes = |args: &[&str]| run(&old, args).unwrap()["bytes"].as_u64().unwrap();
    assert!(
        bytes(&["snapshot", "save", folder, "--incremental"])
            > 2 * bytes(&["snapshot", "save", folder])
    );

    let new = dir.path().join("new");
    let genesis = old.join("genesis.json");
    let restore = ["snapshot", "restore", file, "--genesis", genesis.to_str().unwrap(), "--member"];
    let restore = [&restore[..], &["7=127.0.0.1:1/127.0.0.1:2"]].concat();
    assert_eq!(run(&new, &restore).unwrap()["block"], 1);
    let from_folder: Vec<_> =
        restore.iter().map(|word| if *word == file { folder } else { *word }).collect();
    assert_eq!(run(&dir.path().join("other"), &from_folder).unwrap()["block"], 1);
    let again = run(&new, &restore).unwrap_err();
    assert!(again.contains("holds a chain already"), "{again}");

    let client = net.start_stranger(7, new).client();
    assert_eq!(receipt(&client, first).await["status"], "0x1");
    let kept = call(&client, "eth_getTransactionByHash", vec![waiting.to_string().into()]).await;
    assert_eq!(kept.unwrap()["nonce"], "0x5");
    let (second, raw) = transfer(&net.keys[0], 1, Address::repeat_byte(1));
    eventually("it leads", Duration::from_secs(20), async || {
        call(&client, "eth_sendRawTransaction", vec![raw.clone().into()]).await.ok()
    })
    .await;
    assert_eq!(receipt(&client, second).await["blockNumber"], "0x2");
}
