//! A member that applies entries late does not decide on a transaction by its stale state.

use super::harness::{
    Devnet, DevnetNode, compile_preload_library, eventually, http_client_with_timeout,
    latest_block_number, rpc_call, signed_transfer, wait_for_receipt,
};
use alloy_primitives::Address;
use alloy_signer_local::PrivateKeySigner;
use blockraft_primitives::limits::UNPERSISTED_BLOCK_COUNT_MAX;
use blockraft_test_support::WAIT_TIMEOUT;
use jsonrpsee::{
    core::{client::ClientT, params::BatchRequestBuilder},
    rpc_params,
};
use serde_json::{Value, json};
use std::{path::Path, time::Duration};
use tempfile::NamedTempFile;

pub(super) const HANGING_DISK_SOURCE: &str =
    include_str!("../../../../../bench/assets/hanging-state-disk.c");
const RECEIVER: Address = Address::repeat_byte(1);

/// A field of the sender's account, which decides whether its first transfer is valid.
struct AccountField {
    setter: &'static str,
    getter: &'static str,
    invalid: &'static str,
    valid: &'static str,
}

const ACCOUNT_FIELDS: [AccountField; 2] = [
    AccountField {
        setter: "anvil_setBalance",
        getter: "eth_getBalance",
        invalid: "0x0",
        valid: "0xde0b6b3a7640000",
    },
    AccountField {
        setter: "anvil_setNonce",
        getter: "eth_getTransactionCount",
        invalid: "0x1",
        valid: "0x0",
    },
];

pub(super) fn start_devnet(dir: &Path, library: &Path) -> Devnet {
    let env = [("LD_PRELOAD", library.to_str().unwrap()), ("BLOCKRAFT_RAFT_ELECTION_MS", "3000")];
    Devnet::start_with_env(dir, &["--block-time", "0"], &env)
}

/// Makes the member's state disk hang while the returned file exists. After a change of the state,
/// the member applies [`UNPERSISTED_BLOCK_COUNT_MAX`] blocks, and then nothing.
pub(super) fn hang_state_disk(node: &DevnetNode) -> NamedTempFile {
    tempfile::Builder::new().prefix("hang").rand_bytes(0).tempfile_in(&node.datadir).unwrap()
}

