//! The `ots_…` methods of the Otterscan explorer (API level 8), and the one `erigon_` method that
//! it needs.

mod account_search;

use crate::{
    context::{RpcApi, json_conversion, workers::CancelToken},
    error::{RpcError, RpcResult},
    methods::{
        eth::reexecution::reexecute_transaction,
        method_metadata::{
            BlockParamLocation, ForkRpcRouting, LOCAL_READ, MINED_TX_READ, OtterscanBlockQuery,
            OtterscanSearchDirection, OtterscanTraceQuery, RpcMethodProperties,
            read_with_block_param,
        },
        params::RpcParam,
        registry::{MethodRegistry, RpcMethodThreadPolicy},
        trace::{BlockCallTracer, block_reward_amounts, transaction_calls},
    },
};
use account_search::{search_after, search_before};
use alloy_consensus::Transaction as _;
use alloy_eips::{BlockId, BlockNumberOrTag};
use alloy_primitives::{Address, B256, Bytes, U256};
use alloy_rpc_types_eth::{BlockTransactions, Header};
use alloy_rpc_types_trace::{
    otterscan::{
        BlockDetails, ContractCreator, InternalIssuance, InternalOperation, OperationType,
        OtsBlock, TraceEntry,
    },
    parity::{Action, CallType, CreationMethod, RewardType, TransactionTrace},
};
use blockraft_api::Quantity;
use blockraft_primitives::{SealedBlock, StateReader, Transaction};
use blockraft_storage::{BlockSearchOrder, StateView};
use revm::context::result::ExecutionResult;
use serde::Serialize;
use serde_json::{Value, json};

/// The version of the Otterscan API, which the explorer requests first.
const OTTERSCAN_API_LEVEL: u64 = 8;
/// The maximum number of blocks that are searched for a contract's creation. Its address may have
/// received ether in earlier ones.
const CREATION_BLOCK_COUNT_MAX: usize = 64;

pub(crate) fn register(module: &mut MethodRegistry) {
    let block = |index, result| {
        read_with_block_param(
            BlockParamLocation::Index(index),
            ForkRpcRouting::OtterscanBlock(result),
        )
    };
    let trace = |result| RpcMethodProperties {
        fork_route: ForkRpcRouting::OtterscanTrace(result),
        ..MINED_TX_READ
    };
    let search = |direction| RpcMethodProperties {
        fork_route: ForkRpcRouting::OtterscanSearch(direction),
        ..LOCAL_READ
    };
    module.add(RpcMethodThreadPolicy::Inline, "ots_getApiLevel", LOCAL_READ, |_, ()| {
        Ok(OTTERSCAN_API_LEVEL)
    });
    module.add(
        RpcMethodThreadPolicy::Read,
        "erigon_getHeaderByNumber",
        block(0, OtterscanBlockQuery::Header),
        header_by_number,
    );
    module.add(
        RpcMethodThreadPolicy::Read,
        "ots_hasCode",
        block(1, OtterscanBlockQuery::HasCode),
        has_code,
    );
    module.add_cancellable(
        RpcMethodThreadPolicy::EvmCall,
        "ots_getInternalOperations",
        trace(OtterscanTraceQuery::InternalOperations),
        internal_operations,
    );
    module.add_cancellable(
        RpcMethodThreadPolicy::EvmCall,
        "ots_getTransactionError",
        trace(OtterscanTraceQuery::RevertData),
        transaction_error,
    );
    module.add_cancellable(
        RpcMethodThreadPolicy::EvmCall,
        "ots_traceTransaction",
        trace(OtterscanTraceQuery::Calls),
        trace_transaction,
    );
    module.add(
        RpcMethodThreadPolicy::LONG_BULK_READ,
        "ots_getBlockDetails",
        block(0, OtterscanBlockQuery::Details),
        |api, (block,): (OtterscanBlockNumberOrTag,)| block_details(api, block.0),
    );
    module.add(
        RpcMethodThreadPolicy::LONG_BULK_READ,
        "ots_getBlockDetailsByHash",
        block(0, OtterscanBlockQuery::Details),
        |api, (hash,): (B256,)| block_details(api, hash.into()),
    );
    module.add(
        RpcMethodThreadPolicy::LONG_BULK_READ,
        "ots_getBlockTransactions",
        block(0, OtterscanBlockQuery::Transactions),
        block_transactions,
    );
    module.add_cancellable(
        RpcMethodThreadPolicy::EvmCall,
        "ots_searchTransactionsBefore",
        search(OtterscanSearchDirection::Before),
        search_before,
    );
    module.add_cancellable(
        RpcMethodThreadPolicy::EvmCall,
        "ots_searchTransactionsAfter",
        search(OtterscanSearchDirection::After),
        search_after,
    );
    module.add(
        RpcMethodThreadPolicy::Read,
        "ots_getTransactionBySenderAndNonce",
        LOCAL_READ,
        tx_hash_by_sender_and_nonce,
    );
    module.add_cancellable(
        RpcMethodThreadPolicy::EvmCall,
        "ots_getContractCreator",
        LOCAL_READ,
        contract_creator,
    );
}

