//! Performs the steps of a log entry on the trie, the pool and the store, and notifies
//! subscribers.
//!
//! Locks are acquired in one order: the trie, then the pool. Both are held until the store has the
//! step, so that the three are always at the same head.

use super::{
    ReplicatedChain, applied_visible_position, state_divergence::FailedLogEntry,
    trie::TrieBlockUpdate,
};
use crate::{
    clock::Stopwatch,
    error::NodeError,
    observe::{pool_lock_timing::TimedLockGuard, transaction_log},
};
use alloy_eips::BlockNumHash;
use blockraft_primitives::{
    AppliedLogPosition, LogEntry, RaftLogPosition, SealedBlock, StateMachineUpdate,
    is_tx_admission_entry,
};
use blockraft_replica::{
    AppendBlockStep, AppliedEntryResult, ChainEvent, LogEntryApplyStep, LogEntryRejection,
    LogEntryStepEffects, NonBlockUpdateStep, PendingLogEntrySteps, TxPoolLockStage,
    UnwindChainStep,
};

/// The event to publish and the entry's result, if any, after one step of applying a log entry has
/// been stored.
pub(super) type AppliedEntryStepOutput = (Option<ChainEvent>, Option<AppliedEntryResult>);

impl ReplicatedChain {
    /// Applies a log entry without application data: a new leader's blank entry, or a membership
    /// change.
    pub(crate) fn apply_blank_entry(&self, position: AppliedLogPosition) {
        self.store.apply(StateMachineUpdate::applied_position_only(position));
        self.visible_position.lock().pool = self.store.applied_index().unwrap_or(0);
        self.record_chain_point();
    }

    /// Applies an application entry. An error is fatal: a node that cannot apply a committed entry
    /// must stop.
    pub(crate) fn apply_log_entry(
        &self,
        position: RaftLogPosition,
        bytes: &[u8],
    ) -> Result<AppliedEntryResult, NodeError> {
        let stopwatch = Stopwatch::start();
        let index = position.index;
        let result = transaction_log::with_removals_logged(&self.pool, || {
            self.run_transition(position, bytes)
        });
        stopwatch.record_stage("apply");
        self.record_pool_metrics();

        match &result {
            Ok(result) => {
                self.record_chain_point();
                if let Some(rejection) = result.rejection() {
                    self.log_rejection(index, rejection);
                }
            }
            Err(error) => {
                self.divergence.report_if_wrong_state(error, Some(FailedLogEntry { index, bytes }))
            }
        }
        result
    }

    fn run_transition(
        &self,
        position: RaftLogPosition,
        bytes: &[u8],
    ) -> Result<AppliedEntryResult, NodeError> {
        let cached_entry = self.proposed_entries.take(bytes);
        let is_local_proposal = cached_entry.is_some();
        let decoded = match cached_entry {
            Some(entry) => Ok(entry),
            None => LogEntry::decode(bytes),
        };
        let begins_leadership = matches!(decoded, Ok(LogEntry::Leadership { .. }));
        let mut steps = match decoded {
            Ok(entry) => {
                // The proposer has read the senders for its precheck.
                if !is_local_proposal && let LogEntry::Admit(batch) = &entry {
                    self.prefetch_senders(&batch.transactions);
                }
                // The timeline of a block includes the admission of its transactions, so that is
                // recorded first.
                if let LogEntry::InstantBlock(entry) = &entry {
                    let transactions = entry.tx_batch.transactions.iter();
                    self.timelines.record_admission(
                        transactions,
                        position.index,
                        is_local_proposal,
                    );
                }
                PendingLogEntrySteps::new(self, position, entry)?
            }
            Err(error) => PendingLogEntrySteps::for_undecodable_entry(position, error)?,
        };

        // Clients see a reorganization as one change, so its notifications wait for its last step.
        let head_change =
            if steps.is_reorg() { Some(self.store.begin_head_change()) } else { None };
        let _replacement = steps.removes_blocks().then(|| self.head_history.begin_replacement());
        let mut events = Vec::new();
        let mut unwound_to = None;
        let mut replaced_numbers = None;
        let result = loop {
            let step = steps.next_step(self)?;
            let appends = matches!(
                step,
                LogEntryApplyStep::AppendBlock(_) | LogEntryApplyStep::RestoreBlock(_)
            );
            let unwinds =
                matches!(step, LogEntryApplyStep::Unwind(_) | LogEntryApplyStep::ReplaceChain(_));
            if matches!(step, LogEntryApplyStep::ReplaceChain(_)) {
                replaced_numbers =
                    Some(self.store.genesis().header.number + 1..self.store.head_number() + 1);
            }

            // A block advances the position later, so that reads do not wait for its state root.
            if is_tx_admission_entry(bytes) {
                self.visible_position.lock().pool = position.index;
            } else if !appends && !begins_leadership {
                self.visible_position.lock().advance_to(position.index);
            }

            let (event, result) = self.run_step(position.index, step)?;
            if unwinds {
                let head = self.store.head_arc();
                let is_genesis = head.number == self.store.genesis().header.number;
                if is_genesis || self.base_fee_history.lock().levels_after(head.number).is_none() {
                    self.restart_base_fee_history();
                }
                unwound_to = Some(BlockNumHash::new(head.number, head.hash()));
            }

            if let Some(event) = event {
                events.push(event);
            }
            if head_change.is_none() {
                for event in events.drain(..) {
                    self.publish_event(event, position.index, is_local_proposal);
                }
            }

            if appends {
                self.trie.maintain_after_block()?;
            }
            if let Some(result) = result {
                break result;
            }
        };

        // The index and the id change in one step. Clients see nothing of this entry.
        if begins_leadership {
            *self.visible_position.lock() = applied_visible_position(&self.store);
        }
        if let Some(finality) = steps.finality_hashes() {
            self.finality.send_replace(finality);
        }
        drop(head_change);

        if let Some(head) = unwound_to {
            let removed = events.iter().find_map(|event| match event {
                ChainEvent::BlocksRemoved(blocks) => Some(blocks.as_slice()),
                _ => None,
            });
            if let Some((numbers, removed)) = replaced_numbers.zip(removed) {
                let unread = numbers.start..numbers.end - removed.len() as u64;
                self.head_history.record_partial_unwind(position.index, head, unread, removed);
            } else {
                self.head_history.record_unwind(position.index, head, removed.unwrap_or_default());
            }
        }
        for event in events {
            self.publish_event(event, position.index, is_local_proposal);
        }
        Ok(result)
    }

