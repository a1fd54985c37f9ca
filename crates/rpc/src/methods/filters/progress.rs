//! The position of a log or block filter in a chain that may be unwound.

use super::{
    checkpoint::{Checkpoint, parent_hash},
    deliveries::{Deliveries, DeliveryRecord, PollStart},
    not_found,
};
use crate::{
    context::{api::Api, retry::stamp::RequestId, workers::CancelToken},
    error::RpcResult,
    methods::eth::logs::LogFilter,
};
use alloy_primitives::B256;
use alloy_rpc_types_eth::{FilterBlockOption, Log};
use blockraft_api::{HeadCursor, HeadHistory};
use blockraft_primitives::{
    limits::{ENGINE_REORG_BLOCK_COUNT_MAX, RPC_FILTER_REPORTED_BYTES_MAX, RPC_LOGS_COUNT_MAX},
    log_memory_bytes,
};
use std::{collections::VecDeque, mem::take, ops::RangeInclusive};

/// The blocks that a filter has reported.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The lowest block that the filter has covered.
    first_block: u64,
    /// The first block of the last response, which the client may not have received.
    unconfirmed_block: u64,
    /// The removed logs of the last response.
    unconfirmed_removed: Vec<Log>,
    deliveries: Deliveries,
    next_block: u64,
    /// The store's count of unwinds at the last poll.
    unwind_count: usize,
    /// The last change of the head before the last poll.
    cursor: Option<HeadCursor>,
    /// The last blocks that were reported, on a chain that can be unwound.
    reported: VecDeque<ReportedBlock>,
    /// Logs of blocks that were unwound, newest first. They stay until a poll succeeds.
    removed: Vec<Log>,
}

#[derive(Debug)]
struct ReportedBlock {
    number: u64,
    hash: B256,
    logs: Vec<Log>,
    /// The memory size of `logs`, in bytes.
    bytes: usize,
}

impl Progress {
    /// Starts at block `first`, or after the head if that is lower.
    pub(super) fn new(api: &Api, first: u64) -> RpcResult<Self> {
        let unwind_count = api.store.unwind_count();
        let first_block = first.min(api.store.head_number() + 1);
        let mut progress =
            Self { first_block, unconfirmed_block: first_block, unwind_count, ..Self::default() };
        // The chain so far counts as reported, so that blocks which replace its last ones are
        // noticed.
        if let Some(last) = first_block.checked_sub(1) {
            progress.report(api, 0..=last, &[])?;
        }
        Ok(progress)
    }

    /// Continues from another member's checkpoint, which was on this member's chain after
    /// `unwind_count` unwinds.
    pub(super) fn resume(
        api: &Api,
        checkpoint: Checkpoint,
        unwind_count: usize,
        log_filter: Option<&LogFilter>,
        cancel: &CancelToken,
    ) -> RpcResult<Self> {
        let current_count = api.store.unwind_count();
        let first_replaced = api.store.unwound_since(unwind_count).map_or(u64::MAX, |to| to + 1);
        let next = checkpoint.next_block.min(first_replaced).min(api.store.head_number() + 1);
        let mut progress = Self::new(api, next)?;
        // The logs that the former owner reported are read again, so that a later unwind can report
        // them as removed.
        if let Some(log_filter) = log_filter
            && let Some(oldest) = progress.reported.front().map(|block| block.number)
        {
            progress.move_back(oldest.max(checkpoint.first_block).min(next));
            while progress.next_block < next {
                progress.read_logs(api, log_filter, next - 1, cancel)?;
            }
        }
        Ok(Self {
            first_block: checkpoint.first_block.min(next),
            unwind_count: current_count,
            ..progress
        })
    }

    /// Continues after another member's last response, like [`Self::resume`]. Returns `None` if
    /// this member cannot tell which of the reported blocks are still in the chain.
    pub(super) fn resume_after(
        api: &Api,
        record: DeliveryRecord,
        unwind_count: usize,
        log_filter: Option<&LogFilter>,
        cancel: &CancelToken,
    ) -> RpcResult<Option<Self>> {
        let DeliveryRecord { mut end, cursor, mut deliveries } = record;
        let current_count = api.store.unwind_count();
        // `unwind_count` is too low if the record arrived before this member had applied an earlier
        // unwind.
        let first_replaced = cursor
            .and_then(|cursor| first_replaced_after(api, cursor))
            .or_else(|| api.store.unwound_since(unwind_count).map(|to| to + 1))
            .unwrap_or(u64::MAX);
        if first_replaced < end.next_block {
            end.next_block = first_replaced;
        } else if parent_hash(api, end.next_block) != end.parent {
            return Ok(None);
        }
        let progress = Self::resume(api, end, current_count, log_filter, cancel)?;
        deliveries.unwind(progress.next_block);
        Ok(Some(Self { deliveries, cursor, ..progress }))
    }