/// A block parameter as Otterscan sends it: a decimal number, or a tag.
struct OtterscanBlockNumberOrTag(BlockId);

impl RpcParam for OtterscanBlockNumberOrTag {
    fn decode(index: usize, json: &str) -> RpcResult<Self> {
        match <BlockNumberOrTag as RpcParam>::decode(index, json) {
            Ok(tag) => Ok(Self(tag.into())),
            Err(error) => {
                Quantity::decode(index, json).map(|number| Self(number.0.into())).or(Err(error))
            }
        }
    }
}

/// A block id or a decimal number; the head if absent.
struct OtterscanBlockNumberOrId(BlockId);

impl RpcParam for OtterscanBlockNumberOrId {
    fn decode(index: usize, json: &str) -> RpcResult<Self> {
        Ok(Self(match json.parse::<u64>() {
            Ok(number) => number.into(),
            Err(_) => Option::<BlockId>::decode(index, json)?.unwrap_or_default(),
        }))
    }
}

fn tx_hash_by_sender_and_nonce(
    api: &RpcApi,
    (sender, Quantity(nonce)): (Address, Quantity),
) -> RpcResult<Option<B256>> {
    let located = api.find_transaction_by_nonce(sender, nonce)?;
    Ok(located.map(|(_, it)| *it.transaction.tx_hash()))
}

fn header_by_number(
    api: &RpcApi,
    (OtterscanBlockNumberOrTag(id),): (OtterscanBlockNumberOrTag,),
) -> RpcResult<Option<Header>> {
    Ok(api.header(id)?.map(|header| json_conversion::to_rpc_header(&header)))
}

fn has_code(
    api: &RpcApi,
    (address, block): (Address, OtterscanBlockNumberOrId),
) -> RpcResult<bool> {
    Ok(api
        .state_view_at(Some(block.0))?
        .account(address)?
        .is_some_and(|account| account.has_code()))
}

/// Returns a transaction's value transfers, contract creations and self-destructs below its
/// top-level call.
fn internal_operations(
    api: &RpcApi,
    (hash,): (B256,),
    cancel: &CancelToken,
) -> RpcResult<Option<Vec<InternalOperation>>> {
    let calls = transaction_calls(api, &hash, cancel)?;
    Ok(calls.map(|calls| to_internal_operations(&calls.traces)))
}

/// Returns the value transfers, contract creations and self-destructs among a transaction's
/// internal calls.
pub(crate) fn to_internal_operations<'a>(
    calls: impl IntoIterator<Item = &'a TransactionTrace>,
) -> Vec<InternalOperation> {
    without_reverted_calls(calls).filter_map(to_internal_operation).collect()
}

/// Removes the calls that have failed, and all calls below them.
fn without_reverted_calls<'a>(
    calls: impl IntoIterator<Item = &'a TransactionTrace>,
) -> impl Iterator<Item = &'a TransactionTrace> {
    let mut failed: Option<Vec<usize>> = None;
    calls.into_iter().filter(move |call| {
        let address = &call.trace_address;
        let is_below =
            |failed: &Vec<usize>| address.len() > failed.len() && address.starts_with(failed);
        if !failed.as_ref().is_some_and(is_below) {
            failed = call.error.is_some().then(|| address.clone());
        }
        failed.is_none()
    })
}

