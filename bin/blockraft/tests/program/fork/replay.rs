//! Tests `blockraft replay --rpc-url`, which replays blocks fetched from another node.

use super::harness::{
    BOB, ProxiedUpstream, STORE_CODE, hex_quantity, replace_with_method_not_found,
};
use crate::cluster::harness::blockraft_command;
use serde_json::{Value, json};
use std::{fs, process::Command};

/// Runs `blockraft replay`, which must succeed, and returns its JSON result and progress output.
pub(super) fn run_replay(upstream: &ProxiedUpstream, flags: &str) -> (Value, String) {
    let line = format!("replay -o json --repeats 1 --executors 2 {flags}");
    let output = blockraft_command(&line.split(' ').collect::<Vec<_>>())
        .current_dir(&upstream.folder)
        .output()
        .unwrap();
    let [result, progress] =
        [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    assert!(output.status.success(), "{flags}: {progress}{result}");
    (serde_json::from_str(&result).unwrap(), progress)
}

#[test]
fn blocks_from_every_source_replay_identically() {
    let upstream = ProxiedUpstream::start("dev --hardfork amsterdam --silent");
    let node = &upstream.node;
    let store = node.deploy(STORE_CODE);
    node.write_slot(&store, 1, 7);
    node.write_slot(&store, 1, 0);
    node.transact(json!({ "to": BOB.replace('7', "8"), "value": "0x1" }));
    // The init code stores `BLOCKHASH(NUMBER - 3)`.
    node.transact(json!({ "data": "0x6003430340600155" }));
    let range = format!("--rpc-url {} --from 1 --to {}", upstream.url, node.head_number());
    let pre_state = |pack: &str| {
        fs::read_to_string(upstream.folder.path().join(pack).join("3/pre_state.json")).unwrap()
    };
    for source in ["reads", "witness", "prestate", "access-list"] {
        let (result, _) =
            run_replay(&upstream, &format!("{range} --source {source} --pack {source}"));
        assert_eq!(
            (&result["passed"], &result["blocks"][2]["stateRootChecked"]),
            (&json!(5), &json!(source == "witness"))
        );
        assert_eq!(pre_state(source), pre_state("reads"));
    }

    upstream.proxy.lock().response_rewriter = Some(Box::new(|call, response| {
        if call["method"] == "debug_executionWitness" {
            replace_with_method_not_found(response);
        }
    }));
    assert!(run_replay(&upstream, &range).1.contains("fetched block 5 using prestate"));
    upstream.take_requests();
    run_replay(&upstream, &range);
    let checks = [["eth_chainId"], ["eth_getBlockByNumber"]];
    assert_eq!(upstream.take_requests(), checks, "a pack is fetched once");
    let flags = format!(
        "--rpc-url http://127.0.0.1:1 --rpc-url {} --retries 0 --from latest",
        upstream.url
    );
    assert_eq!(run_replay(&upstream, &flags).0["passed"], 1);

    // Build a pack as users do by hand: save a node's raw responses and archive them.
    let save = |file: &str, method, params| {
        let response = json!({ "jsonrpc": "2.0", "id": 1, "result": node.call(method, params) });
        fs::write(
            upstream.folder.path().join("reads/3").join(file),
            format!("\u{feff}{response:#}"),
        )
        .unwrap();
    };
    save("block.json", "eth_getBlockByNumber", json!([hex_quantity(3), true]));
    assert!(
        Command::new("tar")
            .args(["czf", "pack", "reads"])
            .current_dir(&upstream.folder)
            .status()
            .unwrap()
            .success()
    );
    assert_eq!(run_replay(&upstream, "pack").0["passed"], 5);
}
