//! The position of a log or block filter in a chain that may be unwound.

use super::{
    delivery_tracking::{
        FilterPollDeliveryStatus, FilterPollOrder, NewestFilterPolls, PollDeliveryRecord,
        PollDeliveryTracker,
    },
    failover_checkpoint::{FilterCheckpoint, parent_hash},
    filter_not_found_error,
};
use crate::{
    context::{
        proxy_retry::idempotency_key::{AbandonedAttempt, ForwardedRequestId},
        shared_state::RpcApi,
        workers::CancelToken,
    },
    error::RpcResult,
    methods::eth::logs::LogFilter,
};
use alloy_primitives::B256;
use alloy_rpc_types_eth::{FilterBlockOption, Log};
use blockraft_api::{HeadHistory, HeadHistoryCursor};
use blockraft_primitives::{
    event_log_memory_bytes,
    limits::{ENGINE_REORG_BLOCK_COUNT_MAX, RPC_FILTER_REPORTED_LOG_BYTES_MAX, RPC_LOGS_COUNT_MAX},
};
use std::{collections::VecDeque, mem::take, ops::RangeInclusive};

/// Tracks which blocks a block or log filter has reported to its client.
#[derive(Debug, Default)]
pub(super) struct EthFilterProgress {
    /// The lowest block that the filter has covered.
    first_block: u64,
    /// The first block of the last poll response, which the client may not have received.
    unconfirmed_block: u64,
    /// The logs that the last poll response reported as removed, which the client may not have
    /// received.
    unconfirmed_removed_logs: Vec<Log>,
    deliveries: PollDeliveryTracker,
    pub(super) newest_polls: NewestFilterPolls,
    next_block: u64,
    /// How many times the chain had been unwound at the filter's last poll.
    unwind_count: usize,
    /// The position in the head history at the filter's last poll.
    head_cursor: Option<HeadHistoryCursor>,
    /// The last blocks that were reported, on a chain that can be unwound.
    reported_blocks: VecDeque<FilterDeliveredBlock>,
    /// Logs of blocks that were unwound, newest first. They stay until a poll succeeds.
    removed_logs: Vec<Log>,
}

#[derive(Debug)]
struct FilterDeliveredBlock {
    number: u64,
    hash: B256,
    logs: Vec<Log>,
    /// The memory size of `logs`, in bytes.
    bytes: usize,
}

impl EthFilterProgress {
    /// Creates the progress of a filter that starts at block `first`, or after the head if that is
    /// lower.
    pub(super) fn new(api: &RpcApi, first: u64) -> RpcResult<Self> {
        let unwind_count = api.store.unwind_count();
        let first_block = first.min(api.store.head_number() + 1);
        let mut progress =
            Self { first_block, unconfirmed_block: first_block, unwind_count, ..Self::default() };
        // The chain so far counts as reported, so that blocks which replace its last ones are
        // noticed.
        if let Some(last) = first_block.checked_sub(1) {
            progress.mark_reported(api, 0..=last, &[])?;
        }
        Ok(progress)
    }

    /// Resumes a filter from another member's checkpoint, which was on this member's chain after
    /// `unwind_count` unwinds. A later poll may show that one of its `deliveries` was lost.
    pub(super) fn resume_from_checkpoint(
        api: &RpcApi,
        checkpoint: FilterCheckpoint,
        mut deliveries: PollDeliveryTracker,
        unwind_count: usize,
        log_filter: Option<&LogFilter>,
        cancel: &CancelToken,
    ) -> RpcResult<Self> {
        let current_count = api.store.unwind_count();
        let first_replaced =
            api.store.lowest_unwind_target_since(unwind_count).map_or(u64::MAX, |to| to + 1);
        let next = checkpoint.next_block.min(first_replaced).min(api.store.head_number() + 1);
        let mut progress = Self::new(api, next)?;
        // The logs that the former owner reported are read again, so that a later unwind can report
        // them as removed.
        if let Some(log_filter) = log_filter
            && let Some(oldest) = progress.reported_blocks.front().map(|block| block.number)
        {
            progress.mark_unreported_from(oldest.max(checkpoint.first_block).min(next));
            while progress.next_block < next {
                if let Err(error) = progress.read_logs(api, log_filter, next - 1, cancel) {
                    // Pruned blocks cannot be unwound. Pruning may advance during the read.
                    let first_available = api.store.first_available_block()?;
                    if first_available <= progress.next_block {
                        return Err(error);
                    }
                    progress.next_block = first_available.min(next);
                }
            }
        }

        deliveries.unwind(progress.next_block);
        Ok(Self {
            first_block: checkpoint.first_block.min(next),
            deliveries,
            unwind_count: current_count,
            ..progress
        })
    }

