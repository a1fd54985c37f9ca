//! The parameters with which tests call every read method on a chain that has a counter contract.

use super::harness::{ALICE, hex_quantity};
use crate::test_node::NodeClient;
use alloy_primitives::B256;
use blockraft_rpc::{
    BlockParamLocation, DeclaredRpcMethod, ForkRpcRouting, RpcMethodCredential, RpcMethodSideEffect,
};
use blockraft_rpc_dev::declared_rpc_methods;
use serde_json::{Value, json};

/// The methods that only `blockraft anvil` serves.
const ANVIL_ONLY_METHODS: [&str; 8] = [
    "debug_accountInfoAt",
    "debug_getRawTransactions",
    "eth_callBundle",
    "eth_getBlockAccessListByBlockHash",
    "eth_getBlockAccessListByBlockNumber",
    "eth_getBlockAccessListRaw",
    "trace_blockOpcodeGas",
    "trace_transactionOpcodeGas",
];
/// The reads that name neither a block nor anything in one. They describe the head, the pool, the
/// settings or the member.
const METHODS_WITHOUT_HISTORY: &str = "admin_nodeInfo admin_peers anvil_dumpState \
    anvil_getAutomine anvil_getBlobByHash anvil_getBlobsByTransactionHash anvil_getGenesisTime \
    anvil_getIntervalMining anvil_getLastBlockWallTime anvil_metadata anvil_nodeInfo \
    blockraft_access blockraft_addressBook blockraft_clusterReport blockraft_contractNames \
    blockraft_evidence blockraft_failedEstimates blockraft_settings blockraft_status \
    blockraft_txTimeline blockraft_txTimelines blockraft_uploadArtifacts debug_chainConfig \
    debug_dbGet debug_freeOSMemory debug_getBadBlocks eth_accounts eth_baseFee eth_blobBaseFee \
    eth_blockNumber eth_capabilities eth_chainId eth_coinbase eth_config eth_fillTransaction \
    eth_gasPrice eth_hashrate eth_maxPriorityFeePerGas eth_mining eth_networkId \
    eth_newBlockFilter eth_newPendingTransactionFilter eth_pendingTransactions \
    eth_protocolVersion eth_requestAccounts eth_sign eth_signTransaction eth_signTypedData \
    eth_signTypedData_v3 eth_signTypedData_v4 eth_subscribe eth_syncing eth_uninstallFilter \
    eth_unsubscribe evm_getLatest hardhat_dumpState hardhat_getAutomine \
    hardhat_getIntervalMining hardhat_metadata net_listening net_peerCount net_version \
    ots_getApiLevel perm_getAccountsAllowlist personal_sign rpc.discover rpc_modules \
    txpool_content txpool_contentFrom txpool_inspect txpool_status web3_clientVersion web3_sha3";

/// The result of an RPC call, or its error message.
pub(super) type RpcOutcome = Result<Value, String>;

/// The values of a chain that the parameters of reads name.
pub(super) struct ReadQueries {
    pub(super) counter: Value,
    /// A signed transaction that calls the counter, from an account that sends nothing else.
    signed_call: Value,
    pub(super) is_anvil: bool,
}

/// One call of a read method.
pub(super) struct ReadQuery {
    pub(super) method: DeclaredRpcMethod,
    params: Value,
    /// Whether the call finds its subject by a hash, whose age a member cannot tell.
    pub(super) names_hash: bool,
}

impl ReadQuery {
    pub(super) fn run(&self, node: &NodeClient) -> RpcOutcome {
        call_or_read_filter(node, self.method.name, self.params.clone())
    }
}

impl ReadQueries {
    pub(super) fn new(node: &NodeClient, counter: Value, is_anvil: bool) -> Self {
        let request = json!({
            "from": node.call("eth_accounts", json!([]))[2], "to": counter, "gas": "0x80000",
            "gasPrice": hex_quantity(1 << 34),
        });
        let signed_call = node.call("eth_signTransaction", json!([request]));
        let signed_call = signed_call.get("raw").unwrap_or(&signed_call).clone();
        Self { counter, signed_call, is_anvil }
    }

    /// Returns a call of every read method for each way to name block `number` or its first
    /// transaction. `node` must have that block. Panics for a method that has no parameters here.
    pub(super) fn all_reads_of_block(&self, node: &NodeClient, number: u64) -> Vec<ReadQuery> {
        let block = node.call("eth_getBlockByNumber", json!([hex_quantity(number), true]));
        let mut queries = Vec::new();
        for method in declared_rpc_methods().filter(|method| self.reads_history(method)) {
            if method.declaration.block_param == BlockParamLocation::None {
                let tx = &block["transactions"][0];
                if let Some(params) = self.params_without_block(node, method.name, tx) {
                    queries.push(ReadQuery { method, names_hash: params[0] == tx["hash"], params });
                }
                continue;
            }

            let mut ids = Vec::new();
            if method.declaration.fork_route == ForkRpcRouting::EncodedBlock {
                ids.push(node.call("debug_getRawBlock", json!([block["hash"]])));
            } else {
                ids.extend(takes_block_number(&method).then(|| block["number"].clone()));
                ids.extend(takes_block_hash(&method).then(|| block["hash"].clone()));
            }
            for id in ids {
                let names_hash = id == block["hash"];
                queries.push(ReadQuery {
                    method,
                    params: self.params_at_block(&method, id),
                    names_hash,
                });
            }
        }
        queries
    }

