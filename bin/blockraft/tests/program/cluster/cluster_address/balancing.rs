//! Tests of divided requests, log positions, discovery and HTTPS at the cluster address.

use super::{
    ALICE, OPERATION_TIMEOUT, deadlines::post_json, expect_result, json_rpc_request,
    serving_member_id, wait_until_ready, websockets::WebSocketClient,
};
use crate::cluster::{
    harness::{
        Devnet, blockraft_command, compile_preload_library, eventually, http_client_with_timeout,
        parse_quantity, reserve_ports, run_on_datadir,
    },
    lagging_members::{HANGING_DISK_SOURCE, hang_state_disk, start_devnet},
};
use alloy_primitives::Address;
use blockraft_primitives::limits::UNPERSISTED_BLOCK_COUNT_MAX;
use blockraft_test_support::{ChildProcessGuard, RpcClient, http_get};
use futures::future::join_all;
use serde_json::{Value, json};
use std::{
    path::Path,
    process::{Command, Stdio},
};

/// Sends a call concurrently, often enough to be divided, and returns the results.
async fn burst(url: &str, method: &str, params: Value) -> Vec<Value> {
    let request = json_rpc_request(method, params);
    // A client's own position must have no effect.
    let header = "x-blockraft-min-position: {\"index\":1000000000,\"wait_ms\":0}\r\n";
    let responses = join_all((0..24).map(|_| post_json(url, header, &request))).await;
    responses.iter().map(|it| it.get("result").unwrap_or_else(|| panic!("{it}")).clone()).collect()
}

/// Returns the forwarder's status of a member; null if it does not know the member.
pub(super) fn member_status(url: &str, id: u64) -> Value {
    let (_, body) = http_get(&format!("{url}/forwarder/status")).unwrap();
    let status: Value = serde_json::from_str(&body).unwrap();
    status["members"]
        .as_array()
        .unwrap()
        .iter()
        .find(|it| it["id"] == id)
        .cloned()
        .unwrap_or_default()
}

async fn wait_for_shares(url: &str, ids: &[u64]) {
    eventually("the members share the load", OPERATION_TIMEOUT, async || {
        burst(url, "eth_blockNumber", json!([])).await;
        ids.iter().all(|id| member_status(url, *id)["requests"].as_u64() > Some(0)).then_some(())
    })
    .await;
}

/// Starts `blockraft forward`, and returns it with its port.
pub(super) fn forward(dir: &Path, args: &[&str]) -> (ChildProcessGuard, u16) {
    let port = reserve_ports(1);
    let mut command = blockraft_command(&["forward", "--port", &port.to_string()]);
    (ChildProcessGuard::spawn(command.args(args).current_dir(dir).stderr(Stdio::null())), port)
}

/// Adds a member with the flags of a devnet's own, and returns it once it is ready.
async fn add_member(net: &Devnet, dir: &Path, id: u64, flags: &[&str]) -> ChildProcessGuard {
    let port = reserve_ports(2);
    let [rpc, raft] = [port, port + 1].map(|port| format!("127.0.0.1:{port}"));
    let process = ChildProcessGuard::spawn(
        blockraft_command(&["node", "--node-id", &id.to_string(), "--rpc-addr", &rpc])
            .args(["--raft-addr", &raft, "--http.corsdomain", "*", "--rpc.txfeecap", "0"])
            .args(["--rpc.allow-unprotected-txs", "--history", "full"])
            .args(flags)
            .arg("--datadir")
            .arg(dir.join(format!("added-{id}")))
            .arg("--genesis")
            .arg(net.nodes[0].datadir.join("genesis.json"))
            .stderr(Stdio::null()),
    );
    run_on_datadir(&net.nodes[0].datadir, &["member", "add", &format!("{id}={raft}/{rpc}")])
        .unwrap();
    wait_until_ready(&format!("http://{rpc}")).await;
    process
}