    /// Resumes a filter after another member's last poll response, like
    /// [`Self::resume_from_checkpoint`]. Returns `None` if this member cannot tell which of the
    /// reported blocks are still in the chain. That response began at `unconfirmed_block`.
    pub(super) fn resume_after_delivery(
        api: &RpcApi,
        record: PollDeliveryRecord,
        unconfirmed_block: u64,
        unwind_count: usize,
        log_filter: Option<&LogFilter>,
        cancel: &CancelToken,
    ) -> RpcResult<Option<Self>> {
        let PollDeliveryRecord { mut end, cursor: head_cursor, deliveries } = record;
        let current_count = api.store.unwind_count();
        // `unwind_count` is too low if the record arrived before this member had applied an earlier
        // unwind.
        let first_replaced = head_cursor
            .and_then(|head_cursor| first_block_unwound_after(api, head_cursor))
            .or_else(|| api.store.lowest_unwind_target_since(unwind_count).map(|to| to + 1))
            .unwrap_or(u64::MAX);
        if first_replaced < end.next_block {
            end.next_block = first_replaced;
        } else if parent_hash(api, end.next_block) != end.parent {
            return Ok(None);
        }
        let progress =
            Self::resume_from_checkpoint(api, end, deliveries, current_count, log_filter, cancel)?;
        let unconfirmed_block = unconfirmed_block.min(progress.next_block);
        Ok(Some(Self { unconfirmed_block, head_cursor, ..progress }))
    }

    /// Returns the position from which another member resumes the filter if the last poll response
    /// may have been lost.
    pub(super) fn checkpoint(&self, api: &RpcApi) -> FilterCheckpoint {
        self.checkpoint_at(api, self.unconfirmed_block)
    }

    /// Returns the data with which another member resumes the filter after the last poll response,
    /// if that went through the forwarding proxy.
    pub(super) fn delivery_record(&self, api: &RpcApi) -> Option<PollDeliveryRecord> {
        self.deliveries.to_record(self.head_cursor, || self.checkpoint_at(api, self.next_block))
    }

    /// Prepares a poll of the filter, and returns `false` if its response may be discarded.
    /// `may_be_lost` decides whether the last response is repeated, unless the forwarder of
    /// `request` has tracked it.
    pub(super) fn start_poll(
        &mut self,
        api: &RpcApi,
        request: Option<ForwardedRequestId>,
        poll_number: Option<u32>,
        abandoned: &[AbandonedAttempt],
        may_be_lost: bool,
    ) -> RpcResult<bool> {
        let order = request.map_or(FilterPollOrder::Next, |it| self.newest_polls.record(it));
        let status = request.map_or(FilterPollDeliveryStatus::Untracked, |it| {
            self.deliveries.classify_poll(it, poll_number, abandoned)
        });

        let must_repeat = match (status, order) {
            (FilterPollDeliveryStatus::Repeat { first_block, removed }, _) => {
                self.unconfirmed_block = first_block;
                self.unconfirmed_removed_logs = removed;
                true
            }
            (FilterPollDeliveryStatus::Superseded, _) | (_, FilterPollOrder::Overtaken) => {
                return Ok(false);
            }
            (FilterPollDeliveryStatus::Untracked, _) => may_be_lost,
            (FilterPollDeliveryStatus::Continue, _) => false,
        };
        if must_repeat || order == FilterPollOrder::AfterLostResponse {
            self.repeat_last_response(api)?;
        }
        Ok(true)
    }

