//! Tests every method that has a block parameter with numbers, hashes and tags, on every kind of
//! node.

use super::{
    harness::{ALICE, COUNTER_CODE, assert_no_failures, hex_quantity, start_node},
    read_queries::{
        ReadQueries, RpcOutcome, call_or_read_filter, describe_difference, fails_with,
        takes_block_hash, takes_block_number, without_fields,
    },
};
use crate::{
    cluster::harness::{parse_quantity, run_on_datadir},
    test_node::TestNode,
};
use alloy_primitives::B256;
use blockraft_rpc::{DeclaredRpcMethod, ForkRpcRouting};
use blockraft_test_support::wait_until;
use serde_json::{Value, json};
use tempfile::TempDir;

const BLOCK_TAGS: [&str; 4] = ["earliest", "latest", "safe", "finalized"];
/// The fields that a block gets only when it is sealed, and those that only anvil adds.
const SEALED_FIELDS: &str = "hash blockHash blockNumber blockTimestamp transactionIndex \
    miner nonce extraData mixHash stateRoot parentBeaconBlockRoot blockAccessListHash size \
    totalDifficulty blobGasPrice";

/// The outcomes of all methods that take a tag, while `parent` is the head.
struct PendingOutcomes {
    parent: Value,
    pending: Vec<RpcOutcome>,
    /// The outcomes for the block that `pending` should describe.
    next: Vec<RpcOutcome>,
}

/// A chain whose block 1 deploys a counter. Each later block calls it, so no two are alike.
pub(super) struct CounterChain {
    pub(super) node: TestNode,
    home: TempDir,
    pub(super) queries: ReadQueries,
}

impl CounterChain {
    pub(super) fn start(command: &str) -> Self {
        let home = tempfile::tempdir().unwrap();
        let node = start_node(home.path(), &format!("{command} --hardfork amsterdam"));
        let counter = node.deploy_estimated(COUNTER_CODE);
        let queries = ReadQueries::new(&node, counter, command == "anvil");
        let chain = Self { node, home, queries };
        (0..3).for_each(|_| chain.increment_counter(&chain.node));
        chain
    }

    fn increment_counter(&self, node: &TestNode) {
        node.send_and_wait(&json!({ "to": self.queries.counter, "value": "0x1" }));
    }

    /// Returns the outcome of each method that takes a tag.
    fn query_all(&self, node: &TestNode, tag: &str) -> Vec<RpcOutcome> {
        let methods = self.queries.methods_with_block_param().filter(takes_block_number);
        methods.map(|method| self.queries.query(node, &method, tag.into())).collect()
    }

    /// Adds a transaction to the pool, and compares `pending` with the block that then includes it.
    /// Returns the mismatches.
    pub(super) fn check_pending(
        &self,
        node: &TestNode,
        is_exempt: impl Fn(&DeclaredRpcMethod, &RpcOutcome) -> bool,
    ) -> Vec<String> {
        let number = node.head_number() + 1;
        let parent = node.block("latest");
        node.call("evm_setAutomine", json!([false]));
        node.call("evm_setNextBlockTimestamp", json!([(1 << 32) + number]));
        let request = json!({ "from": ALICE, "to": self.queries.counter, "value": "0x1" });
        node.call("eth_sendTransaction", json!([request]));
        let pending = self.query_all(node, "pending");
        let ranges = query_ranges_up_to(node, "pending");
        node.call("evm_mine", json!([]));
        let next = self.query_all(node, &hex_quantity(number));

        let mut failures =
            self.compare_pending(&PendingOutcomes { parent, pending, next }, is_exempt);
        for (got, expected) in ranges.iter().zip(query_ranges_up_to(node, &hex_quantity(number))) {
            if !is_equal_except_sealed_fields(got, &expected) {
                failures.push(format!(
                    "a range up to {number}: {}",
                    describe_difference(got, &expected)
                ));
            }
        }
        failures
    }

