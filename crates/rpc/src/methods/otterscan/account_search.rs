//! Otterscan's searches for the transactions of an account.
//!
//! A page has no gaps. It ends before a block whose transactions cannot be attributed, because the
//! block or its state is pruned, and the page that would begin at that block fails.

use super::{creates_contract_at, gas_fee_paid, receipt_with_timestamp};
use crate::{
    context::{
        RpcApi, json_conversion,
        workers::{CancelToken, evm_timeout_error},
    },
    error::{RpcError, RpcResult},
    methods::trace::block_call_traces,
};
use alloy_consensus::Transaction as _;
use alloy_eips::{
    eip7002::WITHDRAWAL_REQUEST_PREDEPLOY_ADDRESS, eip7251::CONSOLIDATION_REQUEST_PREDEPLOY_ADDRESS,
};
use alloy_primitives::{Address, U256};
use blockraft_api::Quantity;
use blockraft_execution::RING_BUFFER_CONTRACTS;
use blockraft_primitives::{
    Receipt, SealedBlock, StateReader,
    limits::{RPC_EVM_TIMEOUT_MS, RPC_TRACE_FILTER_COUNT_MAX},
};
use blockraft_rpc_transport::pruned_history::PRUNED_HISTORY_CODE;
use blockraft_storage::BlockSearchOrder;
use serde::Serialize;
use serde_json::Value;
use std::{collections::BTreeSet, ops::Range, sync::Arc, time::Duration};
use tokio::time::Instant;

/// The time after which an Otterscan transaction search returns a short page; the rest of a call's
/// time is for the block that is running.
const SEARCH_TIME_BUDGET: Duration = Duration::from_millis(RPC_EVM_TIMEOUT_MS / 2);

/// A page of the transactions that involve an account, newest first.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct TransactionSearchPage {
    txs: Vec<alloy_rpc_types_eth::Transaction>,
    receipts: Vec<Value>,
    /// Whether this page includes the newest results.
    first_page: bool,
    /// Whether this page includes the oldest results.
    last_page: bool,
}

type BlockWithMatchingTxs = (Arc<SealedBlock>, BTreeSet<usize>);

/// Returns a page of an account's transactions before a block; 0 starts at the head.
pub(super) fn search_before(
    api: &RpcApi,
    (address, Quantity(below), size): (Address, Quantity, Quantity),
    cancel: &CancelToken,
) -> RpcResult<TransactionSearchPage> {
    let next = api.store.head_number() + 1;
    let first_page = below == 0 || below >= next;
    let blocks = 1..if first_page { next } else { below };
    let order = BlockSearchOrder::Descending;
    let (found, is_exhausted) =
        search_account_transactions(api, address, blocks.clone(), order, page_size(size), cancel)?;

    let retention = ensure_blocks_retained(api, &blocks);
    let last_page = is_exhausted && retention.is_ok();
    if is_exhausted && found.is_empty() {
        retention?;
    }
    build_search_page(api, found, first_page, last_page)
}

/// Returns a page of an account's transactions after a block; 0 starts at the genesis.
pub(super) fn search_after(
    api: &RpcApi,
    (address, Quantity(above), size): (Address, Quantity, Quantity),
    cancel: &CancelToken,
) -> RpcResult<TransactionSearchPage> {
    let blocks = above.saturating_add(1)..u64::MAX;
    let order = BlockSearchOrder::Ascending;
    let (mut found, is_exhausted) =
        search_account_transactions(api, address, blocks.clone(), order, page_size(size), cancel)?;

    ensure_blocks_retained(api, &blocks)?;
    found.reverse();
    build_search_page(api, found, is_exhausted, above == 0)
}

fn page_size(Quantity(size): Quantity) -> usize {
    usize::try_from(size).unwrap_or(usize::MAX).min(RPC_TRACE_FILTER_COUNT_MAX)
}

/// Fails if one of `blocks` is pruned. Pruning only advances, so this is checked after a search.
fn ensure_blocks_retained(api: &RpcApi, blocks: &Range<u64>) -> RpcResult<()> {
    let first = api.store.first_available_block()?;
    let start = blocks.start.max(api.store.genesis().header.number + 1);
    if start >= first.min(blocks.end) {
        return Ok(());
    }
    let text = format!(
        "pruned history unavailable: the search needs blocks before {first}; use a node with \
         --blocks full"
    );
    Err(RpcError::new(PRUNED_HISTORY_CODE, text))
}

/// Searches the retained blocks that the address index lists for an account until the page is
/// complete. Blocks are not split, so the page may have a few more transactions. Also returns
/// whether all those blocks were searched.
fn search_account_transactions(
    api: &RpcApi,
    address: Address,
    blocks: Range<u64>,
    order: BlockSearchOrder,
    wanted_count: usize,
    cancel: &CancelToken,
) -> RpcResult<(Vec<BlockWithMatchingTxs>, bool)> {
    let mut found = Vec::new();
    let mut count = 0;
    let started_at = Instant::now();
    for number in api.store.blocks_with_account(address, blocks, order)? {
        if is_page_complete(count, wanted_count, started_at.elapsed()) {
            return Ok((found, false));
        }
        if cancel.should_stop() {
            return Err(evm_timeout_error());
        }

        let Some(block) = api.store.block(number?)? else { continue };
        let Some(indices) = tx_indices_involving(api, &block, address, cancel)? else {
            return if found.is_empty() {
                Err(pruned_calls_error(&block))
            } else {
                Ok((found, false))
            };
        };
        count += indices.len();
        if !indices.is_empty() {
            found.push((block, indices));
        }
    }
    Ok((found, true))
}

