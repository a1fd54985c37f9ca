//! Blocks of a fork: their base values are fetched in bulk before they are built, and their changes are stored with marks.

use super::{
    BlockBuilder, Chain, restore_pool,
    unapplied::{UnappliedBlock, state_after},
};
use crate::error::NodeError;
use alloy_primitives::Address;
use blockraft_execution::{BuildInput, ExecutionError, RingBuffers, build};
use blockraft_fork::{Base, Key, Origin, Trial};
use blockraft_primitives::{
    AdmissionId, AppliedPosition, ClusterGenesis, SettingsRecord, StateDiff, StateError,
    StateReader, Transaction, limits::FORK_BUILD_WAIT_MS, localize,
};
use blockraft_storage::{AppliedStep, StateView, transfer::Staged};
use std::{collections::BTreeSet, sync::Arc, time::Duration};

impl Chain {
    /// Returns the other chain's state, if this chain is a fork.
    pub(crate) fn fork(&self) -> Option<Base> {
        self.base.read().clone()
    }

    /// Notes the base that the store has been given.
    pub(crate) fn set_fork(&self, base: Option<Base>) {
        *self.base.write() = base;
    }

    /// Returns a block's changes as this chain stores them. `before` is the state that the block ran on.
    pub(super) fn stored_changes(
        &self,
        diff: StateDiff,
        before: &impl StateReader,
    ) -> Result<StateDiff, StateError> {
        if self.fork().is_some() { localize(diff, before) } else { Ok(diff) }
    }

    /// Switches the store to pulled state. If a reset has moved the fork to another block, the base is replaced with it.
    pub(super) fn install_with_base(&self, staged: Staged) -> Result<(), NodeError> {
        let origin = Origin::of_genesis(&staged.store().genesis());
        let moved = self.fork().zip(origin).filter(|(old, new)| old.origin().hash != new.hash);
        let Some((old, origin)) = moved else { return Ok(self.store.install(staged)?) };
        let stored = self.store.base_values();
        let (base, unlogged) =
            old.at_origin(origin, Vec::new(), Box::new(move |key| stored.get(key)));
        staged.store().set_base(Arc::new(base.clone()));
        self.store.install(staged)?;
        self.set_fork(Some(base));
        old.hand_over(unlogged);
        Ok(())
    }

    /// Replaces the chain with a new one, or returns the reason why it cannot. A temporary fork's base comes from `next_base`,
    /// which keeps URLs out of the log. A persistent fork keeps its upstream, so that the entry also applies after a crash.
    pub(super) fn restart(
        &self,
        applied: AppliedPosition,
        (index, now_ms): (u64, u64),
        genesis: &str,
    ) -> Result<Option<String>, NodeError> {
        let genesis = match ClusterGenesis::from_stored_json(genesis.as_bytes()) {
            Ok(genesis) => genesis,
            Err(error) => return Ok(Some(error.to_string())),
        };
        let (staged, origin) = (self.next_base.lock().take(), Origin::of_genesis(&genesis));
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
            (Some(_), None) => return Ok(Some("a fork that lasts stays a fork".to_owned())),
            (None, _) if is_staged => (staged, None),
            (None, _) => return Ok(Some("another reset came in between".to_owned())),
        };
        let settings = SettingsRecord {
            version: self.store.settings().record().version,
            index,
            genesis: Some(genesis.agreed_options()),
            changes: Vec::new(),
        };
        let development = self.store.development().after_restart(index, now_ms, &genesis.header);
        let step = AppliedStep {
            settings: Some(Arc::new(settings)),
            development: Some(Arc::new(development)),
            ..AppliedStep::blank(applied)
        };
        let _change = self.store.begin_head_change();
        let mut trie = self.trie.lock();
        let mut pool = self.pool.write();
        self.store.restart(genesis, step, base.clone().map(|base| Arc::new(base) as _))?;
        self.set_fork(base);
        if let Some((old, unlogged)) = hand_over {
            old.hand_over(unlogged);
        }
        self.trie.reopen(&mut trie)?;
        *pool = restore_pool(&self.store)?;
        Ok(None)
    }
}

impl BlockBuilder {
    /// Prefetches the base values that a block's candidates read. Senders whose values do not arrive in time are put on hold. Their
    /// transactions, and those of senders already on hold, are removed from `offered`.
    pub(super) fn fetch_base_values(
        &self,
        base: &Base,
        input: BuildInput<'_>,
        (view, unapplied): (&StateView, &[Arc<UnappliedBlock>]),
        offered: &mut Vec<(AdmissionId, Transaction)>,
    ) -> Result<(), NodeError> {
        let missing_in = |trial: &Arc<Trial>,
                          is_wanted: &dyn Fn(Address) -> bool|
         -> Result<Vec<Key>, NodeError> {
            let wanted = offered.iter().map(|(_, tx)| tx).filter(|tx| is_wanted(tx.signer()));
            let candidates: Vec<_> = wanted.cloned().collect();
            let state = state_after(view.clone().with_base(trial.clone()), unapplied);
            let input = BuildInput { candidates: &candidates, ..input };
            let options = blockraft_execution::ExecutionOptions {
                watchdog: Some(self.watchdog.clone()),
                ..self.code_options()
            };
            match (
                build(&input, &RingBuffers::new(state, Some(&input)), options),
                trial.take_missing(),
            ) {
                (Err(error @ ExecutionError::State(_)), missing) if missing.is_empty() => {
                    Err(error.into())
                }
                (_, missing) => Ok(missing),
            }
        };
        let missing_for =
            |is_wanted: &dyn Fn(Address) -> bool| missing_in(&Trial::new(base), is_wanted);
        let mut held: BTreeSet<Address> = base.held().into_keys().collect();
        let trial = Trial::of_block(base, offered.len());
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
            let senders: BTreeSet<Address> = offered
                .iter()
                .map(|(_, tx)| tx.signer())
                .filter(|sender| !held.contains(sender))
                .collect();
            let mut lacking = Vec::new();
            for sender in &senders {
                lacking.push((*sender, missing_for(&|other| other == *sender)?));
            }
            lacking.retain(|(_, keys)| !keys.is_empty());
            if lacking.is_empty() {
                // These keys are read only when the transactions run together.
                lacking.extend(senders.last().map(|sender| (*sender, missing)));
            }
            for (sender, keys) in lacking {
                base.hold(sender, keys, &error);
                held.insert(sender);
            }
        }
        offered.retain(|(_, tx)| !held.contains(&tx.signer()));
        Ok(())
    }
}