    /// Records the response to a poll of the filter, so that it can be repeated if it is lost.
    pub(super) fn finish_poll(
        &mut self,
        request: Option<ForwardedRequestId>,
        poll_number: Option<u32>,
        has_events: bool,
    ) {
        if has_events {
            self.deliveries.record_response(
                request,
                poll_number,
                self.unconfirmed_block,
                &self.unconfirmed_removed_logs,
            );
        }
        // The polls of one batch share a response.
        if let Some((first_block, removed)) = request.and_then(|it| self.deliveries.response_to(it))
        {
            self.unconfirmed_block = first_block;
            self.unconfirmed_removed_logs = removed.to_vec();
        }
    }

    fn checkpoint_at(&self, api: &RpcApi, next_block: u64) -> FilterCheckpoint {
        let reported = self.reported_blocks.iter().rfind(|block| block.number + 1 == next_block);
        let parent = reported.map(|block| block.hash).or_else(|| parent_hash(api, next_block));
        FilterCheckpoint { first_block: self.first_block, next_block, parent }
    }

    /// Makes the next poll include the events of the last response.
    fn repeat_last_response(&mut self, api: &RpcApi) -> RpcResult<()> {
        self.removed_logs.splice(..0, take(&mut self.unconfirmed_removed_logs));
        self.rewind_to_canonical(api)?;
        self.mark_unreported_from(self.unconfirmed_block);
        Ok(())
    }

    /// Returns as many new logs as fit into a response, and the next poll continues after them.
    /// Logs of unwound blocks come first, marked as removed.
    pub(super) fn poll_logs(
        &mut self,
        api: &RpcApi,
        log_filter: &LogFilter,
        cancel: &CancelToken,
    ) -> RpcResult<Vec<Log>> {
        self.rewind_to_canonical(api)?;
        let first = self.next_block;
        let head = api.store.head_number();
        self.check_unreported_blocks_exist(api, head)?;
        let new = self.read_logs(api, log_filter, head, cancel)?;
        self.unconfirmed_block = if new.is_empty() { self.next_block } else { first };
        self.unconfirmed_removed_logs = self.removed_logs.clone();
        Ok(take(&mut self.removed_logs).into_iter().chain(new).collect())
    }

    /// Returns the hashes of new blocks, including those that replaced reported ones.
    pub(super) fn poll_block_hashes(&mut self, api: &RpcApi) -> RpcResult<Vec<B256>> {
        self.rewind_to_canonical(api)?;
        let head = api.store.head_number();
        self.check_unreported_blocks_exist(api, head)?;
        let new = self.next_block..=head.min(self.next_block + RPC_LOGS_COUNT_MAX as u64);
        let hash =
            |number| api.store.header(number)?.map(|h| h.hash()).ok_or_else(filter_not_found_error);
        let hashes = new.clone().map(hash).collect::<RpcResult<_>>()?;
        self.unconfirmed_block = self.next_block;
        self.mark_reported(api, new, &[])?;
        Ok(hashes)
    }

    /// Advances the filter towards block `end`, as far as the logs fit into a response, and returns
    /// them.
    fn read_logs(
        &mut self,
        api: &RpcApi,
        log_filter: &LogFilter,
        end: u64,
        cancel: &CancelToken,
    ) -> RpcResult<Vec<Log>> {
        let blocks = log_filter.block_option();
        let from = blocks.get_from_block().and_then(|tag| tag.as_number());
        let to = blocks.get_to_block().and_then(|tag| tag.as_number());
        let first = from.unwrap_or(0).max(self.next_block);
        let last = to.unwrap_or(end).min(end);
        if first > last || matches!(blocks, FilterBlockOption::AtBlockHash(_)) {
            self.next_block = self.next_block.max(end + 1);
            return Ok(Vec::new());
        }
        let (new, last) = api.logs_within_response_limit(log_filter, first..=last, cancel)?;
        self.mark_reported(api, first..=last, &new)?;
        Ok(new)
    }

    /// Makes the filter report the blocks from `number` on again.
    fn mark_unreported_from(&mut self, number: u64) {
        self.reported_blocks.retain(|block| block.number < number);
        self.next_block = number;
    }

