//! Polls filters after reverts that exceed the memory for unwound logs.

use super::harness::{blockraft_command, reserve_ports};
use blockraft_primitives::limits::HEAD_HISTORY_BYTES_MAX;
use blockraft_test_support::{NodeProcess, RpcClient};
use serde_json::{Value, json};

const SENDER: &str = "0xf39fd6e51aad88f6f4ce6ab8827279cfffb92266";
const EARLY: &str = "0x00000000000000000000000000000000000000a1";
const LATE: &str = "0x00000000000000000000000000000000000000a2";
/// A contract that logs 1 MiB.
const LARGE: &str = "0x00000000000000000000000000000000000000a3";

fn call_contract(rpc: &RpcClient, to: &str) {
    rpc.call("eth_sendTransaction", json!([{"from": SENDER, "to": to, "gas": "0xb71b00"}]));
}

fn poll(rpc: &RpcClient, filter: &Value) -> Result<Value, String> {
    rpc.try_call("eth_getFilterChanges", json!([filter]))
}

#[test]
fn filter_removes_all_its_logs_or_ends() {
    let dir = tempfile::tempdir().unwrap();
    let port = reserve_ports(1);
    let mut command = blockraft_command(&["dev", "--silent", "-p", &port.to_string(), "--datadir"]);
    let mut node = NodeProcess::spawn(command.arg(dir.path()));
    let rpc = node.wait_for_rpc(port);
    for (address, code) in
        [(EARLY, "0x5f5fa0"), (LATE, "0x5f5fa05f5fa0"), (LARGE, "0x621000005fa0")]
    {
        rpc.call("anvil_setCode", json!([address, code]));
    }

    let filters = [
        (json!({"address": EARLY}), None),
        (json!({"address": [EARLY, LATE]}), None),
        (json!({"address": EARLY, "fromBlock": "0x10"}), Some(1)),
        (json!({"address": LATE}), Some(2)),
        (json!({"address": SENDER}), Some(0)),
    ];
    let ids = filters.each_ref().map(|(criteria, _)| rpc.call("eth_newFilter", json!([criteria])));
    let unpolled = rpc.call("eth_newFilter", json!([{"address": EARLY}]));
    let blocks = rpc.call("eth_newBlockFilter", json!([]));

    let snapshot = rpc.call("evm_snapshot", json!([]));
    call_contract(&rpc, EARLY);
    for _ in 0..HEAD_HISTORY_BYTES_MAX >> 20 {
        call_contract(&rpc, LARGE);
    }
    call_contract(&rpc, EARLY);
    call_contract(&rpc, LATE);
    let received = ids.each_ref().map(|id| poll(&rpc, id).unwrap());
    poll(&rpc, &blocks).unwrap();
    rpc.call("evm_revert", json!([snapshot]));

    for (((criteria, removed_count), id), mut logs) in filters.iter().zip(&ids).zip(received) {
        let Some(removed_count) = removed_count else {
            for _ in 0..2 {
                assert!(poll(&rpc, id).unwrap_err().contains("filter not found"), "{criteria}");
            }
            continue;
        };
        let expected = logs.as_array_mut().unwrap();
        assert_eq!(expected.len(), *removed_count, "{criteria}");
        expected.reverse();
        for log in expected {
            log["removed"] = true.into();
        }
        assert_eq!(poll(&rpc, id), Ok(logs), "{criteria}");
    }

    call_contract(&rpc, EARLY);
    for id in [unpolled, blocks] {
        assert_eq!(poll(&rpc, &id).unwrap().as_array().unwrap().len(), 1);
    }
}
