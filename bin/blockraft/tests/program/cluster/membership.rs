//! Tests cluster membership: nodes join and leave during block production (`blockraft member`), and
//! one node continues alone after the others are lost (`blockraft recover`).

use crate::cluster::{
    distributed_execution::wait_for_agreed_leader,
    harness::{
        Devnet, DevnetNode, assert_same_chain, blockraft_command, eventually, latest_block_number,
        reserve_ports, rpc_call, run_on_datadir, send_signal, signed_transfer, wait_for_receipt,
    },
};
use alloy_primitives::{Address, B256};
use blockraft_node::operator_api::OperatorRequestError;
use blockraft_test_support::{ChildProcessGuard, WAIT_TIMEOUT};
use serde_json::{Value, json};
use std::{
    io::{BufRead, BufReader, Write},
    os::unix::net::UnixStream,
    path::Path,
    process::Stdio,
    time::Duration,
};

/// Runs a `blockraft member` subcommand on a running node. Returns the resulting membership, or the
/// error.
fn run_member_command(datadir: &Path, args: &[&str]) -> Result<Value, String> {
    run_on_datadir(datadir, &[&["member"], args].concat())
}

/// Returns the ids of the voters and those of the learners.
fn voter_and_learner_ids(cluster: &Value) -> [Vec<u64>; 2] {
    [true, false].map(|voter| {
        let members = cluster["members"].as_array().expect("members").iter();
        members.filter(|m| m["voter"] == voter).map(|m| m["id"].as_u64().expect("an id")).collect()
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn new_node_joins_syncs_becomes_a_voter_and_replaces_the_leader() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start(dir.path(), &["--block-time", "0.1"]);
    let (hash, raw) = signed_transfer(&net.keys[0], 0, Address::repeat_byte(1));
    rpc_call(&net.nodes[0].client(), "eth_sendRawTransaction", vec![raw.into()]).await.unwrap();
    wait_for_receipt(&net.nodes[0].client(), hash).await;

    // Any member accepts commands, and serves several connections concurrently.
    let [first, second] = [0, 1].map(|index| net.nodes[index].datadir.clone());
    let mut slow = UnixStream::connect(first.join("operator.sock")).unwrap();
    slow.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    assert_eq!(
        voter_and_learner_ids(&run_member_command(&first, &["list"]).unwrap()),
        [vec![1, 2, 3], vec![]]
    );
    slow.write_all(b"{\"Members\":\"list\"}\n").unwrap();
    let mut response = String::new();
    BufReader::new(slow).read_line(&mut response).unwrap();
    assert!(response.starts_with("{\"Done\":"), "{response}");
    let new = net.start_non_member(4, dir.path().join("node-4"));
    let client = new.client();
    let address = format!("4={}/{}", new.raft_addr, new.url.trim_start_matches("http://"));
    assert_eq!(
        run_member_command(&second, &["promote", "4"]),
        Err("node 4 is not a member".to_owned())
    );
    let added = run_member_command(&second, &["add", &address]).unwrap();
    assert_eq!(voter_and_learner_ids(&added), [vec![1, 2, 3], vec![4]]);
    assert_eq!(wait_for_receipt(&client, hash).await["status"], "0x1");
    let promoted = eventually("it has caught up", Duration::from_secs(20), async || {
        run_member_command(&first, &["promote", "4"]).ok()
    });
    assert_eq!(voter_and_learner_ids(&promoted.await), [vec![1, 2, 3, 4], vec![]]);

    let old = wait_for_agreed_leader(&net).await;
    let after_removal = run_member_command(&first, &["remove", &old.to_string()]).unwrap();
    assert!(
        !voter_and_learner_ids(&after_removal)[0].contains(&old)
            && voter_and_learner_ids(&after_removal)[0].len() == 3,
        "{after_removal}"
    );
    let removed = net.node(old).client();
    eventually("who is left out is not ready", Duration::from_secs(20), async || {
        rpc_call(&removed, "blockraft_status", vec![]).await.ok()?["leader"].is_null().then_some(())
    })
    .await;
    net.node(old).kill();
    net.nodes.retain(|node| node.id != old);
    let datadir = net.node(4).datadir.clone();
    if wait_for_agreed_leader(&net).await != 4 {
        assert_eq!(run_member_command(&datadir, &["move-leader", "4"]).unwrap()["leader"], 4);
    }

    // A majority of the three remaining members is two, so the new member is needed for a quorum.
    let mut others = net.nodes.iter().map(|node| node.id).filter(|id| *id != 4);
    let lost = others.next().unwrap();
    let remaining = others.next().unwrap();
    net.node(lost).kill();
    eventually("the leader notices", Duration::from_secs(20), async || {
        let cluster = run_member_command(&datadir, &["list"]).ok()?;
        let mut members = cluster["members"].as_array()?.iter();
        members.find(|member| member["id"] == lost && member["answers"] == false).cloned()
    })
    .await;
    let reason = "only 1 of the 2 remaining voters are reachable, so the cluster would lose its \
                  quorum: start the others first";
    assert_eq!(
        run_member_command(&datadir, &["remove", &remaining.to_string()]),
        Err(reason.to_owned())
    );
    let (hash, raw) = signed_transfer(&net.keys[0], 1, Address::repeat_byte(1));
    rpc_call(&client, "eth_sendRawTransaction", vec![raw.into()]).await.unwrap();
    assert_eq!(wait_for_receipt(&client, hash).await["status"], "0x1");
    let clients: Vec<_> =
        net.nodes.iter().filter(|node| node.id != lost).map(|node| node.client()).collect();
    assert_same_chain(&clients).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn last_surviving_member_continues_alone_after_forced_recovery() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start(dir.path(), &["--block-time", "0.1"]);
    let (hash, raw) = signed_transfer(&net.keys[0], 0, Address::repeat_byte(1));
    rpc_call(&net.nodes[1].client(), "eth_sendRawTransaction", vec![raw.into()]).await.unwrap();
    wait_for_receipt(&net.nodes[0].client(), hash).await;
    let survivor = net.nodes[0].datadir.clone();
    let lost = net.nodes[1].datadir.clone();
    assert!(
        run_on_datadir(&survivor, &["recover"]).unwrap_err().contains("in use by another process")
    );
    assert!(net.interrupt().success());

    let survey = run_on_datadir(&survivor, &["recover"]).unwrap();
    assert_eq!((&survey["members"], &survey["isAlone"]), (&json!([1, 2, 3]), &json!(false)));
    let recover = || run_on_datadir(&survivor, &["recover", "--force-new-cluster"]);
    assert_eq!(recover().unwrap()["wasComplete"], false);
    assert_eq!(recover().unwrap()["wasComplete"], true);

    // A member that was believed lost returns, and cannot join the recovered node.
    net.nodes[0].restart();
    net.nodes[1].restart();
    let client = net.nodes[0].client();
    let (next, raw) = signed_transfer(&net.keys[0], 1, Address::repeat_byte(1));
    eventually("it leads alone", Duration::from_secs(20), async || {
        rpc_call(&client, "eth_sendRawTransaction", vec![raw.clone().into()]).await.ok()
    })
    .await;
    for hash in [hash, next] {
        assert_eq!(wait_for_receipt(&client, hash).await["status"], "0x1");
    }
    assert_eq!(
        voter_and_learner_ids(&run_member_command(&survivor, &["list"]).unwrap()),
        [vec![1], vec![]]
    );
    let other = net.nodes[1].client();
    eventually("it answers", Duration::from_secs(20), async || latest_block_number(&other).await)
        .await;
    assert_eq!(
        run_member_command(&lost, &["list"]),
        Err(OperatorRequestError::NoLeader.to_string())
    );
}

/// Simulates a disk replacement: deletes a node's data directory, and initialises it again with the
/// same configuration.
fn wipe_data_directory(node: &DevnetNode, genesis: &Path) {
    let config = std::fs::read(node.datadir.join("node.toml")).unwrap();
    std::fs::remove_dir_all(&node.datadir).unwrap();
    let id = node.id.to_string();
    let genesis = genesis.to_str().unwrap();
    run_on_datadir(&node.datadir, &["init", "--genesis", genesis, "--node-id", &id]).unwrap();
    std::fs::write(node.datadir.join("node.toml"), config).unwrap();
    std::fs::write(node.datadir.join("node.log"), []).unwrap();
}

/// Starts a devnet, stops it after one value transfer, and wipes its first node. Returns the devnet
/// and the transaction's hash.
async fn stopped_devnet_with_wiped_member(dir: &Path) -> (Devnet, B256) {
    let mut net = Devnet::start(dir, &["--block-time", "0.1"]);
    let (hash, raw) = signed_transfer(&net.keys[0], 0, Address::repeat_byte(1));
    rpc_call(&net.nodes[0].client(), "eth_sendRawTransaction", vec![raw.into()]).await.unwrap();
    wait_for_receipt(&net.nodes[0].client(), hash).await;
    assert!(net.interrupt().success());
    wipe_data_directory(&net.nodes[0], &net.nodes[1].datadir.join("genesis.json"));
    (net, hash)
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_member_that_starts_first_rejoins_its_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let (mut net, hash) = stopped_devnet_with_wiped_member(dir.path()).await;

    let clients: Vec<_> = net.nodes.iter().map(|node| node.client()).collect();
    net.nodes[0].restart();
    eventually("it answers", Duration::from_secs(20), async || {
        latest_block_number(&clients[0]).await
    })
    .await;
    net.nodes[1].restart();
    net.nodes[2].restart();
    assert_eq!(wait_for_receipt(&clients[0], hash).await["status"], "0x1");
    let datadir = net.nodes[0].datadir.clone();
    eventually("it votes again, once", Duration::from_secs(30), async || {
        (voter_and_learner_ids(&run_member_command(&datadir, &["list"]).ok()?)
            == [vec![1, 2, 3], vec![]])
        .then_some(())
    })
    .await;
    // Its vote is needed now.
    net.nodes[1].kill();
    let (next, raw) = signed_transfer(&net.keys[0], 1, Address::repeat_byte(1));
    eventually("the two go on", Duration::from_secs(20), async || {
        rpc_call(&clients[0], "eth_sendRawTransaction", vec![raw.clone().into()]).await.ok()
    })
    .await;
    assert_eq!(wait_for_receipt(&clients[2], next).await["status"], "0x1");
    assert_same_chain(&[clients[0].clone(), clients[2].clone()]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_sole_founder_waits_for_its_peers_and_warns_while_it_has_none() {
    let dir = tempfile::tempdir().unwrap();
    let (mut net, hash) = stopped_devnet_with_wiped_member(dir.path()).await;
    let entry = |node: &DevnetNode| {
        format!("{}={}/{}", node.id, node.raft_addr, node.url.trim_start_matches("http://"))
    };
    let entries: Vec<_> = net.nodes.iter().map(entry).collect();
    let client = net.node(1).client();
    let status = async || rpc_call(&client, "blockraft_status", vec![]).await.ok();

    net.node(1).set_env("BLOCKRAFT_MEMBERS", entries[0].clone());
    net.node(1).set_env("BLOCKRAFT_PEERS", entries.join(","));
    net.node(1).restart();
    eventually("it waits for its peers", WAIT_TIMEOUT, async || {
        status().await?["fault"].as_str()?.contains("node 2 of --peers").then_some(())
    })
    .await;
    net.node(2).restart();
    net.node(3).restart();
    assert_eq!(wait_for_receipt(&client, hash).await["status"], "0x1");

    let all_peers = entries.join(",");
    for (peers, bootstrap, has_warning) in
        [(&all_peers, true, false), (&entries[0], true, true), (&entries[0], false, false)]
    {
        net.node(1).set_env("BLOCKRAFT_PEERS", peers.clone());
        net.node(1).set_env("BLOCKRAFT_BOOTSTRAP", bootstrap.to_string());
        net.node(1).restart_gracefully().await;
        let status = status().await.unwrap();
        assert_eq!(status["warning"].is_string(), has_warning, "{peers} {bootstrap}: {status}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_bootstrap_member_rejoins_when_its_peers_return() {
    let dir = tempfile::tempdir().unwrap();
    let (mut net, hash) = stopped_devnet_with_wiped_member(dir.path()).await;

    // Node 1 lists only itself, as if the others had been added to a single-member cluster.
    let bootstrap_node = &mut net.nodes[0];
    let members = format!(
        "1={}/{}",
        bootstrap_node.raft_addr,
        bootstrap_node.url.trim_start_matches("http://")
    );
    bootstrap_node.env_vars.push(("BLOCKRAFT_MEMBERS".to_owned(), members));
    bootstrap_node.restart();
    let client = bootstrap_node.client();
    eventually("it has a chain of its own", Duration::from_secs(20), async || {
        latest_block_number(&client).await.filter(|number| *number > 0)
    })
    .await;
    net.nodes[1].restart();
    net.nodes[2].restart();
    let datadir = net.nodes[0].datadir.clone();
    eventually("it votes again", Duration::from_secs(40), async || {
        (voter_and_learner_ids(&run_member_command(&datadir, &["list"]).ok()?)
            == [vec![1, 2, 3], vec![]])
        .then_some(())
    })
    .await;
    assert_eq!(wait_for_receipt(&client, hash).await["status"], "0x1");
    assert_same_chain(&[client, net.nodes[1].client()]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn configured_members_unknown_to_the_raft_log_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start_nodes(1, dir.path(), &[], &[]);
    assert!(net.interrupt().success());
    let node = &net.nodes[0];
    let members = format!("1={}/127.0.0.1:2,2=127.0.0.1:3/127.0.0.1:4", node.raft_addr);
    let mut command =
        blockraft_command(&["node", "--raft-addr", &node.raft_addr, "--members", &members]);
    let refused = command.arg("--datadir").arg(&node.datadir).output().unwrap();
    let text = String::from_utf8(refused.stderr).unwrap();
    let expected = format!(
        "--members names node 1 ({0}), node 2 (127.0.0.1:3), but the data directory belongs to a cluster of node 1 ({0})",
        node.raft_addr
    );
    assert!(!refused.status.success() && text.contains(&expected), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn two_wiped_members_do_not_bootstrap_a_second_chain() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start(dir.path(), &["--block-time", "0.1"]);
    let client = net.nodes[0].client();
    eventually("there are blocks", Duration::from_secs(20), async || {
        latest_block_number(&client).await.filter(|number| *number > 0)
    })
    .await;
    assert!(net.interrupt().success());
    let genesis = net.nodes[0].datadir.join("genesis.json");
    net.nodes[1..].iter().for_each(|node| wipe_data_directory(node, &genesis));

    net.nodes[0].restart();
    eventually("it answers", Duration::from_secs(20), async || latest_block_number(&client).await)
        .await;
    net.nodes[1].restart();
    net.nodes[2].restart();
    let new = net.nodes[1].client();
    eventually("it answers", Duration::from_secs(20), async || latest_block_number(&new).await)
        .await;
    let result = run_member_command(&net.nodes[1].datadir, &["list"]);
    assert_eq!(
        result,
        Err(OperatorRequestError::NoLeader.to_string()),
        "a majority without a log elected one"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn removal_directly_after_a_crash_or_a_hang_does_not_cost_the_majority() {
    for signal in ["KILL", "STOP"] {
        let dir = tempfile::tempdir().unwrap();
        let mut net = Devnet::start(dir.path(), &["--block-time", "0"]);
        let leader = wait_for_agreed_leader(&net).await;
        let failed = leader % 3 + 1;
        let healthy = failed % 3 + 1;
        let datadir = net.node(healthy).datadir.clone();

        send_signal(net.node(failed).pid, signal);
        for id in [healthy, leader] {
            let refusal = run_member_command(&datadir, &["remove", &id.to_string()]).unwrap_err();
            assert!(refusal.starts_with("only 1 of the 2 remaining voters"), "{refusal}");
        }
        let cluster = run_member_command(&datadir, &["remove", &failed.to_string()]).unwrap();
        assert_eq!(voter_and_learner_ids(&cluster)[0].len(), 2);
        if signal == "STOP" {
            net.node(failed).kill();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn promotion_waits_for_its_node_and_the_list_shows_readiness() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start_nodes(1, dir.path(), &["--block-time", "0"], &[]);
    let datadir = net.nodes[0].datadir.clone();
    let new = net.start_non_member(2, dir.path().join("node-2"));
    let pid = new.pid;
    let address = format!("2={}/{}", new.raft_addr, new.url.trim_start_matches("http://"));
    send_signal(pid, "STOP");
    run_member_command(&datadir, &["add", &address]).unwrap();

    let listed = run_member_command(&datadir, &["list"]).unwrap();
    assert_eq!(listed["members"][0]["ready"], true);
    assert_eq!(listed["members"][1]["unreadyReasons"], json!(["it does not respond"]));

    let mut command = blockraft_command(&["member", "promote", "2", "--datadir"]);
    command.arg(&datadir).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut promotion = command.spawn().unwrap();
    let mut progress = String::new();
    let mut errors = BufReader::new(promotion.stderr.take().unwrap());
    errors.read_line(&mut progress).unwrap();
    send_signal(pid, "CONT");
    let exit = promotion.wait().unwrap();
    assert!(progress.starts_with("waiting up to 20 s until node 2"), "{progress}");
    assert!(exit.success());

    eventually("both voters are listed as ready", WAIT_TIMEOUT, async || {
        let output = blockraft_command(&["member", "list", "--datadir"]).arg(&datadir).output();
        let table = String::from_utf8(output.unwrap().stdout).unwrap();
        let is_ready_voter = |line: &&str| line.ends_with("  ready") && !line.contains("learner");
        (table.lines().filter(is_ready_voter).count() == 2).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_the_leader_has_just_dialled_does_not_count_as_dialling_it() {
    let dir = tempfile::tempdir().unwrap();
    let genesis = concat!(env!("CARGO_MANIFEST_DIR"), "/../../genesis/devnet-3.json");
    let port = reserve_ports(5);
    let [leader_raft, leader_rpc, raft, rpc, closed] =
        [0, 1, 2, 3, 4].map(|offset| format!("127.0.0.1:{}", port + offset));
    let start = |id: &str, raft_addr: &str, rpc_addr: &str, flags: &[&str]| {
        ChildProcessGuard::spawn(
            blockraft_command(&["node", "--node-id", id, "--genesis", genesis])
                .args(["--raft-addr", raft_addr, "--rpc-addr", rpc_addr])
                .args(flags)
                .arg("--datadir")
                .arg(dir.path().join(id))
                .stderr(Stdio::null()),
        )
    };

    // Nothing listens at the leader's listed address.
    let members = format!("1={closed}/{leader_rpc}");
    let _leader = start("1", &leader_raft, &leader_rpc, &["--members", members.as_str()]);
    let _learner = start("2", &raft, &rpc, &["--bootstrap", "false"]);
    let datadir = dir.path().join("1");
    let address = format!("2={raft}/{rpc}");
    eventually("the node is added", WAIT_TIMEOUT, async || {
        run_member_command(&datadir, &["add", &address]).ok()
    })
    .await;

    let reason = eventually("the node responds", WAIT_TIMEOUT, async || {
        let listed = run_member_command(&datadir, &["list"]).ok()?;
        let reason = listed["members"][1]["unreadyReasons"][0].as_str()?.to_owned();
        (reason != "it does not respond").then_some(reason)
    })
    .await;
    assert_eq!(reason, "it cannot dial the leader");
}
