//! `blockraft tx` for clients that lack some groups.

use super::{
    defaults::start,
    harness::{add_key, key_command},
};
use crate::cluster::harness::blockraft_command;
use blockraft_test_support::{RpcClient, wait_until};
use serde_json::{Value, json};

const SENDER: &str = "0xf39Fd6e51aad88F6F4ce6aB8827279cffFb92266";

#[test]
fn tx_command_shows_as_much_as_the_groups_of_an_operator_allow() {
    let dir = tempfile::tempdir().unwrap();
    let (_process, url) = start(dir.path(), "dev -p PORT --datadir chain -b 0");
    let datadir = dir.path().join("chain");
    key_command(&datadir, "public --allow none").unwrap();
    // An operator's network has these groups, with and without a public.
    let inspector = add_key(&datadir, "inspector --allow inspect");
    let reader = add_key(&datadir, "reader --allow read,send,inspect");
    let show = |key: &str, target: &str, format: &str| {
        let line = ["tx", target, "--rpc", &format!("{url}/{key}"), "-o", format];
        let output = blockraft_command(&line).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    };
    let report = |key: &str, target: &str| -> Value {
        serde_json::from_str(&show(key, target, "json")).unwrap()
    };

    let client = RpcClient::new(&url);
    let pay = |nonce: &str| {
        let payment = json!({ "from": SENDER, "to": SENDER, "nonce": nonce });
        client.call("eth_sendTransaction", json!([payment])).as_str().unwrap().to_owned()
    };
    let included = pay("0x0");
    let block = wait_until("the block", || {
        Some(client.call("eth_getBlockByNumber", json!(["0x1", false]))).filter(Value::is_object)
    });

    let full = report(&reader, SENDER);
    assert_eq!(full["transactionHash"], included);
    assert_eq!(format!("{:#x}", full["blockTime"].as_u64().unwrap()), block["timestamp"]);
    assert!(full["receivedUnixMs"].as_u64().unwrap() <= full["appliedUnixMs"].as_u64().unwrap());
    assert!(show(&reader, &included, "text").contains(" ms later · block time 2"));

    let partial = report(&inspector, &included);
    for key in ["status", "blockNumber", "stateRoot", "receivedUnixMs", "appliedUnixMs"] {
        assert_eq!(partial[key], full[key], "{key}");
    }
    assert!(show(&inspector, &included, "text").contains("\nreceived at 2"));

    let queued = pay("0x5");
    for target in [queued.as_str(), SENDER] {
        let partial = report(&inspector, target);
        assert_eq!(partial["status"], "queued", "{target}");
        assert_eq!(partial["waiting"]["transactions"], json!({ "5": queued }), "{target}");
    }
}
