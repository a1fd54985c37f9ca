//! The `debug_` and `trace_` methods that anvil has and geth lacks.

use crate::{
    context::{RpcApi, workers::CancelToken},
    error::{RESOURCE_NOT_FOUND_CODE, RpcError, RpcResult},
    methods::{
        eth::{
            block_access_list::{block_access_list_rlp, get_block_access_list as get_access_list},
            reexecution::state_inside_block,
        },
        method_metadata::{
            BlockParamLocation, ForkRpcRouting, LOCAL_READ, MINED_TX_READ, block_read_at_param,
            read_with_block_param,
        },
        registry::{MethodRegistry, RpcMethodThreadPolicy},
        trace::inspect_block,
    },
};
use alloy_eips::{BlockId, eip2718::Encodable2718};
use alloy_primitives::{Address, B256, Bytes};
use alloy_rpc_types_eth::AccountInfo;
use alloy_rpc_types_trace::opcode::{BlockOpcodeGas, TransactionOpcodeGas};
use blockraft_api::Quantity;
use blockraft_primitives::{SealedBlock, StateReader};
use revm::Database;
use revm_inspectors::opcode::OpcodeGasInspector;

pub(super) fn register(module: &mut MethodRegistry) {
    module.add(
        RpcMethodThreadPolicy::LONG_BULK_READ,
        "debug_getRawTransactions",
        block_read_at_param(0),
        raw_transactions,
    );
    module.add(RpcMethodThreadPolicy::Read, "debug_dbGet", LOCAL_READ, db_get);
    let alias_of = |standard| {
        read_with_block_param(BlockParamLocation::Index(0), ForkRpcRouting::BlockAlias(standard))
    };
    let names = ["eth_getBlockAccessListByBlockHash", "eth_getBlockAccessListByBlockNumber"];
    module.add(
        RpcMethodThreadPolicy::LONG_BULK_READ,
        names,
        alias_of("eth_getBlockAccessList"),
        get_access_list,
    );
    module.add(
        RpcMethodThreadPolicy::LONG_BULK_READ,
        "eth_getBlockAccessListRaw",
        alias_of("debug_getRawBlockAccessList"),
        |api, (id,): (BlockId,)| block_access_list_rlp(api, id),
    );
    // There is no garbage collector to run, as in anvil.
    module.add(RpcMethodThreadPolicy::Inline, "debug_freeOSMemory", LOCAL_READ, |_, ()| Ok(()));
    module.add_cancellable(
        RpcMethodThreadPolicy::EvmCall,
        "debug_accountInfoAt",
        block_read_at_param(0),
        account_info_at,
    );
    module.add_cancellable(
        RpcMethodThreadPolicy::EvmCall,
        "trace_transactionOpcodeGas",
        MINED_TX_READ,
        transaction_opcode_gas,
    );
    module.add_cancellable(
        RpcMethodThreadPolicy::EvmCall,
        "trace_blockOpcodeGas",
        block_read_at_param(0),
        block_opcode_gas,
    );
}

fn raw_transactions(api: &RpcApi, (id,): (BlockId,)) -> RpcResult<Vec<Bytes>> {
    let block = api.block(id)?;
    let transactions = block.iter().flat_map(|block| &block.transactions);
    Ok(transactions.map(|tx| tx.inner().encoded_2718().into()).collect())
}

/// Serves `debug_dbGet`: returns contract code by its key in geth's database: `c` and the code's
/// hash.
fn db_get(api: &RpcApi, (key,): (Bytes,)) -> RpcResult<Option<Bytes>> {
    let hash = key.strip_prefix(b"c").and_then(|hash| B256::try_from(hash).ok());
    let hash = hash.ok_or_else(|| {
        RpcError::invalid_argument(
            0,
            "unsupported database key: expected the prefix 0x63 followed by a code hash",
        )
    })?;
    api.code_by_hash(&hash)
}

/// Returns an account as it is after the transaction at an index of a block.
fn account_info_at(
    api: &RpcApi,
    (id, Quantity(index), address): (BlockId, Quantity, Address),
    cancel: &CancelToken,
) -> RpcResult<AccountInfo> {
    let count = usize::try_from(index).unwrap_or(usize::MAX).saturating_add(1);
    let mut state = state_inside_block(api, id, count, (None, None), cancel)?.state;
    let account = state.basic(address).map_err(RpcError::server)?;
    let account = account.unwrap_or_default();
    let code = match state.cache.contracts.get(&account.code_hash) {
        Some(code) => code.original_bytes(),
        None => state.db.reader().code(account.code_hash)?,
    };
    Ok(AccountInfo { balance: account.balance, nonce: account.nonce, code })
}

fn transaction_opcode_gas(
    api: &RpcApi,
    (hash,): (B256,),
    cancel: &CancelToken,
) -> RpcResult<Option<TransactionOpcodeGas>> {
    let Some(location) = api.store.transaction_location(&hash)? else { return Ok(None) };
    let Some(block) = api.store.block(location.block)? else { return Ok(None) };
    Ok(opcode_gas_per_transaction(api, &block, cancel)?.into_iter().nth(location.index))
}

fn block_opcode_gas(
    api: &RpcApi,
    (id,): (BlockId,),
    cancel: &CancelToken,
) -> RpcResult<BlockOpcodeGas> {
    let block = api
        .block(id)?
        .ok_or_else(|| RpcError::new(RESOURCE_NOT_FOUND_CODE, "Resource not found"))?;
    let transactions = opcode_gas_per_transaction(api, &block, cancel)?;
    Ok(BlockOpcodeGas { block_hash: block.hash(), block_number: block.number(), transactions })
}

/// Returns the count and gas of each opcode, for each transaction of a block.
fn opcode_gas_per_transaction(
    api: &RpcApi,
    block: &SealedBlock,
    cancel: &CancelToken,
) -> RpcResult<Vec<TransactionOpcodeGas>> {
    let mut traces = Vec::with_capacity(block.transactions.len());
    if !block.transactions.is_empty() {
        inspect_block(api, block, cancel, OpcodeGasInspector::default, |inspector, _| {
            let mut opcode_gas: Vec<_> = inspector.opcode_gas_iter().collect();
            opcode_gas.sort_by(|a, b| a.opcode.cmp(&b.opcode));
            let transaction_hash = *block.transactions[traces.len()].tx_hash();
            traces.push(TransactionOpcodeGas { transaction_hash, opcode_gas });
        })?;
    }
    Ok(traces)
}
