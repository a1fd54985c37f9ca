//! Tests that a proof begins at the state root of its block's header, or is refused.

use super::harness::{ALICE, RunningNode, hex_quantity};
use alloy_primitives::{Address, B256, Bytes, hex, keccak256};
use serde_json::{Value, json};

const EDITED: Address = Address::repeat_byte(0x5e);

/// Asserts that an account's proof at a block has that block's root and the account's balance.
#[track_caller]
fn assert_proven(node: &RunningNode, account: &Value, tag: &str, case: &str) {
    let proof = node.call("eth_getProof", json!([account, ["0x1"], tag]));
    let root_node: Bytes = proof["accountProof"][0].as_str().unwrap().parse().unwrap();
    assert_eq!(json!(keccak256(root_node)), node.block(tag)["stateRoot"], "{case}");
    assert_eq!(proof["balance"], node.call("eth_getBalance", json!([account, tag])), "{case}");
}

#[test]
fn proof_has_the_root_of_its_header_after_every_edit() {
    let account = json!({ "nonce": 0, "balance": "0x5", "code": "0x", "storage": {} });
    let state = json!({ "accounts": { EDITED.to_string(): account } });
    let edits = [
        ("anvil_loadState", json!([hex::encode_prefixed(state.to_string())])),
        ("anvil_setBalance", json!([EDITED, "0x5"])),
        ("anvil_setNonce", json!([EDITED, "0x5"])),
        ("anvil_setCode", json!([EDITED, "0x00"])),
        ("anvil_setStorageAt", json!([EDITED, "0x1", B256::with_last_byte(5)])),
    ];

    for command in ["dev", "anvil"] {
        let home = tempfile::tempdir().unwrap();
        let node = RunningNode::start(home.path(), command);
        for height in [0, 2] {
            for (method, params) in &edits {
                let case = format!("{command}, {method} at block {height}");
                let snapshot = node.call("evm_snapshot", json!([]));
                for _ in 0..height {
                    node.call("evm_mine", json!([]));
                }
                node.call(method, params.clone());

                // The edited block is first the head, and then its parent.
                let edited_block = hex_quantity(height);
                for _ in 0..2 {
                    assert_proven(&node, &json!(ALICE), &edited_block, &case);
                    let refusal = node.try_call("eth_getProof", json!([EDITED, [], edited_block]));
                    assert!(refusal.unwrap_err().contains("does not cover"), "{case}");
                    node.call("evm_mine", json!([]));
                    assert_proven(&node, &json!(EDITED), "latest", &case);
                }
                node.call("evm_revert", json!([snapshot]));
            }
        }
    }
}
