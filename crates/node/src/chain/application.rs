//! Implements Raft's [`Application`] trait for the chain.

mod replacement;

pub(crate) use replacement::Replacement;

use crate::{
    chain::{
        Chain,
        donor::DonorService,
        gap::{Gap, is_pruned},
        persister::{Persistence, has_room},
    },
    error::NodeError,
};
use alloy_primitives::B64;
use blockraft_primitives::{
    AppliedPosition, ClusterVersion, DevelopmentCommand, LogEntry, NodeId, is_admit,
    is_development, limits::OVERLAY_BLOCK_COUNT_MAX,
};
use blockraft_raft::{
    Application, ApplicationError, AppliedEntry, HandlerError, Output, Payload, members_at,
};
use bytes::Bytes;
use std::{sync::Arc, time::Duration};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Maximum total size of entries that are applied inline, without moving to another thread. It
/// holds about 30 value transfers.
const QUICK_BYTES_MAX: usize = 4096;
/// Maximum total size of the skipped entries that are read from the log at once.
const REPLAY_BYTES_MAX: usize = 4 << 20;
/// Interval between checks that the log has written the skipped entries.
const LOG_PAUSE: Duration = Duration::from_millis(5);

/// Applies committed entries to the chain, with backpressure when persistence falls behind.
pub(crate) struct ChainApplication {
    pub(crate) chain: Arc<Chain>,
    pub(crate) persistence: Arc<Persistence>,
    pub(crate) donor: DonorService,
    pub(crate) gap: Gap,
    /// Index of the last applied entry, for tasks that wait for it.
    pub(crate) progress: watch::Sender<u64>,
}

impl ChainApplication {
    /// Replaces the state by another member's, at the position from which Raft continues.
    pub(crate) fn install(&self, state: Replacement) -> Result<(), ApplicationError> {
        let _applying = self.gap.lock();
        let installed = self.replace_state(state);
        installed.map(drop).map_err(|e| {
            ApplicationError::new("install a state snapshot received from another member", e)
        })
    }

    /// Installs a state whose log position lies within the skipped entries, then applies the
    /// skipped entries after it. Blocks the calling thread.
    pub(crate) fn close_gap(
        &self,
        state: Replacement,
        stop: &CancellationToken,
    ) -> Result<(), NodeError> {
        let _applying = self.gap.lock();
        let Some(skipped) = self.gap.skipped() else { return Ok(()) };
        let log = self.chain.store.raft_log();
        // Raft applies an entry that a majority has, possibly before this member has written it.
        while log.bounds()?.last < Some(skipped.last) {
            if stop.is_cancelled() {
                return Ok(());
            }
            std::thread::sleep(LOG_PAUSE);
        }
        let mut index = self.replace_state(state)? + 1;
        while index <= skipped.last {
            if stop.is_cancelled() {
                // No later entry may be applied before these.
                self.gap.skip(index);
                break;
            }
            let records = log.read(index..skipped.last + 1, REPLAY_BYTES_MAX)?;
            if records.is_empty() {
                let source = std::io::ErrorKind::NotFound.into();
                return Err(NodeError::LogRecord { index, source });
            }
            for record in records {
                let entry = AppliedEntry::decode(record.index, &record.bytes);
                self.apply_or_skip(
                    entry.map_err(|source| NodeError::LogRecord { index, source })?,
                )?;
                index += 1;
            }
        }
        Ok(())
    }

    /// Installs another member's state, and returns the index of the last log entry applied to it.
    fn replace_state(&self, state: Replacement) -> Result<u64, NodeError> {
        let staged = state.prepare(&self.chain)?;
        let index = staged.store().applied().position.map_or(0, |position| position.index);
        self.chain.install(staged)?;
        self.gap.close();
        self.progress.send_replace(index);
        Ok(index)
    }

    /// Applies or skips a committed entry. Once an entry needs a pruned block, it and all later
    /// entries are skipped until a state transfer completes.
    fn apply_or_skip(&self, entry: AppliedEntry) -> Result<Output, NodeError> {
        let store = &self.chain.store;
        let position = entry.position;
        let index = position.index;
        if self.gap.skipped().is_some() || self.is_of_another_genesis(&entry)? {
            self.gap.skip(index);
            return Ok(Output::default());
        }
        self.persistence.wait_for_room(store);
        let response = match self.chain.apply_entry(entry) {
            Err(error) if is_pruned(&error) => {
                let applied = store.applied();
                if !members_at(&applied)?.into_keys().eq([store.identity().node_id]) {
                    tracing::warn!(
                        index, %error,
                        "the cluster rolled the chain back further than this member's retained history; this member will \
                         download the state from another member"
                    );
                    self.gap.skip(index);
                    return Ok(Output::default());
                }
                // The only member has no donor. A later member could apply the entry, so it must
                // never replay this log.
                store.set_unlogged()?;
                tracing::error!(
                    index, %error,
                    "ignored a request to roll the chain back further than the retained history; raise --history to \
                     allow deeper rollbacks"
                );
                self.chain.apply_blank(AppliedPosition { position: Some(position), ..applied });
                Output::default()
            }
            response => response?,
        };
        self.gap.note_applied(index);
        self.progress.send_replace(index);
        Ok(response)
    }

