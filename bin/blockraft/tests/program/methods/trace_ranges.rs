//! Tests the default block range of `trace_filter`.

use super::harness::{BOB, hex_quantity, start_node};
use crate::test_node::TestNode;
use serde_json::{Value, json};

/// Returns the blocks of the payments to Bob that a filter with this range finds.
fn blocks_found(node: &TestNode, from: &Value, to: &Value) -> Vec<u64> {
    let mut filter = json!({ "toAddress": [BOB] });
    for (key, bound) in [("fromBlock", from), ("toBlock", to)] {
        if *bound != "absent" {
            filter[key] = bound.clone();
        }
    }
    let calls = node.call("trace_filter", json!([filter]));
    calls.as_array().unwrap().iter().map(|call| call["blockNumber"].as_u64().unwrap()).collect()
}

#[test]
fn trace_filter_begins_at_the_first_block_on_anvil_and_at_the_head_elsewhere() {
    let home = tempfile::tempdir().unwrap();
    let upstream = start_node(home.path(), "anvil");
    upstream.send_and_wait(&json!({ "to": BOB, "value": "0x1" }));
    let fork = format!("--no-storage-caching --fork-url {}", upstream.url);

    for (command, first_payment) in [
        ("anvil".to_owned(), 1),
        ("anvil --number 100".to_owned(), 101),
        (format!("anvil {fork}"), 1),
        ("dev".to_owned(), 1),
        (format!("dev {fork}"), 1),
    ] {
        let node = start_node(home.path(), &command);
        for _ in 0..3 {
            node.send_and_wait(&json!({ "to": BOB, "value": "0x1" }));
        }
        let head = node.head_number();
        let is_anvil = command.starts_with("anvil");
        let default = if is_anvil { first_payment } else { head };

        for (from, first) in [
            (json!("absent"), default),
            (Value::Null, default),
            (json!("earliest"), first_payment),
            (json!("latest"), head),
        ] {
            for (to, last) in [
                (json!("absent"), head),
                (json!("latest"), head),
                (json!(hex_quantity(head - 1)), head - 1),
            ] {
                if first <= last {
                    let found = blocks_found(&node, &from, &to);
                    assert_eq!(found, Vec::from_iter(first..=last), "{command}: {from} to {to}");
                }
            }
        }
    }
}
