//! Tests of the upgrade window: a cluster of the previous release is upgraded member by member.

use crate::cluster::harness::{
    Devnet, DevnetNode, assert_same_chain, eventually, latest_block_number, rpc_call,
    run_on_datadir, signed_transfer, wait_for_receipt,
};
use alloy_primitives::{Address, B256};
use alloy_signer_local::PrivateKeySigner;
use blockraft_test_support::{report_skipped_test, test_suite_archives};
use jsonrpsee::{core::ClientError, http_client::HttpClient};
use std::{
    env, fs,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};
use tempfile::TempDir;

/// The commit of the previous release, 0.9.0.
const PREVIOUS_RELEASE: &str = "b5742d60";
const POLL_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the program of the previous release, or reports why the test does not run.
/// `BLOCKRAFT_PREVIOUS` names another program.
pub(crate) fn previous_release() -> Option<PathBuf> {
    if let Some(program) = env::var_os("BLOCKRAFT_PREVIOUS") {
        // Tests run in the folder of their crate, and users name paths from the root of the
        // checkout.
        let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(program);
        assert!(program.is_file(), "BLOCKRAFT_PREVIOUS: {} does not exist", program.display());
        return Some(program);
    }

    let name = format!("releases/blockraft-{PREVIOUS_RELEASE}");
    let program = test_suite_archives::test_cache_path(&name).filter(|path| path.is_file());
    if program.is_none() {
        let requirement = "the program of the previous release";
        report_skipped_test(requirement, Some("tests/compat/build-release.sh"));
    }
    program
}

/// Unpacks what a release has stored, from `tests/compat/RECORDING.tar.zst`.
pub(crate) fn unpack_recording(recording: &str) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let archive = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join(format!("../../tests/compat/{recording}.tar.zst"));
    let archive = zstd::Decoder::new(fs::File::open(archive).unwrap()).unwrap();
    tar::Archive::new(archive).unpack(dir.path()).unwrap();
    dir
}

/// The shared state of the background task that sends value transfers during an upgrade.
#[derive(Default)]
struct UpgradeLoad {
    acknowledged: AtomicUsize,
    is_stopped: AtomicBool,
}

impl UpgradeLoad {
    /// Waits until ten more transfers are acknowledged.
    async fn wait_for_progress(&self) {
        let count = || self.acknowledged.load(Ordering::Relaxed);
        let wanted = count() + 10;
        let is_reached = async || (count() >= wanted).then_some(());
        eventually("the load goes on", Duration::from_secs(30), is_reached).await;
    }
}