    fn run_step(
        &self,
        index: u64,
        step: LogEntryApplyStep,
    ) -> Result<AppliedEntryStepOutput, NodeError> {
        match step {
            LogEntryApplyStep::Update(update) => return Ok(self.apply_update(*update)),
            LogEntryApplyStep::AppendBlock(append) => return self.append_block(index, *append),
            LogEntryApplyStep::RestoreBlock(restore) => {
                let head = self.store.head_number();
                let root = self.simulated_state_root(head, restore.diff(), &|| false)?;
                return self.append_block(index, restore.with_state_root(root));
            }
            LogEntryApplyStep::Unwind(unwind) => return self.unwind_blocks(*unwind),
            LogEntryApplyStep::ReplaceChain(restart) => return self.restart_from_genesis(*restart),
            LogEntryApplyStep::StoreBaseValues(values) => {
                if self.fork_backend().is_none_or(|backend| backend.matches_origin_tag(&values)) {
                    self.store.add_fork_base_values(&values)?;
                }
            }
            LogEntryApplyStep::SetFinality(finality) => self.store.set_finality(finality),
            LogEntryApplyStep::StorePayload(payload) => {
                self.submitted_payloads.lock().insert(*payload)
            }
            LogEntryApplyStep::StoreBuildRequest(request) => {
                self.submitted_payloads.lock().insert_build_request(*request)
            }
        }
        Ok((None, None))
    }

    pub(super) fn apply_update(&self, update: NonBlockUpdateStep) -> AppliedEntryStepOutput {
        let mut pool = TimedLockGuard::new(self.pool.write(), TxPoolLockStage::Admit);
        let LogEntryStepEffects { storage_changes, chain_event, entry_result } =
            update.apply(self, &mut pool);
        self.store.apply(storage_changes);
        (chain_event, entry_result)
    }

    fn append_block(
        &self,
        index: u64,
        append: AppendBlockStep,
    ) -> Result<AppliedEntryStepOutput, NodeError> {
        let hash = append.hash();
        let source = append.source();
        let header = append.header();
        let diff = append.diff();
        let committed = self.timelines.record_commit(index, diff);

        let updated = self.trie.apply_block(TrieBlockUpdate { hash, header, diff });
        self.visible_position.lock().advance_to(index);
        let trie = match updated {
            // The trie has verified the parent's root. The block's builder has applied it without
            // this check, and is repaired once the members have compared their chains.
            Err(error @ NodeError::StateRootMismatch { number, got, .. })
                if number == header.number =>
            {
                let Some(rejection) = append.reject_for_state_root(self, got)? else {
                    return Err(error);
                };
                return Ok(self.apply_update(rejection));
            }
            trie => trie?,
        };

        let mut pool = TimedLockGuard::new(self.pool.write(), TxPoolLockStage::IncludeBlock);
        let LogEntryStepEffects { storage_changes, chain_event, entry_result } =
            append.apply(self, &mut pool);
        let appended = storage_changes.block.as_ref().expect("the step appends a block");
        let block = appended.block.clone();
        self.offer_block_for_audit(appended, source);
        self.base_fee_history.lock().record_block(self, &block.header);
        self.store.apply(storage_changes);
        drop((pool, trie));

        self.timelines.record_applied(&block, committed);
        self.submitted_payloads.lock().prune(block.number());
        record_block_metrics(&block);
        Ok((chain_event, entry_result))
    }

