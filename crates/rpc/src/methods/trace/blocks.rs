//! `debug_…` methods that re-execute a whole block: to trace a supplied block, or to get
//! intermediate roots or state changes.

use super::{
    env_of,
    geth::{NamedTrace, trace_transactions},
    options::TracerOptions,
    state_before_block,
};
use crate::{
    context::{
        api::Api,
        block_id::refuse_pending,
        senders,
        workers::{CancelToken, timeout_error},
    },
    error::{RpcError, RpcResult},
    methods::{
        declaration::{BlockParam, ForkRoute, block_at, read_of},
        eth::simulate::changes,
        lists::check_transaction_count,
        module::{Module, Run},
        params::Ignored,
    },
};
use alloy_consensus::{Block, TxEnvelope};
use alloy_eips::BlockId;
use alloy_hardforks::EthereumHardforks;
use alloy_primitives::{Address, B256, Bytes};
use alloy_rlp::{Decodable, Header};
use blockraft_execution::{BlockAttributes, BuildInput, RingBuffers, execute_block};
use blockraft_primitives::{SealedBlock, limits::RPC_TRACE_FILTER_COUNT_MAX};
use serde::{Deserialize, Deserializer, de::Error as _};
use serde_json::value::RawValue;
use std::{collections::BTreeSet, sync::Arc};

pub(super) fn register(module: &mut Module) {
    let given = read_of(BlockParam::At(0), ForkRoute::EncodedBlock);
    let pair = read_of(BlockParam::At(0), ForkRoute::BlockPair);
    module.add_cancellable(Run::Trace, "debug_traceBlock", given, trace_given_block);
    module.add_cancellable(Run::Call, "debug_intermediateRoots", block_at(0), intermediate_roots);
    let names = ["debug_getModifiedAccountsByNumber", "debug_getModifiedAccountsByHash"];
    module.add_cancellable(Run::Call, names, pair, modified_accounts);
}

/// Traces a block that is supplied as RLP. Its parent must be in the chain.
fn trace_given_block(
    api: &Api,
    (raw, TracerOptions(options)): (Bytes, TracerOptions),
    cancel: &CancelToken,
) -> RpcResult<Vec<NamedTrace>> {
    let invalid = |error: &dyn std::fmt::Display| {
        RpcError::server(format!("could not decode block: {error}"))
    };
    let count = transaction_count(&raw).map_err(|error| invalid(&error))?;
    check_transaction_count(0, count, raw.len())?;
    let block = Block::<TxEnvelope>::decode(&mut raw.as_ref()).map_err(|error| invalid(&error))?;
    let signers: Option<Vec<_>> = senders::recover(&block.body.transactions).into_iter().collect();
    let signers = signers.ok_or_else(|| invalid(&"invalid transaction v, r, s values"))?;
    let transactions = senders::attach(&block.body.transactions, signers);
    let parent = block.header.parent_hash;
    if api.store.number_of(&parent)?.is_none_or(|number| number + 1 != block.header.number) {
        return Err(RpcError::server(format!("parent {parent} not found")));
    }
    let block = SealedBlock {
        header: api.spec().seal_header(block.header),
        transactions,
        receipts: Vec::new(),
        ommers: block.body.ommers,
        withdrawals: block.body.withdrawals,
    };
    trace_transactions(api, &Arc::new(block), options, cancel)
}

/// Counts the transactions in a block's RLP, without decoding them.
fn transaction_count(mut block: &[u8]) -> alloy_rlp::Result<usize> {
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
    api: &Api,
    (hash, _): (B256, Ignored),
    cancel: &CancelToken,
) -> RpcResult<Vec<B256>> {
    let block = api.block(hash.into())?;
    let block = block.ok_or_else(|| RpcError::server(format!("block {hash} not found")))?;
    if api.is_genesis(block.number()) {
        return Err(RpcError::server("genesis is not traceable"));
    }
    let keeps_empty = !api.spec().is_spurious_dragon_active_at_block(block.number());
    let mut roots = Vec::with_capacity(block.transactions.len());
    let mut simulation = state_before_block(api, &block.header, cancel)?;
    for tx in &block.transactions {
        simulation.commit(env_of(tx))?.map_err(RpcError::server)?;
        if cancel.is_set() {
            return Err(timeout_error());
        }
        roots.push(api.backend.state_root(
            block.number() - 1,
            &changes(&simulation.state, keeps_empty),
            &|| cancel.is_set(),
        )?);
    }
    Ok(roots)
}

/// A block id or a decimal block number. geth accepts both in `debug_getModifiedAccountsByNumber`.
struct NumberOrId(BlockId);

impl<'de> Deserialize<'de> for NumberOrId {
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
    api: &Api,
    (first, last): (NumberOrId, Option<NumberOrId>),
    cancel: &CancelToken,
) -> RpcResult<BTreeSet<Address>> {
    let number = |index: usize, NumberOrId(id)| {
        refuse_pending(id)?;
        let number = api.known_number(id)?;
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
        if cancel.is_set() {
            return Err(timeout_error());
        }
        let SealedBlock { header, transactions, ommers, withdrawals, .. } = &*block;
        let withdrawals = withdrawals.as_ref().map_or(&[][..], |list| list.as_slice());
        let spec = api.spec();
        let parent = api.state((number - 1).into())?;
        // As when the block was built: a fork does not fetch the old values of the ring buffers.
        let attributes = BlockAttributes { timestamp: header.timestamp, ..Default::default() };
        let input = BuildInput {
            spec: &spec,
            parent: &parent.header,
            attributes: &attributes,
            candidates: &[],
        };
        let state = RingBuffers::new(parent.view, api.fork().is_some().then_some(&input));
        let executed = execute_block(&spec, &state, header, transactions, ommers, withdrawals)
            .map_err(RpcError::server)?;
        modified.extend(executed.diff.accounts.iter().map(|account| account.address));
        if modified.len() > RPC_TRACE_FILTER_COUNT_MAX {
            let text =
                format!("more than {RPC_TRACE_FILTER_COUNT_MAX} accounts: ask for fewer blocks");
            return Err(RpcError::invalid_params(text));
        }
    }
    Ok(modified)
}