    fn reads_history(&self, method: &DeclaredRpcMethod) -> bool {
        method.declaration.effect == RpcMethodSideEffect::Read
            && method.declaration.access != RpcMethodCredential::EngineToken
            && (self.is_anvil || !ANVIL_ONLY_METHODS.contains(&method.name))
            && !METHODS_WITHOUT_HISTORY.split(' ').any(|name| name == method.name)
    }

    /// Returns the parameters with which a method without a block parameter finds `tx` or the
    /// counter; `None` if it reads a filter, which the query of `eth_newFilter` covers.
    fn params_without_block(&self, node: &NodeClient, method: &str, tx: &Value) -> Option<Value> {
        Some(match method {
            "blockraft_txStatus"
            | "debug_getRawTransaction"
            | "debug_traceTransaction"
            | "eth_getRawTransactionByHash"
            | "eth_getTransactionByHash"
            | "eth_getTransactionReceipt"
            | "ots_getInternalOperations"
            | "ots_getTransactionError"
            | "ots_traceTransaction"
            | "trace_transaction"
            | "trace_transactionOpcodeGas" => json!([tx["hash"]]),
            "trace_get" => json!([tx["hash"], []]),
            "trace_replayTransaction" => json!([tx["hash"], ["trace"]]),
            "eth_getTransactionBySenderAndNonce" | "ots_getTransactionBySenderAndNonce" => {
                json!([tx["from"], tx["nonce"]])
            }
            "ots_getContractCreator" => json!([self.counter]),
            "ots_searchTransactionsAfter" | "ots_searchTransactionsBefore" => {
                json!([self.counter, 0, 25])
            }
            "debug_codeByHash" => {
                json!([node.call("eth_getAccount", json!([self.counter, "latest"]))["codeHash"]])
            }
            "eth_getFilterChanges" | "eth_getFilterLogs" => return None,
            _ => panic!("this test has no parameters for {method}"),
        })
    }

    pub(super) fn methods_with_block_param(&self) -> impl Iterator<Item = DeclaredRpcMethod> {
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
    pub(super) fn query(
        &self,
        node: &NodeClient,
        method: &DeclaredRpcMethod,
        block: Value,
    ) -> RpcOutcome {
        call_or_read_filter(node, method.name, self.params_at_block(method, block))
    }
}

/// Calls a method. For `eth_newFilter`, returns the logs of the new filter.
pub(super) fn call_or_read_filter(node: &NodeClient, method: &str, params: Value) -> RpcOutcome {
    let result = node.try_call(method, params)?;
    if method == "eth_newFilter" {
        return node.try_call("eth_getFilterLogs", json!([result]));
    }
    Ok(result)
}

pub(super) fn takes_block_number(method: &DeclaredRpcMethod) -> bool {
    let by_hash = ["debug_intermediateRoots", "debug_storageRangeAt", "testing_buildBlockV1"];
    !method.name.contains("Hash")
        && !by_hash.contains(&method.name)
        && method.declaration.fork_route != ForkRpcRouting::EncodedBlock
}

pub(super) fn takes_block_hash(method: &DeclaredRpcMethod) -> bool {
    let by_number = ["eth_feeHistory", "ots_getBlockDetails", "ots_getBlockTransactions"];
    !method.name.contains("Number")
        && !by_number.contains(&method.name)
        && !matches!(method.declaration.block_param, BlockParamLocation::Range(_))
}

/// Returns the texts of two outcomes around their first difference.
pub(super) fn describe_difference(got: &RpcOutcome, expected: &RpcOutcome) -> String {
    let texts = [got, expected].map(|it| it.as_ref().map_or_else(Clone::clone, Value::to_string));
    let common = texts[0].bytes().zip(texts[1].bytes()).take_while(|(a, b)| a == b).count();
    let [got, expected] = texts
        .map(|text| text.chars().skip(common.saturating_sub(40)).take(160).collect::<String>());
    format!("got {got}, expected {expected}")
}

/// Returns `value` without the fields, at any depth, that are in the space-separated list `names`.
pub(super) fn without_fields(value: &Value, names: &str) -> Value {
    match value {
        Value::Array(items) => items.iter().map(|item| without_fields(item, names)).collect(),
        Value::Object(fields) => {
            let remaining = fields.iter().filter(|(key, _)| !names.split(' ').any(|it| it == *key));
            remaining.map(|(key, field)| (key.clone(), without_fields(field, names))).collect()
        }
        other => other.clone(),
    }
}

pub(super) fn fails_with(outcome: &RpcOutcome, texts: &[&str]) -> bool {
    outcome.as_ref().is_err_and(|error| texts.iter().any(|text| error.contains(text)))
}
