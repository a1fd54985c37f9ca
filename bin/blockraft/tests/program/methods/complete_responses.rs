//! Tests that the response of every read method is complete and about the requested block, or is
//! an error: at `pending`, after edits by test methods, and with pruned states and blocks.

use super::{
    block_params::{CounterChain, without_sealed_fields},
    harness::{ALICE, COUNTER_CODE, assert_no_failures, hex_quantity, init_code},
    read_queries::{
        ReadQueries, ReadQuery, RpcOutcome, describe_difference, fails_with, without_fields,
    },
};
use crate::{
    cluster::harness::{Devnet, blockraft_command, reserve_ports, run_on_datadir},
    test_node::{NodeClient, TestNode},
};
use alloy_primitives::B256;
use blockraft_rpc::ForkRpcRouting;
use blockraft_test_support::{NodeProcess, http_get, wait_until};
use serde_json::{Value, json};

fn client_of(url: &str) -> NodeClient {
    NodeClient::new(url.rsplit(':').next().unwrap().parse().unwrap())
}

/// Starts a cluster address whose primary is the voter.
fn start_forwarder(voter: &NodeClient, archive: &NodeClient) -> TestNode {
    let port = reserve_ports(1);
    let mut command = blockraft_command(&["forward", "--cluster-port", &port.to_string()]);
    command.args([voter, archive].map(|member| format!("127.0.0.1:{}", member.port)));
    TestNode::wait_for_rpc(NodeProcess::spawn(&mut command), port)
}

fn run_all(queries: &[ReadQuery], node: &NodeClient) -> Vec<RpcOutcome> {
    queries.iter().map(|query| query.run(node)).collect()
}

fn reads_state_after_its_block(query: &ReadQuery) -> bool {
    match query.method.declaration.fork_route {
        ForkRpcRouting::State | ForkRpcRouting::StateOrTxIndex(..) => true,
        _ => ["debug_accountRange", "eth_getAccount", "eth_getProof"].contains(&query.method.name),
    }
}

/// Returns the part of an outcome that is the same for two blocks with the same counter.
fn state_dependent_part(method: &str, outcome: &RpcOutcome) -> RpcOutcome {
    let result = outcome.clone()?;
    Ok(match method {
        "eth_callBundle" => result.pointer("/results/0/value").unwrap().clone(),
        "eth_simulateV1" => result.pointer("/0/calls/0/returnData").unwrap().clone(),
        _ => without_fields(&without_sealed_fields(&result), "accountProof timestamp"),
    })
}

/// Edits the counter on top of the head. A read of the state must then agree with the next block,
/// which seals the edits, or be refused. Every other read must stay as it was.
fn check_edits(CounterChain { node, queries, .. }: &CounterChain) -> Vec<String> {
    let head = node.head_number();
    let reads = queries.all_reads_of_block(node, head);
    let before = run_all(&reads, node);
    node.call("anvil_setBalance", json!([queries.counter, "0x77"]));
    node.call("anvil_setStorageAt", json!([queries.counter, "0x0", B256::with_last_byte(0x20)]));
    let at_head = run_all(&reads, node);
    node.call("evm_mine", json!([]));
    let below_head = run_all(&reads, node);

    let mut failures = Vec::new();
    for (index, read) in reads.iter().enumerate() {
        let name = read.method.name;
        let got = &at_head[index];
        let (got, expected) = if *got != below_head[index] {
            (got.clone(), below_head[index].clone())
        } else if !reads_state_after_its_block(read) {
            (got.clone(), before[index].clone())
        } else if name == "debug_accountRange" || (name == "eth_getProof" && !queries.is_anvil) {
            if !fails_with(got, &["does not cover the changes that test methods"]) {
                failures.push(format!("{name} after edits is not refused: {got:?}"));
            }
            continue;
        } else if name == "testing_buildBlockV1" {
            // Its block has no transactions, so only the root shows the edits.
            assert_ne!(got, &before[index]);
            continue;
        } else {
            let sealed = queries.query(node, &read.method, hex_quantity(head + 1).into());
            (state_dependent_part(name, got), state_dependent_part(name, &sealed))
        };
        if got.is_err() || got != expected {
            failures.push(format!("{name} after edits: {}", describe_difference(&got, &expected)));
        }
    }
    failures
}

/// Returns whether a member that has pruned the history of a read says so.
fn reports_pruning(read: &ReadQuery, got: &RpcOutcome, has_blocks: bool) -> bool {
    if fails_with(got, &["historical state", "pruned history unavailable"]) {
        return true;
    }
    // As in geth, a pruned hash is unknown.
    let unknown = [Value::Null, json!("0x"), json!({ "status": "unknown" })];
    let is_unknown = fails_with(got, &["not found", "unknown block"])
        || (read.names_hash && got.as_ref().is_ok_and(|result| unknown.contains(result)));
    !has_blocks && is_unknown
}

