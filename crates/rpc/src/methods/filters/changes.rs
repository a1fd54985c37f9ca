//! Reads the events of a log or block filter after a cursor. A read changes nothing.

use super::filter_not_found_error;
use crate::{
    context::{RpcApi, workers::CancelToken},
    error::RpcResult,
    methods::eth::logs::LogFilter,
    response::to_raw_json,
};
use alloy_eips::BlockNumHash;
use alloy_primitives::B256;
use alloy_rpc_types_eth::{FilterBlockOption, Log};
use blockraft_api::{RecentUnwinds, UnwindRecord, UnwoundBlockLogs};
use blockraft_primitives::limits::RPC_LOGS_COUNT_MAX;
use blockraft_rpc_transport::protocol::{FilterCursor, PollStart};
use blockraft_storage::IncludedLog;
use serde_json::value::RawValue;
use std::ops::Range;

/// The events of one poll, and the cursor after them.
pub(super) struct FilterChanges {
    pub(super) events: Box<RawValue>,
    pub(super) cursor: FilterCursor,
}

/// Returns the cursor of a new filter that starts at block `first`, or after the head if that is
/// lower.
pub(super) fn initial_cursor(api: &RpcApi, first: u64) -> RpcResult<FilterCursor> {
    // The index is read first, so that the first poll accounts for an unwind in between.
    let log_index = Some(applied_index(api));
    let next_block = first.min(api.store.head_number() + 1);
    let parent = parent_hash(api, next_block)?;
    Ok(FilterCursor { first_block: next_block, next_block, parent, log_index, repeated_end: None })
}

/// Returns the removed logs, newest first, and then as many new logs as fit into a response.
/// Without criteria it returns the hashes of new blocks. Returns `None` while this member is behind
/// the cursor or is replacing blocks. `has_caught_up` says that it has just passed a read barrier.
pub(super) fn read_changes(
    api: &RpcApi,
    criteria: Option<&LogFilter>,
    mut start: PollStart,
    has_caught_up: bool,
    cancel: &CancelToken,
) -> RpcResult<Option<FilterChanges>> {
    if start.cursor.log_index > Some(applied_index(api)) {
        if !has_caught_up {
            return Ok(None);
        }
        // The log no longer has that entry, as after rolled-back disks.
        start.cursor.log_index = None;
    }

    let log_index = start.cursor.log_index;
    let read = move |unwinds| {
        let unwinds = unwinds_after(api, &start.cursor, unwinds)?;
        let removed = rewind(api, criteria, &mut start, &unwinds)?;
        // A cursor may include the blocks of an entry that was being applied.
        if !has_caught_up && !is_canonical(api, &start.cursor)? {
            return Ok(None);
        }
        read_new_events(api, criteria, start, removed, cancel).map(Some)
    };
    api.head_history.read_with_unwinds(log_index, read).unwrap_or(Ok(None))
}

/// Selects the unwinds that a cursor has not accounted for. One that is older than the history
/// continues if its block is canonical, or was until a retained unwind.
fn unwinds_after(
    api: &RpcApi,
    cursor: &FilterCursor,
    RecentUnwinds { mut records, is_complete }: RecentUnwinds,
) -> RpcResult<Vec<UnwindRecord>> {
    if is_complete {
        return Ok(records);
    }
    if is_canonical(api, cursor)? {
        return Ok(if cursor.log_index.is_some() { records } else { Vec::new() });
    }

    let has_block = |unwind: &UnwindRecord| {
        unwind.blocks.iter().any(|block| Some(block.id.hash) == cursor.parent)
    };
    Ok(records.iter().position(has_block).map(|first| records.split_off(first)).unwrap_or_default())
}

