//! Tests clusters that start from a Clique, IBFT or QBFT genesis file.

use super::{
    cluster::send_and_confirm,
    generator::{PoaChain, run_json_command, sign_legacy_tx, test_signer},
};
use crate::cluster::harness::{
    CHAIN_ID, Devnet, blockraft_command, parse_quantity, reserve_ports, rpc_call,
};
use alloy_consensus::TxLegacy;
use alloy_primitives::{Address, TxKind};
use blockraft_test_support::NodeProcess;
use serde_json::{Value, json};
use std::{fs, path::Path};

/// Mines blocks on a one-node devnet, and returns the last one's difficulty and the fee recipient's
/// balance.
async fn mine_on_devnet(datadir: &Path, genesis: &str, count: u64) -> [Value; 2] {
    let mut devnet = Devnet::start_nodes(1, datadir, &["--genesis", genesis], &[]);
    let client = devnet.nodes[0].client();
    rpc_call(&client, "anvil_mine", vec![count.into()]).await.unwrap();
    let head = rpc_call(&client, "eth_getBlockByNumber", vec!["latest".into(), false.into()])
        .await
        .unwrap();
    assert!(parse_quantity(&head["number"]) >= count);
    let balance =
        rpc_call(&client, "eth_getBalance", vec![head["miner"].clone(), "latest".into()]).await;
    devnet.stop();
    [head["difficulty"].clone(), balance.unwrap()]
}