    /// Unwinds the chain. If this member has pruned the target's state, it fails before it changes
    /// anything.
    fn unwind_blocks(&self, unwind: UnwindChainStep) -> Result<AppliedEntryStepOutput, NodeError> {
        let from = self.store.head_number();
        let to = unwind.target_header.number;
        let _pruning_guard = if to < from { Some(self.store.suspend_pruning()) } else { None };
        self.store.state_view_with_edits(to, None)?;

        if self.store.settings().logged_kind().is_following() {
            tracing::info!(
                from,
                to,
                "unwinding blocks after a reorganisation of the followed chain"
            );
            metrics::counter!("blockraft_follow_reorgs_total").increment(1);
        } else if !self.store.settings().logged_kind().is_development {
            tracing::info!(from, to, "unwinding blocks at the request of the consensus client");
            metrics::counter!("blockraft_engine_unwound_blocks_total").increment(from - to);
        }

        let mut trie = self.trie.lock();
        let is_trie_unwound = self.trie.unwind(&mut trie, &unwind.target_header)?;
        let mut pool = self.pool.write();
        let LogEntryStepEffects { storage_changes, chain_event, entry_result } =
            unwind.apply(self, &mut pool)?;
        if to < from {
            self.store.unwind(to, storage_changes)?
        } else {
            self.store.apply(storage_changes)
        }
        drop(pool);

        if !is_trie_unwound {
            self.trie.reopen(&mut trie)?;
        }
        Ok((chain_event, entry_result))
    }

    /// Notifies subscribers of an event of the entry at `index`. A message without subscribers is
    /// dropped.
    fn publish_event(&self, event: ChainEvent, index: u64, is_local_proposal: bool) {
        transaction_log::log_chain_event(&event, index);
        match event {
            ChainEvent::TransactionsAdmitted { entered, executable } => {
                self.timelines.record_admission(entered.iter(), index, is_local_proposal);
                if self.pending_transactions.receiver_count() > 0 && !executable.is_empty() {
                    let _ = self.pending_transactions.send(executable.into());
                }
            }
            ChainEvent::TransactionsEvicted(0) => {}
            ChainEvent::TransactionsEvicted(count) => {
                metrics::counter!("blockraft_txpool_evicted_transactions_total")
                    .increment(count as u64);
                tracing::warn!(
                    count,
                    "evicting transactions because the transaction pool is nearly full; check for \
                     senders with nonce gaps or reduce the load"
                );
            }
            ChainEvent::BlockAdded(block) => self.head_history.record_block(index, &block),
            ChainEvent::InstantBlockAdded(block) => {
                if self.pending_transactions.receiver_count() > 0 {
                    let _ = self.pending_transactions.send(block.transactions.as_slice().into());
                }
                self.head_history.record_block(index, &block);
            }
            // The caller has recorded the unwind, with the head that it left.
            ChainEvent::BlocksRemoved(_) => {}
            ChainEvent::SettingsChanged(content) => self.log_settings_change(&content),
        }
    }

    fn log_rejection(&self, index: u64, rejection: &LogEntryRejection) {
        let head = self.store.head_number();
        match rejection {
            LogEntryRejection::StaleBlock | LogEntryRejection::HeadChanged => {
                tracing::debug!(index, head, "{rejection}")
            }
            LogEntryRejection::ParentNotHead
            | LogEntryRejection::WrongBlockSource
            | LogEntryRejection::InvalidSettings(_) => {
                tracing::warn!(index, head, "{rejection}");
            }
            LogEntryRejection::Malformed(_) => tracing::error!(index, head, "{rejection}"),
            LogEntryRejection::InvalidBlock { proposer, .. } => {
                let builder = proposer.map(|proposer| proposer.member_number);
                tracing::error!(index, number = head + 1, builder, "{rejection}");
            }
        }
    }

    fn record_pool_metrics(&self) {
        let pool = self.pool.read();
        let (pending, queued) = pool.executable_and_queued_counts();
        metrics::gauge!("blockraft_txpool_usage_ratio").set(pool.usage_ratio());
        metrics::gauge!("blockraft_txpool_pending_transactions").set(pending as f64);
        metrics::gauge!("blockraft_txpool_queued_transactions").set(queued as f64);
    }
}

fn record_block_metrics(block: &SealedBlock) {
    metrics::gauge!("blockraft_block_height").set(block.number() as f64);
    metrics::gauge!("blockraft_block_gas_used").set(block.header.gas_used as f64);
    metrics::counter!("blockraft_block_txs_total").increment(block.transactions.len() as u64);
    metrics::counter!("blockraft_block_gas_used_total").increment(block.header.gas_used);
}
