//! Tests clusters that start from a Clique, IBFT or QBFT genesis file.

use super::{
    cluster::send_and_confirm,
    generator::{PoaChain, run_json_command, sign_legacy_tx, test_signer},
};
use crate::cluster::harness::{CHAIN_ID, Devnet, parse_quantity, rpc_call};
use alloy_consensus::TxLegacy;
use alloy_primitives::{Address, TxKind};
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
    let config = json!({ "qbft": { "blockreward": "5", "miningbeneficiary": Address::ZERO } });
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
