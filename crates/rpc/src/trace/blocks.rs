//! `debug_…` methods that run a whole block again: one that a client brings, the roots on its way, what it changed.

use super::{
    env_of,
    geth::{NamedTrace, trace_transactions},
    replay_error, state_before_block,
};
use crate::{
    api::Api,
    args::Args,
    errors::{RpcError, RpcResult},
    eth::{evm::Simulation, simulate::changes},
    registry::Registry,
    workers::{CancelToken, timeout_error},
};
use alloy_consensus::{
    Block, Sealable, TxEnvelope,
    transaction::{Recovered, SignerRecoverable},
};
use alloy_eips::BlockId;
use alloy_hardforks::EthereumHardforks;
use alloy_primitives::{Address, B256, Bytes};
use alloy_rlp::Decodable;
use blockraft_primitives::{SealedBlock, limits::RPC_TRACE_FILTER_COUNT_MAX};
use revm::DatabaseCommit;
use std::{collections::BTreeSet, sync::Arc};

pub(super) fn register(registry: &mut Registry) {
    registry.call("debug_traceBlock", 2, trace_given_block);
    registry.call("debug_intermediateRoots", 2, intermediate_roots);
    registry.call("debug_getModifiedAccountsByNumber", 2, modified_accounts);
    registry.call("debug_getModifiedAccountsByHash", 2, modified_accounts);
}

/// A block's RLP; its parent must be in the chain.
fn trace_given_block(api: &Api, args: &Args, cancel: &CancelToken) -> RpcResult<Vec<NamedTrace>> {
    let raw: Bytes = args.required(0)?;
    let invalid = |error: &dyn std::fmt::Display| {
        RpcError::server(format!("could not decode block: {error}"))
    };
    let block = Block::<TxEnvelope>::decode(&mut raw.as_ref()).map_err(|error| invalid(&error))?;
    let recover = |tx: TxEnvelope| {
        let sender = tx.recover_signer_unchecked().map_err(|error| invalid(&error))?;
        Ok(Arc::new(Recovered::new_unchecked(tx, sender)))
    };
    let transactions =
        block.body.transactions.into_iter().map(recover).collect::<RpcResult<_>>()?;
    let parent = block.header.parent_hash;
    if api.store.number_of(&parent)?.is_none_or(|number| number + 1 != block.header.number) {
        return Err(RpcError::server(format!("parent {parent} not found")));
    }
    let block = SealedBlock {
        header: block.header.seal_slow(),
        transactions,
        receipts: Vec::new(),
        ommers: block.body.ommers,
        withdrawals: block.body.withdrawals,
    };
    trace_transactions(api, &Arc::new(block), args.optional(1)?.unwrap_or_default(), cancel)
}

/// Runs a block's transactions one after the other and looks at the state after each.
fn run<'a>(
    api: &Api,
    block: &SealedBlock,
    cancel: &'a CancelToken,
    mut after_each: impl FnMut(&Simulation<'_>) -> RpcResult<()>,
) -> RpcResult<Simulation<'a>> {
    let mut simulation = state_before_block(api, block, cancel)?;
    for tx in &block.transactions {
        let mut stopper = simulation.stopper();
        let ran = simulation.run_with(env_of(tx), &mut stopper).map_err(replay_error)?;
        simulation.state.commit(ran.state);
        after_each(&simulation)?;
    }
    Ok(simulation)
}

/// The state root after each transaction.
fn intermediate_roots(api: &Api, args: &Args, cancel: &CancelToken) -> RpcResult<Vec<B256>> {
    let hash: B256 = args.required(0)?;
    let block = api.block(hash.into())?;
    let block = block.ok_or_else(|| RpcError::server(format!("block {hash} not found")))?;
    if block.number() == 0 {
        return Err(RpcError::server("genesis is not traceable"));
    }
    let keeps_empty = !api.spec().is_spurious_dragon_active_at_block(block.number());
    let mut roots = Vec::with_capacity(block.transactions.len());
    run(api, &block, cancel, |simulation| {
        if cancel.is_set() {
            return Err(timeout_error());
        }
        roots.push((api.roots)(block.number() - 1, &changes(&simulation.state, keeps_empty))?);
        Ok(())
    })?;
    Ok(roots)
}

/// Accounts that changed after the first block up to the second; those of the first block alone where there is no
/// second.
fn modified_accounts(api: &Api, args: &Args, cancel: &CancelToken) -> RpcResult<BTreeSet<Address>> {
    let number = |index: usize, id: BlockId| {
        let number = api.known_number(id)?;
        number.ok_or_else(|| RpcError::server(format!("block {index} not found")))
    };
    let first = number(0, args.required(0)?)?;
    let (from, to) = match args.optional(1)? {
        Some(last) => (first + 1, number(1, last)?),
        None => (first, first),
    };
    if from > to {
        let text =
            format!("start block height ({first}) must be less than end block height ({to})");
        return Err(RpcError::server(text));
    }
    let mut modified = BTreeSet::new();
    for number in from.max(1)..=to {
        let Some(block) = api.store.block(number)? else { continue };
        let ran = run(api, &block, cancel, |_| Ok(()))?;
        modified.extend(changes(&ran.state, true).accounts.iter().map(|account| account.address));
        let withdrawals = block.withdrawals.iter().flat_map(|withdrawals| withdrawals.iter());
        modified.extend(withdrawals.filter(|w| w.amount > 0).map(|withdrawal| withdrawal.address));
        modified
            .extend(super::rewards(&api.spec(), &block).next().map(|_| block.header.beneficiary));
        if modified.len() > RPC_TRACE_FILTER_COUNT_MAX {
            let text =
                format!("more than {RPC_TRACE_FILTER_COUNT_MAX} accounts: ask for fewer blocks");
            return Err(RpcError::invalid_params(text));
        }
    }
    Ok(modified)
}
