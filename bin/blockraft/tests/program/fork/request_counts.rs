//! Tests that batching, prefetching and caching minimise a fork's upstream requests.

use super::harness::{BOB, ProxiedUpstream, STORE_CODE, replace_with_method_not_found, start_node};
use crate::test_node::TestNode;
use alloy_eips::eip2935::HISTORY_STORAGE_ADDRESS;
use serde_json::json;
use std::{fs, thread};

#[test]
fn uncached_storage_slots_are_fetched_once_in_batches() {
    let upstream = ProxiedUpstream::start("anvil");
    let sum = upstream.node.deploy_sum_contract();
    let store = upstream.node.deploy(STORE_CODE);
    let fork = upstream.start_fork("");
    upstream.take_requests();
    assert_eq!(fork.call("eth_call", json!([{ "to": sum }, "latest"])), format!("0x{:064x}", 200));
    let requests = upstream.take_requests();
    assert!(requests.len() <= 5, "{requests:?}");

    fork.call("eth_getBalance", json!([store, "latest"]));
    upstream.take_requests();
    thread::scope(|scope| (0..100).for_each(|_| drop(scope.spawn(|| fork.read_slot(&store, 1)))));
    assert_eq!(upstream.take_requests(), [["eth_getStorageAt"]]);
}

#[test]
fn fork_startup_prefetches_system_state_and_accounts_in_one_request() {
    for hardfork in ["cancun", "prague", "amsterdam"] {
        let upstream = ProxiedUpstream::start(&format!("anvil --hardfork {hardfork}"));
        upstream.start_fork("").call("anvil_mine", json!([2]));
        let is_state_request =
            |method: &String| ["eth_getAccountInfo", "eth_getStorageAt"].contains(&&**method);
        let mut requests = upstream.take_requests();
        requests.retain(|methods| methods.iter().any(is_state_request));
        assert_eq!(requests.len(), 1, "{hardfork}: {requests:?}");
    }
}

#[test]
fn cached_restart_and_idle_fork_make_no_upstream_requests() {
    let upstream = ProxiedUpstream::start("anvil");
    let sum = upstream.node.deploy_sum_contract();
    let run = |fork: TestNode| {
        fork.call("anvil_mine", json!([3]));
        let block = fork.call("eth_getBlockByNumber", json!(["0x0", true]));
        (fork.transact(json!({ "to": sum }))["gasUsed"].take(), block, fork)
    };
    let (gas, block, first) = run(upstream.start_fork("--fork-block-number 1"));
    upstream.take_requests();
    first.call("anvil_mine", json!([200, 12]));
    drop(first);
    let second = run(upstream.start_fork("--fork-block-number 1"));
    let offline = run(start_node(&upstream.folder, "anvil -f http://127.0.0.1:1@1 --fork-offline"));
    assert_eq!(
        [(second.0, second.1), (offline.0, offline.1)],
        [(gas.clone(), block.clone()), (gas, block)]
    );
    assert_eq!(upstream.take_requests(), [[""; 0]; 0]);
    let miss = offline.2.try_call("eth_getBalance", json!([BOB.replace('7', "8"), "latest"]));
    assert!(miss.unwrap_err().contains("--fork-offline"));

    // A flipped bit in the cache file causes one more request, and never a wrong value.
    let files = fs::read_dir(upstream.folder.path().join(".cache/blockraft/forks")).unwrap();
    let file = files.flatten().map(|entry| entry.path()).find(|path| path.is_file()).unwrap();
    fs::write(
        &file,
        fs::read_to_string(&file).unwrap().replacen(r#""0x7","0x1"]"#, r#""0x7","0x3"]"#, 1),
    )
    .unwrap();
    let third = upstream.start_fork("--fork-block-number 1");
    assert_eq!(third.call("eth_call", json!([{ "to": sum }, "latest"])), format!("0x{:064x}", 200));
    let expected_requests = [["eth_chainId"], ["eth_getBlockByNumber"], ["eth_getStorageAt"]];
    assert_eq!(upstream.take_requests(), expected_requests);
    assert!(third.output().contains("damaged"));
}

#[test]
fn forking_works_with_basic_http_and_websocket_endpoints() {
    let upstream = ProxiedUpstream::start("anvil");
    let store = upstream.node.deploy(STORE_CODE);
    upstream.node.write_slot(&store, 1, 7);
    upstream.proxy.lock().refuses_batches = true;
    upstream.proxy.lock().response_rewriter = Some(Box::new(|call, response| {
        let uses_block_hash = call["params"].to_string().contains("blockHash");
        if uses_block_hash
            || call["method"] == "eth_getAccountInfo"
            || call["method"] == "eth_config"
        {
            replace_with_method_not_found(response);
        }
    }));
    let http_fork = upstream.start_fork("");
    upstream.take_requests();
    let websocket_fork = start_node(
        &upstream.folder,
        &format!("anvil --no-storage-caching -f ws://127.0.0.1:{}", upstream.node.port),
    );
    assert_eq!([http_fork.read_slot(&store, 1), websocket_fork.read_slot(&store, 1)], [7, 7]);
    let mut methods = upstream.take_requests().concat();
    methods.sort();
    let basic_methods =
        ["eth_getBalance", "eth_getCode", "eth_getStorageAt", "eth_getTransactionCount"];
    assert_eq!(methods, basic_methods, "what the endpoint lacks is learnt once");
}

#[test]
fn forecasts_do_not_fetch_the_slots_that_system_calls_overwrite() {
    let upstream = ProxiedUpstream::start("anvil");
    let store = upstream.node.deploy(STORE_CODE);
    let dev = format!("dev --no-storage-caching --fork-url {}", upstream.url);

    for fork in [upstream.start_fork(""), start_node(&upstream.folder, &dev)] {
        let write = json!({ "from": BOB, "to": store, "data": format!("0x{:064x}{:064x}", 1, 1) });
        fork.call("eth_call", json!([write, "latest"]));
        upstream.take_requests();

        for _ in 0..2 {
            fork.call("evm_mine", json!([]));
            let parent = format!("0x{:064x}", fork.head_number());
            let lookup = json!({ "from": BOB, "to": HISTORY_STORAGE_ADDRESS, "data": parent });
            for tag in ["latest", "pending"] {
                fork.call("eth_estimateGas", json!([write, tag]));
                fork.call("eth_estimateGas", json!([lookup, tag]));
            }
        }
        assert_eq!(upstream.take_requests(), [[""; 0]; 0]);
    }
}