/// Sends value transfers to the members in turn until the load is stopped. Like a load balancer, it
/// skips a member that is down; any other failure fails the test.
async fn send_until_stopped(
    key: PrivateKeySigner,
    clients: Vec<HttpClient>,
    load: Arc<UpgradeLoad>,
) -> Vec<B256> {
    let mut sent = Vec::new();
    let mut members = clients.iter().cycle();
    while !load.is_stopped.load(Ordering::Relaxed) {
        let (hash, raw) = signed_transfer(&key, sent.len() as u64, Address::repeat_byte(1));
        loop {
            let member = members.next().expect("an endless round");
            match rpc_call(member, "eth_sendRawTransaction", vec![raw.clone().into()]).await {
                Ok(_) => break,
                Err(ClientError::Transport(_) | ClientError::RequestTimeout) => {}
                Err(error) => panic!("transaction {}: {error}", sent.len()),
            }
        }
        sent.push(hash);
        load.acknowledged.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    sent
}

async fn rotate_leadership(net: &mut Devnet) {
    for id in 1..=3 {
        let node = net.node(id);
        let datadir = node.datadir.clone();
        let client = node.client();
        eventually("it leads", Duration::from_secs(20), async || {
            let status = rpc_call(&client, "blockraft_status", vec![]).await.ok()?;
            if status["leader"] == id {
                return Some(());
            }
            // The command is refused until the members know a leader.
            let _ = run_on_datadir(&datadir, &["member", "move-leader", &id.to_string()]);
            None
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rolling_upgrade_and_tls_rollout_keep_the_cluster_available() {
    let dir = tempfile::tempdir().unwrap();
    let Some(program) = previous_release() else { return };
    let chain = dir.path().join("chain");
    let mut net = Devnet::start_program(&program, 3, &chain, &["--block-time", "0.1"], &[]);
    let clients: Vec<_> = net.nodes.iter().map(|node| node.client()).collect();
    let load = Arc::new(UpgradeLoad::default());
    let sending =
        tokio::spawn(send_until_stopped(net.keys[0].clone(), clients.clone(), load.clone()));
    load.wait_for_progress().await;

    for id in 1..=3 {
        // The devnet's own certificates are optional. Removing them leaves a cluster without TLS
        // for the second part.
        let config = net.node(id).datadir.join("node.toml");
        let text = fs::read_to_string(&config).unwrap();
        let lines_without_tls: Vec<_> =
            text.lines().filter(|line| !line.starts_with("raft-tls-")).collect();
        fs::write(&config, lines_without_tls.join("\n")).unwrap();
        net.node(id).restart_gracefully().await;
        rotate_leadership(&mut net).await;
        load.wait_for_progress().await;
    }
    let certificates = dir.path().join("certificates");
    let output = crate::cluster::harness::blockraft_command(&[
        "cluster",
        "cert",
        "--missing",
        "--node-id",
        "1,2,3",
    ])
    .arg("--dir")
    .arg(&certificates)
    .output()
    .unwrap();
    assert!(output.status.success(), "{output:?}");
    for optional in ["true", "false"] {
        for id in 1..=3 {
            let file = |name: String| certificates.join(name).display().to_string();
            let node = net.node(id);
            node.set_env("BLOCKRAFT_RAFT_TLS_CA", file("ca.pem".to_owned()));
            node.set_env("BLOCKRAFT_RAFT_TLS_CERT", file(format!("node-{id}.pem")));
            node.set_env("BLOCKRAFT_RAFT_TLS_KEY", file(format!("node-{id}.key")));
            node.set_env("BLOCKRAFT_RAFT_TLS_OPTIONAL", optional.to_owned());
            node.restart_gracefully().await;
            load.wait_for_progress().await;
        }
    }
    rotate_leadership(&mut net).await;
    load.wait_for_progress().await;

    load.is_stopped.store(true, Ordering::Relaxed);
    let sent = sending.await.unwrap();
    assert!(sent.len() > 100, "the load went on: {}", sent.len());
    for hash in sent {
        assert_eq!(wait_for_receipt(&clients[0], hash).await["status"], "0x1");
    }
    assert_same_chain(&clients).await;
    net.stop();
}

/// Starts a stopped node with an earlier program and an empty data directory.
fn downgrade_node(node: &mut DevnetNode, program: &Path) {
    let upgraded = node.datadir.with_extension("upgraded");
    fs::rename(&node.datadir, &upgraded).unwrap();
    let mut init = std::process::Command::new(program);
    init.args(["init", "--node-id", &node.id.to_string(), "--datadir"]).arg(&node.datadir);
    let output = init.arg("--genesis").arg(upgraded.join("genesis.json")).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    for file in ["node.toml", "node.log"] {
        fs::copy(upgraded.join(file), node.datadir.join(file)).unwrap();
    }
    node.restart_with_program(program);
}

#[tokio::test(flavor = "multi_thread")]
async fn member_downgrades_under_an_upgraded_leader_with_a_compacted_log() {
    let dir = tempfile::tempdir().unwrap();
    let Some(program) = previous_release() else { return };
    let short_log =
        [("BLOCKRAFT_RAFT_SNAPSHOT_ENTRIES", "20"), ("BLOCKRAFT_RAFT_LOG_ENTRIES_KEPT", "5")];
    let chain = dir.path().join("chain");
    let flags = ["--block-time", "0.05"];
    let mut net = Devnet::start_program(&program, 3, &chain, &flags, &short_log);
    net.node(1).restart_gracefully().await;
    net.node(2).restart_gracefully().await;
    let leader = net.node(1).client();
    let datadir = net.node(1).datadir.clone();
    let is_cut = async || latest_block_number(&leader).await.filter(|number| *number > 120);
    let height = eventually("the log is cut", POLL_TIMEOUT, is_cut).await;

    let node = net.node(2);
    node.terminate();
    let leads = async || {
        // Refused while the members elect a leader, and when node 1 leads already.
        let _ = run_on_datadir(&datadir, &["member", "move-leader", "1"]);
        (rpc_call(&leader, "blockraft_status", vec![]).await.ok()?["leader"] == 1).then_some(())
    };
    eventually("an upgraded member leads", POLL_TIMEOUT, leads).await;
    downgrade_node(node, &program);
    let client = node.client();
    let has_chain = async || latest_block_number(&client).await.filter(|number| *number > height);
    eventually("it gets the chain again", POLL_TIMEOUT, has_chain).await;
    assert_same_chain(&[leader, client]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn edits_of_old_blocks_are_backed_up_and_served_across_an_upgrade() {
    let dir = tempfile::tempdir().unwrap();
    let Some(program) = previous_release() else { return };
    let chain = dir.path().join("chain");
    let mut net = Devnet::start_program(&program, 1, &chain, &["--block-time", "0"], &[]);
    let node = net.node(1);
    let contract = Address::repeat_byte(0xc0).to_string();
    // Together they exceed the size of the edits that a position contains.
    let codes = ["00", "01", "02", "03", "04"].map(|byte| format!("0x{}", byte.repeat(1 << 20)));
    let first = latest_block_number(&node.client()).await.unwrap();
    for code in &codes {
        let params = vec![contract.as_str().into(), code.as_str().into()];
        rpc_call(&node.client(), "anvil_setCode", params).await.unwrap();
        rpc_call(&node.client(), "evm_mine", vec![]).await.unwrap();
    }

    for name in ["before", "after"] {
        let backup = dir.path().join(name);
        run_on_datadir(&node.datadir, &["snapshot", "save", backup.to_str().unwrap()]).unwrap();
        for (block, code) in (first..).zip(&codes) {
            let params = vec![contract.as_str().into(), format!("{block:#x}").into()];
            let served = rpc_call(&node.client(), "eth_getCode", params).await.unwrap();
            assert!(served == code.as_str(), "block {block} {name} the upgrade");
        }
        node.restart_gracefully().await;
    }
}
