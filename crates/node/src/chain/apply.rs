//! Performs the steps of a log entry on the trie, the pool and the store, and notifies
//! subscribers.
//!
//! Locks are acquired in one order: the trie, then the pool. Both are held until the store has the
//! step, so that the three are always at the same head.

use super::{Chain, divergence::FailedEntry, trie::TrieUpdate};
use crate::{clock::Stopwatch, error::NodeError, observe::serial::TimedGuard};
use alloy_eips::BlockNumHash;
use blockraft_api::HeadChange;
use blockraft_primitives::{AppliedPosition, AppliedStep, LogEntry, LogPosition, SealedBlock};
use blockraft_replica::{
    Append, Applied, ChainEvent, EntryResult, Rejection, SerialStage, Step, Transition, Unwind,
    Update,
};
use std::sync::Arc;

/// The event to publish and the entry's result, if any, after a step has been stored.
pub(super) type Stored = (Option<ChainEvent>, Option<EntryResult>);

impl Chain {
    /// Applies a log entry without application data: a new leader's blank entry, or a membership
    /// change.
    pub(crate) fn apply_blank(&self, applied: AppliedPosition) {
        self.store.apply(AppliedStep::blank(applied));
        self.record_point();
    }

    /// Applies an application entry. An error is fatal: a node that cannot apply a committed entry
    /// must stop.
    pub(crate) fn apply(
        &self,
        position: LogPosition,
        bytes: &[u8],
    ) -> Result<EntryResult, NodeError> {
        let stopwatch = Stopwatch::start();
        let index = position.index;
        let result = self.run_transition(position, bytes);
        stopwatch.record_stage("apply");
        self.record_pool();
        match &result {
            Ok(result) => {
                self.record_point();
                result.rejection().into_iter().for_each(|it| self.log_rejection(index, it))
            }
            Err(error) => self.divergence.check(error, Some(FailedEntry { index, bytes })),
        }
        result
    }

    fn run_transition(
        &self,
        position: LogPosition,
        bytes: &[u8],
    ) -> Result<EntryResult, NodeError> {
        let cached_entry = self.own_entries.take(bytes);
        let is_local_proposal = cached_entry.is_some();
        let mut transition = match cached_entry.map_or_else(|| LogEntry::decode(bytes), Ok) {
            Ok(entry) => {
                self.read_ahead.entry(&entry);
                // The timeline of a block includes the admission of its transactions, so that is
                // recorded first.
                if let LogEntry::InstantBlock(entry) = &entry {
                    let transactions = entry.batch.transactions.iter();
                    self.timelines.record_admission(
                        transactions,
                        position.index,
                        is_local_proposal,
                    );
                }
                Transition::new(self, position, entry)?
            }
            Err(error) => Transition::undecodable(position, error)?,
        };
        // Clients see a reorganization as one change, so its notifications wait for its last step.
        let head_change = transition.is_reorganization().then(|| self.store.begin_head_change());
        let mut events = Vec::new();
        let mut unwound_to = None;
        let result = loop {
            let step = transition.next_step(self)?;
            let appends = matches!(step, Step::Append(_) | Step::Restore(_));
            let unwinds = matches!(step, Step::Unwind(_) | Step::Restart(_));
            let (event, result) = self.run_step(position.index, step)?;
            if unwinds {
                let head = self.store.shared_head();
                unwound_to = Some(BlockNumHash::new(head.number, head.hash()));
            }
            events.extend(event);
            if head_change.is_none() {
                events
                    .drain(..)
                    .for_each(|event| self.publish(event, position.index, is_local_proposal));
            }
            if appends {
                self.trie.after_block()?;
            }
            if let Some(result) = result {
                break result;
            }
        };
        if let Some(finality) = transition.finality() {
            self.finality.send_replace(finality);
        }
        drop(head_change);
        if let Some(head) = unwound_to {
            let removed = events.iter().find_map(|event| match event {
                ChainEvent::BlocksRemoved(blocks) => Some(blocks.as_slice()),
                _ => None,
            });
            self.head_history.record_unwind(position.index, head, removed.unwrap_or_default());
        }
        events.into_iter().for_each(|event| self.publish(event, position.index, is_local_proposal));
        Ok(result)
    }

    fn run_step(&self, index: u64, step: Step) -> Result<Stored, NodeError> {
        match step {
            Step::Update(update) => return Ok(self.update(*update)),
            Step::Append(append) => return self.append(index, *append),
            Step::Restore(restore) => {
                let head = self.store.head_number();
                let root = self.simulated_root(head, restore.diff(), &|| false)?;
                return self.append(index, restore.with_root(root));
            }
            Step::Unwind(unwind) => return self.unwind(*unwind),
            Step::Restart(restart) => return self.restart(*restart),
            Step::BaseValues(values) => {
                if self.fork().is_none_or(|base| base.owns(&values)) {
                    self.store.add_base_values(&values)?;
                }
            }
            Step::Finality(finality) => self.store.set_finality(finality),
            Step::Payload(payload) => self.named.lock().insert(*payload),
            Step::Build(build) => self.named.lock().begin(*build),
        }
        Ok((None, None))
    }

    pub(super) fn update(&self, update: Update) -> Stored {
        let mut pool = TimedGuard::new(self.pool.write(), SerialStage::Admit);
        let Applied { step, event, result } = update.apply(self, &mut pool);
        self.store.apply(step);
        (event, result)
    }

