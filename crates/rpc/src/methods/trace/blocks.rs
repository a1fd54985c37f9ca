//! `debug_…` methods that re-execute a whole block: to trace a supplied block, or to get
//! intermediate roots or state changes.

use super::{
    geth::{BlockTransactionTrace, trace_block_transactions},
    options::TracerOptions,
    state_before_block, tx_env_of,
};
use crate::{
    context::{
        RpcApi, sender_recovery,
        workers::{CancelToken, evm_timeout_error},
    },
    error::{RpcError, RpcResult},
    methods::{
        eth::simulate::cached_state_diff,
        method_metadata::{
            BlockParamLocation, ForkRpcRouting, block_read_at_param, read_with_block_param,
        },
        param_array_limits::check_transaction_count,
        params::IgnoredParam,
        registry::{MethodRegistry, RpcMethodThreadPolicy},
    },
};
use alloy_consensus::{Block, TxEnvelope};
use alloy_eips::BlockId;
use alloy_hardforks::EthereumHardforks;
use alloy_primitives::{Address, B256, Bytes};
use alloy_rlp::{Decodable, Header};
use blockraft_execution::{
    BlockAttributes, BlockBuildInput, SystemSlotSkippingReader, execute_block,
};
use blockraft_primitives::{SealedBlock, limits::RPC_TRACE_FILTER_COUNT_MAX};
use serde::{Deserialize, Deserializer, de::Error as _};
use serde_json::value::RawValue;
use std::{collections::BTreeSet, sync::Arc};

pub(super) fn register(module: &mut MethodRegistry) {
    let given = read_with_block_param(BlockParamLocation::Index(0), ForkRpcRouting::EncodedBlock);
    let pair = read_with_block_param(BlockParamLocation::Index(0), ForkRpcRouting::BlockPair);
    module.add_cancellable(
        RpcMethodThreadPolicy::Trace,
        "debug_traceBlock",
        given,
        trace_raw_block,
    );
    module.add_cancellable(
        RpcMethodThreadPolicy::EvmCall,
        "debug_intermediateRoots",
        block_read_at_param(0),
        intermediate_roots,
    );
    let names = ["debug_getModifiedAccountsByNumber", "debug_getModifiedAccountsByHash"];
    module.add_cancellable(RpcMethodThreadPolicy::EvmCall, names, pair, modified_accounts);
}

/// Traces a block that is supplied as RLP. Its parent must be in the chain.
fn trace_raw_block(
    api: &RpcApi,
    (raw, TracerOptions(options)): (Bytes, TracerOptions),
    cancel: &CancelToken,
) -> RpcResult<Vec<BlockTransactionTrace>> {
    let invalid = |error: &dyn std::fmt::Display| {
        RpcError::server(format!("could not decode block: {error}"))
    };
    let count = count_rlp_transactions(&raw).map_err(|error| invalid(&error))?;
    check_transaction_count(0, count, raw.len())?;
    let block = Block::<TxEnvelope>::decode(&mut raw.as_ref()).map_err(|error| invalid(&error))?;
    let signers: Option<Vec<_>> =
        sender_recovery::recover_senders(&block.body.transactions).into_iter().collect();
    let signers = signers.ok_or_else(|| invalid(&"invalid transaction v, r, s values"))?;
    let transactions = sender_recovery::attach_senders(&block.body.transactions, signers);
    let parent = block.header.parent_hash;
    if api
        .store
        .block_number_by_hash(&parent)?
        .is_none_or(|number| number + 1 != block.header.number)
    {
        return Err(RpcError::server(format!("parent {parent} not found")));
    }
    let block = SealedBlock {
        header: api.chain_spec().seal_header(block.header),
        transactions,
        receipts: Vec::new(),
        ommers: block.body.ommers,
        withdrawals: block.body.withdrawals,
    };
    trace_block_transactions(api, &Arc::new(block), options, cancel)
}

/// Counts the transactions in a block's RLP, without decoding them.
fn count_rlp_transactions(mut block: &[u8]) -> alloy_rlp::Result<usize> {
    let mut fields = Header::decode_bytes(&mut block, true)?;
    let _header = Header::decode_bytes(&mut fields, true)?;
    let mut transactions = Header::decode_bytes(&mut fields, true)?;
    let mut count = 0;
    while !transactions.is_empty() {
        let length = Header::decode(&mut transactions)?.payload_length;
        transactions = transactions.get(length..).ok_or(alloy_rlp::Error::InputTooShort)?;
        count += 1;
    }
    Ok(count)
}