    fn compare_pending(
        &self,
        outcomes: &PendingOutcomes,
        is_exempt: impl Fn(&DeclaredRpcMethod, &RpcOutcome) -> bool,
    ) -> Vec<String> {
        let PendingOutcomes { parent, pending, next } = outcomes;
        let mut failures = Vec::new();
        for (index, method) in
            self.queries.methods_with_block_param().filter(takes_block_number).enumerate()
        {
            let got = &pending[index];
            let name = method.name;
            let expected = &next[index];
            let is_correct = if name == "eth_getProof" && self.queries.is_anvil && got.is_ok() {
                // The account's path depends on the system calls, which see the sealed fields.
                let [got, expected] = [got, expected]
                    .map(|it| it.clone().map(|it| without_fields(&it, "accountProof")));
                got == expected
            } else if name == "eth_simulateV1" {
                let [got, expected] = [got, expected]
                    .map(|it| it.clone().map(|it| without_fields(&it, "parentHash")));
                is_equal_except_sealed_fields(&got, &expected)
            } else if name.contains("AccessList") && name != "eth_createAccessList" {
                *got == Ok(Value::Null) || fails_with(got, &["block not found"])
            } else if name == "debug_getRawHeader" || name == "debug_getRawBlock" {
                // The encoding includes the state root, so only the parent is compared.
                let parent = &parent["hash"].as_str().unwrap()[2..];
                got.as_ref().is_ok_and(|rlp| rlp.to_string().contains(parent))
            } else {
                is_equal_except_sealed_fields(got, expected)
                    || fails_with(got, &["pending block has no state root"])
            };
            if !is_correct && !is_exempt(&method, got) {
                let [got, expected] =
                    [got, expected].map(|it| it.clone().map(|it| without_sealed_fields(&it)));
                let place =
                    format!("after {} (anvil: {})", parent["number"], self.queries.is_anvil);
                failures.push(format!("{name} {place}: {}", describe_difference(&got, &expected)));
            }
        }
        failures
    }

    /// Compares `pending` on a follower, whose pool is empty, with `pending` on its idle upstream.
    fn check_follower_pending(&self, follower: &TestNode) -> Vec<String> {
        // Each node takes the time from its own clock.
        let without_times = |outcomes: Vec<RpcOutcome>| -> Vec<RpcOutcome> {
            let strip = |value| without_fields(&value, "timestamp");
            outcomes.into_iter().map(|outcome| outcome.map(strip)).collect()
        };
        let outcomes = PendingOutcomes {
            parent: self.node.block("latest"),
            pending: without_times(self.query_all(follower, "pending")),
            next: without_times(self.query_all(&self.node, "pending")),
        };
        self.compare_pending(&outcomes, |_, got| is_missing_test_method(got))
    }

    /// Queries block `number` on `node` by every identifier (number, tags, hash), and compares each
    /// outcome with that of the first identifier on `source`. Returns the mismatches.
    fn compare_block_ids(
        &self,
        node: &TestNode,
        source: &TestNode,
        number: u64,
        is_acceptable: impl Fn(&DeclaredRpcMethod, &RpcOutcome, &RpcOutcome) -> bool,
    ) -> Vec<String> {
        let tags =
            BLOCK_TAGS.into_iter().filter(|tag| node.block(tag)["number"] == hex_quantity(number));
        let tags: Vec<Value> = tags.map(Value::from).collect();
        let hash = source.block(&hex_quantity(number))["hash"].take();
        let mut failures = Vec::new();
        for method in self.queries.methods_with_block_param() {
            let mut block_ids = Vec::new();
            if method.declaration.fork_route == ForkRpcRouting::EncodedBlock {
                block_ids.push(source.call("debug_getRawBlock", json!([hash])));
            } else {
                if takes_block_number(&method) {
                    block_ids.push(hex_quantity(number).into());
                    block_ids.extend(tags.clone());
                }
                block_ids.extend(takes_block_hash(&method).then(|| hash.clone()));
            }
            let expected = self.queries.query(source, &method, block_ids[0].clone());
            for block_id in block_ids {
                let outcome = self.queries.query(node, &method, block_id.clone());
                if !is_acceptable(&method, &outcome, &expected) {
                    failures.push(format!(
                        "{} at {number} as {block_id:.12}: {}",
                        method.name,
                        describe_difference(&outcome, &expected)
                    ));
                }
            }
        }
        failures
    }
}

