//! Tests which settings a take-over preserves, and how copies of a chain behave after its
//! take-over.

use super::{
    cluster::{MemberProcess, WAIT_TIMEOUT, send_and_confirm},
    generator::{PoaChain, recorder_call, run_json_command, test_signer},
};
use crate::{
    cluster::harness::{CHAIN_ID, eventually},
    import::harness::exported_blocks,
};
use alloy_primitives::Address;
use blockraft_primitives::PoaEngine::{Clique, Qbft};
use serde_json::json;
use std::path::Path;

/// Returns a QBFT chain of three blocks whose block times change at block 2.
fn chain_with_transition() -> PoaChain {
    let transitions = json!({ "qbft": [{ "block": 2, "blockperiodseconds": 3, "emptyblockperiodseconds": 900 }] });
    PoaChain::new(json!({ "qbft": {}, "transitions": transitions })).extend(Qbft, 3)
}

/// Starts a follower on an empty directory, and waits until it has the whole chain.
async fn start_synced_follower(
    upstream: &MemberProcess,
    chain: &PoaChain,
    datadir: &Path,
) -> MemberProcess {
    let genesis = chain.write_genesis(datadir);
    let follower = MemberProcess::start_single_member(
        datadir,
        &["--genesis", &genesis, "--follow", &upstream.url],
    );
    follower.wait_for_head(chain).await;
    follower
}

#[tokio::test]
async fn taking_over_a_poa_chain_online_or_offline_yields_the_same_chain_settings() {
    let chain = chain_with_transition();
    let dir = tempfile::tempdir().unwrap();
    let upstream = MemberProcess::import_and_serve(&chain, &dir.path().join("upstream")).await;
    for is_live in [true, false] {
        let datadir = dir.path().join(is_live.to_string());
        let follower = start_synced_follower(&upstream, &chain, &datadir).await;
        follower.retry_command(&["settings", "set", "--min-priority-fee", "9"]).await;
        let refusal =
            run_json_command(&datadir, &["settings", "set", "--install-contracts"]).unwrap_err();
        assert!(refusal.contains("take-over"), "{refusal}");
        let running = if is_live {
            Some(follower)
        } else {
            follower.stop();
            None
        };
        let head_hash = chain.head_hash().to_string();
        let refusal = run_json_command(&datadir, &["take-over"]).unwrap_err();
        assert!(refusal.contains(&format!("--at {head_hash}")), "{refusal}");
        let report = run_json_command(&datadir, &["take-over", "--at", &head_hash]).unwrap();
        assert!(report["notCarried"].to_string().contains("allowlists"), "{report}");
        let member = running.unwrap_or_else(|| MemberProcess::start_single_member(&datadir, &[]));
        let settings = member.retry_command(&["settings", "show"]).await;
        let preserved = ["gasLimit", "blockTimeMs", "emptyBlockTimeMs", "minPriorityFee"]
            .map(|key| &settings[key]);
        assert_eq!(json!(preserved), json!([chain.head.gas_limit, 3000, 900_000, 9]));
    }
}