/// Returns the state root after each transaction of a block.
fn intermediate_roots(
    api: &RpcApi,
    (hash, _): (B256, IgnoredParam),
    cancel: &CancelToken,
) -> RpcResult<Vec<B256>> {
    let block = api.block(hash.into())?;
    let block = block.ok_or_else(|| RpcError::server(format!("block {hash} not found")))?;
    if api.is_genesis(block.number()) {
        return Err(RpcError::server("genesis is not traceable"));
    }
    let keeps_empty = !api.chain_spec().is_spurious_dragon_active_at_block(block.number());
    let mut roots = Vec::with_capacity(block.transactions.len());
    let mut simulation = state_before_block(api, &block.header, cancel)?;
    for tx in &block.transactions {
        simulation.run_and_commit(tx_env_of(tx))?.map_err(RpcError::server)?;
        if cancel.should_stop() {
            return Err(evm_timeout_error());
        }
        roots.push(api.backend.state_root_with_changes(
            block.number() - 1,
            &cached_state_diff(&simulation.state, keeps_empty),
            &|| cancel.should_stop(),
        )?);
    }
    Ok(roots)
}

/// A block id or a decimal block number. geth accepts both in `debug_getModifiedAccountsByNumber`.
struct DecimalNumberOrBlockId(BlockId);

impl<'de> Deserialize<'de> for DecimalNumberOrBlockId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = Box::<RawValue>::deserialize(deserializer)?;
        let id = match json.get().parse::<u64>() {
            Ok(number) => Ok(number.into()),
            Err(_) => serde_json::from_str(json.get()),
        };
        id.map(Self).map_err(D::Error::custom)
    }
}

/// Returns the accounts modified after block `first`, up to and including block `last`. Without
/// `last`, returns those modified in `first`.
fn modified_accounts(
    api: &RpcApi,
    (first, last): (DecimalNumberOrBlockId, Option<DecimalNumberOrBlockId>),
    cancel: &CancelToken,
) -> RpcResult<BTreeSet<Address>> {
    let number = |index: usize, DecimalNumberOrBlockId(id)| {
        let number = api.resolve_block_id(id)?;
        number.ok_or_else(|| RpcError::server(format!("block {index} not found")))
    };
    let first = number(0, first)?;
    let (from, to) = match last {
        Some(last) => (first + 1, number(1, last)?),
        None => (first, first),
    };
    if from > to {
        let text =
            format!("start block height ({first}) must be less than end block height ({to})");
        return Err(RpcError::server(text));
    }
    let mut modified = BTreeSet::new();
    for number in (from..=to).filter(|number| !api.is_genesis(*number)) {
        let Some(block) = api.store.block(number)? else { continue };
        if cancel.should_stop() {
            return Err(evm_timeout_error());
        }
        let SealedBlock { header, transactions, ommers, withdrawals, .. } = &*block;
        let withdrawals = withdrawals.as_ref().map_or(&[][..], |list| list.as_slice());
        let spec = api.chain_spec();
        let parent = api.state_at((number - 1).into())?;
        // As when the block was built: a fork does not fetch the old values of the ring buffers.
        let attributes = BlockAttributes { timestamp: header.timestamp, ..Default::default() };
        let input = BlockBuildInput {
            spec: &spec,
            parent: &parent.header,
            attributes: &attributes,
            candidate_transactions: &[],
        };
        let state = SystemSlotSkippingReader::new(
            parent.view,
            api.fork_backend().is_some().then_some(&input),
        );
        let executed = execute_block(&spec, &state, header, transactions, ommers, withdrawals)
            .map_err(RpcError::server)?;
        // The edits of test methods enter the state root with the next block.
        if let Some(edits) = api.store.development_state().account_edits_at_block(number - 1)? {
            modified.extend(edits.merged_diff().accounts.iter().map(|account| account.address));
        }
        modified.extend(executed.diff.accounts.iter().map(|account| account.address));
        if modified.len() > RPC_TRACE_FILTER_COUNT_MAX {
            let text = format!(
                "more than {RPC_TRACE_FILTER_COUNT_MAX} accounts were modified: request fewer blocks"
            );
            return Err(RpcError::invalid_params(text));
        }
    }
    Ok(modified)
}
