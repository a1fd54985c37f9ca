//! Implements Raft's [`RaftApplication`] trait for the chain.

mod state_replacement;

pub use state_replacement::VerifiedReplacementState;

use super::{
    skipped_log_entries::{SkippedLogEntryTracker, is_pruned_error},
    state_transfer_donor::StateTransferDonorService,
};
use crate::{apply::persister::PersistenceService, chain::ReplicatedChain, error::ChainError};
use alloy_primitives::B64;
use blockraft_primitives::{
    AppliedLogPosition, DevelopmentCommand, LogEntry, NodeId, is_dev_command_entry,
    is_tx_admission_entry,
};
use blockraft_raft::{
    CommittedEntry, CommittedEntryPayload, PeerHandlerError, RaftApplication, StateMachineError,
    StateMachineResponse, applied_cluster_members,
};
use bytes::Bytes;
use std::{sync::Arc, time::Duration};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Maximum total size of entries that are applied inline, without moving to another thread. It
/// holds about 30 value transfers.
const INLINE_APPLY_BYTES_MAX: usize = 4096;
/// Maximum total size of the skipped (committed but unapplied) entries that are read from the log
/// at once.
const SKIPPED_ENTRY_READ_BYTES_MAX: usize = 4 << 20;
/// Interval between checks that the Raft log has written the committed entries that this member
/// skipped instead of applying.
const LOG_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Applies committed entries to the chain, with backpressure when persistence falls behind.
#[derive(Debug)]
pub struct ChainRaftApplication {
    /// This member's chain.
    pub chain: Arc<ReplicatedChain>,
    /// Writes applied blocks to disk.
    pub persistence: Arc<PersistenceService>,
    /// Serves this member's state to others.
    pub donor: StateTransferDonorService,
    /// The committed entries that wait for a state transfer.
    pub skipped_entries: SkippedLogEntryTracker,
    /// Index of the last applied entry, for tasks that wait for it.
    pub applied_index_sender: watch::Sender<u64>,
}

impl ChainRaftApplication {
    /// Replaces the state by another member's, at the position from which Raft continues.
    pub fn install_snapshot(
        &self,
        state: VerifiedReplacementState,
    ) -> Result<(), StateMachineError> {
        let _applying = self.skipped_entries.lock();
        let installed = self.replace_state(state);
        installed.map(drop).map_err(|e| {
            StateMachineError::new("install a state snapshot received from another member", e)
        })
    }

    /// Installs a state whose log position lies within the skipped entries, then applies the
    /// skipped entries after it. Blocks the calling thread.
    pub fn install_and_apply_skipped(
        &self,
        state: VerifiedReplacementState,
        stop: &CancellationToken,
    ) -> Result<(), ChainError> {
        let _applying = self.skipped_entries.lock();
        let Some(skipped) = self.skipped_entries.skipped_range() else { return Ok(()) };
        let log = self.chain.store().raft_log();
        // Raft applies an entry that a majority has, possibly before this member has written it.
        while log.bounds()?.last < Some(skipped.last) {
            if stop.is_cancelled() {
                return Ok(());
            }
            std::thread::sleep(LOG_POLL_INTERVAL);
        }
        let mut index = self.replace_state(state)? + 1;
        while index <= skipped.last {
            if stop.is_cancelled() {
                // No later entry may be applied before these.
                self.skipped_entries.skip(index);
                break;
            }
            let records = log.read(index..skipped.last + 1, SKIPPED_ENTRY_READ_BYTES_MAX)?;
            if records.is_empty() {
                let source = std::io::ErrorKind::NotFound.into();
                return Err(ChainError::UndecodableLogEntry { index, source });
            }
            for record in records {
                let entry = CommittedEntry::decode(record.index, &record.bytes);
                self.apply_or_skip(
                    entry.map_err(|source| ChainError::UndecodableLogEntry { index, source })?,
                )?;
                index += 1;
            }
        }
        Ok(())
    }