/// Moves a cursor back over unwinds, and returns the logs that its client must remove. Ends the
/// filter if any of those may have been evicted.
fn rewind(
    api: &RpcApi,
    criteria: Option<&LogFilter>,
    start: &mut PollStart,
    unwinds: &[UnwindRecord],
) -> RpcResult<Vec<Log>> {
    let mut removed = Vec::new();
    for unwind in unwinds {
        let received = start.unwind_to(unwind.target);
        let Some(criteria) = criteria else { continue };
        let received = selected_blocks(criteria, received);
        let evicted = &unwind.evicted_blocks;
        if received.start.max(evicted.start) < received.end.min(evicted.end)
            && criteria.matches_bloom(unwind.evicted_bloom)
        {
            return Err(filter_not_found_error());
        }

        for block in unwind.blocks.iter().rev().filter(|block| received.contains(&block.id.number))
        {
            let logs = block.logs.iter().rev().filter(|included| criteria.matches(&included.log));
            removed.extend(logs.map(|included| to_removed_log(block, included)));
        }
    }

    // A fork that was reset may begin above the cursor.
    let genesis = api.store.genesis();
    if !unwinds.is_empty() && start.cursor.next_block <= genesis.header.number {
        start.cursor.next_block = genesis.header.number + 1;
        start.cursor.parent = Some(genesis.hash());
    }
    Ok(removed)
}

fn to_removed_log(block: &UnwoundBlockLogs, included: &IncludedLog) -> Log {
    Log {
        inner: included.log.clone(),
        block_hash: Some(block.id.hash),
        block_number: Some(block.id.number),
        block_timestamp: Some(block.timestamp),
        transaction_hash: Some(included.tx_hash),
        transaction_index: Some(included.tx_index as u64),
        log_index: Some(included.log_index as u64),
        removed: true,
    }
}

fn read_new_events(
    api: &RpcApi,
    criteria: Option<&LogFilter>,
    start: PollStart,
    mut logs: Vec<Log>,
    cancel: &CancelToken,
) -> RpcResult<FilterChanges> {
    let log_index = applied_index(api);
    let head = api.store.head_number();
    if !is_canonical(api, &start.cursor)? {
        return Err(filter_not_found_error());
    }

    let hash = |number| -> RpcResult<B256> {
        Ok(api.store.header(number)?.ok_or_else(filter_not_found_error)?.hash())
    };
    let mut new = start.cursor.next_block..head + 1;
    let events = if let Some(criteria) = criteria {
        let selected = selected_blocks(criteria, new.clone());
        if !selected.is_empty() {
            hash(selected.start)?;
            let (found, last) = api.logs_within_response_limit(
                criteria,
                selected.start..=selected.end - 1,
                cancel,
            )?;
            logs.extend(found);
            new.end = last + 1;
        }
        to_raw_json(&logs)?
    } else {
        new.end = new.end.min(new.start + RPC_LOGS_COUNT_MAX as u64);
        to_raw_json(&new.clone().map(hash).collect::<RpcResult<Vec<_>>>()?)?
    };

    let last = new.next_back().map(|number| hash(number).map(|it| BlockNumHash::new(number, it)));
    Ok(FilterChanges { events, cursor: start.advance(last.transpose()?, head, log_index) })
}

/// Returns the part of `blocks` that lies in a filter's own range.
fn selected_blocks(criteria: &LogFilter, blocks: Range<u64>) -> Range<u64> {
    let FilterBlockOption::Range { from_block, to_block } = criteria.block_option() else {
        return 0..0;
    };
    let from = from_block.and_then(|tag| tag.as_number()).unwrap_or(0);
    let to = to_block.and_then(|tag| tag.as_number()).unwrap_or(u64::MAX);
    blocks.start.max(from)..blocks.end.min(to.saturating_add(1))
}

/// Returns whether a cursor's last block is in the chain. A pruned one counts, because reading the
/// blocks after it reports that.
fn is_canonical(api: &RpcApi, cursor: &FilterCursor) -> RpcResult<bool> {
    // A reset has moved the fork's origin above that block.
    if cursor.parent.is_some() && cursor.next_block <= api.store.genesis().header.number {
        return Ok(false);
    }

    let hashes = parent_hash(api, cursor.next_block)?.zip(cursor.parent);
    Ok(cursor.next_block <= api.store.head_number() + 1
        && hashes.is_none_or(|(own, seen)| own == seen))
}

fn parent_hash(api: &RpcApi, number: u64) -> RpcResult<Option<B256>> {
    let Some(parent) = number.checked_sub(1) else { return Ok(None) };
    Ok(api.store.header(parent)?.map(|header| header.hash()))
}

fn applied_index(api: &RpcApi) -> u64 {
    api.store.applied_index().unwrap_or(0)
}
