//! Tests of the upgrade window: clusters of the last two releases are upgraded member by member,
//! and older members are refused.

use crate::cluster::harness::{
    Devnet, DevnetNode, assert_same_chain, eventually, latest_block_number, rpc_call,
    run_on_datadir, signed_transfer, wait_for_receipt,
};
use alloy_primitives::{Address, B256};
use alloy_signer_local::PrivateKeySigner;
use blockraft_test_support::{is_left_to_full_run, report_skipped_test, test_suite_archives};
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

/// The commit of the previous release, 0.8.0.
pub(super) const PREVIOUS_RELEASE: &str = "009aa803";
/// The commit of the newest release whose loads hold no lease, 0.7.0.
pub(super) const RELEASE_WITHOUT_LEASES: &str = "7ec52a21";
/// The commit of the oldest release from which a rolling upgrade is supported, 0.6.0.
pub(super) const OLDEST_SUPPORTED_RELEASE: &str = "065b41a5";
/// The commit of the newest release whose members are refused, 0.5.0.
pub(super) const NEWEST_UNSUPPORTED_RELEASE: &str = "6c03526a";
/// The releases whose programs every run of the tests needs. Only a full run tests older ones.
const RECENT_RELEASES: [&str; 4] = [
    PREVIOUS_RELEASE,
    RELEASE_WITHOUT_LEASES,
    OLDEST_SUPPORTED_RELEASE,
    NEWEST_UNSUPPORTED_RELEASE,
];
/// The commits of the releases whose members are refused.
const UNSUPPORTED_RELEASES: [&str; 7] =
    ["850412d", "86d84a7", "aead74f", "dfeb786", "507ed04", "c066b0ac", NEWEST_UNSUPPORTED_RELEASE];
