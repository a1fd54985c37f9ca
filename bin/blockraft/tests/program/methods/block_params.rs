//! Tests every method that has a block parameter with numbers, hashes and tags, on every kind of
//! node.

use super::harness::{ALICE, COUNTER_CODE, assert_no_failures, hex_quantity, start_node};
use crate::{
    cluster::harness::{parse_quantity, run_on_datadir},
    test_node::TestNode,
};
use alloy_primitives::B256;
use blockraft_rpc::{BlockParamLocation, DeclaredRpcMethod, ForkRpcRouting};
use blockraft_rpc_dev::declared_rpc_methods;
use blockraft_test_support::wait_until;
use serde_json::{Value, json};
use tempfile::TempDir;

const BLOCK_TAGS: [&str; 4] = ["earliest", "latest", "safe", "finalized"];
/// The methods that only `blockraft anvil` serves.
const ANVIL_ONLY_METHODS: [&str; 7] = [
    "debug_accountInfoAt",
    "debug_getRawTransactions",
    "eth_callBundle",
    "eth_getBlockAccessListByBlockHash",
    "eth_getBlockAccessListByBlockNumber",
    "eth_getBlockAccessListRaw",
    "trace_blockOpcodeGas",
];
/// The methods for which `pending` is `latest`, as `docs/use/blocks.md` says.
const PENDING_AS_LATEST_METHODS: [&str; 5] =
    ["eth_callBundle", "eth_feeHistory", "eth_getAccount", "eth_getProof", "eth_simulateV1"];
/// The fields that a block gets only when it is sealed, and those that only anvil adds.
const SEALED_FIELDS: &str = "hash blockHash blockNumber blockTimestamp transactionIndex \
    miner nonce extraData mixHash stateRoot parentBeaconBlockRoot blockAccessListHash size \
    totalDifficulty blobGasPrice";

/// The result of an RPC call, or its error message.
type RpcOutcome = Result<Value, String>;

/// The outcomes of all methods that take a tag, while `parent` is the head.
struct PendingOutcomes {
    parent: Value,
    pending: Vec<RpcOutcome>,
    latest: Vec<RpcOutcome>,
    /// The outcomes for the block that `pending` should describe.
    next: Vec<RpcOutcome>,
}

/// A chain whose block 1 deploys a counter. Each later block calls it, so no two are alike.
struct CounterChain {
    node: TestNode,
    home: TempDir,
    counter: Value,
    /// A signed transaction that calls the counter, from an account that sends nothing else.
    signed_call: Value,
    is_anvil: bool,
}

impl CounterChain {
    fn start(command: &str) -> Self {
        let home = tempfile::tempdir().unwrap();
        let node = start_node(home.path(), &format!("{command} --hardfork amsterdam"));
        let counter = node.deploy_estimated(COUNTER_CODE);
        let request = json!({ "from": node.call("eth_accounts", json!([]))[2], "to": counter, "gas": "0x80000", "gasPrice": hex_quantity(1 << 34) });
        let signed_call = node.call("eth_signTransaction", json!([request]));
        let signed_call = signed_call.get("raw").unwrap_or(&signed_call).clone();
        let chain = Self { node, home, counter, signed_call, is_anvil: command == "anvil" };
        (0..3).for_each(|_| chain.increment_counter(&chain.node));
        chain
    }

    fn increment_counter(&self, node: &TestNode) {
        node.send_and_wait(&json!({ "to": self.counter, "value": "0x1" }));
    }

    fn methods_with_block_param(&self) -> impl Iterator<Item = DeclaredRpcMethod> {
        declared_rpc_methods().filter(|method| {
            method.declaration.block_param != BlockParamLocation::None
                && (self.is_anvil || !ANVIL_ONLY_METHODS.contains(&method.name))
        })
    }

