//! Tests Otterscan's searches below the retained states.

use super::harness::{ALICE, BOB, start_node};
use crate::test_node::TestNode;
use alloy_primitives::{Address, hex};
use blockraft_test_support::wait_until;
use serde_json::{Value, json};

const PAYEE: Address = Address::repeat_byte(0x60);

/// Returns the hashes of a page of the payee's transactions, and whether no older ones exist.
fn search(node: &TestNode, direction: &str, block: &Value) -> Result<(Vec<Value>, bool), String> {
    let method = format!("ots_searchTransactions{direction}");
    let page = node.try_call(&method, json!([PAYEE, block, 25]))?;
    let hashes = page["txs"].as_array().unwrap().iter().map(|tx| tx["hash"].clone());
    Ok((hashes.collect(), page["lastPage"] == true))
}

#[test]
fn search_lists_a_payment_through_a_contract_or_ends_before_its_pruned_state() {
    let home = tempfile::tempdir().unwrap();
    let mut node = start_node(home.path(), "dev --datadir data --history 4");
    let wallet =
        node.deploy_estimated(&format!("60006000600060003473{}5af100", hex::encode(PAYEE)));
    let payment = json!({ "from": ALICE, "to": wallet, "value": "0x5", "gas": "0x80000" });

    // Only the calls tell which of the two transactions of this block has paid.
    node.call("evm_setAutomine", json!([false]));
    node.call("eth_sendTransaction", json!([payment]));
    node.call("eth_sendTransaction", json!([{ "from": ALICE, "to": BOB, "data": "0x01" }]));
    node.call("evm_mine", json!([]));
    node.call("evm_setAutomine", json!([true]));
    let shared_block = node.block("latest")["number"].take();
    let indirect = node.send_and_wait(&payment);
    let direct = node.send_and_wait(&json!({ "to": PAYEE, "value": "0x1" }));
    let (all, is_last) = search(&node, "Before", &json!(0)).unwrap();
    assert_eq!((all.len(), is_last), (3, true));

    // A stop writes the blocks, which prunes.
    wait_until("the states are pruned", || {
        node.call("anvil_mine", json!([10]));
        node.process.stop("TERM");
        node = start_node(home.path(), "dev --datadir data --history 4");
        node.try_call("eth_getBalance", json!([PAYEE, direct["blockNumber"]])).err()
    });
    let newer = all[..2].to_vec();
    assert_eq!(search(&node, "Before", &json!(0)), Ok((newer.clone(), false)));
    assert_eq!(search(&node, "After", &shared_block), Ok((newer, false)));
    for (direction, block) in [("Before", &indirect["blockNumber"]), ("After", &json!(0))] {
        let error = search(&node, direction, block).unwrap_err();
        assert!(error.contains("use a node with --history full"), "{direction}: {error}");
    }
}
