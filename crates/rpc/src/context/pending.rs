//! The `pending` block, which would be next if it were built now, and the state after it.
//!
//! It is built on demand by the leader's rules, and cached until an entry is applied or the clock's second changes.

use crate::{
    context::api::Api,
    error::{RpcError, RpcResult},
};
use alloy_consensus::{Header, Sealed};
use alloy_primitives::B256;
use blockraft_execution::{
    BlockAttributes, BuildInput, Deadline, ExecutionOptions, RingBuffers, build, next_header,
};
use blockraft_primitives::{
    AdmissionId, DiffIndex, SealedBlock, Transaction,
    limits::{BLOCK_TX_COUNT_MAX, PENDING_RUN_MS_MAX},
    without_sidecar,
};
use blockraft_protocol::{PendingNonces, Priority};
use blockraft_storage::StateView;
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// The pool's transactions that fit the next block, executed on the head.
#[derive(Debug)]
pub(crate) struct PendingBlock {
    /// The pending block. Its hash is zero, and its state root is the parent's.
    pub(crate) block: SealedBlock,
    /// The state after it.
    pub(crate) view: StateView,
    /// [`Api::progress`] before it was built.
    progress: (u64, AdmissionId),
}

impl Api {
    /// Returns the pending block. It has every transaction that fits of those acknowledged before the call. Blocking.
    pub(crate) fn pending_block(&self) -> RpcResult<Arc<PendingBlock>> {
        let (progress, timestamp) = (self.progress(), self.next_timestamp(&self.store.head()));
        // Held during a build, so that the requests that wait share the next one.
        let mut cached = self.pending_cache.lock();
        let is_current = |pending: &&Arc<PendingBlock>| {
            pending.progress >= progress && pending.block.header.timestamp >= timestamp
        };
        if let Some(pending) = cached.as_ref().filter(is_current) {
            return Ok(pending.clone());
        }
        Ok(cached.insert(Arc::new(self.build_pending(None)?)).clone())
    }

    /// Returns the header of the block after `head`, as far as it is known without its transactions.
    pub(crate) fn next_header(&self, head: &Sealed<Header>) -> Header {
        next_header(&self.spec(), head, &self.next_attributes(head))
    }

    /// Builds the pending block. With a trial, it reads a fork's base through that.
    pub(super) fn build_pending(
        &self,
        trial: Option<Arc<blockraft_fork::Trial>>,
    ) -> RpcResult<PendingBlock> {
        let (spec, progress) = (self.spec(), self.progress());
        // Head, edits and pool change together under the pool's lock.
        let pool = self.pool.read();
        let (parent, development) = (self.store.head(), self.store.development());
        let mut head_view = self.store.view(parent.number)?;
        if let Some(trial) = trial {
            head_view = head_view.with_base(trial);
        }
        let attributes = self.next_attributes(&parent);
        let header = next_header(&spec, &parent, &attributes);
        let offered = pool.candidates_after(
            &PendingNonces::new(),
            Priority::of(&spec, &development.controls),
            header.base_fee_per_gas.map_or(0, u128::from),
            BLOCK_TX_COUNT_MAX,
            header.gas_limit,
        );
        drop(pool);
        let candidates: Vec<Transaction> =
            offered.iter().map(|(_, tx)| without_sidecar(tx)).collect();

        let input = BuildInput {
            spec: &spec,
            parent: &parent,
            attributes: &attributes,
            candidates: &candidates,
        };
        let until = Instant::now() + Duration::from_millis(PENDING_RUN_MS_MAX);
        let deadline = Some(Deadline::new(move || Instant::now() >= until));
        let options = ExecutionOptions { deadline, ..ExecutionOptions::default() };
        let built =
            build(&input, &RingBuffers::new(head_view, self.fork().map(|_| &input)), options);
        let built = built.map_err(RpcError::internal)?.block;
        let changes = DiffIndex::over(
            development.edits_on(parent.number).map(|edits| edits.index.clone()),
            &built.diff,
        );
        let header = Header { state_root: parent.state_root, ..built.header };
        let block = SealedBlock {
            header: Sealed::new_unchecked(header, B256::ZERO),
            transactions: built.transactions,
            receipts: built.receipts,
            ommers: Vec::new(),
            withdrawals: built.withdrawals,
        };
        let view = self.store.view_with(parent.number, Some(Arc::new(changes)))?;
        Ok(PendingBlock { block, view, progress })
    }

    /// Returns the index of the last applied entry, and the pool's next id, which an `Admit` entry moves a moment earlier.
    fn progress(&self) -> (u64, AdmissionId) {
        let applied = self.store.applied().position.map_or(0, |position| position.index);
        (applied, self.pool.read().next_id())
    }

    fn next_attributes(&self, head: &Header) -> BlockAttributes {
        let (options, controls) = (self.next_options(), &self.store.development().controls);
        BlockAttributes {
            timestamp: self.next_timestamp(head),
            base_fee: controls.next.base_fee,
            exact_gas_limit: controls.gas_limit.is_some(),
            difficulty: None,
            prev_randao: controls.next.prev_randao.unwrap_or_default(),
            fee_recipient: options.fee_recipient,
            gas_limit: options.gas_limit.unwrap_or(head.gas_limit),
            gasless: options.gasless,
            ..Default::default()
        }
    }

    /// Returns the time that a block built now would have. On a development chain clients set the clock.
    fn next_timestamp(&self, head: &Header) -> u64 {
        let earliest =
            head.timestamp.saturating_add(u64::from(self.next_options().block_time_ms >= 1000));
        match &self.development {
            Some(development) => {
                self.store.development().controls.timestamp(development.now_ms(), head, earliest)
            }
            None => earliest.max(self.backend.unix_seconds()),
        }
    }
}
