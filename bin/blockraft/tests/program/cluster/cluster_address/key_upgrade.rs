//! Keys while the members behind a cluster address of the previous release are upgraded.

use crate::{
    cluster::{harness::Devnet, upgrade::previous_release},
    keys::harness::{add_key, call, key_command, wait_for_status},
};
use blockraft_test_support::{RpcClient, wait_until};
use serde_json::json;

#[tokio::test(flavor = "multi_thread")]
async fn keys_work_and_can_be_added_throughout_an_upgrade() {
    let Some(program) = previous_release() else { return };
    let dir = tempfile::tempdir().unwrap();
    let key = [("BLOCKRAFT_TEST_KEY", "the-test-key")];
    let mut net = Devnet::start_program(&program, 3, dir.path(), &["-b", "0"], &key);
    let upgraded = net.node(1).datadir.clone();
    let url = net.cluster_url.clone().unwrap();

    let mut secrets = Vec::new();
    for id in 1..=3 {
        net.node(id).restart_gracefully().await;
        for url in [&net.node(id).url, &url] {
            let with_key = RpcClient::new(url).with_path("the-test-key");
            wait_until("a test method", || with_key.try_call("evm_mine", json!([])).ok());
            assert!(call(url, "", "evm_mine").body.contains("test key"));
        }

        secrets.push(add_key(&upgraded, &format!("shop-{id} --allow read")));
        for url in net.nodes.iter().map(|node| &node.url).chain([&url]) {
            for secret in &secrets {
                wait_for_status(&format!("{url}/{secret}"), 200);
            }
        }
    }

    wait_until("the log has the test key", || {
        key_command(&upgraded, "list").unwrap().to_string().contains("test-key").then_some(())
    });
}
