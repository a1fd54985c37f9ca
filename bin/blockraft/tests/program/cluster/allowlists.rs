//! Tests of the sender and deployer allowlists, on clusters of real processes.

use super::{
    harness::{
        CHAIN_ID, Devnet, assert_same_chain, blockraft, call, client, eventually, receipt, run,
        signed, transfer,
    },
    upgrade::{OLDEST_MEMBER, release},
};
use alloy_consensus::TxEip1559;
use alloy_primitives::{Address, B256, TxKind, address};
use alloy_signer_local::PrivateKeySigner;
use jsonrpsee::{
    core::{ClientError, client::ClientT, params::BatchRequestBuilder},
    http_client::HttpClient,
    ws_client::WsClientBuilder,
};
use serde_json::{Value, json};
use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

const PATIENCE: Duration = Duration::from_secs(30);
const KEY: &str = "key-of-the-operator";
const SEND: &str = "eth_sendRawTransaction";
const CREATE2_DEPLOYER: Address = address!("0x4e59b44847b379578588920cA78FbF26c0B4956C");
/// The first development account.
const FIRST: Address = address!("0xf39Fd6e51aad88F6F4ce6aB8827279cffFb92266");
/// The second development account.
const SECOND: Address = address!("0x70997970C51812dc3A010C7d01b50e0d17dc79C8");

fn set(datadir: &Path, args: &[&str]) -> Result<Value, String> {
    run(datadir, &[&["settings", "set"], args].concat())
}

fn lists(datadir: &Path) -> Option<Value> {
    Some(run(datadir, &["settings", "show"]).ok()?["allowlists"].take())
}

/// Writes a genesis that funds the first three development accounts.
fn genesis(dir: &Path, flags: &[&str]) -> PathBuf {
    let file = dir.join("genesis.json");
    let funds = format!("{FIRST}=100,{SECOND}=100,0x3C44CdDdB6a900fa2b585dd299e03d12FA4293BC=100");
    let mut command = blockraft(&["genesis", "--chain-id", "1337", "--fund", &funds]);
    let output = command.args(flags).arg("--out").arg(&file).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    file
}

/// Returns the code and the text of an error response.
fn refusal(response: Result<Value, ClientError>) -> (i32, String) {
    match response {
        Err(ClientError::Call(error)) => (error.code(), error.message().to_owned()),
        other => panic!("no error response: {other:?}"),
    }
}

fn not_authorized() -> (i32, String) {
    (-32007, "Sender account not authorized to send transactions".to_owned())
}

async fn send(client: &HttpClient, tx: &(B256, String)) -> Result<Value, ClientError> {
    let (_, raw) = tx;
    call(client, SEND, vec![json!(raw)]).await
}

fn deployment(key: &PrivateKeySigner, nonce: u64, to: TxKind) -> (B256, String) {
    let tx = TxEip1559 {
        chain_id: CHAIN_ID,
        nonce,
        gas_limit: 200_000,
        max_fee_per_gas: 100_000_000_000,
        to,
        input: vec![0; 33].into(),
        ..Default::default()
    };
    signed(key, tx)
}