/// Returns the logs, traces and fees of block `end` and its parent.
fn query_ranges_up_to(node: &TestNode, end: &str) -> [RpcOutcome; 4] {
    let last = parse_quantity(&node.block(end)["number"]);
    let range = json!([{ "fromBlock": hex_quantity(last - 1), "toBlock": end }]);
    [
        ("eth_getLogs", range.clone()),
        ("eth_newFilter", range.clone()),
        ("trace_filter", range),
        ("eth_feeHistory", json!(["0x2", end, [50]])),
    ]
    .map(|(method, params)| call_or_read_filter(node, method, params))
}

pub(super) fn without_sealed_fields(value: &Value) -> Value {
    without_fields(value, SEALED_FIELDS)
}

fn is_missing_test_method(outcome: &RpcOutcome) -> bool {
    fails_with(outcome, &["tenderly_simulateTransaction does not exist"])
}

fn is_equal_except_sealed_fields(first: &RpcOutcome, second: &RpcOutcome) -> bool {
    matches!((first, second), (Ok(a), Ok(b)) if without_sealed_fields(a) == without_sealed_fields(b))
}

fn is_same_result(_: &DeclaredRpcMethod, got: &RpcOutcome, expected: &RpcOutcome) -> bool {
    got.is_ok() && got == expected
}

#[test]
fn number_hash_and_tags_name_the_same_block_in_every_method() {
    for command in ["dev --datadir data", "anvil"] {
        let chain = CounterChain::start(command);
        let node = &chain.node;
        let mut failures = chain.compare_block_ids(node, node, 0, |_, got, expected| {
            // The genesis has no transactions to run, so some methods fail there.
            got == expected
        });
        for number in [3, 4] {
            failures.extend(chain.compare_block_ids(node, node, number, is_same_result));
        }
        assert_no_failures(&failures);
    }
}

#[test]
fn pending_names_the_next_block_on_a_fork() {
    for (upstream, command) in [("dev --datadir data", "dev --datadir fork"), ("anvil", "anvil")] {
        let chain = CounterChain::start(upstream);
        let command_line = format!("{command} --fork-url {} --fork-block-number 3", chain.node.url);
        let fork = start_node(chain.home.path(), &command_line);
        let is_documented = |method: &DeclaredRpcMethod, got: &RpcOutcome| match method
            .declaration
            .fork_route
        {
            ForkRpcRouting::Proof => fails_with(got, &["proofs are not available after block 3"]),
            ForkRpcRouting::StateEnumeration => fails_with(got, &["a forked chain cannot list"]),
            _ => false,
        };
        // The head is first the forked block, and then a block above it.
        for head in [3, 4] {
            assert_eq!(fork.head_number(), head);
            assert_no_failures(&chain.check_pending(&fork, is_documented));
        }
    }
}

#[test]
fn pending_names_the_next_block_on_a_pruned_node() {
    let mut chain = CounterChain::start("dev --datadir data");
    // Only blocks in a segment are pruned.
    chain.node.process.stop("TERM");
    run_on_datadir(&chain.home.path().join("data"), &["db", "compact"]).unwrap();
    chain.node = start_node(chain.home.path(), "dev --datadir data --blocks 2");
    wait_until("the first blocks are pruned", || {
        chain.node.call("anvil_mine", json!([20]));
        (parse_quantity(&chain.node.block("earliest")["number"]) > 3).then_some(())
    });
    chain.increment_counter(&chain.node);
    assert_no_failures(&chain.check_pending(&chain.node, |_, _| false));
}