fn pruned_calls_error(block: &SealedBlock) -> RpcError {
    RpcError::server(format!(
        "historical state is not available: only the calls of block {} show which of its \
         transactions reached the account; use a node with --history full",
        block.number()
    ))
}

/// Returns the indices of a block's transactions that involve an account; `None` if that needs a
/// pruned state. The block is re-executed only if code may have reached the account.
fn tx_indices_involving(
    api: &RpcApi,
    block: &SealedBlock,
    address: Address,
    cancel: &CancelToken,
) -> RpcResult<Option<BTreeSet<usize>>> {
    let all_indices = 0..block.transactions.len();
    let is_named = |index: &usize| {
        let tx = &block.transactions[*index];
        tx.signer() == address
            || tx.to() == Some(address)
            || creates_contract_at(tx, address)
            || block.receipts[*index].logs.iter().any(|log| log.address == address)
    };
    let mut indices: BTreeSet<usize> = all_indices.clone().filter(is_named).collect();
    let mut other_calls: Vec<usize> = all_indices
        .filter(|index| !block.is_plain_value_transfer(*index) && !indices.contains(index))
        .collect();
    if other_calls.is_empty() || api.ensure_block_has_changes(block.number()).is_err() {
        return Ok(Some(indices));
    }

    if block.number() <= api.store.oldest_state_block() {
        // The calls of a failed transaction have changed no account.
        other_calls.retain(|index| block.receipts[*index].status.coerce_status());
        return Ok(match other_calls[..] {
            [] => Some(indices),
            // The index lists the block because the account has changed, and nothing else can have
            // changed it.
            [only] if indices.is_empty() && !may_change_without_call(api, block, address) => {
                Some(BTreeSet::from([only]))
            }
            _ => None,
        });
    }

    if !is_balance_change_explained_by(api, block, address, &indices)? {
        let calls = block_call_traces(api, block, cancel)?.into_iter();
        let involved = calls.filter(|call| call.contains_address(address));
        indices.extend(involved.filter_map(|call| call.transaction_position).map(|i| i as usize));
    }
    Ok(Some(indices))
}

/// Returns whether a block can change an account that none of its transactions calls.
fn may_change_without_call(api: &RpcApi, block: &SealedBlock, address: Address) -> bool {
    let request_contracts =
        [WITHDRAWAL_REQUEST_PREDEPLOY_ADDRESS, CONSOLIDATION_REQUEST_PREDEPLOY_ADDRESS];
    let mut withdrawals = block.withdrawals.iter().flat_map(|list| list.iter());

    block.header.beneficiary == address
        || block.ommers.iter().any(|ommer| ommer.beneficiary == address)
        || withdrawals.any(|withdrawal| withdrawal.address == address)
        || block.transactions.iter().any(|tx| tx.authorization_list().is_some())
        || RING_BUFFER_CONTRACTS.contains(&address)
        || request_contracts.contains(&address)
        || !matches!(api.account_edit_at(block.number() - 1, address), Ok(None))
}

/// Returns whether the account has no code, and the transactions at `indices` explain the change of
/// its balance in the block.
fn is_balance_change_explained_by(
    api: &RpcApi,
    block: &SealedBlock,
    address: Address,
    indices: &BTreeSet<usize>,
) -> RpcResult<bool> {
    let before = api.store.state_view(block.number() - 1)?.account(address)?;
    let after = api.store.state_view_with_edits(block.number(), None)?.account(address)?;
    let mut balance = before.map_or(U256::ZERO, |account| account.balance);
    for &index in indices {
        let tx = &block.transactions[index];
        let has_moved = block.receipts[index].status.coerce_status();
        let value = if has_moved { tx.value() } else { U256::ZERO };
        if tx.signer() == address {
            balance = balance.wrapping_sub(value).wrapping_sub(gas_fee_paid(block, index));
        }
        if tx.to() == Some(address) {
            balance = balance.wrapping_add(value);
        }
    }
    Ok(!indices.is_empty()
        && after.is_some_and(|account| !account.has_code() && account.balance == balance))
}

/// Returns whether an Otterscan search may stop with `count` transactions. The explorer continues
/// from the last transaction of a page, so it accepts a short page but not an empty one.
fn is_page_complete(count: usize, wanted_count: usize, elapsed: Duration) -> bool {
    count >= wanted_count || (count > 0 && elapsed >= SEARCH_TIME_BUDGET)
}

fn build_search_page(
    api: &RpcApi,
    found: Vec<BlockWithMatchingTxs>,
    first_page: bool,
    last_page: bool,
) -> RpcResult<TransactionSearchPage> {
    let mut txs = Vec::new();
    let mut receipts = Vec::new();
    for (block, indices) in &found {
        let mut log_count = 0;
        let mut count_logs = |receipt: &Receipt| {
            log_count += receipt.logs.len();
            log_count - receipt.logs.len()
        };
        let first_logs: Vec<usize> = block.receipts.iter().map(&mut count_logs).collect();
        for index in indices.iter().rev() {
            txs.push(json_conversion::to_rpc_transaction(block, *index));
            receipts.push(receipt_with_timestamp(api, block, *index, first_logs[*index])?);
        }
    }
    Ok(TransactionSearchPage { txs, receipts, first_page, last_page })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_otterscan_search_returns_a_partial_but_nonempty_page() {
        let early = Duration::ZERO;
        let late = SEARCH_TIME_BUDGET;
        for (count, elapsed, expected) in
            [(25, early, true), (1, early, false), (1, late, true), (0, late, false)]
        {
            assert_eq!(is_page_complete(count, 25, elapsed), expected, "{count} {elapsed:?}");
        }
    }
}
