//! Tests `blockraft snapshot`: a chain is restored from a file and continues.

use crate::cluster::harness::{
    Devnet, blockraft_command, eventually, rpc_call, run_on_datadir, signed_transfer,
    wait_for_receipt,
};
use alloy_primitives::Address;
use blockraft_test_support::NodeProcess;
use std::{
    fs::{self, File},
    io::Write,
    os::unix::net::UnixListener,
    time::Duration,
};

#[tokio::test(flavor = "multi_thread")]
async fn new_cluster_starts_from_the_backup_of_another_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start_nodes(1, &dir.path().join("old"), &["--block-time", "0"], &[]);
    let (first, raw) = signed_transfer(&net.keys[0], 0, Address::repeat_byte(1));
    rpc_call(&net.nodes[0].client(), "eth_sendRawTransaction", vec![raw.into()]).await.unwrap();
    wait_for_receipt(&net.nodes[0].client(), first).await;
    // This transaction is acknowledged, but stays queued behind a nonce gap.
    let (waiting, raw) = signed_transfer(&net.keys[0], 5, Address::repeat_byte(1));
    rpc_call(&net.nodes[0].client(), "eth_sendRawTransaction", vec![raw.into()]).await.unwrap();
    let old = net.nodes[0].datadir.clone();
    let file = dir.path().join("chain.snapshot");
    let file = file.to_str().unwrap();
    let saved = run_on_datadir(&old, &["snapshot", "save", file]).unwrap();
    assert_eq!(saved["block"], 1);
    let again = run_on_datadir(&old, &["snapshot", "save", file]).unwrap_err();
    assert!(again.contains("File exists"), "{again}");

    let folder = dir.path().join("backups");
    let folder = folder.to_str().unwrap();
    let bytes = |args: &[&str]| run_on_datadir(&old, args).unwrap()["bytes"].as_u64().unwrap();
    assert!(
        bytes(&["snapshot", "save", folder, "--incremental"])
            > 2 * bytes(&["snapshot", "save", folder])
    );

    let new = dir.path().join("new");
    let genesis = old.join("genesis.json");
    let restore = ["snapshot", "restore", file, "--genesis", genesis.to_str().unwrap(), "--member"];
    let restore = [&restore[..], &["7=127.0.0.1:1/127.0.0.1:2"]].concat();
    assert_eq!(run_on_datadir(&new, &restore).unwrap()["block"], 1);
    let from_folder: Vec<_> =
        restore.iter().map(|word| if *word == file { folder } else { *word }).collect();
    assert_eq!(run_on_datadir(&dir.path().join("other"), &from_folder).unwrap()["block"], 1);
    assert_eq!(run_on_datadir(&new, &restore).unwrap()["wasComplete"], true);

    // A later backup has the same head, and another pool.
    let (_, raw) = signed_transfer(&net.keys[0], 6, Address::repeat_byte(1));
    rpc_call(&net.nodes[0].client(), "eth_sendRawTransaction", vec![raw.into()]).await.unwrap();
    assert_eq!(run_on_datadir(&old, &["snapshot", "save", folder]).unwrap()["block"], 1);
    let refused = run_on_datadir(&new, &from_folder).unwrap_err();
    assert!(refused.contains("already contains a chain"), "{refused}");

    let client = net.start_non_member(7, new.clone()).client();
    assert_eq!(wait_for_receipt(&client, first).await["status"], "0x1");
    let pooled =
        rpc_call(&client, "eth_getTransactionByHash", vec![waiting.to_string().into()]).await;
    assert_eq!(pooled.unwrap()["nonce"], "0x5");
    let (second, raw) = signed_transfer(&net.keys[0], 1, Address::repeat_byte(1));
    eventually("it leads", Duration::from_secs(20), async || {
        rpc_call(&client, "eth_sendRawTransaction", vec![raw.clone().into()]).await.ok()
    })
    .await;
    assert_eq!(wait_for_receipt(&client, second).await["blockNumber"], "0x2");
    net.node(7).kill();
    let refused = run_on_datadir(&new, &restore).unwrap_err();
    assert!(refused.contains("already contains a chain"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_with_genesis_round_trips_through_stdout_and_stdin() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start_nodes(1, &dir.path().join("old"), &["--block-time", "0"], &[]);
    let (hash, raw) = signed_transfer(&net.keys[0], 0, Address::repeat_byte(1));
    rpc_call(&net.nodes[0].client(), "eth_sendRawTransaction", vec![raw.into()]).await.unwrap();
    wait_for_receipt(&net.nodes[0].client(), hash).await;
    let old = &net.nodes[0].datadir;
    let file = dir.path().join("piped");
    let mut save = blockraft_command(&["snapshot", "save", "-", "-o", "json", "--datadir"]);
    let saved = save.arg(old).stdout(File::create(&file).unwrap()).output().unwrap();
    assert!(saved.status.success(), "{saved:?}");

    let from_input = |args: &[&str]| {
        let mut command = blockraft_command(&[&["snapshot"], args, &["-", "-o", "json"]].concat());
        let output = command.current_dir(&dir).stdin(File::open(&file).unwrap()).output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        serde_json::from_slice::<serde_json::Value>(&output.stdout).map_err(|_| error)
    };
    let verified = from_input(&["verify"]).unwrap();
    assert_eq!([&verified["block"], &verified["stateRootBlock"]], [1, 1]);

    let restore = ["restore", "--datadir", "new", "--member", "7=127.0.0.1:0/127.0.0.1:0"];
    let genesis = fs::read(old.join("genesis.json")).unwrap();
    for (key, value) in [("chainId", 4712), ("osakaTime", 1 << 40)] {
        let mut other: serde_json::Value = serde_json::from_slice(&genesis).unwrap();
        other["config"][key] = u64::into(value);
        fs::write(dir.path().join("other.json"), other.to_string()).unwrap();
        let refused =
            from_input(&[&restore[..], &["--genesis", "other.json"]].concat()).unwrap_err();
        assert!(refused.contains(&format!("config.{key}")), "{refused}");
        assert!(!dir.path().join("new").exists());
    }
    assert_eq!(from_input(&restore).unwrap()["block"], 1);
    assert!(fs::read(dir.path().join("new/genesis.json")).unwrap() == genesis);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_signal_leaves_no_unfinished_backup() {
    for name in ["INT", "TERM"] {
        let datadir = tempfile::tempdir().unwrap();
        let backups = tempfile::tempdir().unwrap();
        // A node that accepts the backup and then sends no part.
        let node = UnixListener::bind(datadir.path().join("operator.sock")).unwrap();
        let mut save = blockraft_command(&["snapshot", "save", "chain.snap", "--datadir"]);
        let mut save = NodeProcess::spawn(save.arg(datadir.path()).current_dir(&backups));
        let (mut connection, _) = node.accept().unwrap();
        connection.write_all(&[0]).unwrap();
        let files = || fs::read_dir(&backups).unwrap().count();
        let has_started = async || (files() == 1).then_some(());
        eventually("the save begins its file", Duration::from_secs(20), has_started).await;
        assert_eq!((save.stop(name).code(), files()), (Some(130), 0));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_and_export_report_the_first_block_of_a_pruned_chain() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start_nodes(
        1,
        &dir.path().join("old"),
        &["--block-time", "0", "--blocks", "4"],
        &[],
    );
    let old = &net.nodes[0].datadir;
    let file = dir.path().join("pruned.snap");
    let client = net.nodes[0].client();
    let file = file.to_str().unwrap();
    // A backup has 256 more blocks than the member serves.
    let first = eventually("blocks are pruned", Duration::from_secs(120), async || {
        rpc_call(&client, "anvil_mine", vec!["0x30".into()]).await.unwrap();
        let _ = fs::remove_file(file);
        let saved = run_on_datadir(old, &["snapshot", "save", file]).unwrap();
        saved["firstBlock"].as_u64().filter(|first| *first > 1)
    })
    .await;
    let new = dir.path().join("new");
    let restore = ["snapshot", "restore", file, "--member", "7=127.0.0.1:0/127.0.0.1:0"];
    assert_eq!(run_on_datadir(&new, &restore).unwrap()["firstBlock"], first);

    let out = dir.path().join("chain.rlp");
    let export = ["export", "--out", out.to_str().unwrap()];
    let refused = run_on_datadir(&new, &export).unwrap_err();
    assert!(refused.contains(&format!("--from {first}")) && !out.exists(), "{refused}");
    let from = first.to_string();
    let exported = run_on_datadir(&new, &[&export[..], &["--from", &from]].concat()).unwrap();
    assert_eq!(exported["bytes"], fs::metadata(&out).unwrap().len());
}
