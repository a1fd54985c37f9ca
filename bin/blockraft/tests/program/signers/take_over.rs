//! Tests which settings a take-over preserves, and how copies of a chain behave after its
//! take-over.

use super::{
    cluster::{Member, PATIENCE, send},
    generator::{Chain, command, key, recorder_call},
};
use crate::{
    cluster::harness::{CHAIN_ID, eventually},
    import::files::exported,
};
use alloy_primitives::Address;
use blockraft_primitives::SignerEngine::{Clique, Qbft};
use serde_json::json;
use std::path::Path;

/// Returns a QBFT chain of three blocks whose block times change at block 2.
fn chain_with_transition() -> Chain {
    let transitions = json!({ "qbft": [{ "block": 2, "blockperiodseconds": 3, "emptyblockperiodseconds": 900 }] });
    Chain::new(json!({ "qbft": {}, "transitions": transitions })).extend(Qbft, 3)
}

/// Starts a follower on an empty directory, and waits until it has the whole chain.
async fn follow(upstream: &Member, chain: &Chain, datadir: &Path) -> Member {
    let genesis = chain.write_genesis(datadir);
    let follower = Member::alone(datadir, &["--genesis", &genesis, "--follow", &upstream.url]);
    follower.reach(chain).await;
    follower
}

#[tokio::test]
async fn taking_over_a_poa_chain_online_or_offline_yields_the_same_chain_settings() {
    let chain = chain_with_transition();
    let dir = tempfile::tempdir().unwrap();
    let upstream = Member::serving(&chain, &dir.path().join("upstream")).await;
    for is_live in [true, false] {
        let datadir = dir.path().join(is_live.to_string());
        let follower = follow(&upstream, &chain, &datadir).await;
        follower.run(&["settings", "set", "--min-priority-fee", "9"]).await;
        let refusal = command(&datadir, &["settings", "set", "--install-contracts"]).unwrap_err();
        assert!(refusal.contains("take-over"), "{refusal}");
        let running = if is_live {
            Some(follower)
        } else {
            follower.stop();
            None
        };
        let head_hash = chain.head_hash().to_string();
        let refusal = command(&datadir, &["take-over"]).unwrap_err();
        assert!(refusal.contains(&format!("--at {head_hash}")), "{refusal}");
        let report = command(&datadir, &["take-over", "--at", &head_hash]).unwrap();
        assert!(report["notCarried"].to_string().contains("allowlists"), "{report}");
        let member = running.unwrap_or_else(|| Member::alone(&datadir, &[]));
        let settings = member.run(&["settings", "show"]).await;
        let preserved = ["gasLimit", "blockTimeMs", "emptyBlockTimeMs", "minPriorityFee"]
            .map(|key| &settings[key]);
        assert_eq!(json!(preserved), json!([chain.head.gas_limit, 3000, 900_000, 9]));
    }
}

#[tokio::test]
async fn settings_made_during_upstream_sync_survive_taking_over_block_production() {
    let chain = chain_with_transition();
    let dir = tempfile::tempdir().unwrap();
    let upstream = Member::serving(&chain, &dir.path().join("upstream")).await;
    let user = key(1).address();
    let recipient = Address::repeat_byte(0x77);
    let change = format!(
        "settings set --gas-limit 40000000 --block-time 0.1 --empty-block-time 500 --min-priority-fee 9 --fee-recipient {recipient} \
         --code-size-limit 40000 --fork shanghai=9000000000 --blobs cancun=1/2/3338477 --senders {user} --deployers none"
    );
    for is_live in [true, false] {
        let datadir = dir.path().join(is_live.to_string());
        let follower = follow(&upstream, &chain, &datadir).await;
        let before = follower.run(&change.split(' ').collect::<Vec<_>>()).await;
        let take_over =
            || command(&datadir, &["take-over", "--at", &chain.head_hash().to_string()]).unwrap();
        if is_live {
            take_over();
            follower.stop();
        } else {
            follower.stop();
            take_over();
        }
        let member = Member::alone(&datadir, &[]);
        let receipt = send(&member.client, &recorder_call(CHAIN_ID, 3)).await;
        let block = member.get("eth_getBlockByHash", json!([receipt["blockHash"], false])).await;
        assert_eq!(block["miner"], json!(recipient));
        let after = member.run(&["settings", "show"]).await;
        for name in ["set", "forks", "allowlists"] {
            assert_eq!(after.get(name), Some(&before[name]), "{name}");
        }
    }
}

#[tokio::test]
async fn node_importing_a_migrated_poa_chain_becomes_its_producer_only_by_building_a_block() {
    let dir = tempfile::tempdir().unwrap();
    let [origin, replica, successor] =
        ["origin", "replica", "successor"].map(|name| dir.path().join(name));
    let chain = Chain::new(json!({ "clique": { "period": 0 } })).extend(Clique, 2);
    chain.import(&origin).unwrap();
    command(&origin, &["take-over"]).unwrap();
    let cluster = Member::alone(&origin, &[]);
    cluster.run(&["settings", "set", "--hardfork", "osaka"]).await;
    send(&cluster.client, &recorder_call(CHAIN_ID, 2)).await;
    cluster.stop();
    for copy in [&replica, &successor] {
        chain.import_bytes(&exported(&origin), copy).unwrap();
    }
    let cluster = Member::alone(&origin, &[]);
    let follow = ["--follow", &cluster.url];
    let receipt = send(&Member::alone(&replica, &follow).client, &recorder_call(CHAIN_ID, 3)).await;
    assert_eq!(
        cluster.get("eth_getTransactionReceipt", json!([receipt["transactionHash"]])).await,
        receipt
    );

    let idle = Member::alone(&successor, &[]);
    idle.run(&["settings", "set", "--min-priority-fee", "1"]).await;
    idle.stop();
    let refusal =
        command(&successor, &["node", "--rpc-addr", "127.0.0.1:0", "--follow", &cluster.url])
            .unwrap_err();
    assert!(refusal.contains("another cluster took over"), "{refusal}");
    for (nonce, flags) in [(3, &[][..]), (4, &follow)] {
        let member = Member::alone(&successor, flags);
        send(&member.client, &recorder_call(CHAIN_ID, nonce)).await;
        member.stop();
    }
    assert_eq!(cluster.get("eth_blockNumber", json!([])).await, receipt["blockNumber"]);
}

#[tokio::test]
async fn only_unfinalized_imported_blocks_can_be_replaced() {
    for (name, engine) in [("qbft", Qbft), ("clique", Clique)] {
        let dir = tempfile::tempdir().unwrap();
        let mut remote_chain = Chain::new(json!({ name: {} })).extend(engine, 1);
        let datadir = dir.path().join("data");
        let local_chain = remote_chain.clone().extend(engine, 2);
        remote_chain.period = 2;
        let remote_chain = remote_chain.extend(engine, 3);
        local_chain.import(&datadir).unwrap();
        let upstream = Member::serving(&remote_chain, &dir.path().join("upstream")).await;
        let follower = Member::alone(&datadir, &["--follow", &upstream.url]);
        if engine == Qbft {
            let fault = async || {
                follower.get("blockraft_status", json!([])).await["follow"]["fault"]
                    .as_str()
                    .map(str::to_owned)
            };
            assert!(eventually("the halt", PATIENCE, fault).await.contains("finalized block"));
        }
        follower.reach(if engine == Qbft { &local_chain } else { &remote_chain }).await;
    }
}
