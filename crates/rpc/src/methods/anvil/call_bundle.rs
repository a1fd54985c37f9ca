//! `eth_callBundle`: signed transactions run in order on a state, with what they pay to the block's
//! beneficiary.

use crate::{
    context::{RpcApi, workers::CancelToken},
    error::{RpcError, RpcResult},
    methods::{
        eth::call_simulation::CallSimulation,
        method_metadata::{
            BlockParamLocation, ForkRpcRouting, RpcMethodProperties, read_with_block_param,
        },
        param_array_limits::{JsonArrayLimitScope, JsonPathStep, ParamListLimit},
        params::decode_transaction,
        registry::{MethodRegistry, RpcMethodThreadPolicy},
    },
};
use alloy_consensus::{Header, Transaction as _};
use alloy_eips::BlockId;
use alloy_evm::ToTxEnv;
use alloy_primitives::{Address, Bytes, Keccak256, U64, U256};
use blockraft_api::Quantity;
use blockraft_primitives::limits::RPC_SIMULATED_CALL_COUNT_MAX;
use revm::context::TxEnv;
use serde::Deserialize;
use serde_json::{Value, json};

/// The default number of seconds between the block whose state `eth_callBundle` uses and the
/// bundle's block.
const DEFAULT_BLOCK_TIME_SECONDS: u64 = 12;

/// The parameter of `eth_callBundle`: the transactions, and the header fields in which their block
/// differs from the state's block.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Bundle {
    txs: Vec<Bytes>,
    block_number: Option<Quantity>,
    state_block_number: Option<BlockId>,
    coinbase: Option<Address>,
    timestamp: Option<Quantity>,
    gas_limit: Option<Quantity>,
    difficulty: Option<U256>,
    base_fee: Option<Quantity>,
}

/// The limit on the number of transactions in an `eth_callBundle` request.
const BUNDLE_TX_LIMIT: ParamListLimit = ParamListLimit {
    item_name: "transactions",
    count_max: RPC_SIMULATED_CALL_COUNT_MAX,
    path: &[JsonPathStep::Index(0), JsonPathStep::Field("txs")],
    scope: JsonArrayLimitScope::EachList,
    error: |_| {
        let text = format!(
            "too many transactions in the bundle: the limit is {RPC_SIMULATED_CALL_COUNT_MAX}"
        );
        RpcError::invalid_params(text)
    },
};

pub(super) fn register(module: &mut MethodRegistry) {
    let declaration = RpcMethodProperties {
        param_list_limits: &[BUNDLE_TX_LIMIT],
        ..read_with_block_param(
            BlockParamLocation::Field(0, "stateBlockNumber"),
            ForkRpcRouting::State,
        )
    };
    module.add_cancellable(
        RpcMethodThreadPolicy::EvmCall,
        "eth_callBundle",
        declaration,
        call_bundle,
    );
}

fn call_bundle(api: &RpcApi, (bundle,): (Bundle,), cancel: &CancelToken) -> RpcResult<Value> {
    if bundle.txs.is_empty() {
        return Err(RpcError::invalid_params("bundle missing txs"));
    }
    let base = api.stored_or_pending_state_at(bundle.state_block_number.unwrap_or_default())?;
    let header = bundle.header(&base.header)?;
    let mut simulation = CallSimulation::new(api, base.view, &header, cancel);
    let mut hash = Keccak256::new();
    let mut results = Vec::new();
    let mut total = CoinbasePayment::default();
    for raw in &bundle.txs {
        let tx = decode_transaction(raw)?;
        let env: TxEnv = tx.as_ref().to_tx_env();
        let before = simulation.account(header.beneficiary)?.balance;
        let result = simulation.run_and_commit(env.clone())?.map_err(|invalid| {
            RpcError::server(simulation.invalid_tx_text(&invalid, &env)).with_kind(&invalid)
        })?;
        let tip = tx.effective_tip_per_gas(header.base_fee_per_gas.unwrap_or(0)).unwrap_or(0);
        let gas_used = result.tx_gas_used();
        let received = simulation.account(header.beneficiary)?.balance.saturating_sub(before);
        let payment = CoinbasePayment {
            gas_used,
            priority_fees: U256::from(gas_used) * U256::from(tip),
            received,
        };
        let outcome = if result.is_success() { "value" } else { "revert" };
        results.push(payment.add_to_result(json!({
            "txHash": tx.tx_hash(),
            "fromAddress": tx.signer(),
            "toAddress": tx.to(),
            "gasPrice": tip.to_string(),
            "gasUsed": U64::from(gas_used),
            outcome: result.output().cloned().unwrap_or_default(),
        })));
        hash.update(tx.tx_hash());
        total.gas_used += gas_used;
        total.priority_fees += payment.priority_fees;
        total.received = total.received.saturating_add(received);
    }
    let price = total.received.checked_div(U256::from(total.gas_used)).unwrap_or_default();
    Ok(total.add_to_result(json!({
        "bundleHash": hash.finalize(),
        "bundleGasPrice": price.to_string(),
        "stateBlockNumber": U64::from(base.header.number),
        "totalGasUsed": U64::from(total.gas_used),
        "results": results,
    })))
}

impl Bundle {
    fn header(&self, base: &Header) -> RpcResult<Header> {
        let number = self.block_number.map(u64::from).filter(|number| *number > 0);
        Ok(Header {
            number: number.ok_or_else(|| RpcError::invalid_params("bundle missing blockNumber"))?,
            timestamp: self.timestamp.map_or_else(
                || base.timestamp.saturating_add(DEFAULT_BLOCK_TIME_SECONDS),
                u64::from,
            ),
            beneficiary: self.coinbase.unwrap_or(base.beneficiary),
            gas_limit: self.gas_limit.map_or(base.gas_limit, u64::from),
            difficulty: self.difficulty.unwrap_or(base.difficulty),
            base_fee_per_gas: self.base_fee.map(u64::from).or(base.base_fee_per_gas),
            ..base.clone()
        })
    }
}

/// The beneficiary's income from transactions, in wei.
#[derive(Default)]
struct CoinbasePayment {
    gas_used: u64,
    /// The sum of the priority fees.
    priority_fees: U256,
    /// The sum of the priority fees and of direct value transfers.
    received: U256,
}

impl CoinbasePayment {
    /// Adds the coinbase payment's amounts to an `eth_callBundle` result, as decimal strings.
    fn add_to_result(&self, mut result: Value) -> Value {
        result["coinbaseDiff"] = self.received.to_string().into();
        result["ethSentToCoinbase"] =
            self.received.saturating_sub(self.priority_fees).to_string().into();
        result["gasFees"] = self.priority_fees.to_string().into();
        result
    }
}
