//! Forks of several members, whose base values are in the log.

use super::harness::{ALICE, BOB, Client, KEY, Node, STORE, Upstream, hex, until};
use crate::cluster::harness::{Devnet, blockraft, free_ports, quantity, run, signal};
use blockraft_test_support::NodeProcess;
use serde_json::{Value, json};
use std::{fs, path::Path, thread};

const SHORT_LOG: [(&str, &str); 2] =
    [("BLOCKRAFT_RAFT_SNAPSHOT_ENTRIES", "10"), ("BLOCKRAFT_RAFT_LOG_ENTRIES_KEPT", "2")];

fn client(net: &mut Devnet, id: u64) -> Client {
    Client::new(net.node(id).url.rsplit(':').next().unwrap().parse().unwrap())
}

fn start(upstream: &Upstream, settings: &[(&str, &str)]) -> Devnet {
    let flags = ["--block-time", "0", "--retries", "0", "--fork-url", &upstream.url];
    let mut net = Devnet::start_with(&upstream.folder.path().join("net"), &flags, settings);
    client(&mut net, 1).call("anvil_autoImpersonateAccount", json!([true]));
    net
}

fn metric(client: &Client, name: &str) -> u64 {
    crate::cluster::distributed::metric(&format!("127.0.0.1:{}", client.port), name)
}

/// Mines blocks until all `members` have cut their present log, so that a new member needs a state
/// transfer.
fn cut_log(members: &[Client]) {
    let applied = members.iter().map(|member| metric(member, "blockraft_raft_applied_index"));
    let applied = applied.max().unwrap();
    let is_cut = |member| metric(member, "blockraft_raft_cut_index") > applied;
    until("the log to be cut", || {
        members[0].call("anvil_mine", json!([10]));
        members.iter().all(is_cut).then_some(())
    });
}

fn trace(client: &Client, hash: &Value) -> Result<Value, String> {
    client.try_call("debug_traceTransaction", json!([hash, { "tracer": "prestateTracer" }]))
}

fn holds_the_key(path: &Path) -> bool {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().any(|entry| holds_the_key(&entry.path())),
        Err(_) => fs::read(path).is_ok_and(|bytes| String::from_utf8_lossy(&bytes).contains(KEY)),
    }
}