/// Compares a voter that prunes first states and then blocks, and the cluster address, with an
/// archive.
async fn check_pruned_history() -> Vec<String> {
    let dir = tempfile::tempdir().unwrap();
    let flags = ["--block-time", "0", "--hardfork", "amsterdam"];
    let mut net = Devnet::start_nodes(2, dir.path(), &flags, &[]);
    let urls = [0, 1].map(|index| net.nodes[index].url.clone());
    let [voter, archive] = urls.each_ref().map(|url| client_of(url));
    let send = |request: Value| {
        archive.wait_for_receipt(&archive.call("eth_sendTransaction", json!([request])))
    };
    let counter =
        send(json!({ "from": ALICE, "data": init_code(COUNTER_CODE) }))["contractAddress"].take();
    send(json!({ "from": ALICE, "to": counter, "value": "0x1" }));
    let queries = ReadQueries::new(&archive, counter, false);
    let reads = queries.all_reads_of_block(&archive, archive.head_number());
    let expected = run_all(&reads, &archive);
    let old_block = archive.block("latest");

    let mut failures = Vec::new();
    for has_blocks in [true, false] {
        // Only blocks in a segment are deleted.
        let node = net.node(1);
        node.stop().await;
        run_on_datadir(&node.datadir, &["db", "compact"]).unwrap();
        node.set_env("BLOCKRAFT_HISTORY", "128".to_owned());
        node.set_env("BLOCKRAFT_BLOCKS", if has_blocks { "full" } else { "128" }.to_owned());
        node.restart();
        for url in &urls {
            wait_until("the member is ready", || {
                http_get(&format!("{url}/readyz")).ok().filter(|(status, _)| *status == 200)
            });
        }
        wait_until("the voter has pruned", || {
            voter.call("anvil_mine", json!([100]));
            let has_state =
                voter.try_call("eth_getBalance", json!([ALICE, old_block["number"]])).is_ok();
            let status = voter.call("blockraft_txStatus", json!([old_block["transactions"][0]]));
            (!has_state && (has_blocks || status["status"] == "unknown")).then_some(())
        });
        let address = start_forwarder(&voter, &archive);
        wait_until("the address knows the archive", || {
            address.try_call("eth_getBalance", json!([ALICE, old_block["number"]])).ok()
        });

        for (read, expected) in reads.iter().zip(&expected) {
            let case = format!(
                "{} (by hash: {}, blocks: {has_blocks})",
                read.method.name, read.names_hash
            );
            let got = read.run(&voter);
            if got != *expected && !reports_pruning(read, &got, has_blocks) {
                failures
                    .push(format!("{case} at the voter: {}", describe_difference(&got, expected)));
            }
            let got = read.run(&address);
            if got.is_err() || got != *expected {
                failures.push(format!(
                    "{case} at the address: {}",
                    describe_difference(&got, expected)
                ));
            }
        }
        if !has_blocks {
            check_reads_before_a_write(&address, &old_block["transactions"][0]);
        }
    }
    failures
}

/// Asserts that the reads of a batch find a pruned transaction, but none that a later call sends.
fn check_reads_before_a_write(address: &NodeClient, old_hash: &Value) {
    let signed = address.call("eth_signTransaction", json!([{ "from": ALICE, "to": ALICE }]));
    let new_hash = &signed["tx"]["hash"];
    let calls = [
        ("eth_getTransactionReceipt", json!([old_hash])),
        ("eth_getTransactionReceipt", json!([new_hash])),
        ("blockraft_txStatus", json!([new_hash])),
        ("eth_getLogs", json!([{ "fromBlock": "0x1" }])),
        ("eth_sendRawTransactionSync", json!([signed["raw"]])),
        ("eth_getTransactionReceipt", json!([new_hash])),
    ];
    let batch = calls.map(
        |(method, params)| json!({ "jsonrpc": "2.0", "id": 1, "method": method, "params": params }),
    );
    let responses = address.post(&json!(batch).to_string()).unwrap();

    assert_eq!(&responses[0]["result"]["transactionHash"], old_hash, "{responses}");
    assert_eq!(responses[1].get("result"), Some(&Value::Null), "{responses}");
    assert_eq!(responses[2]["result"], json!({ "status": "unknown" }), "{responses}");
    assert!(responses[3]["error"].to_string().contains("a request of its own"), "{responses}");
    assert_eq!(&responses[5]["result"]["transactionHash"], new_hash, "{responses}");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_read_is_complete_and_about_its_block_or_fails() {
    let mut failures = Vec::new();
    for command in ["dev --datadir data", "anvil"] {
        let chain = CounterChain::start(command);
        failures.extend(check_edits(&chain));
        failures.extend(chain.check_pending(&chain.node, |_, _| false));
    }
    failures.extend(check_pruned_history().await);
    assert_no_failures(&failures);
}