/// Sends a transaction that must succeed, and returns the log indexes of its admission and of its
/// block.
async fn log_indexes(client: &HttpClient, tx: &(B256, String)) -> (u64, u64) {
    send(client, tx).await.unwrap();
    assert_eq!(receipt(client, tx.0).await["status"], "0x1");
    eventually("the timeline", PATIENCE, async || {
        let timeline = call(client, "blockraft_txTimeline", vec![json!(tx.0)]).await.ok()?;
        Some((timeline["admitLogIndex"].as_u64()?, timeline["blockLogIndex"].as_u64()?))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn allowlist_rejects_unlisted_accounts_on_every_path_without_a_log_entry() {
    let dir = tempfile::tempdir().unwrap();
    let senders = format!("{FIRST},{SECOND}");
    let deployers = FIRST.to_string();
    let file = genesis(dir.path(), &["--senders", &senders, "--deployers", &deployers]);
    let flags = ["--genesis", file.to_str().unwrap(), "--block-time", "0"];
    let net = Devnet::start(&dir.path().join("chain"), &flags);
    // The leader writes settings entries in the background. None is left once the version is raised
    // and a change has returned.
    let leader = &net.nodes[net.leader as usize - 1];
    eventually("cluster version 5", PATIENCE, async || {
        let log = fs::read_to_string(leader.datadir.join("node.log")).ok()?;
        log.contains("cluster version raised version=V5").then_some(())
    })
    .await;
    set(&leader.datadir, &["--allow-deployer", &Address::repeat_byte(7).to_string()]).unwrap();
    let unlisted_tx = transfer(&net.keys[2], 0, FIRST);
    let client = leader.client();
    let (_, before) = log_indexes(&client, &deployment(&net.keys[0], 0, TxKind::Create)).await;

    for node in &net.nodes {
        let http = node.client();
        let socket =
            WsClientBuilder::default().build(node.url.replace("http", "ws")).await.unwrap();
        for method in [SEND, "eth_sendRawTransactionSync"] {
            assert_eq!(refusal(http.request(method, [&unlisted_tx.1]).await), not_authorized());
            assert_eq!(refusal(socket.request(method, [&unlisted_tx.1]).await), not_authorized());
        }
        let mut batch = BatchRequestBuilder::new();
        (0..3).for_each(|nonce| {
            batch.insert(SEND, [transfer(&net.keys[2], nonce, FIRST).1]).unwrap()
        });
        let responses = http.batch_request::<Value>(batch).await.unwrap();
        let codes: Vec<_> = responses.into_iter().map(|it| it.unwrap_err().code()).collect();
        assert_eq!(codes, [-32007; 3]);
        for to in [TxKind::Create, TxKind::Call(CREATE2_DEPLOYER)] {
            let refused = refusal(send(&http, &deployment(&net.keys[1], 0, to)).await);
            assert_eq!(refused, (-32000, "contract deployment not allowed".to_owned()));
        }
        let creation = json!({ "from": net.keys[2].address(), "data": "0x00" });
        assert_eq!(call(&http, "eth_call", vec![creation]).await.unwrap(), "0x");
        assert_eq!(refusal(call(&http, "perm_getAccountsAllowlist", vec![]).await).0, -32601);
    }
    let (after, _) = log_indexes(&client, &transfer(&net.keys[1], 0, FIRST)).await;
    assert_eq!(after, before + 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn allowlist_denial_survives_failover_restart_and_restore() {
    let dir = tempfile::tempdir().unwrap();
    let file = genesis(dir.path(), &["--senders", &format!("{FIRST},{SECOND}")]);
    let flags = ["--genesis", file.to_str().unwrap(), "--block-time", "3600"];
    let mut net = Devnet::start(&dir.path().join("chain"), &flags);
    let leader = net.leader;
    let survivor = net.leader % 3 + 1;
    let datadir = net.node(survivor).datadir.clone();
    let client = net.node(survivor).client();
    // The first change needs every member, unless the log has the genesis options.
    set(&datadir, &["--deployers", "any"]).unwrap();
    let denied: Vec<_> = (0..100).map(|nonce| transfer(&net.keys[1], nonce, FIRST)).collect();
    let allowed = transfer(&net.keys[0], 0, SECOND);
    let mut batch = BatchRequestBuilder::new();
    denied.iter().chain([&allowed]).for_each(|(_, raw)| batch.insert(SEND, [raw]).unwrap());
    assert_eq!(client.batch_request::<Value>(batch).await.unwrap().num_successful_calls(), 101);

    net.node(leader).kill();
    let expected = json!({ "senders": [FIRST] });
    eventually("the account is denied", PATIENCE, async || {
        // A request that went to the old leader has an unknown outcome.
        let _ = set(&datadir, &["--deny-sender", &SECOND.to_string()]);
        lists(&datadir).filter(|lists| *lists == expected)
    })
    .await;
    for (hash, _) in &denied {
        let status = call(&client, "blockraft_txStatus", vec![json!(hash)]).await.unwrap();
        assert_eq!(status, json!({ "status": "dropped", "reason": "notAuthorized" }));
    }
    set(&datadir, &["--block-time", "0"]).unwrap();
    net.node(leader).restart();
    for node in &net.nodes {
        let client = node.client();
        receipt(&client, allowed.0).await;
        let nonce = call(&client, "eth_getTransactionCount", vec![json!(SECOND), json!("pending")]);
        assert_eq!(nonce.await.unwrap(), "0x0");
        let pool = call(&client, "txpool_status", vec![]).await.unwrap();
        assert_eq!(pool, json!({ "pending": "0x0", "queued": "0x0" }));
        assert_eq!(lists(&node.datadir).as_ref(), Some(&expected));
    }
    assert_same_chain(&net.nodes.iter().map(|node| node.client()).collect::<Vec<_>>()).await;

    let backup = dir.path().join("backup");
    let restored = dir.path().join("restored");
    let backup = backup.to_str().unwrap();
    run(&datadir, &["snapshot", "save", backup]).unwrap();
    let member = "7=127.0.0.1:1/127.0.0.1:2";
    run(&restored, &["snapshot", "restore", backup, "--member", member]).unwrap();
    let client = net.start_stranger(7, restored).client();
    let next = transfer(&net.keys[0], 1, SECOND);
    eventually("it leads", PATIENCE, async || send(&client, &next).await.ok()).await;
    assert_eq!(refusal(send(&client, &denied[0]).await), not_authorized());
}

#[tokio::test(flavor = "multi_thread")]
async fn permissioning_rpc_methods_require_the_admin_key_and_match_besu() {
    const GET: &str = "perm_getAccountsAllowlist";
    const ADD: &str = "perm_addAccountsToAllowlist";
    const REMOVE: &str = "perm_removeAccountsFromAllowlist";
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start(dir.path(), &["--admin-key", KEY, "--test-key", "key-of-the-team"]);
    let follower = &net.nodes[net.leader as usize % 3];
    let with_key = |key: &str| client(&format!("{}/{key}", follower.url));
    let admin = with_key(KEY);
    let documented: Value =
        serde_json::from_str(include_str!("../../../../../rpc-spec/perm.json")).unwrap();
    let documented = documented["methods"].as_array().unwrap();
    assert_eq!(documented.iter().map(|it| &it["name"]).collect::<Vec<_>>(), [ADD, GET, REMOVE]);
    for (method, params) in [(GET, vec![]), (ADD, vec![json!([FIRST])]), (REMOVE, vec![json!([1])])]
    {
        for key in ["", "key-of-the-team"] {
            let refused = refusal(call(&with_key(key), method, params.clone()).await);
            assert_eq!(refused, (-40100, "Unauthorized".to_owned()));
        }
        let refused = refusal(call(&admin, method, params).await);
        assert_eq!(refused, (-32000, "Account allowlist has not been enabled".to_owned()));
    }
    assert!(refusal(call(&admin, "evm_snapshot", vec![]).await).1.contains("test key"));

    set(&follower.datadir, &["--senders", &FIRST.to_string()]).unwrap();
    for (method, accounts, text) in [
        (ADD, json!([]), "Request contains an empty list of accounts"),
        (REMOVE, json!([]), "Request contains an empty list of accounts"),
        (ADD, json!([SECOND, "0x12"]), "Request contains an invalid account"),
        (ADD, json!([SECOND, SECOND.to_string()]), "Request contains duplicate accounts"),
        (ADD, json!([SECOND, FIRST]), "Cannot add an existing account to allowlist"),
        (REMOVE, json!([FIRST, SECOND]), "Cannot remove an absent account from allowlist"),
    ] {
        assert_eq!(refusal(call(&admin, method, vec![accounts]).await), (-32000, text.to_owned()));
    }
    // Concurrent changes all take effect.
    let mut expected: Vec<_> = (1..=8).map(Address::with_last_byte).chain([SECOND]).collect();
    let added = expected.iter().map(|account| call(&admin, ADD, vec![json!([account])]));
    for result in futures::future::join_all(added).await {
        assert_eq!(result.unwrap(), "Success");
    }
    assert_eq!(call(&admin, REMOVE, vec![json!([FIRST])]).await.unwrap(), "Success");
    expected.sort_unstable();
    for node in &net.nodes {
        let url = format!("{}/{KEY}", node.url.replace("http", "ws"));
        let socket = WsClientBuilder::default().build(url).await.unwrap();
        let listed: Vec<Address> = socket.request(GET, [(); 0]).await.unwrap();
        assert_eq!(listed, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_methods_neither_bypass_nor_revert_an_allowlist() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start_many(1, &dir.path().join("chain"), &["--block-time", "3600"], &[]);
    let datadir = &net.nodes[0].datadir;
    let client = net.nodes[0].client();
    let pooled = transfer(&net.keys[1], 0, FIRST);
    send(&client, &pooled).await.unwrap();
    let snapshot = call(&client, "evm_snapshot", vec![]).await.unwrap();
    let file = dir.path().join("permissions_config.toml");
    fs::write(&file, format!("accounts-allowlist=[\"{FIRST}\"]\r\n")).unwrap();
    set(datadir, &["--senders-file", file.to_str().unwrap()]).unwrap();

    assert_eq!(call(&client, "evm_revert", vec![snapshot]).await.unwrap(), true);
    let found = call(&client, "eth_getTransactionByHash", vec![json!(pooled.0)]).await.unwrap();
    assert_eq!(found, Value::Null);
    call(&client, "anvil_reset", vec![]).await.unwrap();
    let request = json!({ "from": SECOND, "to": FIRST });
    for method in ["eth_sendTransaction", "eth_sendUnsignedTransaction"] {
        assert_eq!(refusal(call(&client, method, vec![request.clone()]).await), not_authorized());
    }
    assert_eq!(set(datadir, &["--senders", "any"]).unwrap()["allowlists"], json!({}));
    send(&client, &pooled).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn allowlist_change_is_rejected_until_all_members_support_it() {
    let dir = tempfile::tempdir().unwrap();
    let Some(program) = release(OLDEST_MEMBER) else { return };
    let mut net = Devnet::start_program(&program, 3, &dir.path().join("chain"), &[], &[]);
    let datadir = net.node(1).datadir.clone();
    let senders = ["--senders", &FIRST.to_string()];
    for id in 1..=3 {
        net.node(id).replace().await;
        let is_expected = |result: &Result<Value, String>| match result {
            Ok(_) if id < 3 => panic!("a list is set although node 3 lacks it"),
            Ok(_) => true,
            Err(reason) => id < 3 && reason.contains("runs a release without"),
        };
        // The outcome is undetermined during an election.
        eventually("the leader decides", PATIENCE, async || {
            is_expected(&set(&datadir, &senders)).then_some(())
        })
        .await;
    }
    assert_eq!(lists(&datadir), Some(json!({ "senders": [FIRST] })));
}
