//! The JSON-RPC read requests that are measured. Each case is one row of the report.

use alloy_primitives::{Address, B256, Bytes, U64, U256, address};
use alloy_sol_types::{SolCall, SolEvent, sol};
use anyhow::ensure;
use blockraft_harness::rpc::JsonRpcClient;
use serde::Deserialize;
use serde_json::{Value, json};

/// Number of blocks that a range query covers.
pub(super) const RANGE_QUERY_BLOCKS: usize = 5;
/// A contract that one transaction of each block calls, and that emits a log.
pub(super) const RARE_LOG_EMITTER: Address = Address::repeat_byte(0xa1);
/// An address without any log.
pub(super) const ADDRESS_WITHOUT_LOGS: Address = Address::repeat_byte(0xa2);
pub(super) const MULTICALL3_ADDRESS: Address =
    address!("0xcA11bde05977b3631167028862bE2a173976CA11");

sol! {
    struct Call { address target; bytes data; }
    event Transfer(address indexed from, address indexed to, uint256 value);
    function aggregate(Call[] calls);
    function balanceOf(address holder);
    function transfer(address to, uint256 value);
}

/// The number and transaction hashes of a mined block.
#[derive(Deserialize)]
pub(super) struct MinedBlock {
    pub(super) number: U64,
    pub(super) transactions: Vec<B256>,
}

impl MinedBlock {
    /// Returns the hash of a token transfer near the end of the block. The very last transaction
    /// may be the call of [`RARE_LOG_EMITTER`].
    pub(super) fn late_transfer_hash(&self) -> B256 {
        self.transactions[self.transactions.len() - 2]
    }
}

/// A read request to benchmark: one RPC method, and the parameters that its requests rotate
/// through.
pub(super) struct RpcReadBenchCase {
    pub(super) label: &'static str,
    pub(super) method: &'static str,
    pub(super) param_variants: Vec<Value>,
    /// The expected length of each result, if it is a list.
    pub(super) expected_result_len: Option<usize>,
}

impl RpcReadBenchCase {
    fn with_result_len(self, len: usize) -> Self {
        Self { expected_result_len: Some(len), ..self }
    }
}

fn read_case(
    label: &'static str,
    method: &'static str,
    variants: impl IntoIterator<Item = Value>,
) -> RpcReadBenchCase {
    RpcReadBenchCase {
        label,
        method,
        param_variants: variants.into_iter().collect(),
        expected_result_len: None,
    }
}

#[derive(Deserialize)]
struct TransferLog {
    address: Address,
    topics: [B256; 3],
}

/// Returns the measured requests that read recent state.
pub(super) async fn state_read_cases(
    client: &mut JsonRpcClient,
    user: Address,
    blocks: &[MinedBlock],
) -> anyhow::Result<Vec<RpcReadBenchCase>> {
    let logs: Vec<TransferLog> =
        client.call("eth_getLogs", transfer_logs_params(&blocks[0])).await?;
    ensure!(
        !logs.is_empty(),
        "cannot prepare the state read benchmarks: eth_getLogs returned no ERC-20 Transfer event for the first block \
         mined for them"
    );
    let token = logs[0].address;
    let sender = Address::from_word(logs[0].topics[1]);
    let balance = |log: &TransferLog| {
        balanceOfCall { holder: Address::from_word(log.topics[2]) }.abi_encode().into()
    };
    let balances: Vec<Bytes> = logs.iter().cycle().take(500).map(balance).collect();
    let balances_at =
        |block: Value| balances.iter().map(move |data| json!([{"to": token, "data": data}, block]));
    let calls = balances.iter().map(|data| Call { target: token, data: data.clone() }).collect();
    let multicall = json!({"to": MULTICALL3_ADDRESS, "data": Bytes::from(aggregateCall { calls }.abi_encode())});
    let transfer =
        Bytes::from(transferCall { to: ADDRESS_WITHOUT_LOGS, value: U256::ONE }.abi_encode());
    let last = &blocks[blocks.len() - RANGE_QUERY_BLOCKS..];
    let trace = |block: &MinedBlock| json!([block.late_transfer_hash(), {"tracer": "callTracer"}]);
    Ok(vec![
        read_case("getBalance", "eth_getBalance", [json!([sender, "latest"])]),
        read_case("getTransactionCount", "eth_getTransactionCount", [json!([sender, "pending"])]),
        read_case("gasPrice", "eth_gasPrice", [json!([])]),
        read_case("call, token balance", "eth_call", balances_at(json!("latest"))),
        read_case("call, past block", "eth_call", balances_at(json!(last[0].number))),
        read_case("call, Multicall of 500", "eth_call", [json!([multicall, "latest"])]),
        read_case(
            "estimateGas",
            "eth_estimateGas",
            [json!([{"from": sender, "to": token, "data": transfer}, "latest"])],
        ),
        read_case("getProof, head", "eth_getProof", [json!([token, [B256::ZERO], "latest"])]),
        read_case(
            "getProof, 2 to 4 blocks back",
            "eth_getProof",
            last[..3].iter().map(|it| json!([token, [B256::ZERO], it.number])),
        ),
        read_case("traceTransaction, last", "debug_traceTransaction", last[2..].iter().map(trace)),
        read_case(
            "trace_filter by sender, 5 hits",
            "trace_filter",
            [range_filter_params(last, "fromAddress", user)],
        )
        .with_result_len(RANGE_QUERY_BLOCKS),
        read_case(
            "trace_filter by recipient, 5 hits",
            "trace_filter",
            [range_filter_params(last, "toAddress", RARE_LOG_EMITTER)],
        )
        .with_result_len(RANGE_QUERY_BLOCKS),
    ])
}