#[test]
fn fork_responds_as_its_upstream_up_to_the_forked_block_and_serves_later_ones() {
    for (upstream, command) in [("dev --datadir data", "dev --datadir fork"), ("anvil", "anvil")] {
        let chain = CounterChain::start(upstream);
        let command_line = format!("{command} --fork-url {} --fork-block-number 3", chain.node.url);
        let fork = start_node(chain.home.path(), &command_line);
        // Otterscan's results are composed from other methods, and agree in the common fields.
        let agrees = |method: &DeclaredRpcMethod, got: &RpcOutcome, expected: &RpcOutcome| {
            let is_composed =
                matches!(method.declaration.fork_route, ForkRpcRouting::OtterscanBlock(_));
            is_same_result(method, got, expected)
                || (is_composed && is_equal_except_sealed_fields(got, expected))
        };
        let mut failures = chain.compare_block_ids(&fork, &chain.node, 2, agrees);
        failures.extend(chain.compare_block_ids(&fork, &chain.node, 3, |method, got, expected| {
            match method.name {
                // The result has a state root, which is not Ethereum's on a fork.
                "eth_simulateV1" => is_equal_except_sealed_fields(got, expected),
                "testing_buildBlockV1" => got.is_ok(),
                _ if method.declaration.fork_route == ForkRpcRouting::StateEnumeration => {
                    fails_with(got, &["a forked chain cannot list"])
                }
                _ => agrees(method, got, expected),
            }
        }));
        let inside = json!([[{ "transactions": [{ "to": chain.queries.counter }] }], { "transactionIndex": 0 }]);
        let counted = fork.call("eth_callMany", inside)[0][0]["value"].take();
        assert_eq!(counted, json!(B256::with_last_byte(2)), "a call inside the forked block");
        let pending = json!([{ "fromBlock": "pending", "toBlock": "pending" }]);
        assert_eq!(fork.call("trace_filter", pending), json!([]), "the pool is empty");

        chain.increment_counter(&fork);
        failures.extend(chain.compare_block_ids(&fork, &fork, 4, |method, got, expected| {
            match method.declaration.fork_route {
                ForkRpcRouting::Proof => {
                    fails_with(got, &["proofs are not available after block 3"])
                }
                ForkRpcRouting::StateEnumeration => {
                    fails_with(got, &["a forked chain cannot list"])
                }
                _ => is_same_result(method, got, expected),
            }
        }));
        assert_no_failures(&failures);
    }
}

#[test]
fn follower_responds_as_its_upstream_or_reports_what_it_has_pruned() {
    let chain = CounterChain::start("dev --datadir data");
    let upstream = &chain.node;
    let home = chain.home.path();
    let follow = |flags: &str| {
        let command_line = format!(
            "node --datadir copy --genesis data/genesis.json --follow {} {flags}",
            upstream.url
        );
        let follower = start_node(home, &command_line);
        wait_until("the follower has the head", || {
            (follower.head_number() == upstream.head_number()).then_some(())
        });
        follower
    };
    let agrees = |method: &DeclaredRpcMethod, got: &RpcOutcome, expected: &RpcOutcome| {
        is_same_result(method, got, expected) || is_missing_test_method(got)
    };
    let mut follower = follow("");
    let mut failures = chain.compare_block_ids(&follower, upstream, 3, agrees);
    failures.extend(chain.compare_block_ids(&follower, upstream, 4, agrees));
    failures.extend(chain.check_follower_pending(&follower));

    // Only blocks in a segment are pruned.
    follower.process.stop("TERM");
    run_on_datadir(&home.join("copy"), &["db", "compact"]).unwrap();
    let pruned = follow("--blocks 2");
    wait_until("the first blocks are pruned", || {
        upstream.call("anvil_mine", json!([20]));
        (parse_quantity(&pruned.block("earliest")["number"]) > 3).then_some(())
    });
    chain.increment_counter(upstream);
    let head = upstream.head_number();
    wait_until("the follower has the head", || (pruned.head_number() == head).then_some(()));
    failures.extend(chain.compare_block_ids(&pruned, upstream, head, agrees));
    failures.extend(chain.check_follower_pending(&pruned));
    failures.extend(chain.compare_block_ids(&pruned, upstream, 3, |_, got, expected| {
        // Recent headers outlast their blocks, and the hashes of older ones are not retained.
        let errors = ["pruned history unavailable", "is not available", "not found"];
        got == expected || *got == Ok(Value::Null) || fails_with(got, &errors)
    }));
    // Only the nonce reflects the upstream's pool.
    upstream.call("evm_setAutomine", json!([false]));
    upstream.call("eth_sendTransaction", json!([{ "from": ALICE, "to": ALICE }]));
    let nonce = |tag| parse_quantity(&pruned.call("eth_getTransactionCount", json!([ALICE, tag])));
    assert_eq!(nonce("pending"), nonce("latest") + 1);
    assert_no_failures(&failures);
}