    /// Installs another member's state, and returns the index of the last log entry applied to it.
    fn replace_state(&self, state: VerifiedReplacementState) -> Result<u64, ChainError> {
        self.chain.full_disk.wait_for_room(self.chain.store())?;
        let staged = state.prepare_install(&self.chain)?;
        let index = staged.store().applied_position().position.map_or(0, |position| position.index);
        self.chain.install_snapshot(staged)?;
        self.skipped_entries.clear();
        self.applied_index_sender.send_replace(index);
        Ok(index)
    }

    /// Applies or skips a committed entry. Once an entry needs a pruned block, it and all later
    /// entries are skipped until a state transfer completes.
    fn apply_or_skip(&self, entry: CommittedEntry) -> Result<StateMachineResponse, ChainError> {
        let store = self.chain.store();
        let position = entry.position;
        let index = position.index;
        if self.skipped_entries.skipped_range().is_some()
            || self.may_have_different_genesis(&entry)?
        {
            self.skipped_entries.skip(index);
            return Ok(StateMachineResponse::default());
        }
        self.persistence.wait_for_backlog_capacity(store);
        let response = match self.chain.apply_raft_entry(entry) {
            Err(error) if is_pruned_error(&error) => {
                let applied = store.applied_position();
                if !applied_cluster_members(&applied)?.into_keys().eq([store.identity().node_id]) {
                    tracing::warn!(
                        index, %error,
                        "the cluster rolled the chain back further than this member's retained history; this member will \
                         download the state from another member"
                    );
                    self.skipped_entries.skip(index);
                    return Ok(StateMachineResponse::default());
                }
                // The only member has no donor. A later member could apply the entry, so it must
                // never replay this log.
                self.chain.full_disk.retry(|| store.transfers().mark_state_not_in_log())?;
                tracing::error!(
                    index, %error,
                    "ignored a request to roll the chain back further than the retained history; raise --history to \
                     allow deeper rollbacks"
                );
                self.chain
                    .apply_blank_entry(AppliedLogPosition { position: Some(position), ..applied });
                StateMachineResponse::default()
            }
            Err(error) if error.is_disk_full() && self.chain.full_disk.is_stopped() => {
                tracing::warn!(
                    index, %error,
                    "the node stops while the disk is full; the next start will apply the rest of the log"
                );
                self.skipped_entries.skip(index);
                return Ok(StateMachineResponse::default());
            }
            response => response?,
        };
        self.skipped_entries.record_applied(index);
        self.applied_index_sender.send_replace(index);
        Ok(response)
    }

    /// Returns whether `entry` begins a log that may not fit this member's genesis. This applies if
    /// the genesis stems from a fork reset, which may have happened only on a chain that is now
    /// retired. Only a member that bootstrapped the cluster knows that the log began on that
    /// genesis.
    fn may_have_different_genesis(&self, entry: &CommittedEntry) -> Result<bool, ChainError> {
        let store = self.chain.store();
        let CommittedEntryPayload::Membership(membership) = &entry.payload else {
            return Ok(false);
        };
        if store.applied_index().is_some() || !store.was_fork_reset() {
            return Ok(false);
        }
        let bootstrap =
            AppliedLogPosition { membership: membership.clone(), ..store.applied_position() };
        Ok(!applied_cluster_members(&bootstrap)?.contains_key(&store.identity().node_id))
    }

    /// Returns the length of an entry that is cheap to apply if it is short: an admission, an
    /// instant block that this node has built, or a test method that unwinds no block. On a fork a
    /// test method may wait for the upstream, so it does not qualify.
    fn inline_entry_len(&self, entry: &CommittedEntry) -> Option<usize> {
        let CommittedEntryPayload::ApplicationData(bytes) = &entry.payload else { return None };
        let is_quick_command = || {
            bytes.len() <= INLINE_APPLY_BYTES_MAX
                && is_dev_command_entry(bytes)
                && self.chain.fork_backend().is_none()
                && matches!(LogEntry::decode(bytes), Ok(LogEntry::Development(entry))
                    if self.is_inline_command(entry.command.without_history_window()))
        };
        let is_own_instant_block = || {
            let diff = self.chain.proposed_entries.instant_block_diff(bytes);
            diff.is_some_and(|diff| self.chain.trie().is_ready_to_apply(&diff))
        };
        (is_tx_admission_entry(bytes) || is_own_instant_block() || is_quick_command())
            .then_some(bytes.len())
    }