    fn append(&self, index: u64, append: Append) -> Result<Stored, NodeError> {
        let hash = append.hash();
        let header = append.header();
        let diff = append.diff();
        self.read_ahead.diff(diff);
        let committed = self.timelines.committed(index, diff);
        let trie = match self.trie.apply(TrieUpdate { hash, header, diff }) {
            // The trie has verified the parent's root. The block's builder has applied it without
            // this check, and is repaired once the members have compared their chains.
            Err(error @ NodeError::WrongRoot { number, got, .. }) if number == header.number => {
                return append
                    .rejection(self, got)?
                    .map(|rejection| self.update(rejection))
                    .ok_or(error);
            }
            trie => trie?,
        };
        let mut pool = TimedGuard::new(self.pool.write(), SerialStage::Include);
        let Applied { step, event, result } = append.apply(self, &mut pool);
        let block = step.block.as_ref().expect("the step appends a block").block.clone();
        self.store.apply(step);
        drop((pool, trie));
        self.timelines.applied(&block, committed);
        self.named.lock().prune(block.number());
        record_block(&block);
        Ok((event, result))
    }

    /// Unwinds the chain. If this member has pruned the target's state, it fails before it changes
    /// anything.
    fn unwind(&self, unwind: Unwind) -> Result<Stored, NodeError> {
        let from = self.store.head_number();
        let to = unwind.target.number;
        let _hold = (to < from).then(|| self.store.hold_history());
        self.store.view_with(to, None)?;
        if self.store.settings().is_following() {
            tracing::info!(
                from,
                to,
                "unwinding blocks after a reorganisation of the followed chain"
            );
            metrics::counter!("blockraft_follow_reorgs_total").increment(1);
        } else if !self.store.settings().is_for_development() {
            tracing::info!(from, to, "unwinding blocks at the request of the consensus client");
            metrics::counter!("blockraft_engine_unwound_blocks_total").increment(from - to);
        }
        let mut trie = self.trie.lock();
        let is_trie_unwound = self.trie.unwind(&mut trie, &unwind.target)?;
        let mut pool = self.pool.write();
        let Applied { step, event, result } = unwind.apply(self, &mut pool)?;
        if to < from {
            self.store.unwind(to, step)?
        } else {
            self.store.apply(step)
        }
        drop(pool);
        if !is_trie_unwound {
            self.trie.reopen(&mut trie)?;
        }
        Ok((event, result))
    }

    /// Notifies subscribers of an event of the entry at `index`. A message without subscribers is
    /// dropped.
    fn publish(&self, event: ChainEvent, index: u64, is_local_proposal: bool) {
        match event {
            ChainEvent::Admitted { entered, executable } => {
                self.timelines.record_admission(entered.iter(), index, is_local_proposal);
                if self.pending.receiver_count() > 0 && !executable.is_empty() {
                    let _ = self.pending.send(executable.into());
                }
            }
            ChainEvent::Evicted(changes) => {
                tracing::warn!(
                    changes,
                    "evicting transactions because the transaction pool is nearly full; check for \
                     senders with nonce gaps or reduce the load"
                );
            }
            ChainEvent::BlockAdded(block) => self.publish_block(block, index),
            ChainEvent::InstantBlockAdded(block) => {
                if self.pending.receiver_count() > 0 {
                    let _ = self.pending.send(block.transactions.as_slice().into());
                }
                self.publish_block(block, index);
            }
            ChainEvent::BlocksRemoved(mut blocks) => {
                // One message carries all blocks with logs, so that a deep unwind cannot overrun
                // the channel.
                blocks.retain(|block| !block.header.logs_bloom.is_zero());
                if !blocks.is_empty() {
                    let _ = self.heads.send(HeadChange::Removed(blocks.into()));
                }
            }
            ChainEvent::SettingsChanged(content) => self.log_settings_change(&content),
        }
    }

    fn publish_block(&self, block: Arc<SealedBlock>, index: u64) {
        self.head_history.record_block(index, &block);
        let _ = self.heads.send(HeadChange::Added(block));
    }

    fn log_rejection(&self, index: u64, rejection: &Rejection) {
        let head = self.store.head_number();
        match rejection {
            Rejection::Stale | Rejection::OtherHead => tracing::debug!(index, head, "{rejection}"),
            Rejection::NotOnHead | Rejection::OtherSource | Rejection::Settings(_) => {
                tracing::warn!(index, head, "{rejection}");
            }
            Rejection::Malformed(_) => tracing::error!(index, head, "{rejection}"),
            Rejection::Invalid { origin, .. } => {
                let builder = origin.map(|origin| origin.proposer);
                tracing::error!(index, number = head + 1, builder, "{rejection}");
            }
        }
    }

    fn record_pool(&self) {
        let (pending, queued) = self.pool.read().status();
        metrics::gauge!("blockraft_txpool_pending_transactions").set(pending as f64);
        metrics::gauge!("blockraft_txpool_queued_transactions").set(queued as f64);
    }
}

fn record_block(block: &SealedBlock) {
    metrics::gauge!("blockraft_block_height").set(block.number() as f64);
    metrics::gauge!("blockraft_block_gas_used").set(block.header.gas_used as f64);
    metrics::counter!("blockraft_block_txs_total").increment(block.transactions.len() as u64);
    metrics::counter!("blockraft_block_gas_used_total").increment(block.header.gas_used);
}