#[tokio::test]
async fn settings_made_during_upstream_sync_survive_taking_over_block_production() {
    let chain = chain_with_transition();
    let dir = tempfile::tempdir().unwrap();
    let upstream = MemberProcess::import_and_serve(&chain, &dir.path().join("upstream")).await;
    let user = test_signer(1).address();
    let recipient = Address::repeat_byte(0x77);
    let change = format!(
        "settings set --gas-limit 40000000 --block-time 0.1 --empty-block-time 500 --min-priority-fee 9 --fee-recipient {recipient} \
         --code-size-limit 40000 --fork shanghai=9000000000 --blobs cancun=1/2/3338477 --senders {user} --deployers none"
    );
    for is_live in [true, false] {
        let datadir = dir.path().join(is_live.to_string());
        let follower = start_synced_follower(&upstream, &chain, &datadir).await;
        let before = follower.retry_command(&change.split(' ').collect::<Vec<_>>()).await;
        let take_over = || {
            run_json_command(&datadir, &["take-over", "--at", &chain.head_hash().to_string()])
                .unwrap()
        };
        if is_live {
            take_over();
            follower.stop();
        } else {
            follower.stop();
            take_over();
        }
        let member = MemberProcess::start_single_member(&datadir, &[]);
        let receipt = send_and_confirm(&member.client, &recorder_call(CHAIN_ID, 3)).await;
        let block = member
            .wait_for_result("eth_getBlockByHash", json!([receipt["blockHash"], false]))
            .await;
        assert_eq!(block["miner"], json!(recipient));
        let after = member.retry_command(&["settings", "show"]).await;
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
    let chain = PoaChain::new(json!({ "clique": { "period": 0 } })).extend(Clique, 2);
    chain.import(&origin).unwrap();
    run_json_command(&origin, &["take-over"]).unwrap();
    let cluster = MemberProcess::start_single_member(&origin, &[]);
    cluster.retry_command(&["settings", "set", "--hardfork", "osaka"]).await;
    send_and_confirm(&cluster.client, &recorder_call(CHAIN_ID, 2)).await;
    cluster.stop();
    for copy in [&replica, &successor] {
        chain.import_bytes(&exported_blocks(&origin), copy).unwrap();
    }
    let cluster = MemberProcess::start_single_member(&origin, &[]);
    let follow = ["--follow", &cluster.url];
    let receipt = send_and_confirm(
        &MemberProcess::start_single_member(&replica, &follow).client,
        &recorder_call(CHAIN_ID, 3),
    )
    .await;
    assert_eq!(
        cluster
            .wait_for_result("eth_getTransactionReceipt", json!([receipt["transactionHash"]]))
            .await,
        receipt
    );

    let idle = MemberProcess::start_single_member(&successor, &[]);
    idle.retry_command(&["settings", "set", "--min-priority-fee", "1"]).await;
    idle.stop();
    let refusal = run_json_command(
        &successor,
        &["node", "--rpc-addr", "127.0.0.1:0", "--follow", &cluster.url],
    )
    .unwrap_err();
    assert!(refusal.contains("another cluster took over"), "{refusal}");
    for (nonce, flags) in [(3, &[][..]), (4, &follow)] {
        let member = MemberProcess::start_single_member(&successor, flags);
        send_and_confirm(&member.client, &recorder_call(CHAIN_ID, nonce)).await;
        member.stop();
    }
    assert_eq!(cluster.wait_for_result("eth_blockNumber", json!([])).await, receipt["blockNumber"]);
}

#[tokio::test]
async fn only_unfinalized_imported_blocks_can_be_replaced() {
    for (name, engine) in [("qbft", Qbft), ("clique", Clique)] {
        let dir = tempfile::tempdir().unwrap();
        let mut remote_chain = PoaChain::new(json!({ name: {} })).extend(engine, 1);
        let datadir = dir.path().join("data");
        let local_chain = remote_chain.clone().extend(engine, 2);
        remote_chain.period_seconds = 2;
        let remote_chain = remote_chain.extend(engine, 3);
        local_chain.import(&datadir).unwrap();
        let upstream =
            MemberProcess::import_and_serve(&remote_chain, &dir.path().join("upstream")).await;
        let follower = MemberProcess::start_single_member(&datadir, &["--follow", &upstream.url]);
        if engine == Qbft {
            let fault = async || {
                follower.wait_for_result("blockraft_status", json!([])).await["follow"]["fault"]
                    .as_str()
                    .map(str::to_owned)
            };
            assert!(eventually("the halt", WAIT_TIMEOUT, fault).await.contains("finalized block"));
        }
        follower.wait_for_head(if engine == Qbft { &local_chain } else { &remote_chain }).await;
    }
}
