//! Tests the settings of a running cluster (`blockraft settings`): they are set once, apply to all
//! members and persist.

use crate::cluster::harness::{
    CHAIN_ID, Devnet, assert_same_chain, eventually, latest_block_number, parse_quantity, rpc_call,
    run_on_datadir, sign_transaction, signed_transfer, wait_for_receipt,
};
use alloy_consensus::TxEip1559;
use alloy_primitives::{Address, B256, Bytes, TxKind, U256, bytes};
use jsonrpsee::http_client::HttpClient;
use serde_json::{Value, json};
use std::{
    path::Path,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

const POLL_TIMEOUT: Duration = Duration::from_secs(20);

fn run_settings_command(datadir: &Path, args: &[&str]) -> Result<Value, String> {
    run_on_datadir(datadir, &[&["settings"], args].concat())
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_replicate_to_all_members_and_survive_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start(dir.path(), &["--block-time", "0.1"]);
    let datadirs: Vec<_> = net.nodes.iter().map(|node| node.datadir.clone()).collect();
    let clients: Vec<_> = net.nodes.iter().map(|node| node.client()).collect();
    let shown = run_settings_command(&datadirs[0], &["show"]).unwrap();
    assert_eq!((&shown["blockTimeMs"], &shown["set"]), (&json!(100), &json!({})));

    // From here on an idle chain produces no blocks, regardless of the members' flags.
    let recipient = Address::repeat_byte(0xfe).to_string().to_lowercase();
    let change = ["set", "--empty-block-time", "3600", "--gas-limit", "200000000"];
    let fees = ["--min-priority-fee", "1000", "--fee-recipient", &recipient];
    let set = run_settings_command(&datadirs[1], &[&change[..], &fees].concat()).unwrap();
    let expected = json!({
        "fromBlock": set["set"]["fromBlock"], "gasLimit": 200_000_000, "emptyBlockTimeMs": 3_600_000,
        "minPriorityFee": 1000, "feeRecipient": recipient,
    });
    for datadir in &datadirs {
        eventually("every member has it", POLL_TIMEOUT, async || {
            (run_settings_command(datadir, &["show"]).unwrap()["set"] == expected).then_some(())
        })
        .await;
    }
    let (hash, raw) = signed_transfer(&net.keys[0], 0, Address::repeat_byte(1));
    rpc_call(&clients[2], "eth_sendRawTransaction", vec![raw.into()]).await.unwrap();
    let number = parse_quantity(&wait_for_receipt(&clients[2], hash).await["blockNumber"]);
    let block = rpc_call(
        &clients[2],
        "eth_getBlockByNumber",
        vec![json!(format!("{number:#x}")), json!(false)],
    );
    let block = block.await.unwrap();
    assert_eq!(block["miner"], recipient);
    assert!(parse_quantity(&block["gasLimit"]) > 100_000_000, "{block}");
    wait_for_receipt(&clients[0], hash).await;
    let tip = rpc_call(&clients[0], "eth_maxPriorityFeePerGas", vec![]).await.unwrap();
    assert!(parse_quantity(&tip) >= 1000, "{tip}");

    // Once this member has applied the last block, ten block times pass without a new one.
    wait_for_receipt(&clients[0], hash).await;
    let before = latest_block_number(&clients[0]).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(latest_block_number(&clients[0]).await, before);

    let late = run_settings_command(
        &datadirs[0],
        &["set", "--gas-limit", "30000000", "--from-block", "1"],
    );
    let next = before.unwrap() + 1;
    assert_eq!(
        late,
        Err(format!(
            "cannot schedule the change: block 1 has already been built, and the next block is {next} \
             (`blockraft settings show` lists the current settings)"
        ))
    );
    let amsterdam = run_settings_command(&datadirs[0], &["set", "--fork", "osaka=9999999999"]);
    assert!(amsterdam.unwrap_err().starts_with("`osakaTime` cannot be changed: 0 is not after"));

    let id = net.nodes[0].id;
    net.node(id).kill();
    net.node(id).restart();
    eventually("it is back with the settings", POLL_TIMEOUT, async || {
        (run_settings_command(&datadirs[0], &["show"]).ok()?["set"] == expected).then_some(())
    })
    .await;
    assert_same_chain(&clients).await;
}

/// Init code of a contract that increments its first slot.
const COUNTER_INIT_CODE: Bytes = bytes!("675f546001015f55005f5260086018f3");

fn unsigned_transaction(nonce: u64, to: TxKind, gas_limit: u64, input: Bytes) -> TxEip1559 {
    TxEip1559 {
        chain_id: CHAIN_ID,
        nonce,
        gas_limit,
        max_fee_per_gas: 100_000_000_000,
        max_priority_fee_per_gas: 1_000_000_000,
        to,
        value: U256::from(if input.is_empty() { 1 } else { 0 }),
        input,
        ..Default::default()
    }
}

async fn send_transaction(client: &HttpClient, signed_tx: (B256, String)) -> B256 {
    let (hash, raw) = signed_tx;
    rpc_call(client, "eth_sendRawTransaction", vec![raw.into()]).await.unwrap();
    hash
}

async fn latest_block(client: &HttpClient) -> Value {
    rpc_call(client, "eth_getBlockByNumber", vec![json!("latest"), json!(false)]).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn running_chain_activates_a_scheduled_hardfork() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start(dir.path(), &["--block-time", "0.2"]);
    let clients: Vec<_> = net.nodes.iter().map(|node| node.client()).collect();
    let [owner, late, payer] = [0, 1, 2].map(|index| net.keys[index].clone());
    let counter = owner.address().create(0);
    let deployment = unsigned_transaction(0, TxKind::Create, 200_000, COUNTER_INIT_CODE);
    assert_eq!(
        wait_for_receipt(
            &clients[0],
            send_transaction(&clients[0], sign_transaction(&owner, deployment)).await
        )
        .await["status"],
        "0x1"
    );
    let count = |nonce, gas_limit| {
        sign_transaction(
            &owner,
            unsigned_transaction(nonce, TxKind::Call(counter), gas_limit, bytes!("00")),
        )
    };
    wait_for_receipt(&clients[1], send_transaction(&clients[1], count(1, 60_000)).await).await;
    // This transaction has just enough gas for Osaka's calldata price, and is queued behind a nonce
    // gap.
    let data =
        unsigned_transaction(1, TxKind::Call(payer.address()), 61_000, vec![1; 1_000].into());
    let outdated = send_transaction(&clients[2], sign_transaction(&late, data)).await;

    let activation_time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + 3;
    let hardfork = format!("amsterdam={activation_time}");
    run_settings_command(&net.nodes[0].datadir, &["set", "--fork", &hardfork]).unwrap();
    let first = eventually("blocks of the fork", POLL_TIMEOUT, async || {
        let block = latest_block(&clients[0]).await;
        (parse_quantity(&block["timestamp"]) >= activation_time).then_some(block)
    })
    .await;
    assert!(first["blockAccessListHash"].is_string() && first["slotNumber"].is_string(), "{first}");

    // Writing an existing slot costs about as much as before, and creating an account far more.
    let counted =
        wait_for_receipt(&clients[2], send_transaction(&clients[2], count(2, 60_000)).await).await;
    assert_eq!(counted["status"], "0x1", "{counted}");
    let fresh = Address::repeat_byte(0x77);
    let request = json!({ "from": payer.address(), "to": fresh, "value": "0x1" });
    let gas =
        parse_quantity(&rpc_call(&clients[2], "eth_estimateGas", vec![request]).await.unwrap());
    assert_eq!(gas, 204_600);
    let paid =
        sign_transaction(&payer, unsigned_transaction(0, TxKind::Call(fresh), gas, Bytes::new()));
    let paid = wait_for_receipt(&clients[1], send_transaction(&clients[1], paid).await).await;
    assert_eq!((&paid["status"], paid["logs"].as_array().unwrap().len()), (&json!("0x1"), 1));

    // The pending transaction that the hardfork invalidated is evicted from the pool, so its sender
    // is not blocked.
    for client in &clients {
        eventually("it leaves the pool", POLL_TIMEOUT, async || {
            let known = rpc_call(client, "eth_getTransactionByHash", vec![json!(outdated)]).await;
            known.unwrap().is_null().then_some(())
        })
        .await;
    }
    wait_for_receipt(
        &clients[0],
        send_transaction(&clients[0], signed_transfer(&late, 0, payer.address())).await,
    )
    .await;
    let next = send_transaction(&clients[0], signed_transfer(&late, 1, payer.address())).await;
    let number = wait_for_receipt(&clients[2], next).await["blockNumber"].clone();
    let list = rpc_call(&clients[2], "eth_getBlockAccessList", vec![number]).await.unwrap();
    let is_listed = |account: &Value| account["address"] == json!(late.address());
    assert!(list.as_array().unwrap().iter().any(is_listed), "{list}");

    let id = net.nodes[1].id;
    net.node(id).kill();
    net.node(id).restart();
    eventually("it is back", POLL_TIMEOUT, async || latest_block_number(&clients[1]).await).await;
    assert_same_chain(&clients).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_chain_mines_one_block_at_a_hardfork_and_installs_missing_system_contracts() {
    let dir = tempfile::tempdir().unwrap();
    let mut genesis: Value =
        serde_json::from_str(include_str!("../../../../../genesis/dev.json")).unwrap();
    let is_builders = |address: &String| address.to_lowercase().ends_with("8282");
    genesis["alloc"].as_object_mut().unwrap().retain(|address, _| !is_builders(address));
    let file = dir.path().join("genesis.json");
    std::fs::write(&file, genesis.to_string()).unwrap();
    let flags = ["--block-time", "0", "--genesis", file.to_str().unwrap()];
    let net = Devnet::start(&dir.path().join("chain"), &flags);
    let client = net.nodes[1].client();

    let late = ["set", "--fork", "amsterdam=9999999999", "--from-block", "9"];
    let refusal = run_settings_command(&net.nodes[0].datadir, &late).unwrap_err();
    assert!(refusal.contains("without `--from-block`"), "{refusal}");

    let activation_time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + 2;
    let hardfork = format!("amsterdam={activation_time}");
    let set = run_settings_command(&net.nodes[0].datadir, &["set", "--fork", &hardfork]).unwrap();
    assert_eq!(set["missingContracts"].as_array().unwrap().len(), 2, "{set}");
    let first = eventually("a block of the fork", POLL_TIMEOUT, async || {
        Some(latest_block(&client).await).filter(|block| block["slotNumber"].is_string())
    })
    .await;
    assert_eq!(first["number"], "0x1");
    for contract in set["missingContracts"].as_array().unwrap() {
        let code = rpc_call(&client, "eth_getCode", vec![contract.clone(), json!("0x1")]).await;
        assert_ne!(code.unwrap(), "0x");
    }
    let request =
        json!({ "from": net.keys[0].address(), "to": Address::repeat_byte(0x77), "value": "0x1" });
    assert_eq!(
        parse_quantity(&rpc_call(&client, "eth_estimateGas", vec![request]).await.unwrap()),
        204_600
    );
    assert_eq!(latest_block(&client).await, first);
}

#[tokio::test(flavor = "multi_thread")]
async fn eth_coinbase_returns_the_configured_fee_recipient() {
    let dir = tempfile::tempdir().unwrap();
    let recipient = Address::repeat_byte(0xfe).to_string().to_lowercase();
    let net = Devnet::start_nodes(1, dir.path(), &[], &[("BLOCKRAFT_FEE_RECIPIENT", &recipient)]);
    let client = net.nodes[0].client();
    assert_eq!(rpc_call(&client, "eth_coinbase", vec![]).await.unwrap(), recipient);
    let (hash, raw) = signed_transfer(&net.keys[0], 0, Address::repeat_byte(1));
    rpc_call(&client, "eth_sendRawTransaction", vec![raw.into()]).await.unwrap();
    let number = wait_for_receipt(&client, hash).await["blockNumber"].clone();
    let block =
        rpc_call(&client, "eth_getBlockByNumber", vec![number, json!(false)]).await.unwrap();
    assert_eq!(block["miner"], recipient);
}