    /// Returns the position from which another member continues if the last response may have been
    /// lost.
    pub(super) fn checkpoint(&self, api: &Api) -> Checkpoint {
        self.checkpoint_at(api, self.unconfirmed_block)
    }

    /// Returns the data with which another member continues after the last response, if that went
    /// through the cluster address.
    pub(super) fn delivery_record(&self, api: &Api) -> Option<DeliveryRecord> {
        self.deliveries.to_record(self.cursor, || self.checkpoint_at(api, self.next_block))
    }

    /// Prepares a poll, and returns `false` if its response will be discarded. `may_be_lost`
    /// decides whether the last response is repeated, unless the forwarder of `request` has tracked
    /// it.
    pub(super) fn begin_poll(
        &mut self,
        api: &Api,
        request: Option<RequestId>,
        may_be_lost: bool,
    ) -> RpcResult<bool> {
        match request.map_or(PollStart::Untracked, |request| self.deliveries.begin_poll(request)) {
            PollStart::Untracked if may_be_lost => self.repeat(api)?,
            PollStart::Untracked | PollStart::Continue => {}
            PollStart::Repeat { first_block, removed } => {
                self.unconfirmed_block = first_block;
                self.unconfirmed_removed = removed;
                self.repeat(api)?;
            }
            PollStart::Superseded => return Ok(false),
        }
        Ok(true)
    }

    /// Records the response to a poll.
    pub(super) fn end_poll(&mut self, request: Option<RequestId>, has_events: bool) {
        if has_events {
            self.deliveries.record(request, self.unconfirmed_block, &self.unconfirmed_removed);
        }
        // The polls of one batch share a response.
        if let Some(first_block) = request.and_then(|it| self.deliveries.first_block_of(it)) {
            self.unconfirmed_block = first_block;
        }
    }

    fn checkpoint_at(&self, api: &Api, next_block: u64) -> Checkpoint {
        let reported = self.reported.iter().rfind(|block| block.number + 1 == next_block);
        let parent = reported.map(|block| block.hash).or_else(|| parent_hash(api, next_block));
        Checkpoint { first_block: self.first_block, next_block, parent }
    }

    /// Makes the next poll include the events of the last response.
    fn repeat(&mut self, api: &Api) -> RpcResult<()> {
        self.removed.splice(..0, take(&mut self.unconfirmed_removed));
        self.rewind(api)?;
        self.move_back(self.unconfirmed_block);
        Ok(())
    }

    /// Returns as many new logs as fit into a response, and the next poll continues after them.
    /// Logs of unwound blocks come first, marked as removed.
    pub(super) fn logs(
        &mut self,
        api: &Api,
        log_filter: &LogFilter,
        cancel: &CancelToken,
    ) -> RpcResult<Vec<Log>> {
        self.rewind(api)?;
        let first = self.next_block;
        let head = api.store.head_number();
        self.check_history(api, head)?;
        let new = self.read_logs(api, log_filter, head, cancel)?;
        self.unconfirmed_block = if new.is_empty() { self.next_block } else { first };
        self.unconfirmed_removed = self.removed.clone();
        Ok(take(&mut self.removed).into_iter().chain(new).collect())
    }

    /// Returns the hashes of new blocks, including those that replaced reported ones.
    pub(super) fn blocks(&mut self, api: &Api) -> RpcResult<Vec<B256>> {
        self.rewind(api)?;
        let head = api.store.head_number();
        self.check_history(api, head)?;
        let new = self.next_block..=head.min(self.next_block + RPC_LOGS_COUNT_MAX as u64);
        let hash = |number| api.store.header(number)?.map(|h| h.hash()).ok_or_else(not_found);
        let hashes = new.clone().map(hash).collect::<RpcResult<_>>()?;
        self.unconfirmed_block = self.next_block;
        self.report(api, new, &[])?;
        Ok(hashes)
    }

