//! Manages a fork's access to its upstream state: replaces it when the chain is replaced, and
//! fetches a block's base values in bulk before the block is built.

use super::{BlockBuilder, Chain, apply::Stored};
use crate::error::NodeError;
use alloy_primitives::Address;
use blockraft_execution::{BuildInput, ExecutionError, RingBuffers, build};
use blockraft_primitives::limits::FORK_BUILD_WAIT_MS;
use blockraft_replica::{Applied, BlockPlan, Restart, state_after};
use blockraft_storage::{StateView, transfer::Staged};
use blockraft_upstream::{Base, Key, Origin, Trial};
use std::{collections::BTreeSet, sync::Arc, time::Duration};

impl Chain {
    /// Returns the access to the upstream chain's state, if this chain is a fork.
    pub(crate) fn fork(&self) -> Option<Base> {
        self.base.read().clone()
    }

    /// Sets the access to the upstream chain's state. It must be the one that the store uses.
    pub(crate) fn set_fork(&self, base: Option<Base>) {
        *self.base.write() = base;
    }

    /// Switches the store to pulled state. If a reset has moved the fork to another upstream block,
    /// the fork's base is replaced too.
    pub(super) fn install_with_base(&self, staged: Staged) -> Result<(), NodeError> {
        let origin = Origin::of_genesis(&staged.store().genesis());
        let moved = self.fork().zip(origin).filter(|(old, new)| old.origin().hash != new.hash);
        let Some((old, origin)) = moved else { return Ok(self.store.install(staged)?) };
        let stored = self.store.base_values();
        let (base, unlogged) =
            old.at_origin(origin, Vec::new(), Box::new(move |key| stored.get(key)));
        staged.store().set_base(Arc::new(base.clone()));
        let _change = self.store.begin_head_change();
        self.store.install(staged)?;
        self.set_fork(Some(base));
        old.hand_over(unlogged);
        Ok(())
    }

    /// Replaces the chain with a new one, or refuses if its base is missing. A temporary fork's
    /// base comes from [`Chain::next_base`], which keeps URLs out of the log. A persistent fork
    /// keeps its upstream, so that the entry also applies after a crash.
    pub(super) fn restart(&self, restart: Restart) -> Result<Stored, NodeError> {
        let refuse = |reason| Ok(self.update(restart.refusal(reason)));
        let staged = self.next_base.lock().take();
        let origin = Origin::of_genesis(&restart.genesis);
        let is_staged = staged.as_ref().map(|base| base.origin().hash)
            == origin.as_ref().map(|origin| origin.hash);
        let (base, hand_over) = match (self.fork().filter(Base::is_lasting), origin) {
            (Some(old), Some(origin)) => {
                let known = staged.filter(|_| is_staged).map(|staged| staged.in_memory());
                let stored = self.store.base_values();
                let (base, unlogged) = old.at_origin(
                    origin,
                    known.unwrap_or_default(),
                    Box::new(move |key| stored.get(key)),
                );
                (Some(base), Some((old, unlogged)))
            }
            (Some(_), None) => {
                return refuse("a persistent fork cannot be reset to a chain that is not a fork");
            }
            (None, _) if is_staged => (staged, None),
            (None, _) => return refuse("another reset came in between"),
        };
        let mut trie = self.trie.lock();
        let mut pool = self.pool.write();
        let Applied { step, event, result } = restart.update.apply(self, &mut pool);
        self.store.restart(restart.genesis, step, base.clone().map(|base| Arc::new(base) as _))?;
        self.set_fork(base);
        if let Some((old, unlogged)) = hand_over {
            old.hand_over(unlogged);
        }
        self.trie.reopen(&mut trie)?;
        *pool = self.stored_pool()?;
        Ok((event, result))
    }
}

impl BlockBuilder {
    /// Prefetches the base values that a block's candidates read. Senders whose values do not
    /// arrive in time are put on hold. Their transactions, and those of senders already on hold,
    /// are excluded from the plan.
    pub(super) fn fetch_base_values(
        &self,
        base: &Base,
        view: &StateView,
        plan: &mut BlockPlan<'_>,
    ) -> Result<(), NodeError> {
        let input = plan.input();
        let unapplied = plan.unapplied;
        let missing_in = |trial: &Arc<Trial>,
                          is_wanted: &dyn Fn(Address) -> bool|
         -> Result<Vec<Key>, NodeError> {
            let wanted = input.candidates.iter().filter(|tx| is_wanted(tx.signer()));
            let candidates: Vec<_> = wanted.cloned().collect();
            let state = state_after(view.clone().with_base(trial.clone()), unapplied);
            let input = BuildInput { candidates: &candidates, ..input };
            let options = blockraft_execution::ExecutionOptions {
                watchdog: Some(self.watchdog.clone()),
                ..self.code_options()
            };
            let state = RingBuffers::new(state, Some(&input));
            let built = build(&input, &state, options);
            let missing = trial.take_missing();
            match built {
                Err(error @ ExecutionError::State(_)) if missing.is_empty() => Err(error.into()),
                _ => Ok(missing),
            }
        };
        let missing_for =
            |is_wanted: &dyn Fn(Address) -> bool| missing_in(&Trial::new(base), is_wanted);
        let mut held: BTreeSet<Address> = base.held().into_keys().collect();
        let trial = Trial::of_block(base, input.candidates.len());
        loop {
            let missing = missing_in(&trial, &|sender| !held.contains(&sender))?;
            let Err(error) = base.fetch_within(&missing, Duration::from_millis(FORK_BUILD_WAIT_MS))
            else {
                if missing.is_empty() {
                    break;
                }
                continue;
            };
            if !missing_for(&|_| false)?.is_empty() {
                return Err(error.into());
            }
            let senders: BTreeSet<Address> = input
                .candidates
                .iter()
                .map(|tx| tx.signer())
                .filter(|sender| !held.contains(sender))
                .collect();
            let mut missing_by_sender = Vec::new();
            for sender in &senders {
                missing_by_sender.push((*sender, missing_for(&|other| other == *sender)?));
            }
            missing_by_sender.retain(|(_, keys)| !keys.is_empty());
            if missing_by_sender.is_empty() {
                // These keys are read only when the transactions run together.
                missing_by_sender.extend(senders.last().map(|sender| (*sender, missing)));
            }
            for (sender, keys) in missing_by_sender {
                base.hold(sender, keys, &error);
                held.insert(sender);
            }
        }
        plan.exclude(|tx| held.contains(&tx.signer()), None);
        Ok(())
    }
}
