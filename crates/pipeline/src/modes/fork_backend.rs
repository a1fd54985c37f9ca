//! Manages a fork's access to its upstream state, and replaces it when the chain is replaced.

use crate::{apply::log_entry::AppliedEntryStepOutput, chain::ReplicatedChain, error::ChainError};
use blockraft_api::HeadHistory;
use blockraft_replica::{ChainEvent, LogEntryStepEffects, ReplaceChainStep};
use blockraft_storage::state_transfer::StagedGeneration;
use blockraft_upstream::{ForkBackend, ForkOriginBlock};
use std::sync::Arc;

impl ReplicatedChain {
    /// Returns the backend that reads the upstream chain's state, if this chain is a fork.
    pub fn fork_backend(&self) -> Option<ForkBackend> {
        self.fork_backend.read().clone()
    }

    /// Sets the backend that reads the upstream chain's state. It must be the one that the store
    /// uses.
    pub fn set_fork_backend(&self, base: Option<ForkBackend>) {
        *self.fork_backend.write() = base;
    }

    /// Switches the store to state downloaded from another member. If a reset has moved the fork to
    /// another upstream block, the fork's base is replaced too.
    pub(crate) fn install_store_and_fork_backend(
        &self,
        staged: StagedGeneration,
    ) -> Result<(), ChainError> {
        let origin = ForkOriginBlock::from_genesis(&staged.store().genesis());
        let moved =
            self.fork_backend().zip(origin).filter(|(old, new)| old.origin().hash != new.hash);
        let Some((old, origin)) = moved else {
            return Ok(self.store().install_generation(staged)?);
        };
        let stored = self.store().fork_base_values();
        let (base, unlogged) =
            old.persistent_at_origin(origin, Vec::new(), Box::new(move |key| stored.get(key)));
        staged.store().set_fork_base(Arc::new(base.clone()));
        let _change = self.store().begin_head_change();
        self.store().install_generation(staged)?;
        self.set_fork_backend(Some(base));
        old.switch_replication_to(unlogged);
        Ok(())
    }

    /// Replaces the chain with a new one, or refuses if the upstream state that it forks from is
    /// missing. A temporary fork's base comes from [`ReplicatedChain::next_fork_backend`], which
    /// keeps URLs out of the log. A persistent fork keeps its upstream, so that the entry also
    /// applies after a crash.
    pub(crate) fn restart_from_genesis(
        &self,
        restart: ReplaceChainStep,
    ) -> Result<AppliedEntryStepOutput, ChainError> {
        let refuse = |reason| Ok(self.apply_update(restart.step_if_fork_unreadable(reason)));
        let staged = self.next_fork_backend.lock().take();
        let origin = ForkOriginBlock::from_genesis(&restart.genesis);
        let is_staged = staged.as_ref().map(|base| base.origin().hash)
            == origin.as_ref().map(|origin| origin.hash);
        let (base, hand_over) = match (
            self.fork_backend().filter(ForkBackend::is_persistent),
            origin,
        ) {
            (Some(old), Some(origin)) => {
                let known = staged.filter(|_| is_staged).map(|staged| staged.in_memory_values());
                let stored = self.store().fork_base_values();
                let (base, unlogged) = old.persistent_at_origin(
                    origin,
                    known.unwrap_or_default(),
                    Box::new(move |key| stored.get(key)),
                );
                (Some(base), Some((old, unlogged)))
            }
            (Some(_), None) => {
                return refuse(
                    "a fork with a data directory cannot be reset to a chain that is not a fork: \
                     start the node with a new --datadir instead",
                );
            }
            (None, _) if is_staged => (staged, None),
            (None, _) => {
                return refuse("another reset of the fork ran at the same time: try again");
            }
        };

        let removed = HeadHistory::read_last_blocks(self.store());
        let mut trie = self.trie().lock();
        // The step changes no pool, so the old chain stays whole until the switch.
        let LogEntryStepEffects { storage_changes, entry_result, .. } =
            restart.initial_update.apply(self, &mut self.write_pool_after(&trie));
        let new_chain = self.full_disk.retry(|| {
            let reader = base.clone().map(|base| Arc::new(base) as _);
            self.store().stage_new_genesis(&restart.genesis, storage_changes.clone(), reader)
        })?;
        self.full_disk.wait_for_room(self.store())?;

        let mut pool = self.write_pool_after(&trie);
        self.store().install_generation(new_chain)?;
        self.set_fork_backend(base);
        if let Some((old, unlogged)) = hand_over {
            old.switch_replication_to(unlogged);
        }
        *pool = self.load_stored_pool()?;
        drop(pool);
        self.trie().reopen(&mut trie)?;
        Ok((Some(ChainEvent::BlocksRemoved(removed)), entry_result))
    }
}