    /// Returns whether `entry` begins a log that may not fit this member's genesis. This applies if
    /// the genesis stems from a fork reset, which may have happened only on a chain that is now
    /// retired. Only a member that bootstrapped the cluster knows that the log began on that
    /// genesis.
    fn is_of_another_genesis(&self, entry: &AppliedEntry) -> Result<bool, NodeError> {
        let store = &self.chain.store;
        let Payload::Membership(membership) = &entry.payload else { return Ok(false) };
        if store.applied_index().is_some() || !store.was_fork_reset() {
            return Ok(false);
        }
        let bootstrap = AppliedPosition { membership: membership.clone(), ..store.applied() };
        Ok(!members_at(&bootstrap)?.contains_key(&store.identity().node_id))
    }

    /// Returns the length of an entry that is cheap to apply if it is short: an admission, an
    /// instant block that this node has built, or a test method that unwinds no block. On a fork a
    /// test method may wait for the upstream, so it does not qualify.
    fn quick_len(&self, entry: &AppliedEntry) -> Option<usize> {
        let Payload::Entry(bytes) = &entry.payload else { return None };
        let is_quick_command = || {
            bytes.len() <= QUICK_BYTES_MAX
                && is_development(bytes)
                && self.chain.fork().is_none()
                && matches!(LogEntry::decode(bytes), Ok(LogEntry::Development(entry))
                    if self.is_quick_command(entry.command.without_history()))
        };
        let is_own_instant_block = || {
            let diff = self.chain.own_entries.instant_diff(bytes);
            diff.is_some_and(|diff| self.chain.trie.holds_next(&diff))
        };
        (is_admit(bytes) || is_own_instant_block() || is_quick_command()).then_some(bytes.len())
    }

    fn is_quick_command(&self, command: &DevelopmentCommand) -> bool {
        use DevelopmentCommand::{Edit, Mine, Revert, Set, Snapshot};
        let Chain { store, pool, trie, .. } = &*self.chain;
        // A snapshot copies the pool, and a revert replaces it.
        let is_pool_empty = || pool.try_read().is_some_and(|pool| pool.is_empty());
        match command {
            Edit(_) | Set(_) | Mine { .. } => true,
            Snapshot => is_pool_empty(),
            Revert(id) => {
                let is_at_head = store.development().moment(*id).is_some_and(|snapshot| {
                    snapshot.block.0 == store.head_number() && snapshot.transactions.is_empty()
                });
                is_at_head && is_pool_empty() && trie.is_idle()
            }
            _ => false,
        }
    }
}

impl Chain {
    /// Applies a Raft entry of any kind.
    pub(crate) fn apply_entry(&self, entry: AppliedEntry) -> Result<Output, NodeError> {
        let mut applied = self.store.applied();
        applied.position = Some(entry.position);
        match entry.payload {
            Payload::Blank => self.apply_blank(applied),
            Payload::Membership(membership) => {
                applied.membership = membership;
                self.apply_blank(applied);
            }
            Payload::Entry(bytes) => {
                return self.apply(entry.position, &bytes).map(Output::new);
            }
        }
        Ok(Output::default())
    }
}

impl Application for ChainApplication {
    fn applied(&self) -> AppliedPosition {
        self.chain.store.applied()
    }

    fn apply(&self, entries: Vec<AppliedEntry>) -> Result<Vec<Output>, ApplicationError> {
        let _applying = self.gap.lock();
        let responses: Result<Vec<_>, _> =
            entries.into_iter().map(|entry| self.apply_or_skip(entry)).collect();
        let responses =
            responses.map_err(|e| ApplicationError::new("apply a committed Raft log entry", e))?;
        if self.chain.store.backlog().blocks > OVERLAY_BLOCK_COUNT_MAX / 2 {
            self.persistence.persist_soon();
        }
        Ok(responses)
    }

    fn is_quick(&self, entries: &[AppliedEntry]) -> bool {
        let bytes: Option<usize> = entries.iter().map(|entry| self.quick_len(entry)).sum();
        bytes.is_some_and(|bytes| bytes <= QUICK_BYTES_MAX)
            && self.gap.is_idle()
            && has_room(&self.chain.store)
            && !self.chain.pool.is_locked()
    }

    fn may_defer_commit(&self, entry: &[u8]) -> bool {
        is_admit(entry)
    }

    fn first_entry(&self) -> Option<Bytes> {
        (self.chain.store.settings().version() >= ClusterVersion::V5)
            .then(|| LogEntry::Leadership { id: B64::random().into() }.encode().into())
    }

    fn persisted(&self) -> AppliedPosition {
        self.chain.store.persisted()
    }

    fn has_unlogged_state(&self) -> bool {
        self.chain.store.is_unlogged()
    }

    fn serve_transfer(&self, peer: NodeId, request: &[u8]) -> Result<Bytes, HandlerError> {
        self.donor.serve(peer, request)
    }
}