fn to_internal_operation(call: &TransactionTrace) -> Option<InternalOperation> {
    if call.trace_address.is_empty() {
        return None;
    }
    let (r#type, from, to, value) = match &call.action {
        Action::Call(action) if action.call_type == CallType::Call && !action.value.is_zero() => {
            (OperationType::OpTransfer, action.from, action.to, action.value)
        }
        Action::Create(action) => {
            let created = call.result.as_ref()?.created_contract()?;
            let kind = match action.creation_method {
                CreationMethod::Create2 => OperationType::OpCreate2,
                _ => OperationType::OpCreate,
            };
            (kind, action.from, created, action.value)
        }
        Action::Selfdestruct(action) => {
            (OperationType::OpSelfDestruct, action.address, action.refund_address, action.balance)
        }
        Action::Call(_) | Action::Reward(_) => return None,
    };
    Some(InternalOperation { r#type, from, to, value })
}

/// Returns the revert data of a transaction; empty if it succeeded.
fn transaction_error(
    api: &RpcApi,
    (hash,): (B256,),
    cancel: &CancelToken,
) -> RpcResult<Option<Bytes>> {
    let Some(located) = api.find_transaction(&hash)? else { return Ok(None) };
    if located.1.receipt.status.coerce_status() {
        return Ok(Some(Bytes::new()));
    }
    let result = reexecute_transaction(api, &located, cancel)?;
    Ok(Some(match result {
        ExecutionResult::Revert { output, .. } => output,
        _ => Bytes::new(),
    }))
}

fn trace_transaction(
    api: &RpcApi,
    (hash,): (B256,),
    cancel: &CancelToken,
) -> RpcResult<Option<Vec<TraceEntry>>> {
    let Some(calls) = transaction_calls(api, &hash, cancel)? else { return Ok(None) };
    let mut entries: Vec<_> = calls.traces.iter().cloned().filter_map(to_trace_entry).collect();
    let creations = entries.iter_mut().filter(|entry| entry.r#type.starts_with("CREATE"));
    for (creation, address) in creations.zip(&calls.created_addresses) {
        creation.to = *address;
    }
    Ok(Some(entries))
}

/// Converts a call trace to Otterscan's form, if it has one.
pub fn to_trace_entry(call: TransactionTrace) -> Option<TraceEntry> {
    let depth = call.trace_address.len() as u32;
    let created = call.result.as_ref().and_then(|result| result.created_contract());
    let output = call.result.map(|result| result.into_output()).unwrap_or_default();
    let (kind, from, to, value, input) = match call.action {
        Action::Call(action) => {
            let kind = match action.call_type {
                CallType::CallCode => "CALLCODE",
                CallType::DelegateCall => "DELEGATECALL",
                CallType::StaticCall => "STATICCALL",
                _ => "CALL",
            };
            let has_value = matches!(action.call_type, CallType::Call | CallType::CallCode);
            (kind, action.from, action.to, has_value.then_some(action.value), action.input)
        }
        Action::Create(action) => {
            let kind = match action.creation_method {
                CreationMethod::Create2 => "CREATE2",
                _ => "CREATE",
            };
            (kind, action.from, created.unwrap_or_default(), Some(action.value), action.init)
        }
        Action::Selfdestruct(action) => {
            let from = action.address;
            let to = action.refund_address;
            ("SELFDESTRUCT", from, to, Some(action.balance), Bytes::new())
        }
        Action::Reward(_) => return None,
    };
    Some(TraceEntry { r#type: kind.to_owned(), depth, from, to, value, input, output })
}

fn block_details(api: &RpcApi, id: BlockId) -> RpcResult<Option<BlockDetails>> {
    let Some(block) = api.block(id)? else { return Ok(None) };
    let mut issuance = InternalIssuance::default();
    for (reward_type, value) in block_reward_amounts(&api.chain_spec(), &block) {
        match reward_type {
            RewardType::Block => issuance.block_reward += value,
            RewardType::Uncle => issuance.uncle_reward += value,
        }
    }
    issuance.issuance = issuance.block_reward + issuance.uncle_reward;
    let fees = (0..block.transactions.len()).map(|index| gas_fee_paid(&block, index)).sum();
    Ok(Some(BlockDetails::new(json_conversion::to_rpc_block(&block, false), issuance, fees)))
}

#[derive(Serialize)]
struct BlockTransactionsPage {
    fullblock: OtsBlock,
    receipts: Vec<Value>,
}

/// Returns a page of a block's transactions; page 0 has the last ones.
fn block_transactions(
    api: &RpcApi,
    (OtterscanBlockNumberOrTag(id), Quantity(page), Quantity(size)): (
        OtterscanBlockNumberOrTag,
        Quantity,
        Quantity,
    ),
) -> RpcResult<Option<BlockTransactionsPage>> {
    let Some(block) = api.block(id)? else { return Ok(None) };
    let count = block.transactions.len();
    let end =
        count.saturating_sub(usize::try_from(page.saturating_mul(size)).unwrap_or(usize::MAX));
    let start = end.saturating_sub(usize::try_from(size).unwrap_or(usize::MAX));
    let mut full = json_conversion::to_rpc_block(&block, false);
    full.transactions = BlockTransactions::Full(
        (start..end).map(|i| json_conversion::to_rpc_transaction(&block, i)).collect(),
    );
    let fullblock = OtsBlock { block: full, transaction_count: count };
    // The block page reads no logs.
    let without_logs = |index| {
        let mut receipt = receipt_with_timestamp(api, &block, index, 0)?;
        receipt["logs"] = Value::Null;
        receipt["logsBloom"] = Value::Null;
        Ok(receipt)
    };
    let receipts = (start..end).map(without_logs).collect::<RpcResult<_>>()?;
    Ok(Some(BlockTransactionsPage { fullblock, receipts }))
}

/// Returns a receipt with the time of its block. `first_log` is the index in the block of its first
/// log.
fn receipt_with_timestamp(
    api: &RpcApi,
    block: &SealedBlock,
    index: usize,
    first_log: usize,
) -> RpcResult<Value> {
    let receipt = json_conversion::to_rpc_receipt(&api.chain_spec(), block, index, first_log);
    let mut value = serde_json::to_value(receipt).map_err(RpcError::internal)?;
    value["timestamp"] = json!(block.header.timestamp);
    Ok(value)
}

fn creates_contract_at(tx: &Transaction, address: Address) -> bool {
    tx.is_create() && tx.signer().create(tx.nonce()) == address
}

/// Returns the gas fee that a transaction paid, in wei.
fn gas_fee_paid(block: &SealedBlock, index: usize) -> U256 {
    U256::from(block.transaction_gas_used(index)) * U256::from(block.effective_gas_price(index))
}

/// Returns the transaction that gave an account its code; `None` for an account without code, and
/// for a genesis contract.
fn contract_creator(
    api: &RpcApi,
    (address,): (Address,),
    cancel: &CancelToken,
) -> RpcResult<Option<ContractCreator>> {
    let has_code =
        |view: &StateView| Ok(view.account(address)?.is_some_and(|account| account.has_code()));
    let number = match api.find_first_block_where(has_code) {
        Ok(Some(number)) => number,
        Ok(None) => return Ok(None),
        // The state of that time is pruned.
        Err(error) => return find_direct_creation(api, address)?.map(Some).ok_or(error),
    };
    let Some(block) = api.store.block(number)?.filter(|_| !api.is_genesis(number)) else {
        return Ok(None);
    };
    let created = |call: &&TransactionTrace| {
        call.result.as_ref().and_then(|result| result.created_contract()) == Some(address)
    };
    let traced = BlockCallTracer::new(api, &block.header, cancel).block(&block)?;
    Ok(traced.iter().zip(&block.transactions).find_map(|(calls, tx)| {
        let creation = without_reverted_calls(&calls.traces).find(created)?;
        let Action::Create(action) = &creation.action else { return None };
        Some(ContractCreator { hash: *tx.tx_hash(), creator: action.from })
    }))
}

/// Finds the transaction that created a contract directly, among the first blocks that name it. It
/// needs no state.
fn find_direct_creation(api: &RpcApi, address: Address) -> RpcResult<Option<ContractCreator>> {
    let blocks =
        api.store.blocks_with_account(address, 0..u64::MAX, BlockSearchOrder::Ascending)?;
    for number in blocks.take(CREATION_BLOCK_COUNT_MAX) {
        let Some(block) = api.store.block(number?)? else { continue };
        if let Some(tx) = block.transactions.iter().find(|tx| creates_contract_at(tx, address)) {
            return Ok(Some(ContractCreator { hash: *tx.tx_hash(), creator: tx.signer() }));
        }
    }
    Ok(None)
}