    /// Returns the parameters of a method, with `block` at the position given by its declaration.
    fn params_at_block(&self, method: &DeclaredRpcMethod, block: Value) -> Value {
        let counter = &self.counter;
        let call = json!({ "to": self.counter, "gas": "0x80000" });
        let tracer = json!({ "tracer": "callTracer" });
        let bundles = json!([{ "transactions": [call] }]);
        let mut params = match method.name {
            "eth_getTransactionCount" => json!([ALICE, null]),
            "eth_getBalance" | "eth_getCode" | "eth_getAccount" | "eth_getAccountInfo"
            | "ots_hasCode" => {
                json!([counter, null])
            }
            "eth_getStorageAt" => json!([counter, "0x0", null]),
            "eth_getProof" => json!([counter, ["0x0"], null]),
            "eth_getStorageValues" => json!([{ counter.as_str().unwrap(): ["0x0"] }, null]),
            "eth_call"
            | "eth_estimateGas"
            | "eth_createAccessList"
            | "tenderly_simulateTransaction" => {
                json!([call, null])
            }
            "debug_traceCall" => json!([call, null, tracer]),
            "trace_call" => json!([call, ["trace"], null]),
            "trace_callMany" => json!([[[call, ["trace"]]], null]),
            "trace_rawTransaction" => json!([self.signed_call, ["trace"], null]),
            "eth_callMany" => json!([bundles, {}]),
            "debug_traceCallMany" => json!([bundles, {}, tracer]),
            "eth_callBundle" => json!([{ "txs": [self.signed_call], "blockNumber": "0x99" }]),
            "eth_simulateV1" => json!([{ "blockStateCalls": [{ "calls": [call] }] }, null]),
            "eth_feeHistory" => json!(["0x1", null, [50]]),
            "eth_getLogs" | "eth_newFilter" | "trace_filter" => json!([{}]),
            "debug_traceBlock" | "debug_traceBlockByHash" | "debug_traceBlockByNumber" => {
                json!([null, tracer])
            }
            "trace_replayBlockTransactions" => json!([null, ["trace"]]),
            "debug_accountInfoAt" => json!([null, "0x0", counter]),
            "debug_accountRange" => json!([null, "0x", 2, true, true]),
            "debug_storageRangeAt" => json!([null, 0, counter, "0x", 9]),
            "ots_getBlockTransactions" => json!([null, 0, 9]),
            "testing_buildBlockV1" => {
                let attributes = json!({
                    "timestamp": hex_quantity(1 << 33), "prevRandao": B256::ZERO, "suggestedFeeRecipient": ALICE,
                    "withdrawals": [], "parentBeaconBlockRoot": B256::ZERO, "slotNumber": "0x999",
                });
                json!([null, attributes, []])
            }
            name if name.ends_with("AndIndex") => json!([null, "0x0"]),
            _ => json!([null]),
        };
        match method.declaration.block_param {
            BlockParamLocation::None => unreachable!("{} names a block", method.name),
            BlockParamLocation::Index(index) => params[index] = block,
            BlockParamLocation::Field(index, key) => params[index][key] = block,
            BlockParamLocation::Range(index) => {
                params[index] = json!({ "fromBlock": block, "toBlock": block })
            }
        }
        params
    }

    /// Calls a method at `block`. For `eth_newFilter`, returns the logs of the new filter.
    fn query(&self, node: &TestNode, method: &DeclaredRpcMethod, block: Value) -> RpcOutcome {
        let result = node.try_call(method.name, self.params_at_block(method, block))?;
        if method.name == "eth_newFilter" {
            return node.try_call("eth_getFilterLogs", json!([result]));
        }
        Ok(result)
    }

    /// Returns the outcome of each method that takes a tag.
    fn query_all(&self, node: &TestNode, tag: &str) -> Vec<RpcOutcome> {
        let methods = self.methods_with_block_param().filter(takes_block_number);
        methods.map(|method| self.query(node, &method, tag.into())).collect()
    }

    /// Adds a transaction to the pool, and compares `pending` with the block that then includes it.
    /// Returns the mismatches.
    fn check_pending(
        &self,
        node: &TestNode,
        is_exempt: impl Fn(&DeclaredRpcMethod, &RpcOutcome) -> bool,
    ) -> Vec<String> {
        let number = node.head_number() + 1;
        let parent = node.block("latest");
        node.call("evm_setAutomine", json!([false]));
        node.call("evm_setNextBlockTimestamp", json!([(1 << 32) + number]));
        let request = json!({ "from": ALICE, "to": self.counter, "value": "0x1" });
        node.call("eth_sendTransaction", json!([request]));
        let pending = self.query_all(node, "pending");
        let latest = self.query_all(node, "latest");
        node.call("evm_mine", json!([]));
        let next = self.query_all(node, &hex_quantity(number));
        self.compare_pending(&PendingOutcomes { parent, pending, latest, next }, is_exempt)
    }

