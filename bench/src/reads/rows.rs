//! The JSON-RPC read requests that are measured. Each case is one row of the report.

use crate::rpc::Client;
use alloy_primitives::{Address, B256, Bytes, U64, U256, address};
use alloy_sol_types::{SolCall, SolEvent, sol};
use anyhow::ensure;
use serde::Deserialize;
use serde_json::{Value, json};

/// Number of blocks that a range query covers.
pub(super) const SPAN: usize = 5;
/// A contract that one transaction of each block calls, and that emits a log.
pub(super) const RARE: Address = Address::repeat_byte(0xa1);
/// An address without any log.
pub(super) const UNUSED: Address = Address::repeat_byte(0xa2);
pub(super) const MULTICALL: Address = address!("0xcA11bde05977b3631167028862bE2a173976CA11");

sol! {
    struct Call { address target; bytes data; }
    event Transfer(address indexed from, address indexed to, uint256 value);
    function aggregate(Call[] calls);
    function balanceOf(address holder);
    function transfer(address to, uint256 value);
}

/// The number and transaction hashes of a mined block.
#[derive(Deserialize)]
pub(super) struct Block {
    pub(super) number: U64,
    pub(super) transactions: Vec<B256>,
}

impl Block {
    /// Returns the hash of a token transfer near the end of the block. The very last transaction
    /// may be the call of [`RARE`].
    pub(super) fn late_transfer(&self) -> B256 {
        self.transactions[self.transactions.len() - 2]
    }
}

/// A read to measure: one RPC method, and the parameters that its requests rotate through.
pub(super) struct Row {
    pub(super) label: &'static str,
    pub(super) method: &'static str,
    pub(super) variants: Vec<Value>,
    /// The expected length of each result, if it is a list.
    pub(super) len: Option<usize>,
}

impl Row {
    fn returning(self, len: usize) -> Self {
        Self { len: Some(len), ..self }
    }
}

fn row(
    label: &'static str,
    method: &'static str,
    variants: impl IntoIterator<Item = Value>,
) -> Row {
    Row { label, method, variants: variants.into_iter().collect(), len: None }
}

#[derive(Deserialize)]
struct TransferLog {
    address: Address,
    topics: [B256; 3],
}

/// Returns the measured requests that read recent state.
pub(super) async fn of_state(
    client: &mut Client,
    user: Address,
    blocks: &[Block],
) -> anyhow::Result<Vec<Row>> {
    let logs: Vec<TransferLog> = client.call("eth_getLogs", all_transfers(&blocks[0])).await?;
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
    let multicall =
        json!({"to": MULTICALL, "data": Bytes::from(aggregateCall { calls }.abi_encode())});
    let transfer = Bytes::from(transferCall { to: UNUSED, value: U256::ONE }.abi_encode());
    let last = &blocks[blocks.len() - SPAN..];
    let trace = |block: &Block| json!([block.late_transfer(), {"tracer": "callTracer"}]);
    Ok(vec![
        row("getBalance", "eth_getBalance", [json!([sender, "latest"])]),
        row("getTransactionCount", "eth_getTransactionCount", [json!([sender, "pending"])]),
        row("gasPrice", "eth_gasPrice", [json!([])]),
        row("call, token balance", "eth_call", balances_at(json!("latest"))),
        row("call, past block", "eth_call", balances_at(json!(last[0].number))),
        row("call, Multicall of 500", "eth_call", [json!([multicall, "latest"])]),
        row(
            "estimateGas",
            "eth_estimateGas",
            [json!([{"from": sender, "to": token, "data": transfer}, "latest"])],
        ),
        row("getProof, head", "eth_getProof", [json!([token, [B256::ZERO], "latest"])]),
        row(
            "getProof, 2 to 4 blocks back",
            "eth_getProof",
            last[..3].iter().map(|it| json!([token, [B256::ZERO], it.number])),
        ),
        row("traceTransaction, last", "debug_traceTransaction", last[2..].iter().map(trace)),
        row("trace_filter by sender, 5 hits", "trace_filter", [filter(last, "fromAddress", user)])
            .returning(SPAN),
        row("trace_filter by recipient, 5 hits", "trace_filter", [filter(last, "toAddress", RARE)])
            .returning(SPAN),
    ])
}

/// Returns the measured requests that read blocks. They run before and after the blocks move into a
/// segment file.
pub(super) fn of_blocks(user: Address, blocks: &[Block]) -> Vec<Row> {
    let hashes = || blocks.iter().map(|block| json!([block.late_transfer()]));
    let span_ends = || blocks.chunks(SPAN).map(|span| span[SPAN - 1].number.to::<u64>());
    let unused: Vec<_> = (0..1000).map(|nonce| UNUSED.create(nonce)).collect();
    let size = blocks[0].transactions.len();
    vec![
        row("getTransactionReceipt", "eth_getTransactionReceipt", hashes()),
        row("getTransactionByHash", "eth_getTransactionByHash", hashes()),
        row(
            "getBlockByNumber, full",
            "eth_getBlockByNumber",
            blocks.iter().map(|it| json!([it.number, true])),
        ),
        row("getBlockReceipts", "eth_getBlockReceipts", blocks.iter().map(|it| json!([it.number])))
            .returning(size),
        row(
            "getLogs, no hit, whole chain",
            "eth_getLogs",
            [json!([{"fromBlock": "0x0", "address": UNUSED}])],
        )
        .returning(0),
        row(
            "getLogs, 5 hits",
            "eth_getLogs",
            blocks.chunks(SPAN).map(|span| filter(span, "address", RARE)),
        )
        .returning(SPAN),
        row(
            "getLogs, 1,000 addresses, no hit",
            "eth_getLogs",
            [json!([{"fromBlock": "0x0", "address": unused}])],
        )
        .returning(0),
        row("getLogs, all of a block", "eth_getLogs", blocks.iter().map(all_transfers))
            .returning(size - 1),
        row(
            "feeHistory, 5 blocks",
            "eth_feeHistory",
            span_ends().map(|end| json!([U64::from(SPAN), U64::from(end), [25, 75]])),
        ),
        row(
            "ots_search, 5 hits",
            "ots_searchTransactionsBefore",
            span_ends().map(|end| json!([user, end + 1, SPAN])),
        ),
    ]
}

fn filter(span: &[Block], field: &str, address: Address) -> Value {
    json!([{"fromBlock": span[0].number, "toBlock": span[SPAN - 1].number, field: [address]}])
}

fn all_transfers(block: &Block) -> Value {
    json!([{"fromBlock": block.number, "toBlock": block.number, "topics": [Transfer::SIGNATURE_HASH]}])
}
