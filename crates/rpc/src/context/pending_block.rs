//! The `pending` block, which would be next if it were built now, and the state after it.
//!
//! It is built on demand by the leader's rules, and cached until an entry is applied or the clock's
//! second changes. New transactions extend its state where that gives the same result as a new
//! build.

mod incremental_update;

use super::RpcApi;
use crate::{
    context::{forked_state_reads::attach_current_trial, workers::CancelToken},
    error::{RpcError, RpcResult},
};
use alloy_consensus::{Header, Sealed};
use alloy_eips::BlockId;
use alloy_primitives::B256;
use blockraft_execution::{
    BlockAttributes, BlockBuildInput, BuiltBlock, ExecutionDeadline, ExecutionOptions,
    SystemSlotSkippingReader, build_block_parallel, next_block_header,
};
use blockraft_primitives::{
    PoolAdmissionId, SealedBlock, StateDiff, StateDiffIndex, Transaction,
    limits::{BLOCK_TX_COUNT_MAX, PENDING_BLOCK_BUILD_MS_MAX},
    without_blob_sidecar,
};
use blockraft_storage::StateView;
use blockraft_txpool::{CandidateTxOrder, InFlightNonces};
use incremental_update::PendingBlockTotals;
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// How much later than a request the cached block may be, in seconds. It can have been built while
/// the request waited, but a larger lead shows that the clock has been set back.
const CACHED_BLOCK_LEAD_SECONDS_MAX: u64 = 2;

/// The pool's transactions that fit the next block, executed on the head.
#[derive(Debug)]
pub(crate) struct PendingBlock {
    /// The pending block as it was built.
    executed: ExecutedPendingBlock,
    /// The applied log index and the pool's next admission id before the block was built.
    block_watermark: LogAndPoolWatermark,
    /// The state after the pending block, and after the transactions that were appended to it
    /// since.
    view: StateView,
    /// The applied log index and the pool's next admission id before the state was built or last
    /// extended.
    state_watermark: LogAndPoolWatermark,
    /// The totals needed to append new transactions; `None` if the state cannot be extended.
    extension: Option<PendingBlockTotals>,
}

/// The pending block, with the state after exactly its transactions.
#[derive(Clone, Debug)]
pub(crate) struct ExecutedPendingBlock {
    /// The block. Its hash is zero, and its state root is the parent's.
    pub(crate) block: Arc<SealedBlock>,
    /// The block's changes to the head's state.
    pub(crate) diff: Arc<StateDiff>,
    pub(crate) view: StateView,
}

/// The version of the chain and the pool: the index of the last applied log entry, and the pool's
/// next admission id.
type LogAndPoolWatermark = (u64, PoolAdmissionId);

impl RpcApi {
    /// Returns the pending block. It includes every transaction that was acknowledged before the
    /// call and fits. Blocking.
    pub fn pending_block(&self) -> RpcResult<Arc<SealedBlock>> {
        Ok(self.executed_pending_block()?.block)
    }

    /// Returns the block of [`Self::pending_block`] with its changes and its state. Blocking.
    pub(crate) fn executed_pending_block(&self) -> RpcResult<ExecutedPendingBlock> {
        Ok(self.get_or_build_pending(|pending, watermark| pending.block_watermark >= watermark)?.1)
    }

    /// Returns the state after the pending block, and a header with the block's environment.
    /// Blocking.
    pub(crate) fn pending_state(&self) -> RpcResult<(StateView, Header)> {
        let (view, executed) = self.get_or_build_pending(|pending, watermark| {
            pending.state_watermark >= watermark || self.extend_pending(pending).is_some()
        })?;
        Ok((view, executed.block.header.inner().clone()))
    }

    /// Returns the pending state and header for a call at block `id`. Returns `None` for any other
    /// block, and if the pool has nothing to add to the head's state.
    pub(crate) fn pending_state_for_call(
        &self,
        id: BlockId,
        cancel: &CancelToken,
    ) -> RpcResult<Option<(StateView, Header)>> {
        if !id.is_pending() || self.pool.read().executable_and_queued_counts().0 == 0 {
            return Ok(None);
        }
        cancel.ensure_on_worker()?;
        let (view, header) = self.pending_state()?;
        Ok(Some((attach_current_trial(view), header)))
    }

    /// Returns the cached pending state and block if `catch_up` brings them up to date, and
    /// otherwise builds them.
    fn get_or_build_pending(
        &self,
        catch_up: impl FnOnce(&mut PendingBlock, LogAndPoolWatermark) -> bool,
    ) -> RpcResult<(StateView, ExecutedPendingBlock)> {
        let watermark = self.applied_watermark();
        let timestamp = self.next_block_attributes(&self.store.head_arc()).timestamp;
        // Held during a build, so that the requests that wait share the next one.
        let mut cached = self.pending_cache.lock();
        let usable = timestamp..=timestamp.saturating_add(CACHED_BLOCK_LEAD_SECONDS_MAX);
        let current = cached
            .take()
            .filter(|pending| usable.contains(&pending.executed.block.header.timestamp));
        let current =
            current.and_then(|mut pending| catch_up(&mut pending, watermark).then_some(pending));
        let pending = cached.insert(current.map_or_else(|| self.build_pending(None), Ok)?);
        Ok((pending.view.clone(), pending.executed.clone()))
    }