#[tokio::test(flavor = "multi_thread")]
async fn divided_reads_see_every_kind_of_write_while_a_member_applies_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let Some(library) = compile_preload_library(dir.path(), HANGING_DISK_SOURCE) else { return };
    let mut net = start_devnet(&dir.path().join("net"), &library);
    let url = net.cluster_url.clone().unwrap();
    let cluster = http_client_with_timeout(&url, 5 * OPERATION_TIMEOUT);
    wait_for_shares(&url, &[1, 2, 3]).await;
    let primary = serving_member_id(&cluster).await;
    let statuses = burst(&url, "blockraft_status", json!([])).await;
    assert!(statuses.iter().all(|status| status["nodeId"] == primary));

    let payee = Address::repeat_byte(0x77);
    let payment = json!([{ "from": ALICE, "to": payee, "value": "0x1" }]);
    let lagging = (1..=3).find(|id| ![primary, net.leader].contains(id)).unwrap();
    let _hang_file = hang_state_disk(net.node(lagging));
    expect_result(&cluster, "anvil_setBalance", json!([payee, "0x1"])).await;
    expect_result(&cluster, "anvil_mine", json!([UNPERSISTED_BLOCK_COUNT_MAX])).await;

    let mut socket = WebSocketClient::connect(&url, "/").await;
    for uses_socket in [true, false] {
        let snapshot = expect_result(&cluster, "evm_snapshot", json!([])).await;
        for (method, params, block, balance) in [
            ("anvil_setBalance", json!([payee, "0x5"]), "latest", 5),
            ("eth_sendTransaction", payment.clone(), "latest", 6),
            ("evm_setAutomine", json!([false]), "latest", 6),
            ("eth_sendTransaction", payment.clone(), "pending", 7),
            ("evm_revert", json!([snapshot]), "pending", 1),
            ("evm_setAutomine", json!([true]), "latest", 1),
        ] {
            if uses_socket {
                socket.call(method, params).await;
            } else {
                expect_result(&cluster, method, params).await;
            }
            let balances = burst(&url, "eth_getBalance", json!([payee, block])).await;
            assert!(
                balances.iter().all(|it| parse_quantity(it) == balance),
                "{method}: {balances:?}"
            );
        }
    }

    let (_, metrics) = http_get(&format!("{url}/metrics")).unwrap();
    for name in ["\nblockraft_block_height ", "\nblockraft_forwarder_requests_total{member="] {
        assert!(metrics.contains(name), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn added_member_takes_load_only_with_the_same_key_and_never_from_a_copy() {
    let dir = tempfile::tempdir().unwrap();
    let key = ["--test-key", "the-test-key"];
    let [original, copy] = ["original", "copy"].map(|name| dir.path().join(name));
    let mut net = Devnet::start(&original, &key);
    let url = net.cluster_url.clone().unwrap();
    let _same_key = add_member(&net, dir.path(), 4, &key).await;
    let _no_key = add_member(&net, dir.path(), 5, &[]).await;
    let _other_key = add_member(&net, dir.path(), 6, &["--test-key", "another-key"]).await;

    for id in [5, 6] {
        eventually("the reason is reported", OPERATION_TIMEOUT, async || {
            member_status(&url, id)["excluded"].as_str()?.contains("test key").then_some(())
        })
        .await;
    }
    wait_for_shares(&url, &[1, 2, 3, 4]).await;
    assert_eq!([5, 6].map(|id| member_status(&url, id)["requests"].take()), [0, 0]);

    // One follower leads to the leader, and that to the others.
    let follower = net.node(net.leader % 3 + 1).url.clone();
    let (_forwarder, port) = forward(dir.path(), &["--discover", &follower]);
    let separate = format!("http://127.0.0.1:{port}");
    wait_until_ready(&separate).await;
    wait_for_shares(&separate, &[1, 2, 3, 4]).await;

    // The added members keep running at the addresses that the copy's membership has for them.
    net.stop();
    assert!(Command::new("cp").arg("-R").args([&original, &copy]).status().unwrap().success());
    let copied = Devnet::start(&copy, &key);
    let url = copied.cluster_url.as_ref().unwrap();
    wait_for_shares(url, &[1, 2, 3]).await;
    assert_eq!([4, 5, 6].map(|id| member_status(url, id).is_null()), [true; 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn command_of_member_add_starts_a_member_that_shares_the_load() {
    let upstream_dir = tempfile::tempdir().unwrap();
    let upstream = Devnet::start_nodes(1, upstream_dir.path(), &[], &[]);
    let keys = [("BLOCKRAFT_TEST_KEY", "the-test-key"), ("BLOCKRAFT_ADMIN_KEY", "the-admin-key")];
    let follow = [("BLOCKRAFT_FOLLOW", upstream.nodes[0].url.as_str())];
    let limits =
        ["--blocks=500", "--rpc.gascap=9000000", "--http-vhosts=*.a.test,b.test", "--faucet"];
    let own_phrase = ["-m", "zoo zoo zoo zoo zoo zoo zoo zoo zoo zoo zoo wrong", "--print-keys"];
    let inherited = [("BLOCKRAFT_RPC_TXFEECAP", "7"), ("BLOCKRAFT_RPC_TRACE_TIMEOUT", "9")];

    for (flags, variables, secrets) in [
        (&[][..], &[][..], &[][..]),
        (&["--accounts=30"][..], &[][..], &[][..]),
        (&own_phrase[..], &[][..], &keys[..]),
        (&limits[..], &inherited[..], &keys[..]),
        (&[][..], &inherited[..], &follow[..]),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("the net");
        let net = Devnet::start_nodes(1, &root, flags, &[variables, secrets].concat());
        let port = reserve_ports(2);
        let member = format!("2=127.0.0.1:{}/127.0.0.1:{port}", port + 1);
        let output = blockraft_command(&["member", "add", &member, "--datadir"])
            .arg(&root)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");

        let text = String::from_utf8(output.stdout).unwrap();
        let recorded = std::fs::read_to_string(root.join("last-run.json")).unwrap();
        for (name, secret) in secrets {
            assert!(text.contains(name), "{text}");
            assert!(!text.contains(secret), "{text}");
            assert!(!recorded.contains(secret), "{name}");
        }

        let (_, rest) = text.split_once("run on this machine:\n").unwrap();
        let (command, _) = rest.split_once("\nthen").unwrap();
        let script = command.replace("blockraft node", "exec \"$0\" node");
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", &script, crate::binary_path()]).env_clear().current_dir(dir.path());
        shell.stderr(Stdio::null());
        if !secrets.is_empty() {
            assert!(!ChildProcessGuard::spawn(&mut shell).wait_for_exit().success());
        }
        let _added = ChildProcessGuard::spawn(shell.envs(secrets.iter().copied()));
        wait_until_ready(&format!("http://127.0.0.1:{port}")).await;
        wait_for_shares(net.cluster_url.as_ref().unwrap(), &[1, 2]).await;

        let path = if secrets == keys { "the-test-key" } else { "" };
        let [own, added] = [RpcClient::new(&net.nodes[0].url), RpcClient::localhost(port)]
            .map(|client| client.with_path(path).call("eth_accounts", json!([])));
        assert_eq!(added, own, "{flags:?}");
        for key in serde_json::from_str::<Value>(&recorded).unwrap()["keys"].as_array().unwrap() {
            assert!(!text.contains(&key.as_str().unwrap()[2..]), "{text}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarder_serves_https_and_can_keep_all_requests_at_one_member() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start(&dir.path().join("net"), &["--no-balance"]);
    let url = net.cluster_url.as_ref().unwrap();
    for _ in 0..5 {
        burst(url, "eth_blockNumber", json!([])).await;
    }
    let used = (1..=3).filter(|id| member_status(url, *id)["requests"].as_u64() > Some(0));
    assert_eq!(used.count(), 1);

    let generated = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    std::fs::write(dir.path().join("cert.pem"), generated.cert.pem()).unwrap();
    std::fs::write(dir.path().join("key.pem"), generated.signing_key.serialize_pem()).unwrap();
    let flags = ["--http.tls-cert", "cert.pem", "--http.tls-key", "key.pem", &net.nodes[0].url];
    let (_forwarder, port) = forward(dir.path(), &flags);
    let metrics = eventually("a response over HTTPS", OPERATION_TIMEOUT, async || {
        let mut curl = Command::new("curl");
        curl.args(["--fail", "--noproxy", "*", "--cacert", "cert.pem"]).current_dir(dir.path());
        let output = curl.arg(format!("https://localhost:{port}/metrics")).output().unwrap();
        output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
    })
    .await;
    // The generated certificate ends with the year 4095.
    assert!(metrics.contains("forwarder_certificate_expiry_timestamp_seconds 67090118400\n"));
}