/// Mines empty blocks. On a busy machine, an unoptimised program needs more than the usual timeout.
pub(super) async fn mine_blocks(node: &DevnetNode, count: usize) {
    let client = http_client_with_timeout(&node.url, Duration::from_secs(300));
    rpc_call(&client, "anvil_mine", vec![json!(count)]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn reverted_transaction_runs_if_it_is_sent_again_to_a_lagging_follower() {
    let dir = tempfile::tempdir().unwrap();
    let Some(library) = compile_preload_library(dir.path(), HANGING_DISK_SOURCE) else { return };
    let mut net = start_devnet(&dir.path().join("net"), &library);
    let leader = net.node(net.leader).client();
    let follower = net.node(net.leader % 3 + 1).client();
    let key = net.keys[0].clone();
    let revert_and_resend = async |nonce: u64| {
        let (hash, raw) = signed_transfer(&key, nonce, RECEIVER);
        let snapshot = rpc_call(&leader, "evm_snapshot", vec![]).await.unwrap();
        rpc_call(&leader, "eth_sendRawTransaction", vec![json!(raw)]).await.unwrap();
        wait_for_receipt(&follower, hash).await;

        assert_eq!(rpc_call(&leader, "evm_revert", vec![snapshot]).await.unwrap(), true);
        rpc_call(&follower, "eth_sendRawTransaction", vec![json!(raw)]).await.unwrap();
        wait_for_receipt(&leader, hash).await;
        raw
    };

    // The transfer's block is the last one that the follower applies.
    let hang_file = hang_state_disk(net.node(net.leader % 3 + 1));
    rpc_call(&leader, "anvil_setBalance", vec![json!(RECEIVER), json!("0x1")]).await.unwrap();
    mine_blocks(net.node(net.leader), UNPERSISTED_BLOCK_COUNT_MAX - 1).await;
    let raw = revert_and_resend(0).await;

    // A healthy follower would apply this block before it responds to a known transaction.
    rpc_call(&leader, "evm_mine", vec![]).await.unwrap();
    rpc_call(&follower, "eth_sendRawTransaction", vec![json!(raw)]).await.unwrap();
    let follower_head = latest_block_number(&follower).await;
    assert_eq!(follower_head, Some(UNPERSISTED_BLOCK_COUNT_MAX as u64), "the follower lags");

    // The transfer has run, so it is acknowledged although the leader's new rules refuse it.
    let set_gas_limit = |limit: u64| rpc_call(&leader, "evm_setBlockGasLimit", vec![json!(limit)]);
    set_gas_limit(20_000).await.unwrap();
    let hash = rpc_call(&follower, "eth_sendRawTransaction", vec![json!(raw)]).await.unwrap();
    assert_eq!(hash, json!(signed_transfer(&key, 0, RECEIVER).0));
    set_gas_limit(30_000_000).await.unwrap();
    hang_file.close().unwrap();

    // A healthy follower also learns of a commit later than the leader's client.
    for nonce in 1..20 {
        revert_and_resend(nonce).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn member_without_a_leader_does_not_acknowledge_a_reverted_or_dropped_transaction() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start(dir.path(), &["--block-time", "0"]);
    let leader_id = net.leader;
    let stale_id = leader_id % 3 + 1;
    let third_id = stale_id % 3 + 1;
    let leader = net.node(leader_id).client();
    let stale = http_client_with_timeout(&net.node(stale_id).url, WAIT_TIMEOUT);
    let send = |raw: &String| rpc_call(&stale, "eth_sendRawTransaction", vec![json!(raw)]);

    // The second transfer stays in the pool, behind a nonce gap.
    let reverted = signed_transfer(&net.keys[0], 0, RECEIVER);
    let dropped = signed_transfer(&net.keys[1], 1, RECEIVER);
    send(&dropped.1).await.unwrap();
    let snapshot = rpc_call(&leader, "evm_snapshot", vec![]).await.unwrap();
    send(&reverted.1).await.unwrap();
    wait_for_receipt(&stale, reverted.0).await;

    net.node(stale_id).stop().await;
    assert_eq!(rpc_call(&leader, "evm_revert", vec![snapshot]).await.unwrap(), true);
    rpc_call(&leader, "anvil_dropTransaction", vec![json!(dropped.0)]).await.unwrap();
    net.node(leader_id).kill();
    net.node(third_id).kill();
    net.node(stale_id).restart();
    wait_for_receipt(&stale, reverted.0).await;

    let responses = tokio::join!(send(&reverted.1), send(&dropped.1));
    for response in <[_; 2]>::from(responses) {
        let error = response.unwrap_err().to_string();
        assert!(error.contains("outcome unknown"), "{error}");
    }

    // These requests wait for the election.
    net.node(third_id).restart();
    tokio::try_join!(send(&reverted.1), send(&dropped.1)).unwrap();
    send(&signed_transfer(&net.keys[1], 0, RECEIVER).1).await.unwrap();
    let third = net.node(third_id).client();
    wait_for_receipt(&third, dropped.0).await;
    wait_for_receipt(&third, reverted.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn transaction_that_is_valid_at_a_follower_is_admitted_by_a_lagging_leader() {
    let dir = tempfile::tempdir().unwrap();
    let Some(library) = compile_preload_library(dir.path(), HANGING_DISK_SOURCE) else { return };
    for field in &ACCOUNT_FIELDS {
        for sends_to_leader in [true, false] {
            send_while_leader_lags(&library, field, sends_to_leader).await;
        }
    }
}

async fn send_while_leader_lags(library: &Path, field: &AccountField, sends_to_leader: bool) {
    let dir = tempfile::tempdir().unwrap();
    let mut net = start_devnet(dir.path(), library);
    let leader = net.node(net.leader).client();
    let follower = net.node(net.leader % 3 + 1).client();
    let gateway = if sends_to_leader { &leader } else { &follower };
    let sender = json!(net.keys[0].address());
    let set = |value: &str| rpc_call(&leader, field.setter, vec![sender.clone(), json!(value)]);
    let get = |client| rpc_call(client, field.getter, vec![sender.clone(), json!("latest")]);

    let hang_file = hang_state_disk(net.node(net.leader));
    set(field.invalid).await.unwrap();
    mine_blocks(net.node(net.leader), UNPERSISTED_BLOCK_COUNT_MAX).await;
    let follower_shows = async |value: &str| {
        let is_shown = async || (get(&follower).await.unwrap() == value).then_some(());
        eventually("the change at the follower", WAIT_TIMEOUT, is_shown).await;
    };
    follower_shows(field.invalid).await;

    let unfunded_key = PrivateKeySigner::from_slice(&[7; 32]).unwrap();
    let [changed, unfunded, funded] =
        [&net.keys[0], &unfunded_key, &net.keys[1]].map(|key| signed_transfer(key, 0, RECEIVER));
    let mut batch = BatchRequestBuilder::new();
    for (_, raw) in [&changed, &unfunded, &funded] {
        batch.insert("eth_sendRawTransaction", rpc_params![raw]).unwrap();
    }

    let send = async {
        follower_shows(field.valid).await;
        assert_eq!(get(&leader).await.unwrap(), field.invalid, "the leader lags");
        gateway.batch_request::<Value>(batch).await.unwrap()
    };
    // The leader has checked the batch once its last transaction is in the log.
    let release_disk = async {
        eventually("the last transaction at the follower", WAIT_TIMEOUT, async || {
            let found = rpc_call(&follower, "eth_getTransactionByHash", vec![json!(funded.0)]);
            found.await.ok().filter(|tx| !tx.is_null())
        })
        .await;
        hang_file.close().unwrap();
    };
    let (change, responses, ()) = tokio::join!(set(field.valid), send, release_disk);
    change.unwrap();

    let responses: Vec<_> = responses.into_iter().collect();
    assert_eq!(responses[0], Ok(json!(changed.0)), "after {}", field.setter);
    let refusal = responses[1].as_ref().unwrap_err().message();
    assert!(refusal.starts_with("insufficient funds"), "{refusal}");
    assert_eq!(responses[2], Ok(json!(funded.0)));
    wait_for_receipt(&follower, changed.0).await;
}
