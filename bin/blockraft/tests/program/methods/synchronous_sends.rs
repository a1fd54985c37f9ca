//! Tests that the methods that wait for a receipt never report a pooled transaction as refused.

use super::harness::{ALICE, BOB, hex_quantity, start_node};
use crate::{cluster::harness::parse_quantity, test_node::TestNode};
use blockraft_test_support::wait_until;
use serde_json::{Value, json};
use std::{thread, time::Instant};

const GWEI: u64 = 1_000_000_000;

fn payment(nonce: u64, price_gwei: u64) -> Value {
    let price = hex_quantity(price_gwei * GWEI);
    json!({ "from": ALICE, "to": BOB, "nonce": hex_quantity(nonce), "gasPrice": price })
}

/// Sends a payment with a synchronous method, and returns the whole response.
fn send(node: &TestNode, method: &str, nonce: u64, timeout_ms: u64) -> Value {
    let mut tx = payment(nonce, 2);
    if method == "eth_sendRawTransactionSync" {
        let signed = node.call("eth_signTransaction", json!([tx]));
        tx = signed.get("raw").unwrap_or(&signed).clone();
    }
    node.call_raw(method, json!([tx, timeout_ms])).unwrap()
}

#[test]
fn transaction_behind_a_nonce_gap_gets_its_receipt_or_the_timeout() {
    for command in ["dev --block-time 0", "dev --block-time 0.05", "anvil"] {
        let home = tempfile::tempdir().unwrap();
        let node = start_node(home.path(), command);

        for method in ["eth_sendRawTransactionSync", "eth_sendTransactionSync"] {
            let next =
                parse_quantity(&node.call("eth_getTransactionCount", json!([ALICE, "latest"])));
            for attempt in ["first", "repeated"] {
                let timeout = send(&node, method, next + 1, 1);
                assert_eq!(
                    timeout["error"]["code"], 4,
                    "{command}, {method}, {attempt}: {timeout}"
                );
            }

            let response = thread::scope(|scope| {
                let early = scope.spawn(|| send(&node, method, next + 2, 30_000));
                wait_until("two queued transactions", || {
                    (node.call("txpool_status", json!([]))["queued"] == "0x2").then_some(())
                });
                node.call("eth_sendTransaction", json!([payment(next, 2)]));
                early.join().unwrap()
            });
            assert_eq!(response["result"]["status"], "0x1", "{command}, {method}: {response}");
        }
    }
}

#[test]
fn timeout_also_bounds_the_wait_for_an_instant_block() {
    for method in ["eth_sendRawTransactionSync", "eth_sendTransactionSync"] {
        let home = tempfile::tempdir().unwrap();
        let node = start_node(home.path(), "dev --block-time 0");
        // No block can be built while the system contract of EIP-7002 reverts.
        node.call(
            "anvil_setCode",
            json!(["0x00000961Ef480Eb55e80D19ad83579A64c007002", "0x5f5ffd"]),
        );

        let started_at = Instant::now();
        let response = send(&node, method, 0, 1);
        assert_eq!(response["error"]["code"], 4, "{method}: {response}");
        assert!(started_at.elapsed().as_secs() < 25, "{method}");
    }
}

#[test]
fn timeout_names_a_replacement_or_a_drop() {
    let home = tempfile::tempdir().unwrap();
    let node = start_node(home.path(), "dev");
    let mut nonce = 0;

    for cause in ["it was replaced by 0x", "it was dropped"] {
        // On a busy machine, the timeout may come before the removal.
        wait_until(cause, || {
            nonce += 1;
            let response = thread::scope(|scope| {
                let waiting = scope.spawn(|| send(&node, "eth_sendTransactionSync", nonce, 500));
                let hash = wait_until("a queued transaction", || {
                    let pooled = node.call("txpool_contentFrom", json!([ALICE]));
                    pooled["queued"][nonce.to_string()].get("hash").cloned()
                });
                if cause == "it was dropped" {
                    node.call("anvil_dropTransaction", json!([hash]));
                } else {
                    node.call("eth_sendTransaction", json!([payment(nonce, 3)]));
                }
                waiting.join().unwrap()
            });

            assert_eq!(response["error"]["code"], 4, "{response}");
            response["error"]["message"].as_str().unwrap().contains(cause).then_some(())
        });
    }
}
