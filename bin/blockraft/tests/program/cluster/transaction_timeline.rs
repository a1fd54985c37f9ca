//! Tests of `blockraft_txTimeline`, with which each node reports the stages of a transaction that
//! it observed.

use crate::cluster::harness::{
    Devnet, eventually, http_client, rpc_call, signed_transfer, wait_for_receipt,
};
use alloy_primitives::Address;
use serde_json::Value;
use std::time::Duration;

/// Stages by name, in the order in which a transaction passes them.
const TIMELINE_STAGES: [&str; 9] = [
    "received",
    "admitted",
    "begun",
    "inBlock",
    "executed",
    "rooted",
    "proposed",
    "committed",
    "applied",
];

fn observed_stages(timeline: &Value) -> Vec<&'static str> {
    TIMELINE_STAGES.into_iter().filter(|stage| !timeline["stages"][*stage].is_null()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn each_member_reports_the_processing_stages_it_observed_for_a_transaction() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start(dir.path(), &["--block-time", "0"]);
    let gateway = net.nodes.iter().find(|node| node.id != net.leader).unwrap();
    let (hash, raw) = signed_transfer(&net.keys[0], 0, Address::repeat_byte(1));
    rpc_call(&gateway.client(), "eth_sendRawTransaction", vec![raw.into()]).await.unwrap();
    let mut builders = 0;
    for node in &net.nodes {
        let client = node.client();
        let block = wait_for_receipt(&client, hash).await["blockHash"].clone();
        let timeline = eventually("a timeline", Duration::from_secs(20), async || {
            let known =
                rpc_call(&client, "blockraft_txTimeline", vec![hash.to_string().into()]).await;
            known.ok().filter(|timeline| !timeline.is_null())
        })
        .await;
        assert_eq!(timeline["blockHash"], block);
        assert_eq!(timeline["nodeId"], node.id);
        let mut expected = vec!["admitted", "committed", "applied"];
        if node.id == gateway.id {
            expected.insert(0, "received");
        }
        if timeline["builderId"] == node.id {
            builders += 1;
            let build_stages = ["begun", "inBlock", "executed", "rooted", "proposed"];
            let at = expected.len() - 2;
            expected.splice(at..at, build_stages);
        }
        assert_eq!(observed_stages(&timeline), expected, "{timeline}");
        // A build may start while the transaction is being admitted, so these two stages are
        // unordered.
        let at = |stage: &str| timeline["stages"][stage].as_u64();
        let times_of = |stages: &[&str]| stages.iter().filter_map(|s| at(s)).collect::<Vec<_>>();
        assert!(
            times_of(&TIMELINE_STAGES[..2]).is_sorted()
                && times_of(&TIMELINE_STAGES[2..]).is_sorted(),
            "{timeline}"
        );
    }
    assert_eq!(builders, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn automined_transaction_and_its_block_share_one_log_entry() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start(dir.path(), &["--block-time", "0"]);
    let client = net.nodes.iter().find(|node| node.id != net.leader).unwrap().client();
    // The cluster version may not be raised yet, and on a busy machine a build may be overdue.
    let mut nonces = 0..;
    eventually("one entry for both", Duration::from_secs(60), async || {
        let (hash, raw) = signed_transfer(&net.keys[0], nonces.next()?, Address::repeat_byte(1));
        let sent =
            rpc_call(&client, "eth_sendRawTransactionSync", vec![raw.into(), 20_000.into()]).await;
        assert_eq!(sent.unwrap(), wait_for_receipt(&client, hash).await);
        let timeline =
            rpc_call(&client, "blockraft_txTimeline", vec![hash.to_string().into()]).await.ok()?;
        (timeline["admitLogIndex"].as_u64()? == timeline["blockLogIndex"].as_u64()?).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn debug_log_follows_transactions_by_hash_and_has_no_key() {
    const TEST_KEY: &str = "test-key-that-must-not-be-logged";
    let dir = tempfile::tempdir().unwrap();
    let net =
        Devnet::start_with_env(dir.path(), &["--test-key", TEST_KEY], &[("RUST_LOG", "debug")]);
    let gateway = net.nodes.iter().find(|node| node.id != net.leader).unwrap();
    let client = http_client(&format!("{}/{TEST_KEY}", gateway.url));
    let send = async |nonce, recipient| {
        let (hash, raw) = signed_transfer(&net.keys[0], nonce, Address::repeat_byte(recipient));
        let _verdict = rpc_call(&client, "eth_sendRawTransaction", vec![raw.into()]).await;
        hash
    };

    let included = send(0, 1).await;
    wait_for_receipt(&client, included).await;
    let refused = send(0, 2).await;
    let dropped = send(5, 1).await;
    rpc_call(&client, "anvil_dropTransaction", vec![dropped.to_string().into()]).await.unwrap();

    let log = std::fs::read_to_string(gateway.datadir.join("node.log")).unwrap();
    for (hash, steps) in [
        (
            included,
            ["received", "submitting to the leader", "added to the pool", "included in block"],
        ),
        (refused, ["received", "submitting to the leader", "retrying", "nonce too low"]),
        (
            dropped,
            ["received", "submitting to the leader", "acknowledged", "removed from the pool"],
        ),
    ] {
        let hash = hash.to_string();
        let lines: Vec<_> = log.lines().filter(|line| line.contains(&hash)).collect();
        let mut remaining = lines.iter();
        assert!(steps.iter().all(|step| remaining.any(|line| line.contains(step))), "{lines:#?}");
    }
    assert!(!log.contains(TEST_KEY));
    assert!(!log.contains(&format!("{:x}", net.keys[0].to_bytes())));
}