#[tokio::test(flavor = "multi_thread")]
async fn besu_genesis_files_keep_their_block_time_and_accept_zero_fee_transactions() {
    for engine in ["clique", "ibft2", "qbft"] {
        let dir = tempfile::tempdir().unwrap();
        let datadir = dir.path().join("net");
        let section =
            json!({ "blockperiodseconds": 1, "epochlength": 30000, "xemptyblockperiodseconds": 9 });
        let config = json!({ engine: section, "zeroBaseFee": true, "constantinoplefixblock": 0 });
        let genesis = PoaChain::new(config).write_genesis(&datadir);
        let devnet = Devnet::start_nodes(1, &datadir, &["--genesis", &genesis], &[]);
        let settings = run_json_command(&devnet.nodes[0].datadir, &["settings", "show"]).unwrap();
        assert_eq!(
            json!([settings["blockTimeMs"], settings["emptyBlockTimeMs"]]),
            json!([1000, 9000])
        );
        let to = TxKind::Call(test_signer(2).address());
        let free =
            TxLegacy { chain_id: Some(CHAIN_ID), gas_limit: 21_000, to, ..TxLegacy::default() };
        assert_eq!(
            send_and_confirm(&devnet.nodes[0].client(), &sign_legacy_tx(free)).await["effectiveGasPrice"],
            "0x0"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_poa_blocks_pay_no_block_reward() {
    let dir = tempfile::tempdir().unwrap();
    let datadir = dir.path().join("net");
    let config = json!({
        "qbft": { "blockreward": "5", "miningbeneficiary": Address::ZERO },
        "blockraft": { "ignoredKeys": ["qbft.blockreward"] },
    });
    let genesis = PoaChain::new(config).write_genesis(&datadir);
    assert_eq!(mine_on_devnet(&datadir, &genesis, 100).await, ["0x0", "0x0"]);
    let store = blockraft_storage::Store::open(&datadir.join("node-1")).unwrap();
    assert_eq!(store.head().state_root, store.genesis().header.state_root);
}

#[tokio::test(flavor = "multi_thread")]
async fn directory_from_an_older_release_keeps_its_block_rewards() {
    let dir = tempfile::tempdir().unwrap();
    let datadir = dir.path().join("net");
    let chain = PoaChain::new(json!({ "clique": { "period": 0 } }));
    let genesis = chain.write_genesis(&datadir);
    let member = datadir.join("node-1");
    run_json_command(&member, &["init", "--genesis", &genesis]).unwrap();
    let stored = fs::read_to_string(member.join("genesis.json")).unwrap();
    let earlier = stored.replace("\"signersRules\": true,", "");
    let mut earlier: Value = serde_json::from_str(&earlier).unwrap();
    earlier["config"]["blockraft"] = json!({ "development": true });
    fs::write(member.join("genesis.json"), earlier.to_string()).unwrap();
    let without_rules = json!(blockraft_storage::read_datadir_identity(&member).unwrap());
    fs::write(member.join("identity"), without_rules.to_string()).unwrap();
    assert_eq!(
        mine_on_devnet(&datadir, &genesis, 2).await,
        ["0x1", &format!("{:#x}", 4 * 10_u64.pow(18))]
    );
}

/// Returns a folder whose `genesis.json` changes the block period at block 3.
fn folder_with_transition() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let transitions = json!({ "qbft": [{ "block": 3, "blockperiodseconds": 3 }] });
    let chain = PoaChain::new(json!({ "qbft": {}, "transitions": transitions }));
    chain.write_genesis(&dir.path().join("genesis"));
    dir
}

fn spawn_in(folder: &Path, line: &str) -> NodeProcess {
    let words: Vec<_> = line.split_whitespace().collect();
    NodeProcess::spawn(blockraft_command(&words).current_dir(folder))
}

/// Returns the command of member `id` of `count` initial ones, whose ports begin at `port`.
fn member_line(id: u16, count: u16, port: u16) -> String {
    let addresses = |id: u16| [0, 1].map(|it| format!("127.0.0.1:{}", port + 2 * (id - 1) + it));
    let members: Vec<_> =
        (1..=count).map(|id| format!("{id}={}", addresses(id).join("/"))).collect();
    let [raft, rpc] = addresses(id);
    format!(
        "node --genesis genesis.json --datadir data{id} --node-id {id} --raft-addr {raft} \
         --rpc-addr {rpc} --members {}",
        members.join(",")
    )
}

#[track_caller]
fn assert_refuses_transition(mut process: NodeProcess) {
    assert_eq!(process.wait_for_exit().code(), Some(1));
    let output = process.output();
    assert!(output.contains("`transitions.blockperiodseconds` sets a block time"), "{output}");
}

#[test]
fn no_command_founds_a_chain_that_would_ignore_a_transition() {
    let dir = folder_with_transition();
    let port = reserve_ports(4);
    for line in [
        member_line(1, 1, port).as_str(),
        "init --genesis genesis.json --datadir data1",
        "dev --port 0 --genesis genesis.json --datadir data1",
        "devnet --port 0 --genesis genesis.json --datadir data1",
        "anvil --port 0 --init genesis.json",
        "cluster init --genesis genesis.json --dir data1 --clients ::/0 a=192.0.2.1",
    ] {
        assert_refuses_transition(spawn_in(dir.path(), line));
        for stored in ["data1/genesis.json", "data1/node-1/genesis.json"] {
            assert!(!dir.path().join(stored).exists(), "{line}");
        }
    }

    let _second = spawn_in(dir.path(), &member_line(2, 2, port));
    assert_refuses_transition(spawn_in(dir.path(), &member_line(1, 2, port)));
}

#[test]
fn member_joins_an_existing_chain_with_a_file_that_could_not_found_it() {
    let dir = folder_with_transition();
    let port = reserve_ports(4);
    let mut file: Value =
        serde_json::from_slice(&fs::read(dir.path().join("genesis.json")).unwrap()).unwrap();
    file["config"]["blockraft"] = json!({ "ignoredKeys": ["transitions"] });
    fs::write(dir.path().join("accepted.json"), file.to_string()).unwrap();

    let founder = member_line(1, 2, port).replace("genesis.json", "accepted.json");
    let _founder = spawn_in(dir.path(), &founder);
    let mut joiner = spawn_in(dir.path(), &member_line(2, 2, port));
    let rpc = joiner.wait_for_rpc(port + 3);
    let has_block = || rpc.try_call("eth_blockNumber", json!([])).is_ok_and(|it| it != "0x0");
    joiner.wait_until(|_| has_block().then_some(())).unwrap();
}