const POLL_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the program of a release, or reports why the test does not run. `BLOCKRAFT_PREVIOUS`
/// overrides the program of the previous release.
pub(super) fn release_binary(commit: &str) -> Option<PathBuf> {
    if let Some(program) = env::var_os("BLOCKRAFT_PREVIOUS").filter(|_| commit == PREVIOUS_RELEASE)
    {
        // Tests run in the folder of their crate, and users name paths from the root of the
        // checkout.
        let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(program);
        assert!(program.is_file(), "BLOCKRAFT_PREVIOUS: {} does not exist", program.display());
        return Some(program);
    }

    let is_recent = RECENT_RELEASES.contains(&commit);
    if !is_recent && is_left_to_full_run("the whole test, which runs an old release") {
        return None;
    }

    let path = test_suite_archives::test_cache_path(&format!("releases/blockraft-{commit}"));
    if let Some(program) = path.filter(|path| path.is_file()) {
        return Some(program);
    }

    // CI provides the recent programs, so only their absence fails it.
    let requirement = format!("the program of release {commit}");
    let build = format!("tests/compat/build-release.sh {commit}");
    if is_recent {
        report_skipped_test(&requirement, Some(&build));
    } else {
        report_skipped_test(&format!("{requirement}; run {build}"), None);
    }
    None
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
    upgrade_under_load(PREVIOUS_RELEASE).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rolling_upgrade_from_the_oldest_supported_release_keeps_the_cluster_available() {
    upgrade_under_load(OLDEST_SUPPORTED_RELEASE).await;
}

async fn upgrade_under_load(commit: &str) {
    let dir = tempfile::tempdir().unwrap();
    let Some(program) = release_binary(commit) else { return };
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

/// Sends an account's first value transfer through member `id`, and retries until that member has
/// its receipt.
async fn send_first_transfer(net: &mut Devnet, id: u64, key: usize) -> B256 {
    let (hash, raw) = signed_transfer(&net.keys[key], 0, Address::repeat_byte(1));
    let client = net.node(id).client();
    eventually("the transfer is in a block", POLL_TIMEOUT, async || {
        // Refused during an election, and once the transfer is known.
        let _ = rpc_call(&client, "eth_sendRawTransaction", vec![raw.clone().into()]).await;
        let found =
            rpc_call(&client, "eth_getTransactionReceipt", vec![hash.to_string().into()]).await;
        found.ok().filter(|receipt| !receipt.is_null())
    })
    .await;
    hash
}

/// Upgrades a cluster of an unsupported release member by member, and then lets that release try to
/// rejoin. Asserts that it is refused as leader, as follower and as new member.
async fn assert_release_is_refused(commit: &str) {
    let dir = tempfile::tempdir().unwrap();
    let Some(program) = release_binary(commit) else { return };
    let chain = dir.path().join("chain");
    let settings = [("BLOCKRAFT_DRAIN", "0")];
    let mut net = Devnet::start_program(&program, 3, &chain, &["--block-time", "0"], &settings);
    let mut acknowledged = vec![send_first_transfer(&mut net, 1, 0).await];

    // The old majority continues, and the upgraded member reports why it does not take part.
    net.node(1).stop().await;
    net.node(1).restart();
    let first = net.node(1).client();
    let datadir = net.node(1).datadir.clone();
    let status = async || rpc_call(&first, "blockraft_status", vec![]).await.ok();
    let fault = async || Some(status().await?["fault"].as_str()?.to_owned());
    let fault = eventually("the old members are refused", POLL_TIMEOUT, fault).await;
    assert!(fault.contains("to 0.6.0") && fault.contains("stop all members"), "{fault}");
    acknowledged.push(send_first_transfer(&mut net, 2, 1).await);
    assert!(status().await.unwrap()["leader"].is_null());

    // The upgraded majority continues without the old follower.
    net.node(2).restart_gracefully().await;
    acknowledged.push(send_first_transfer(&mut net, 1, 2).await);
    eventually("the list of members marks it", POLL_TIMEOUT, async || {
        let list = run_on_datadir(&datadir, &["member", "list"]).ok()?;
        (list["transfers"][0]["id"] == 3 && list["transfers"][0]["needsUpgrade"] == true)
            .then_some(())
    })
    .await;
    let refused =
        run_on_datadir(&datadir, &["settings", "set", "--gas-limit", "200000000"]).unwrap_err();
    assert!(refused.starts_with("node 3 runs a release before 0.6.0"), "{refused}");
    let old = net.node(3).client();
    assert!(latest_block_number(&old).await < latest_block_number(&first).await);

    net.node(3).restart_gracefully().await;
    let clients: Vec<_> = net.nodes.iter().map(DevnetNode::client).collect();
    for (client, hash) in clients.iter().flat_map(|c| acknowledged.iter().map(move |h| (c, h))) {
        wait_for_receipt(client, *hash).await;
    }
    assert_same_chain(&clients).await;

    net.node(1).terminate();
    downgrade_node(net.node(1), &program);
    let logs = [2, 3].map(|id| net.node(id).datadir.join("node.log"));
    let names_it = |log| fs::read_to_string(log).unwrap().contains("node 1 runs a release before");
    let is_logged = async || logs.iter().any(names_it).then_some(());
    eventually("the newcomer is refused", POLL_TIMEOUT, is_logged).await;
    send_first_transfer(&mut net, 2, 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_running_unsupported_release_850412d_is_rejected() {
    assert_release_is_refused("850412d").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_running_unsupported_release_86d84a7_is_rejected() {
    assert_release_is_refused("86d84a7").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_running_unsupported_release_aead74f_is_rejected() {
    assert_release_is_refused("aead74f").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_running_unsupported_release_dfeb786_is_rejected() {
    assert_release_is_refused("dfeb786").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_running_unsupported_release_507ed04_is_rejected() {
    assert_release_is_refused("507ed04").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_running_unsupported_release_c066b0ac_is_rejected() {
    assert_release_is_refused("c066b0ac").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_running_unsupported_release_6c03526a_is_rejected() {
    assert_release_is_refused(NEWEST_UNSUPPORTED_RELEASE).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_of_an_unsupported_release_upgrades_with_all_members_stopped() {
    for commit in UNSUPPORTED_RELEASES {
        let dir = tempfile::tempdir().unwrap();
        let Some(program) = release_binary(commit) else { continue };
        let chain = dir.path().join("chain");
        let settings = [("BLOCKRAFT_DRAIN", "0")];
        let mut net = Devnet::start_program(&program, 3, &chain, &["--block-time", "0"], &settings);
        let before = send_first_transfer(&mut net, 1, 0).await;
        net.stop();

        net.nodes.iter_mut().for_each(DevnetNode::restart);
        let after = send_first_transfer(&mut net, 2, 1).await;

        let clients: Vec<_> = net.nodes.iter().map(DevnetNode::client).collect();
        for client in &clients {
            wait_for_receipt(client, before).await;
            wait_for_receipt(client, after).await;
        }
        assert_same_chain(&clients).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn member_downgrades_under_an_upgraded_leader_with_a_compacted_log() {
    check_downgrade(PREVIOUS_RELEASE).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_downgrades_to_the_oldest_supported_release() {
    check_downgrade(OLDEST_SUPPORTED_RELEASE).await;
}

async fn check_downgrade(commit: &str) {
    let dir = tempfile::tempdir().unwrap();
    let Some(program) = release_binary(commit) else { return };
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