    /// Returns the header of the block after `head`, as far as it is known without its
    /// transactions.
    pub(crate) fn next_header(&self, head: &Sealed<Header>) -> Header {
        next_block_header(&self.chain_spec(), head, &self.next_block_attributes(head))
    }

    /// Returns the header of the block after the pending one, at least a second later.
    pub(crate) fn header_after_pending(&self, pending: &Sealed<Header>) -> Header {
        let mut attributes = self.next_block_attributes(pending);
        attributes.timestamp = attributes.timestamp.max(pending.timestamp.saturating_add(1));
        next_block_header(&self.chain_spec(), pending, &attributes)
    }

    /// Builds the pending block. If `trial` is given, a fork's upstream values are read through it.
    pub(super) fn build_pending(
        &self,
        trial: Option<Arc<blockraft_upstream::SpeculativeForkStateReader>>,
    ) -> RpcResult<PendingBlock> {
        let spec = self.chain_spec();
        let watermark = self.applied_watermark();
        // Head, edits and pool change together under the pool's lock.
        let pool = self.pool.read();
        let parent = self.store.head();
        let development = self.store.development_state();
        let mut head_view = self.store.state_view(parent.number)?;
        if let Some(trial) = trial {
            head_view = head_view.with_fork_base(trial);
        }
        let attributes = self.next_block_attributes(&parent);
        let header = next_block_header(&spec, &parent, &attributes);
        let pool_candidates = pool.candidates_after_in_flight(
            &InFlightNonces::new(),
            CandidateTxOrder::for_chain(&spec, &development.controls),
            header.base_fee_per_gas.map_or(0, u128::from),
            BLOCK_TX_COUNT_MAX,
            header.gas_limit,
        );
        let inputs = self.pending_block_inputs(&pool);
        drop(pool);
        let candidates: Vec<Transaction> =
            pool_candidates.iter().map(|(_, tx)| without_blob_sidecar(tx)).collect();

        let input = BlockBuildInput {
            spec: &spec,
            parent: &parent,
            attributes: &attributes,
            candidate_transactions: &candidates,
        };
        let (built, has_timed_out) = self.execute_pending(&input, head_view)?;
        let edits = development
            .account_edits_at_block(parent.number)?
            .map(|edits| edits.diff_index.clone());
        let changes = Arc::new(StateDiffIndex::stacked_on(edits, &built.diff));
        let extension =
            PendingBlockTotals::new(inputs, &input, &built, has_timed_out, changes.clone());
        let header = Header { state_root: parent.state_root, ..built.header };
        let block = SealedBlock {
            header: Sealed::new_unchecked(header, B256::ZERO),
            transactions: built.transactions,
            receipts: built.receipts,
            ommers: Vec::new(),
            withdrawals: built.withdrawals,
        };
        let view = self.store.state_view_with_edits(parent.number, Some(changes))?;
        let executed = ExecutedPendingBlock {
            block: Arc::new(block),
            diff: Arc::new(built.diff),
            view: view.clone(),
        };
        Ok(PendingBlock {
            executed,
            block_watermark: watermark,
            view,
            state_watermark: watermark,
            extension,
        })
    }

    /// Executes the pending block's candidate transactions on a state. Also returns whether the
    /// time limit was reached.
    fn execute_pending(
        &self,
        input: &BlockBuildInput<'_>,
        view: StateView,
    ) -> RpcResult<(BuiltBlock, bool)> {
        let expires_at = Instant::now() + Duration::from_millis(PENDING_BLOCK_BUILD_MS_MAX);
        let deadline = Some(ExecutionDeadline::new(move || Instant::now() >= expires_at));
        let is_fork = self.fork_backend().is_some();
        let code_cache = (!is_fork).then(|| self.caches.code.clone());
        let watchdog = self.backend.tx_watchdog();
        let options =
            ExecutionOptions { deadline, code_cache, watchdog, ..ExecutionOptions::default() };
        let built = build_block_parallel(
            input,
            &SystemSlotSkippingReader::new(view.with_shared_reads(), is_fork.then_some(input)),
            options,
        );
        Ok((built.map_err(RpcError::internal)?.block, Instant::now() >= expires_at))
    }

    /// Returns the index of the last applied entry, and the pool's next id, which advances slightly
    /// before its `Admit` entry counts as applied.
    fn applied_watermark(&self) -> LogAndPoolWatermark {
        let applied = self.store.applied_position().position.map_or(0, |position| position.index);
        (applied, self.pool.read().next_admission_id())
    }

    /// Returns the attributes of a block that is built on `parent` now.
    fn next_block_attributes(&self, parent: &Sealed<Header>) -> BlockAttributes {
        let now_ms = match &self.dev_chain_backend {
            Some(development) => development.now_ms(),
            None => self.backend.unix_seconds().saturating_mul(1000),
        };
        self.backend.next_block_attributes(parent, now_ms)
    }
}
