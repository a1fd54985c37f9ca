//! Tests forks whose upstream throttles requests, fails or is unreachable.

use super::harness::{
    ALICE, BOB, PROVIDER_KEY, ProxiedUpstream, STORE_CODE, try_start_node, wait_until,
};
use serde_json::{Value, json};
use std::{fs, path::Path};

#[test]
fn failed_upstream_requests_are_retried_without_writes_or_leaked_secrets() {
    let upstream = ProxiedUpstream::start("anvil");
    let sum = upstream.node.deploy_sum_contract();
    let store = upstream.node.deploy(STORE_CODE);
    upstream.proxy.lock().refusal_status = Some(|index| {
        [Some(429), None, None, Some(502), None, None, Some(429), None, None, None][index % 10]
    });
    let fork = upstream.start_fork("--config-out config.json");
    assert_eq!(fork.call("eth_call", json!([{ "to": sum }, "latest"])), format!("0x{:064x}", 200));
    assert_eq!(fork.write_slot(&store, 1, 1)["status"], "0x1");
    fork.call("anvil_setBalance", json!([sum, "0x1"]));
    for method in upstream.take_requests().concat() {
        assert!(
            method.starts_with("eth_get")
                || ["eth_chainId", "eth_blockNumber", "eth_config"].contains(&&*method),
            "{method}"
        );
    }

    upstream.proxy.lock().response_rewriter =
        Some(Box::new(|_, response| super::harness::replace_with_method_not_found(response)));
    let error = fork.try_call("eth_getBalance", json!([BOB, "0x1"])).unwrap_err();
    let info = fork.call("anvil_nodeInfo", json!([])).to_string();
    assert!(
        error.contains("-32601") && !error.contains(PROVIDER_KEY) && !info.contains(PROVIDER_KEY),
        "{error} {info}"
    );
    assert!(
        !fork.output().contains(PROVIDER_KEY) && !upstream.node.output().contains(PROVIDER_KEY)
    );
    assert_no_provider_key_in(upstream.folder.path());
}

fn assert_no_provider_key_in(folder: &Path) {
    for path in fs::read_dir(folder).unwrap().flatten().map(|entry| entry.path()) {
        if path.is_dir() {
            assert_no_provider_key_in(&path);
        } else if let Ok(bytes) = fs::read(&path) {
            assert!(!String::from_utf8_lossy(&bytes).contains(PROVIDER_KEY), "{}", path.display());
        }
    }
}

#[test]
fn upstream_outage_delays_only_the_transactions_that_need_it() {
    let upstream = ProxiedUpstream::start("anvil");
    let store = upstream.node.deploy(STORE_CODE);
    upstream.node.write_slot(&store, 1, 7);
    let fork = upstream.start_fork("--retries 1");
    fork.call("eth_getCode", json!([store, "latest"]));
    upstream.proxy.lock().refusal_status = Some(|_| Some(503));

    let error = fork.try_call("eth_getStorageAt", json!([store, "0x1", "latest"])).unwrap_err();
    assert!(["slot 0x1", "127.0.0.1", "503"].iter().all(|word| error.contains(word)), "{error}");
    assert!(
        fork.try_call("anvil_setBalance", json!([BOB.replace('7', "8"), "0x1"]))
            .unwrap_err()
            .contains("503")
    );
    let data = format!("0x{:064x}{:064x}", 1, 8);
    let hash = fork.call(
        "eth_sendTransaction",
        json!([{ "from": BOB, "to": store, "data": data, "gas": "0x186a0" }]),
    );
    assert_eq!(fork.transact(json!({ "to": ALICE }))["status"], "0x1");
    assert_eq!(fork.call("eth_getTransactionReceipt", json!([hash])), Value::Null);
    assert!(fork.output().contains("deferring this sender's transactions"), "{}", fork.output());
    wait_until("the reason in the pool", || {
        let pool = fork.call("txpool_inspect", json!([])).to_string();
        (pool.contains("; waits: ") && pool.contains("slot 0x1")).then_some(())
    });

    upstream.proxy.lock().refusal_status = None;
    wait_until("the transaction that waited", || {
        fork.call("eth_getTransactionReceipt", json!([hash])).is_object().then_some(())
    });
    assert_eq!(fork.read_slot(&store, 1), 8);
    assert!(
        fork.head_number() <= 5,
        "waiting makes no run of empty blocks: {}",
        fork.head_number()
    );
}

#[test]
fn failed_fork_startup_reports_the_cause() {
    let upstream = ProxiedUpstream::start("anvil");
    let other = ProxiedUpstream::start("anvil --chain-id 324");
    let refusal = |flags: &str| {
        try_start_node(&upstream.folder, &format!("anvil --retries 0 {flags}")).err().unwrap()
    };
    let url = &upstream.url;
    let closed_port = crate::cluster::harness::reserve_ports(1);
    for (flags, reason) in [
        (
            format!("-f http://127.0.0.1:{closed_port}/{PROVIDER_KEY}"),
            "no connection to http://127.0.0.1",
        ),
        (format!("-f {url}@5"), "block 5 does not exist yet"),
        (format!("-f {url} -f {}", other.url), "has chain id 324, not 31337"),
        (format!("-f {}", other.url), "zkSync"),
        (format!("-f {url} --fork-transaction-hash 0x{:064x}", 1), "does not have transaction"),
        ("-f mainnet".to_owned(), "foundry.toml"),
        ("--fork-block-number 1".to_owned(), "--fork-url"),
    ] {
        let output = refusal(&flags);
        assert!(output.contains(reason) && !output.contains(PROVIDER_KEY), "{flags}: {output}");
    }
    upstream.proxy.lock().response_rewriter = Some(Box::new(|call, response| {
        if call["method"] == "eth_getAccountInfo" {
            response["error"] = json!({ "code": -32000, "message": "missing trie node 00ff" });
        }
    }));
    assert!(refusal(&format!("-f {url}")).contains("use an archive node"));
    upstream.proxy.lock().refusal_status = Some(|_| Some(401));
    assert!(refusal(&format!("-f {url}")).contains("HTTP 401"));
}
