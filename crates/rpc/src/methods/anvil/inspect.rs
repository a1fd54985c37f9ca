//! The `debug_` and `trace_` methods that anvil has and geth lacks.

use crate::{
    context::{api::Api, workers::CancelToken},
    error::{RESOURCE_NOT_FOUND, RpcError, RpcResult},
    methods::{
        declaration::{BlockParam, ForkRoute, LOCAL_READ, MINED_TRANSACTION, block_at, read_of},
        eth::{
            block_access_list::{access_list_rlp, get as get_access_list},
            replay::state_inside_block,
        },
        module::{Module, Run},
        trace::watch_block,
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

pub(super) fn register(module: &mut Module) {
    module.add(Run::BULK, "debug_getRawTransactions", block_at(0), raw_transactions);
    module.add(Run::Read, "debug_dbGet", LOCAL_READ, db_get);
    let alias_of = |standard| read_of(BlockParam::At(0), ForkRoute::BlockAs(standard));
    let names = ["eth_getBlockAccessListByBlockHash", "eth_getBlockAccessListByBlockNumber"];
    module.add(Run::BULK, names, alias_of("eth_getBlockAccessList"), get_access_list);
    module.add(
        Run::BULK,
        "eth_getBlockAccessListRaw",
        alias_of("debug_getRawBlockAccessList"),
        |api, (id,): (BlockId,)| access_list_rlp(api, id),
    );
    // There is no garbage collector to run, as in anvil.
    module.add(Run::Inline, "debug_freeOSMemory", LOCAL_READ, |_, ()| Ok(()));
    module.add_cancellable(Run::Call, "debug_accountInfoAt", block_at(0), account_info_at);
    module.add_cancellable(
        Run::Call,
        "trace_transactionOpcodeGas",
        MINED_TRANSACTION,
        transaction_opcode_gas,
    );
    module.add_cancellable(Run::Call, "trace_blockOpcodeGas", block_at(0), block_opcode_gas);
}

fn raw_transactions(api: &Api, (id,): (BlockId,)) -> RpcResult<Vec<Bytes>> {
    let block = api.block(id)?;
    let transactions = block.iter().flat_map(|block| &block.transactions);
    Ok(transactions.map(|tx| tx.inner().encoded_2718().into()).collect())
}

/// Returns code by its key in geth's database: `c` and the code's hash.
fn db_get(api: &Api, (key,): (Bytes,)) -> RpcResult<Option<Bytes>> {
    let hash = key.strip_prefix(b"c").and_then(|hash| B256::try_from(hash).ok());
    let hash =
        hash.ok_or_else(|| RpcError::invalid_argument(0, "expected 0x63 and a code hash"))?;
    let edits = api.store.development().edits_on(api.store.head_number()).cloned();
    match edits.and_then(|edits| edits.index.code(&hash).cloned()) {
        Some(code) => Ok(Some(code)),
        None => Ok(api.store.code(&hash)?),
    }
}

/// Returns an account as it is after the transaction at an index of a block.
fn account_info_at(
    api: &Api,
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
    api: &Api,
    (hash,): (B256,),
    cancel: &CancelToken,
) -> RpcResult<Option<TransactionOpcodeGas>> {
    let Some(location) = api.store.transaction(&hash)? else { return Ok(None) };
    let Some(block) = api.store.block(location.block)? else { return Ok(None) };
    Ok(opcode_gas(api, &block, cancel)?.into_iter().nth(location.index))
}

fn block_opcode_gas(
    api: &Api,
    (id,): (BlockId,),
    cancel: &CancelToken,
) -> RpcResult<BlockOpcodeGas> {
    let block =
        api.block(id)?.ok_or_else(|| RpcError::new(RESOURCE_NOT_FOUND, "Resource not found"))?;
    let transactions = opcode_gas(api, &block, cancel)?;
    Ok(BlockOpcodeGas { block_hash: block.hash(), block_number: block.number(), transactions })
}

/// Returns the count and gas of each opcode, for each transaction of a block.
fn opcode_gas(
    api: &Api,
    block: &SealedBlock,
    cancel: &CancelToken,
) -> RpcResult<Vec<TransactionOpcodeGas>> {
    let mut traces = Vec::with_capacity(block.transactions.len());
    if !block.transactions.is_empty() {
        watch_block(api, block, cancel, OpcodeGasInspector::default, |inspector, _| {
            let mut opcode_gas: Vec<_> = inspector.opcode_gas_iter().collect();
            opcode_gas.sort_by(|a, b| a.opcode.cmp(&b.opcode));
            let transaction_hash = *block.transactions[traces.len()].tx_hash();
            traces.push(TransactionOpcodeGas { transaction_hash, opcode_gas });
        })?;
    }
    Ok(traces)
}
