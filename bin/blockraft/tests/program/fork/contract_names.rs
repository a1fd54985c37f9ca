//! Tests of the names that deployment records of the forked chain give.

use super::harness::{ProxiedUpstream, STORE_CODE};
use alloy_primitives::{Address, B256};
use serde_json::json;
use std::fs;

/// Creates a contract whose code is one zero byte.
const INIT_CODE: &str = "0x60016000f3";
/// Creates such a contract at each call.
const FACTORY_CODE: &str = "6460016000f3 600052 6005601b6000f0";

#[test]
fn record_counts_if_the_upstream_has_its_creation_before_the_fork() {
    let upstream = ProxiedUpstream::start("anvil");
    let node = &upstream.node;
    let other = node.deploy(STORE_CODE);
    let factory: Address = serde_json::from_value(node.deploy(FACTORY_CODE)).unwrap();
    let product = json!(factory.create(1));
    let production = node.transact(json!({ "to": factory }));
    let direct = node.transact(json!({ "data": INIT_CODE }));
    let late = node.transact(json!({ "data": INIT_CODE }));

    let records = [
        ("Direct", &direct["contractAddress"], &direct["transactionHash"]),
        ("Product", &product, &production["transactionHash"]),
        ("Unrelated", &other, &direct["transactionHash"]),
        ("Unknown", &json!(factory), &json!(B256::ZERO)),
        ("Late", &late["contractAddress"], &late["transactionHash"]),
    ];
    let folder = upstream.folder.path().join("records");
    fs::create_dir(&folder).unwrap();
    fs::write(folder.join(".chainId"), "31337").unwrap();
    for (name, address, hash) in records {
        // Of a repeated key, the last one counts.
        let record = format!(
            r#"{{"abi":1,"transactionHash":null,"address":{address},"abi":[],"transactionHash":{hash}}}"#
        );
        fs::write(folder.join(format!("{name}.json")), record).unwrap();
    }

    let fork = upstream.start_fork("--fork-block-number 4 --chain-id 7 --artifacts records");
    assert_eq!(fork.deploy(STORE_CODE), late["contractAddress"]);
    let names = || {
        let book = fork.call("blockraft_addressBook", json!([]));
        let contracts = book["contracts"].as_array().unwrap().iter();
        contracts.map(|contract| contract["name"].clone()).collect::<Vec<_>>()
    };
    assert_eq!(names(), ["Direct", "Product"]);

    upstream.take_requests();
    assert_eq!(names(), ["Direct", "Product"]);
    assert_eq!(upstream.take_requests(), [[""; 0]; 0]);
}