    fn compare_pending(
        &self,
        outcomes: &PendingOutcomes,
        is_exempt: impl Fn(&DeclaredRpcMethod, &RpcOutcome) -> bool,
    ) -> Vec<String> {
        let PendingOutcomes { parent, pending, latest, next } = outcomes;
        let mut failures = Vec::new();
        for (index, method) in
            self.methods_with_block_param().filter(takes_block_number).enumerate()
        {
            let got = &pending[index];
            let name = method.name;
            let is_log_range = name == "eth_getLogs" || name == "eth_newFilter";
            let is_latest =
                PENDING_AS_LATEST_METHODS.contains(&name) || (self.is_anvil && is_log_range);
            let expected = if is_latest { &latest[index] } else { &next[index] };
            let is_correct = if is_latest {
                got.is_ok() && got == expected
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
                let place = format!("after {} (anvil: {})", parent["number"], self.is_anvil);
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
            latest: without_times(self.query_all(&self.node, "latest")),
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
        for method in self.methods_with_block_param() {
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
            let expected = self.query(source, &method, block_ids[0].clone());
            for block_id in block_ids {
                let outcome = self.query(node, &method, block_id.clone());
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

fn takes_block_number(method: &DeclaredRpcMethod) -> bool {
    let by_hash = ["debug_intermediateRoots", "debug_storageRangeAt", "testing_buildBlockV1"];
    !method.name.contains("Hash")
        && !by_hash.contains(&method.name)
        && method.declaration.fork_route != ForkRpcRouting::EncodedBlock
}

fn takes_block_hash(method: &DeclaredRpcMethod) -> bool {
    let by_number = ["eth_feeHistory", "ots_getBlockDetails", "ots_getBlockTransactions"];
    !method.name.contains("Number")
        && !by_number.contains(&method.name)
        && !matches!(method.declaration.block_param, BlockParamLocation::Range(_))
}

/// Returns the texts of two outcomes around their first difference.
fn describe_difference(got: &RpcOutcome, expected: &RpcOutcome) -> String {
    let texts = [got, expected].map(|it| it.as_ref().map_or_else(Clone::clone, Value::to_string));
    let common = texts[0].bytes().zip(texts[1].bytes()).take_while(|(a, b)| a == b).count();
    let [got, expected] = texts
        .map(|text| text.chars().skip(common.saturating_sub(40)).take(160).collect::<String>());
    format!("got {got}, expected {expected}")
}

fn without_sealed_fields(value: &Value) -> Value {
    without_fields(value, SEALED_FIELDS)
}

/// Returns `value` without the fields, at any depth, that are in the space-separated list `names`.
fn without_fields(value: &Value, names: &str) -> Value {
    match value {
        Value::Array(items) => items.iter().map(|item| without_fields(item, names)).collect(),
        Value::Object(fields) => {
            let remaining = fields.iter().filter(|(key, _)| !names.split(' ').any(|it| it == *key));
            remaining.map(|(key, field)| (key.clone(), without_fields(field, names))).collect()
        }
        other => other.clone(),
    }
}

fn is_missing_test_method(outcome: &RpcOutcome) -> bool {
    fails_with(outcome, &["tenderly_simulateTransaction does not exist"])
}

fn is_equal_except_sealed_fields(first: &RpcOutcome, second: &RpcOutcome) -> bool {
    matches!((first, second), (Ok(a), Ok(b)) if without_sealed_fields(a) == without_sealed_fields(b))
}

fn fails_with(outcome: &RpcOutcome, texts: &[&str]) -> bool {
    outcome.as_ref().is_err_and(|error| texts.iter().any(|text| error.contains(text)))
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
fn pending_names_the_next_block_in_every_method() {
    for command in ["dev --datadir data", "anvil"] {
        let chain = CounterChain::start(command);
        assert_no_failures(&chain.check_pending(&chain.node, |_, _| false));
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
            for from in (2..=head).map(hex_quantity) {
                for method in ["eth_getLogs", "trace_filter"] {
                    let range =
                        |to| fork.call(method, json!([{ "fromBlock": from, "toBlock": to }]));
                    assert_eq!(range("pending"), range("latest"), "{method} from {from}");
                }
            }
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
        let inside =
            json!([[{ "transactions": [{ "to": chain.counter }] }], { "transactionIndex": 0 }]);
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