    /// Advances towards block `end`, as far as the logs fit into a response, and returns them.
    fn read_logs(
        &mut self,
        api: &Api,
        log_filter: &LogFilter,
        end: u64,
        cancel: &CancelToken,
    ) -> RpcResult<Vec<Log>> {
        let blocks = log_filter.blocks();
        let from = blocks.get_from_block().and_then(|tag| tag.as_number());
        let to = blocks.get_to_block().and_then(|tag| tag.as_number());
        let first = from.unwrap_or(0).max(self.next_block);
        let last = to.unwrap_or(end).min(end);
        if first > last || matches!(blocks, FilterBlockOption::AtBlockHash(_)) {
            self.next_block = self.next_block.max(end + 1);
            return Ok(Vec::new());
        }
        let (new, last) = api.logs_that_fit(log_filter, first..=last, cancel)?;
        self.report(api, first..=last, &new)?;
        Ok(new)
    }

    /// Treats the blocks from `number` on as not reported.
    fn move_back(&mut self, number: u64) {
        self.reported.retain(|block| block.number < number);
        self.next_block = number;
    }

    /// Rewinds the filter to the last reported block that is still in the chain. Logs reported
    /// above it are marked as removed.
    fn rewind(&mut self, api: &Api) -> RpcResult<()> {
        let store = &api.store;
        self.cursor = api.backend.head_history().map(HeadHistory::latest);
        let (count, unwound_to) =
            store.read_stable(|| (store.unwind_count(), store.unwound_since(self.unwind_count)));
        let first_replaced = unwound_to.map_or(u64::MAX, |to| to + 1);
        while let Some(last) = self.reported.back() {
            // A state transfer replaces blocks without an unwind.
            let is_same = store.header(last.number)?.is_some_and(|now| now.hash() == last.hash);
            if is_same && last.number < first_replaced {
                break;
            }
            self.next_block = last.number;
            let logs = self.reported.pop_back().map(|block| block.logs).unwrap_or_default();
            self.removed.extend(logs.into_iter().rev().map(|log| Log { removed: true, ..log }));
        }
        self.next_block = self.next_block.min(first_replaced).min(store.head_number() + 1);
        self.first_block = self.first_block.min(self.next_block);
        self.unconfirmed_block = self.unconfirmed_block.min(self.next_block);
        self.deliveries.unwind(self.next_block);
        self.unwind_count = count;
        Ok(())
    }

    /// Fails if blocks that were not reported can no longer be read.
    fn check_history(&self, api: &Api, head: u64) -> RpcResult<()> {
        if self.next_block <= head && api.store.header(self.next_block)?.is_none() {
            Err(not_found())
        } else {
            Ok(())
        }
    }

    /// Records that blocks were reported with these logs.
    fn report(&mut self, api: &Api, blocks: RangeInclusive<u64>, logs: &[Log]) -> RpcResult<()> {
        let (first, last) = blocks.into_inner();
        if first > last {
            return Ok(());
        }
        self.next_block = last + 1;
        if !api.may_go_back() {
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
                block_logs.iter().map(|log| size_of::<Log>() + log_memory_bytes(&log.inner));
            let hash = header.hash();
            let bytes = bytes.sum();
            self.reported.push_back(ReportedBlock { number, hash, logs: block_logs, bytes });
        }
        let mut bytes = 0;
        let fitting = self.reported.iter().rev().take_while(|block| {
            bytes += block.bytes;
            bytes <= RPC_FILTER_REPORTED_BYTES_MAX
        });
        let retained_count = fitting.count().clamp(1, ENGINE_REORG_BLOCK_COUNT_MAX as usize);
        let surplus = self.reported.len().saturating_sub(retained_count);
        self.reported.drain(..surplus);
        Ok(())
    }
}

/// Returns the lowest block that was unwound after `cursor`, or `u64::MAX` if none was. Returns
/// `None` if that is not known.
fn first_replaced_after(api: &Api, mut cursor: HeadCursor) -> Option<u64> {
    let history = api.backend.head_history()?;
    let mut first = u64::MAX;
    while cursor.position < history.latest().position {
        for record in history.replay(&api.store, cursor)? {
            cursor = record.cursor;
            if record.removed.is_some_and(|blocks| !blocks.is_empty()) {
                first = first.min(cursor.head.number + 1);
            }
        }
    }
    Some(first)
}