/// Returns the measured requests that read blocks. They run before and after the blocks move into a
/// segment file.
pub(super) fn block_read_cases(user: Address, blocks: &[MinedBlock]) -> Vec<RpcReadBenchCase> {
    let hashes = || blocks.iter().map(|block| json!([block.late_transfer_hash()]));
    let span_ends = || {
        blocks
            .chunks(RANGE_QUERY_BLOCKS)
            .map(|span| span[RANGE_QUERY_BLOCKS - 1].number.to::<u64>())
    };
    let unused: Vec<_> = (0..1000).map(|nonce| ADDRESS_WITHOUT_LOGS.create(nonce)).collect();
    let size = blocks[0].transactions.len();
    vec![
        read_case("getTransactionReceipt", "eth_getTransactionReceipt", hashes()),
        read_case("getTransactionByHash", "eth_getTransactionByHash", hashes()),
        read_case(
            "getBlockByNumber, full",
            "eth_getBlockByNumber",
            blocks.iter().map(|it| json!([it.number, true])),
        ),
        read_case(
            "getBlockReceipts",
            "eth_getBlockReceipts",
            blocks.iter().map(|it| json!([it.number])),
        )
        .with_result_len(size),
        read_case(
            "getLogs, no hit, whole chain",
            "eth_getLogs",
            [json!([{"fromBlock": "0x0", "address": ADDRESS_WITHOUT_LOGS}])],
        )
        .with_result_len(0),
        read_case(
            "getLogs, 5 hits",
            "eth_getLogs",
            blocks
                .chunks(RANGE_QUERY_BLOCKS)
                .map(|span| range_filter_params(span, "address", RARE_LOG_EMITTER)),
        )
        .with_result_len(RANGE_QUERY_BLOCKS),
        read_case(
            "getLogs, 1,000 addresses, no hit",
            "eth_getLogs",
            [json!([{"fromBlock": "0x0", "address": unused}])],
        )
        .with_result_len(0),
        read_case(
            "getLogs, all of a block",
            "eth_getLogs",
            blocks.iter().map(transfer_logs_params),
        )
        .with_result_len(size - 1),
        read_case(
            "feeHistory, 5 blocks",
            "eth_feeHistory",
            span_ends().map(|end| json!([U64::from(RANGE_QUERY_BLOCKS), U64::from(end), [25, 75]])),
        ),
        read_case(
            "ots_search, 5 hits",
            "ots_searchTransactionsBefore",
            span_ends().map(|end| json!([user, end + 1, RANGE_QUERY_BLOCKS])),
        ),
    ]
}

fn range_filter_params(span: &[MinedBlock], field: &str, address: Address) -> Value {
    json!([{"fromBlock": span[0].number, "toBlock": span[RANGE_QUERY_BLOCKS - 1].number, field: [address]}])
}

fn transfer_logs_params(block: &MinedBlock) -> Value {
    json!([{"fromBlock": block.number, "toBlock": block.number, "topics": [Transfer::SIGNATURE_HASH]}])
}