    /// Rewinds the filter to the last reported block that is still in the chain. Logs reported
    /// above it are marked as removed.
    fn rewind_to_canonical(&mut self, api: &RpcApi) -> RpcResult<()> {
        let store = &api.store;
        self.head_cursor = api.backend.head_history().map(HeadHistory::latest_cursor);
        let (count, unwound_to) = store.read_with_stable_head(|| {
            (store.unwind_count(), store.lowest_unwind_target_since(self.unwind_count))
        });
        let first_replaced = unwound_to.map_or(u64::MAX, |to| to + 1);
        while let Some(last) = self.reported_blocks.back() {
            // A state transfer replaces blocks without an unwind.
            let is_same = store.header(last.number)?.is_some_and(|now| now.hash() == last.hash);
            if is_same && last.number < first_replaced {
                break;
            }
            self.next_block = last.number;
            let logs = self.reported_blocks.pop_back().map(|block| block.logs).unwrap_or_default();
            self.removed_logs
                .extend(logs.into_iter().rev().map(|log| Log { removed: true, ..log }));
        }
        self.next_block = self.next_block.min(first_replaced).min(store.head_number() + 1);
        self.first_block = self.first_block.min(self.next_block);
        self.unconfirmed_block = self.unconfirmed_block.min(self.next_block);
        self.deliveries.unwind(self.next_block);
        self.unwind_count = count;
        Ok(())
    }

    /// Fails if blocks that the filter has not reported yet can no longer be read.
    fn check_unreported_blocks_exist(&self, api: &RpcApi, head: u64) -> RpcResult<()> {
        if self.next_block <= head && api.store.header(self.next_block)?.is_none() {
            Err(filter_not_found_error())
        } else {
            Ok(())
        }
    }

    /// Records that the filter has reported blocks with these logs to its client.
    fn mark_reported(
        &mut self,
        api: &RpcApi,
        blocks: RangeInclusive<u64>,
        logs: &[Log],
    ) -> RpcResult<()> {
        let (first, last) = blocks.into_inner();
        if first > last {
            return Ok(());
        }
        self.next_block = last + 1;
        if !api.may_reorg() {
            return Ok(());
        }
        let mut logs = logs.iter().cloned().peekable();
        for number in first.max(last.saturating_sub(ENGINE_REORG_BLOCK_COUNT_MAX))..=last {
            let Some(header) = api.store.header(number)? else { continue };
            let mut block_logs = Vec::new();
            while let Some(log) = logs.next_if(|log| log.block_number <= Some(number)) {
                block_logs.extend(Some(log).filter(|log| log.block_number == Some(number)));
            }
            let bytes =
                block_logs.iter().map(|log| size_of::<Log>() + event_log_memory_bytes(&log.inner));
            let hash = header.hash();
            let bytes = bytes.sum();
            self.reported_blocks.push_back(FilterDeliveredBlock {
                number,
                hash,
                logs: block_logs,
                bytes,
            });
        }
        let mut bytes = 0;
        let fitting = self.reported_blocks.iter().rev().take_while(|block| {
            bytes += block.bytes;
            bytes <= RPC_FILTER_REPORTED_LOG_BYTES_MAX
        });
        let retained_count = fitting.count().clamp(1, ENGINE_REORG_BLOCK_COUNT_MAX as usize);
        let surplus = self.reported_blocks.len().saturating_sub(retained_count);
        self.reported_blocks.drain(..surplus);
        Ok(())
    }
}

/// Returns the lowest block that was unwound after `cursor`, or `u64::MAX` if none was. Returns
/// `None` if that is not known.
fn first_block_unwound_after(api: &RpcApi, mut cursor: HeadHistoryCursor) -> Option<u64> {
    let history = api.backend.head_history()?;
    let mut first = u64::MAX;
    while cursor.position < history.latest_cursor().position {
        for record in history.changes_after(&api.store, cursor)? {
            cursor = record.cursor;
            if record.unwound_blocks.is_some_and(|blocks| !blocks.is_empty()) {
                first = first.min(cursor.head.number + 1);
            }
        }
    }
    Some(first)
}