#[test]
fn fork_failover_member_join_and_backup_work_without_the_upstream() {
    let upstream = Upstream::start("anvil --timestamp 1000000");
    let sum = upstream.node.deploy_sum();
    let store = upstream.node.deploy(STORE);
    upstream.node.store(&store, 1, 7);
    let mut net = start(&upstream, &SHORT_LOG);
    let old = net.leader;
    let folder = upstream.folder.path();
    let [first, second] = [old % 3 + 1, (old + 1) % 3 + 1];
    let members = [client(&mut net, first), client(&mut net, second)];

    // The leader dies while the slots of a transaction are on their way.
    let leader = net.node(old).pid;
    let killed = std::sync::Once::new();
    upstream.proxy.lock().rewrite = Some(Box::new(move |call, _| {
        if call["method"] == "eth_getStorageAt" && call["params"][1] == format!("0x{:064x}", 100) {
            killed.call_once(|| signal(leader, "KILL"));
        }
    }));
    let receipt = members[0].send(json!({ "to": sum }));
    assert_eq!(receipt["status"], "0x1");
    assert_ne!(members[0].call("blockraft_status", json!([]))["leader"], old);
    let block = members[0].call("eth_getBlockByNumber", json!([receipt["blockNumber"], false]));
    assert!(quantity(&block["timestamp"]) < 1_001_000, "the clock goes on from the forked block");

    // A value that one member has only read reaches the other without a request.
    assert_eq!(members[0].slot(&store, 1), 7);
    upstream.proxy.lock().refuse = Some(|_| Some(503));
    until("the value to be logged", || {
        members[1].try_call("eth_getStorageAt", json!([store, "0x1", "latest"])).ok()
    });
    let missing = members[1].try_call("eth_getStorageAt", json!([store, "0x2", "latest"]));
    assert!(missing.unwrap_err().contains("HTTP 503"));
    assert!(members[1].call("blockraft_status", json!([]))["upstreamFailure"].is_string());

    let datadir = net.node(first).datadir.clone();
    run(&datadir, &["member", "remove", &old.to_string()]).unwrap();
    cut_log(&members);
    let new = net.start_stranger(4, folder.join("node-4"));
    let address = format!("4={}/{}", new.raft, new.url.trim_start_matches("http://"));
    let fourth = client(&mut net, 4);
    until("the new node to be added", || run(&datadir, &["member", "add", &address]).ok());
    let hash = &receipt["transactionHash"];
    let head = json!([hex(members[0].head()), false]);
    let expected =
        (trace(&members[0], hash).unwrap(), members[0].call("eth_getBlockByNumber", head.clone()));
    let check = |other: &Client| {
        let block = until("the head", || {
            other.try_call("eth_getBlockByNumber", head.clone()).ok().filter(Value::is_object)
        });
        assert_eq!((trace(other, hash).unwrap(), block), expected);
        assert_eq!(other.slot(&store, 1), 7);
    };
    [&members[1], &fourth].into_iter().for_each(check);
    assert!(metric(&fourth, "blockraft_transfer_received_bytes_total") > 0);

    let backup = folder.join("backup");
    let copy = folder.join("copy");
    run(&datadir, &["snapshot", "save", backup.to_str().unwrap()]).unwrap();
    let port = free_ports(2);
    let [rpc, raft] = [port, port + 1].map(|port| format!("127.0.0.1:{port}"));
    let genesis = datadir.join("genesis.json");
    run(
        &copy,
        &[
            "snapshot",
            "restore",
            backup.to_str().unwrap(),
            "--genesis",
            genesis.to_str().unwrap(),
            "--member",
            &format!("1={raft}/{rpc}"),
        ],
    )
    .unwrap();
    let mut restored = blockraft(&["node", "--rpc-addr", &rpc, "--raft-addr", &raft, "--datadir"]);
    let restored = NodeProcess::spawn(restored.arg(&copy));
    check(&Client::new(port));
    drop(restored);

    // The new member has no URL, and asks one that has.
    upstream.proxy.lock().refuse = None;
    assert_eq!(fourth.slot(&store, 2), 0);
    assert_eq!(fourth.call("eth_getBlockByNumber", json!(["0x1", false]))["number"], "0x1");
    net.stop();
    assert!(!holds_the_key(&folder.join("net")) && !holds_the_key(&backup));
}

#[test]
fn fork_reset_replicates_to_every_member() {
    let upstream = Upstream::start("anvil");
    let store = upstream.node.deploy(STORE);
    [1, 2, 3].into_iter().for_each(|value| drop(upstream.node.store(&store, 1, value)));
    let mut net = start(&upstream, &SHORT_LOG);
    let [asked, absent] = [net.leader % 3 + 1, (net.leader + 1) % 3 + 1];
    let member = client(&mut net, asked);
    let folder = upstream.folder.path();
    let reset = |number: u64| {
        member.try_call("anvil_reset", json!([{ "forking": { "blockNumber": number } }]))
    };
    let wait_for_state = |other: &Client, value: u64| {
        let head = json!([hex(member.head()), false]);
        let expected = member.call("eth_getBlockByNumber", head.clone());
        until("the new chain", || {
            other.try_call("eth_getBlockByNumber", head.clone()).ok().filter(|it| *it == expected)
        });
        // Slot 1 is the upstream's. Only the chain before the reset has slot 3.
        assert_eq!([1, 2, 3].map(|slot| other.slot(&store, slot)), [value, 8, 0]);
    };
    let old_genesis = folder.join("old.json");
    fs::copy(net.node(asked).datadir.join("genesis.json"), &old_genesis).unwrap();
    member.store(&store, 3, 9);
    assert_eq!(client(&mut net, absent).slot(&store, 1), 3);

    net.node(absent).kill();
    assert!(reset(2).unwrap_err().contains("start, upgrade or remove it first"));
    net.node(absent).restart();
    until("the reset", || reset(2).ok());
    member.store(&store, 2, 8);
    (1..=3).for_each(|id| wait_for_state(&client(&mut net, id), 1));

    // One member misses a reset, and starts with the first genesis file. A node that is no member
    // yet misses it too.
    let datadir = net.node(asked).datadir.clone();
    let new = net.start_stranger(4, folder.join("node-4"));
    let address = format!("4={}/{}", new.raft, new.url.trim_start_matches("http://"));
    until("the new node's genesis", || folder.join("node-4/genesis.json").exists().then_some(()));
    net.node(absent).kill();
    until("the reset", || reset(3).ok());
    member.store(&store, 2, 8);
    net.node(absent).set("BLOCKRAFT_GENESIS", old_genesis.display().to_string());
    net.node(absent).restart();
    wait_for_state(&client(&mut net, absent), 2);

    cut_log(&[1, 2, 3].map(|id| client(&mut net, id)));
    until("the new node to be added", || run(&datadir, &["member", "add", &address]).ok());
    let fourth = client(&mut net, 4);
    wait_for_state(&fourth, 2);
    assert!(metric(&fourth, "blockraft_transfer_received_bytes_total") > 0);
    let genesis = |datadir: &Path| fs::read(datadir.join("genesis.json")).unwrap();
    assert_eq!(genesis(&folder.join("node-4")), genesis(&datadir));

    let head = member.head();
    net.stop();
    upstream.proxy.lock().refuse = Some(|_| Some(503));
    let mut net = start(&upstream, &[]);
    for member in [1, 2, 3].map(|id| client(&mut net, id)) {
        assert_eq!((member.head(), member.slot(&store, 1), member.slot(&store, 2)), (head, 2, 8));
    }
}