    fn is_inline_command(&self, command: &DevelopmentCommand) -> bool {
        use DevelopmentCommand::{Edit, Mine, Revert, Set, Snapshot};
        let store = self.chain.store();
        // A snapshot copies the pool, and a revert replaces it.
        let is_pool_empty = || self.chain.try_read_pool().is_some_and(|pool| pool.is_empty());
        match command {
            Edit(_) | Set(_) | Mine { .. } => true,
            Snapshot => is_pool_empty(),
            Revert(id) => {
                let is_at_head = store.development_state().snapshot(*id).is_some_and(|snapshot| {
                    snapshot.head_block.0 == store.head_number() && snapshot.has_empty_pool()
                });
                is_at_head && is_pool_empty() && self.chain.trie().is_idle()
            }
            _ => false,
        }
    }
}

impl ReplicatedChain {
    /// Applies a Raft entry of any kind.
    pub fn apply_raft_entry(
        &self,
        entry: CommittedEntry,
    ) -> Result<StateMachineResponse, ChainError> {
        let mut applied = self.store().applied_position();
        applied.position = Some(entry.position);
        match entry.payload {
            CommittedEntryPayload::Blank => self.apply_blank_entry(applied),
            CommittedEntryPayload::Membership(membership) => {
                applied.membership = membership;
                self.apply_blank_entry(applied);
            }
            CommittedEntryPayload::ApplicationData(bytes) => {
                return self.apply_log_entry(entry.position, &bytes).map(StateMachineResponse::new);
            }
        }
        Ok(StateMachineResponse::default())
    }
}

impl RaftApplication for ChainRaftApplication {
    fn applied_position(&self) -> AppliedLogPosition {
        self.chain.store().applied_position()
    }

    fn apply(
        &self,
        entries: Vec<CommittedEntry>,
    ) -> Result<Vec<StateMachineResponse>, StateMachineError> {
        let _applying = self.skipped_entries.lock();
        let responses: Result<Vec<_>, _> =
            entries.into_iter().map(|entry| self.apply_or_skip(entry)).collect();
        let responses =
            responses.map_err(|e| StateMachineError::new("apply a committed Raft log entry", e))?;
        self.persistence.wake_if_batch_is_full(self.chain.store());
        Ok(responses)
    }

    fn can_apply_inline(&self, entries: &[CommittedEntry]) -> bool {
        let bytes: Option<usize> = entries.iter().map(|entry| self.inline_entry_len(entry)).sum();
        bytes.is_some_and(|bytes| bytes <= INLINE_APPLY_BYTES_MAX)
            && self.skipped_entries.is_idle()
            && self
                .persistence
                .backlog_limit()
                .has_capacity(self.chain.store().unpersisted_backlog())
            && !self.chain.is_pool_locked()
    }

    fn may_defer_commit_notification(&self, entry: &[u8]) -> bool {
        is_tx_admission_entry(entry)
    }

    fn first_entry_as_leader(&self) -> Option<Bytes> {
        Some(LogEntry::Leadership { id: B64::random().into() }.encode().into())
    }

    fn persisted_position(&self) -> AppliedLogPosition {
        self.chain.store().persisted_position()
    }

    fn has_unlogged_state(&self) -> bool {
        self.chain.store().transfers().has_state_not_in_log()
    }

    fn serve_state_transfer(
        &self,
        peer: NodeId,
        request: &[u8],
    ) -> Result<Bytes, PeerHandlerError> {
        self.donor.serve(peer, request)
    }
}
