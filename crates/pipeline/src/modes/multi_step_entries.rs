//! Applies the entries that have several steps, or that remove blocks: forkchoice updates, reverts,
//! resets, loaded blocks and a fork's base values.

use crate::{apply::log_entry::AppliedEntryStepOutput, chain::ReplicatedChain, error::ChainError};
use alloy_eips::BlockNumHash;
use blockraft_replica::{
    AppliedEntryResult, ChainEvent, LogEntryApplyStep, LogEntryStepEffects, PendingLogEntrySteps,
    UnwindChainStep,
};
use std::ops::Range;

impl ReplicatedChain {
    /// Performs the steps of the entry at `index`, until one returns its result.
    pub(crate) fn apply_steps(
        &self,
        index: u64,
        mut steps: PendingLogEntrySteps,
        is_local_proposal: bool,
    ) -> Result<AppliedEntryResult, ChainError> {
        // Readers wait during an unwind, so one that writes to the disk begins only with room.
        if steps.lowest_kept_block().is_some_and(|to| to < self.store().persisted_head_number()) {
            self.full_disk.wait_for_room(self.store())?;
        }

        // Clients see a reorganization as one change, so its notifications wait for its last step.
        let head_change =
            if steps.is_reorg() { Some(self.store().begin_head_change()) } else { None };
        let _replacement = steps.removes_blocks().then(|| self.head_history.begin_replacement());
        let mut events = Vec::new();
        let mut unwound_to = None;
        let mut replaced_numbers = 0..0;

        let result = loop {
            let step = steps.next_step(self)?;
            let appends = matches!(
                step,
                LogEntryApplyStep::AppendBlock(_) | LogEntryApplyStep::RestoreBlock(_)
            );
            let kept_head = match &step {
                LogEntryApplyStep::Unwind(unwind) => Some(unwind.target_header.number),
                LogEntryApplyStep::ReplaceChain(_) => Some(self.store().genesis().header.number),
                _ => None,
            };
            if let Some(kept_head) = kept_head {
                replaced_numbers = kept_head + 1..self.store().head_number() + 1;
            }

            // A block advances the position later, so that reads do not wait for its state root.
            if !appends {
                self.lock_visible_position_for(index).advance_to(index);
            }

            let (event, result) = self.run_step(index, step)?;
            if kept_head.is_some() {
                let head = self.store().head_arc();
                let is_genesis = head.number == self.store().genesis().header.number;
                if is_genesis || self.base_fee_history.lock().levels_after(head.number).is_none() {
                    self.restart_base_fee_history();
                }
                unwound_to = Some(BlockNumHash::new(head.number, head.hash()));
            }

            events.extend(event);
            if head_change.is_none() {
                for event in events.drain(..) {
                    self.publish_event(event, index, is_local_proposal);
                }
            }

            if appends {
                self.trie().maintain_after_block()?;
            }
            if let Some(result) = result {
                break result;
            }
        };

        if let Some(finality) = steps.finality_hashes() {
            self.finality.send_replace(finality);
        }
        drop(head_change);

        if let Some(head) = unwound_to {
            self.record_unwind(index, head, replaced_numbers, &events);
        }
        for event in events {
            self.publish_event(event, index, is_local_proposal);
        }
        Ok(result)
    }

    /// Records an unwind for filters and subscriptions. `replaced_numbers` are the unwound blocks,
    /// of which the events may hold only the last.
    fn record_unwind(
        &self,
        index: u64,
        head: BlockNumHash,
        replaced_numbers: Range<u64>,
        events: &[ChainEvent],
    ) {
        let removed = events.iter().find_map(|event| match event {
            ChainEvent::BlocksRemoved(blocks) => Some(blocks.as_slice()),
            _ => None,
        });
        let removed = removed.unwrap_or_default();
        let unread = replaced_numbers.start..replaced_numbers.end - removed.len() as u64;
        self.head_history.record_unwind(index, head, unread, removed);
    }

    fn run_step(
        &self,
        index: u64,
        step: LogEntryApplyStep,
    ) -> Result<AppliedEntryStepOutput, ChainError> {
        match step {
            LogEntryApplyStep::Update(update) => return Ok(self.apply_update(*update)),
            LogEntryApplyStep::AppendBlock(append) => return self.append_block(index, *append),
            LogEntryApplyStep::RestoreBlock(restore) => {
                let head = self.store().head_number();
                let simulate = || self.simulated_state_root(head, restore.diff(), &|| false);
                let root = self.full_disk.retry(simulate)?;
                return self.append_block(index, restore.with_state_root(root));
            }
            LogEntryApplyStep::Unwind(unwind) => return self.unwind_blocks(*unwind),
            LogEntryApplyStep::ReplaceChain(restart) => return self.restart_from_genesis(*restart),
            LogEntryApplyStep::StoreBaseValues(values) => {
                if self.fork_backend().is_none_or(|backend| backend.matches_origin_tag(&values)) {
                    self.full_disk.retry(|| self.store().add_fork_base_values(&values))?;
                }
            }
            LogEntryApplyStep::SetFinality(finality) => self.store().set_finality(finality),
            LogEntryApplyStep::StorePayload(payload) => {
                self.submitted_payloads.lock().insert(*payload)
            }
            LogEntryApplyStep::StoreBuildRequest(request) => {
                self.submitted_payloads.lock().insert_build_request(*request)
            }
        }
        Ok((None, None))
    }

    /// Unwinds the chain. If this member has pruned the target's state, it fails before it changes
    /// anything.
    fn unwind_blocks(&self, unwind: UnwindChainStep) -> Result<AppliedEntryStepOutput, ChainError> {
        let from = self.store().head_number();
        let to = unwind.target_header.number;
        let _pruning_guard = if to < from { Some(self.store().suspend_pruning()) } else { None };
        self.store().state_view_with_edits(to, None)?;

        if self.store().settings().logged_kind().is_following() {
            tracing::info!(
                from,
                to,
                "unwinding blocks after a reorganisation of the followed chain"
            );
            metrics::counter!("blockraft_follow_reorgs_total").increment(1);
        } else if !self.store().settings().logged_kind().is_development {
            tracing::info!(from, to, "unwinding blocks at the request of the consensus client");
            metrics::counter!("blockraft_engine_unwound_blocks_total").increment(from - to);
        }

        let mut trie = self.trie().lock();
        let is_trie_unwound = self.trie().unwind(&mut trie, &unwind.target_header)?;
        let mut pool = self.write_pool_after(&trie);
        let LogEntryStepEffects { storage_changes, chain_event, entry_result } =
            unwind.apply(self, &mut pool)?;
        if to < from {
            self.store().begin_unwind(to, storage_changes)?
        } else {
            self.store().apply(storage_changes)
        }
        drop(pool);

        // The trie stays locked, because it reads its evicted nodes from the shards.
        if to < from {
            let finished = self.full_disk.retry(|| self.store().finish_unwind());
            finished.inspect_err(|error| trie.discard_after(error))?;
        }
        if !is_trie_unwound {
            self.trie().reopen(&mut trie)?;
        }
        Ok((chain_event, entry_result))
    }
}