#[test]
fn all_members_of_a_forked_chain_use_the_upstream_state_value_committed_first() {
    let upstream = Upstream::start("anvil");
    let stranger = BOB.replace('7', "8");
    upstream.node.send(json!({ "to": stranger, "value": "0x1" }));
    let mut net = start(&upstream, &[]);
    let members = [1, 2, 3].map(|id| client(&mut net, id));
    // Every request gets another balance.
    let balance = std::sync::atomic::AtomicU64::new(100);
    upstream.proxy.lock().rewrite = Some(Box::new(move |call, response| {
        if call["method"] == "eth_getAccountInfo" {
            response["result"]["balance"] =
                json!(hex(balance.fetch_add(1, std::sync::atomic::Ordering::Relaxed)));
        }
    }));
    let read = |member: &Client| member.call("eth_getBalance", json!([stranger, "latest"]));
    thread::scope(|scope| members.iter().for_each(|member| drop(scope.spawn(|| read(member)))));
    let receipt = members[0].send(json!({ "to": stranger, "value": "0x1" }));
    let traces = members
        .each_ref()
        .map(|member| until("the block", || trace(member, &receipt["transactionHash"]).ok()));
    assert!(traces.iter().all(|trace| *trace == traces[0]), "{traces:?}");
    assert_eq!(quantity(&read(&members[2])), quantity(&traces[0][&stranger]["balance"]) + 1);
}

#[test]
fn genesis_file_reproduces_a_forked_chain_on_any_node() {
    let upstream = Upstream::start("anvil");
    let store = upstream.node.deploy(STORE);
    upstream.node.store(&store, 1, 7);
    let line = format!(
        "genesis --chain-id 77 --block-time 0 --fund {ALICE}=5 --out fork.json --fork-url {}",
        upstream.url
    );
    let written = blockraft(&line.split(' ').collect::<Vec<_>>())
        .current_dir(&upstream.folder)
        .output()
        .unwrap();
    assert!(written.status.success(), "{written:?}");
    assert!(!holds_the_key(&upstream.folder.path().join("fork.json")));
    upstream.node.store(&store, 1, 8);

    let without_url = Node::try_start(&upstream.folder, "dev --genesis fork.json");
    assert!(
        without_url
            .err()
            .unwrap()
            .contains("holds a fork of chain 31337 at block 2: give --fork-url")
    );
    let fork = Node::start(
        &upstream.folder,
        &format!("dev --genesis fork.json --fork-url {}", upstream.url),
    );
    assert_eq!((fork.call("eth_chainId", json!([])), fork.slot(&store, 1)), (json!("0x4d"), 7));
    assert_eq!(fork.store(&store, 1, 9)["blockNumber"], "0x3");
}
