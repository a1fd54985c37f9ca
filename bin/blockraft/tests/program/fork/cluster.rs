//! Tests forks that run on several members, which share their base values through the Raft log.

use super::harness::{
    ALICE, BOB, PROVIDER_KEY, ProxiedUpstream, STORE_CODE, hex_quantity, start_node,
    try_start_node, wait_until,
};
use crate::{
    cluster::harness::{
        Devnet, blockraft_command, parse_quantity, reserve_ports, run_on_datadir, send_signal,
    },
    test_node::NodeClient,
};
use blockraft_test_support::NodeProcess;
use serde_json::{Value, json};
use std::{fs, path::Path, thread};

/// Environment variables that make members take snapshots often and retain few log entries.
const SHORT_LOG_ENV: [(&str, &str); 2] =
    [("BLOCKRAFT_RAFT_SNAPSHOT_ENTRIES", "10"), ("BLOCKRAFT_RAFT_LOG_ENTRIES_KEPT", "2")];

fn member_client(devnet: &mut Devnet, id: u64) -> NodeClient {
    NodeClient::new(devnet.node(id).url.rsplit(':').next().unwrap().parse().unwrap())
}

/// Starts a three-member devnet that forks `upstream` and impersonates all accounts.
fn start_forked_devnet(upstream: &ProxiedUpstream, env_vars: &[(&str, &str)]) -> Devnet {
    let flags = ["--block-time", "0", "--retries", "0", "--fork-url", &upstream.url];
    let mut devnet = Devnet::start_with_env(&upstream.folder.path().join("net"), &flags, env_vars);
    member_client(&mut devnet, 1).call("anvil_autoImpersonateAccount", json!([true]));
    devnet
}

fn read_metric(client: &NodeClient, name: &str) -> u64 {
    crate::cluster::distributed_execution::read_metric(&format!("127.0.0.1:{}", client.port), name)
}

/// Mines blocks until all `members` have cut their current log, so that a new member needs a state
/// transfer.
fn mine_until_log_is_cut(members: &[NodeClient]) {
    let applied = members.iter().map(|member| read_metric(member, "blockraft_raft_applied_index"));
    let applied = applied.max().unwrap();
    let is_cut = |member| read_metric(member, "blockraft_raft_cut_index") > applied;
    wait_until("the log to be cut", || {
        members[0].call("anvil_mine", json!([10]));
        members.iter().all(is_cut).then_some(())
    });
}

fn trace_prestate(client: &NodeClient, hash: &Value) -> Result<Value, String> {
    client.try_call("debug_traceTransaction", json!([hash, { "tracer": "prestateTracer" }]))
}

/// Returns whether the file at `path`, or any file below it, contains the provider's key.
fn contains_provider_key(path: &Path) -> bool {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().any(|entry| contains_provider_key(&entry.path())),
        Err(_) => {
            fs::read(path).is_ok_and(|bytes| String::from_utf8_lossy(&bytes).contains(PROVIDER_KEY))
        }
    }
}

#[test]
fn filter_has_the_logs_of_the_upstream_at_every_member_and_after_a_failover() {
    let upstream = ProxiedUpstream::start("anvil");
    let store = upstream.node.deploy(STORE_CODE);
    let old_log = upstream.node.write_slot(&store, 1, 7)["logs"][0].clone();
    upstream.node.call("anvil_mine", json!([2]));
    let mut devnet = start_forked_devnet(&upstream, &[]);
    let members = [1, 2, 3].map(|id| member_client(&mut devnet, id));
    let new_log = members[0].write_slot(&store, 1, 8)["logs"][0].clone();
    let head = members[0].head_number();
    wait_until("every member has the block", || {
        members.iter().all(|member| member.head_number() == head).then_some(())
    });

    let filters = [
        (json!({ "fromBlock": "earliest" }), json!([old_log, new_log])),
        (json!({ "fromBlock": "0x1", "address": store }), json!([old_log, new_log])),
        (json!({ "fromBlock": "0x1", "toBlock": old_log["blockNumber"] }), json!([old_log])),
        (json!({ "blockHash": new_log["blockHash"] }), json!([new_log])),
    ];
    let filters =
        filters.map(|(criteria, logs)| (members[0].call("eth_newFilter", json!([criteria])), logs));
    let check = |members: &[NodeClient]| {
        for member in members {
            for (id, logs) in &filters {
                assert_eq!(member.call("eth_getFilterLogs", json!([id])), *logs);
            }
        }
    };
    check(&members);
    devnet.node(1).kill();
    check(&members[1..]);
}

#[test]
fn fork_failover_member_join_and_backup_work_without_the_upstream() {
    let upstream = ProxiedUpstream::start("anvil --timestamp 1000000");
    let sum = upstream.node.deploy_sum_contract();
    let store = upstream.node.deploy(STORE_CODE);
    upstream.node.write_slot(&store, 1, 7);
    let mut devnet = start_forked_devnet(&upstream, &SHORT_LOG_ENV);
    let old_leader = devnet.leader;
    let folder = upstream.folder.path();
    let [first, second] = [old_leader % 3 + 1, (old_leader + 1) % 3 + 1];
    let members = [member_client(&mut devnet, first), member_client(&mut devnet, second)];

    // The leader is killed while it fetches the storage slots of a transaction.
    let leader = devnet.node(old_leader).pid;
    let killed = std::sync::Once::new();
    upstream.proxy.lock().response_rewriter = Some(Box::new(move |call, _| {
        if call["method"] == "eth_getStorageAt" && call["params"][1] == format!("0x{:064x}", 100) {
            killed.call_once(|| send_signal(leader, "KILL"));
        }
    }));
    let receipt = members[0].transact(json!({ "to": sum }));
    assert_eq!(receipt["status"], "0x1");
    assert_ne!(members[0].call("blockraft_status", json!([]))["leader"], old_leader);
    let block = members[0].call("eth_getBlockByNumber", json!([receipt["blockNumber"], false]));
    assert!(
        parse_quantity(&block["timestamp"]) < 1_001_000,
        "the clock goes on from the forked block"
    );

    // A value that one member has only read reaches the other member without an upstream request.
    assert_eq!(members[0].read_slot(&store, 1), 7);
    upstream.proxy.lock().refusal_status = Some(|_| Some(503));
    wait_until("the value to be logged", || {
        members[1].try_call("eth_getStorageAt", json!([store, "0x1", "latest"])).ok()
    });
    let missing = members[1].try_call("eth_getStorageAt", json!([store, "0x2", "latest"]));
    assert!(missing.unwrap_err().contains("HTTP 503"));
    assert!(members[1].call("blockraft_status", json!([]))["upstreamFailure"].is_string());

    let datadir = devnet.node(first).datadir.clone();
    run_on_datadir(&datadir, &["member", "remove", &old_leader.to_string()]).unwrap();
    mine_until_log_is_cut(&members);
    let new_node = devnet.start_non_member(4, folder.join("node-4"));
    let address =
        format!("4={}/{}", new_node.raft_addr, new_node.url.trim_start_matches("http://"));
    let fourth = member_client(&mut devnet, 4);
    wait_until("the new node to be added", || {
        run_on_datadir(&datadir, &["member", "add", &address]).ok()
    });
    let hash = &receipt["transactionHash"];
    let head = json!([hex_quantity(members[0].head_number()), false]);
    let expected = (
        trace_prestate(&members[0], hash).unwrap(),
        members[0].call("eth_getBlockByNumber", head.clone()),
    );
    let check = |other: &NodeClient| {
        let block = wait_until("the head", || {
            other.try_call("eth_getBlockByNumber", head.clone()).ok().filter(Value::is_object)
        });
        assert_eq!((trace_prestate(other, hash).unwrap(), block), expected);
        assert_eq!(other.read_slot(&store, 1), 7);
    };
    [&members[1], &fourth].into_iter().for_each(check);
    assert!(read_metric(&fourth, "blockraft_transfer_received_bytes_total") > 0);

    let backup = folder.join("backup");
    let copy = folder.join("copy");
    run_on_datadir(&datadir, &["snapshot", "save", backup.to_str().unwrap()]).unwrap();
    let port = reserve_ports(2);
    let [rpc, raft] = [port, port + 1].map(|port| format!("127.0.0.1:{port}"));
    let genesis = datadir.join("genesis.json");
    run_on_datadir(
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
    let mut restored =
        blockraft_command(&["node", "--rpc-addr", &rpc, "--raft-addr", &raft, "--datadir"]);
    let restored = NodeProcess::spawn(restored.arg(&copy));
    check(&NodeClient::new(port));
    drop(restored);

    // The new member has no upstream URL, so it queries a member that has one.
    upstream.proxy.lock().refusal_status = None;
    assert_eq!(fourth.read_slot(&store, 2), 0);
    assert_eq!(fourth.call("eth_getBlockByNumber", json!(["0x1", false]))["number"], "0x1");
    devnet.stop();
    assert!(!contains_provider_key(&folder.join("net")) && !contains_provider_key(&backup));
}

#[test]
fn fork_reset_replicates_to_every_member() {
    let upstream = ProxiedUpstream::start("anvil");
    let store = upstream.node.deploy(STORE_CODE);
    [1, 2, 3].into_iter().for_each(|value| drop(upstream.node.write_slot(&store, 1, value)));
    let mut devnet = start_forked_devnet(&upstream, &SHORT_LOG_ENV);
    let [queried_id, absent_id] = [devnet.leader % 3 + 1, (devnet.leader + 1) % 3 + 1];
    let member = member_client(&mut devnet, queried_id);
    let folder = upstream.folder.path();
    let reset = |number: u64| {
        member.try_call("anvil_reset", json!([{ "forking": { "blockNumber": number } }]))
    };
    let wait_for_state = |other: &NodeClient, value: u64| {
        let head = json!([hex_quantity(member.head_number()), false]);
        let expected = member.call("eth_getBlockByNumber", head.clone());
        wait_until("the new chain", || {
            other.try_call("eth_getBlockByNumber", head.clone()).ok().filter(|it| *it == expected)
        });
        // Slot 1 comes from the upstream. Slot 3 was written only before the reset.
        assert_eq!([1, 2, 3].map(|slot| other.read_slot(&store, slot)), [value, 8, 0]);
    };
    let old_genesis = folder.join("old.json");
    fs::copy(devnet.node(queried_id).datadir.join("genesis.json"), &old_genesis).unwrap();
    member.write_slot(&store, 3, 9);
    assert_eq!(member_client(&mut devnet, absent_id).read_slot(&store, 1), 3);

    wait_until("the reset", || reset(2).ok());
    member.write_slot(&store, 2, 8);
    (1..=3).for_each(|id| wait_for_state(&member_client(&mut devnet, id), 1));

    // One member misses a reset, and restarts with the original genesis file. A node that has not
    // joined yet also misses the reset.
    let datadir = devnet.node(queried_id).datadir.clone();
    let new_node = devnet.start_non_member(4, folder.join("node-4"));
    let address =
        format!("4={}/{}", new_node.raft_addr, new_node.url.trim_start_matches("http://"));
    wait_until("the new node's genesis", || {
        folder.join("node-4/genesis.json").exists().then_some(())
    });
    devnet.node(absent_id).kill();
    wait_until("the reset", || reset(3).ok());
    member.write_slot(&store, 2, 8);
    devnet.node(absent_id).set_env("BLOCKRAFT_GENESIS", old_genesis.display().to_string());
    devnet.node(absent_id).restart();
    wait_for_state(&member_client(&mut devnet, absent_id), 2);

    mine_until_log_is_cut(&[1, 2, 3].map(|id| member_client(&mut devnet, id)));
    wait_until("the new node to be added", || {
        run_on_datadir(&datadir, &["member", "add", &address]).ok()
    });
    let fourth = member_client(&mut devnet, 4);
    wait_for_state(&fourth, 2);
    assert!(read_metric(&fourth, "blockraft_transfer_received_bytes_total") > 0);
    let genesis = |datadir: &Path| fs::read(datadir.join("genesis.json")).unwrap();
    assert_eq!(genesis(&folder.join("node-4")), genesis(&datadir));

    let head = member.head_number();
    devnet.stop();
    upstream.proxy.lock().refusal_status = Some(|_| Some(503));
    let mut devnet = start_forked_devnet(&upstream, &[]);
    for member in [1, 2, 3].map(|id| member_client(&mut devnet, id)) {
        assert_eq!(
            (member.head_number(), member.read_slot(&store, 1), member.read_slot(&store, 2)),
            (head, 2, 8)
        );
    }
}

#[test]
fn all_members_of_a_forked_chain_use_the_upstream_state_value_committed_first() {
    let upstream = ProxiedUpstream::start("anvil");
    let recipient = BOB.replace('7', "8");
    upstream.node.transact(json!({ "to": recipient, "value": "0x1" }));
    let mut devnet = start_forked_devnet(&upstream, &[]);
    let members = [1, 2, 3].map(|id| member_client(&mut devnet, id));
    // The upstream returns a different balance for every request.
    let balance = std::sync::atomic::AtomicU64::new(100);
    upstream.proxy.lock().response_rewriter = Some(Box::new(move |call, response| {
        if call["method"] == "eth_getAccountInfo" {
            response["result"]["balance"] =
                json!(hex_quantity(balance.fetch_add(1, std::sync::atomic::Ordering::Relaxed)));
        }
    }));
    let read = |member: &NodeClient| member.call("eth_getBalance", json!([recipient, "latest"]));
    thread::scope(|scope| members.iter().for_each(|member| drop(scope.spawn(|| read(member)))));
    let receipt = members[0].transact(json!({ "to": recipient, "value": "0x1" }));
    let traces = members.each_ref().map(|member| {
        wait_until("the block", || trace_prestate(member, &receipt["transactionHash"]).ok())
    });
    assert!(traces.iter().all(|trace| *trace == traces[0]), "{traces:?}");
    assert_eq!(
        parse_quantity(&read(&members[2])),
        parse_quantity(&traces[0][&recipient]["balance"]) + 1
    );
}

#[test]
fn genesis_file_reproduces_a_forked_chain_on_any_node() {
    let upstream = ProxiedUpstream::start("anvil");
    let store = upstream.node.deploy(STORE_CODE);
    upstream.node.write_slot(&store, 1, 7);
    let command_line = format!(
        "genesis --chain-id 77 --block-time 0 --fund {ALICE}=5 --out fork.json --fork-url {}",
        upstream.url
    );
    let written = blockraft_command(&command_line.split(' ').collect::<Vec<_>>())
        .current_dir(&upstream.folder)
        .output()
        .unwrap();
    assert!(written.status.success(), "{written:?}");
    assert!(!contains_provider_key(&upstream.folder.path().join("fork.json")));
    upstream.node.write_slot(&store, 1, 8);

    let without_url = try_start_node(&upstream.folder, "dev --genesis fork.json");
    assert!(
        without_url
            .err()
            .unwrap()
            .contains("holds a fork of chain 31337 at block 2: give --fork-url")
    );
    let fork = start_node(
        &upstream.folder,
        &format!("dev --genesis fork.json --fork-url {}", upstream.url),
    );
    assert_eq!(
        (fork.call("eth_chainId", json!([])), fork.read_slot(&store, 1)),
        (json!("0x4d"), 7)
    );
    assert_eq!(fork.write_slot(&store, 1, 9)["blockNumber"], "0x3");
}
