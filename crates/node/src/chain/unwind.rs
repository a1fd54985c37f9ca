//! Unwinds blocks, for a consensus client or for a test method of a development chain.

use super::{Chain, read_account};
use crate::error::NodeError;
use alloy_consensus::{Header, Sealed};
use blockraft_primitives::{AppliedPosition, Development, SealedBlock, Transaction};
use blockraft_protocol::AdmissionRules;
use blockraft_storage::AppliedStep;
use std::sync::Arc;

/// The state that a development chain has after an unwind.
pub(super) struct Destination {
    pub(super) development: Development,
    /// The pool's transactions.
    pub(super) transactions: Vec<Transaction>,
}

impl Chain {
    /// Unwinds the blocks above `target` and returns them, oldest first. Their transactions return to the pool, unless the
    /// destination has its own pool.
    ///
    /// # Errors
    /// If this member has pruned the target's state, nothing has changed.
    pub(super) fn unwind(
        &self,
        mut applied: AppliedPosition,
        index: u64,
        target: &Sealed<Header>,
        destination: Option<Destination>,
    ) -> Result<Vec<Arc<SealedBlock>>, NodeError> {
        let last = self.store.head().number;
        let _hold = (target.number < last).then(|| self.store.hold_history());
        self.store.view_with(target.number, None)?;
        let mut slot = self.trie.lock();
        let gone = (target.number + 1..=last).map(|number| self.store.block(number));
        let gone: Vec<Option<Arc<SealedBlock>>> = gone.collect::<Result<_, _>>()?;
        let gone: Vec<Arc<SealedBlock>> = gone.into_iter().flatten().collect();
        let is_trie_unwound = self.trie.unwind(&mut slot, target)?;
        {
            let development = destination.as_ref().map(|to| &to.development);
            let edits = development.and_then(|state| state.edits_on(target.number));
            let view = self.store.view_with(target.number, edits.map(|e| e.index.clone()))?;
            let rules = {
                let settings = self.store.settings();
                let mut options = settings.at(target.number + 1);
                if let Some(development) = development {
                    options = development.controls.over(options);
                }
                AdmissionRules::at(settings.spec(), target, &options)
            };
            let mut failed = None;
            let mut pool = self.pool.write();
            let account_of = |sender| read_account(&view, sender, &mut failed);
            let (changes, development) = match destination {
                Some(Destination { development, transactions }) => {
                    let changes = pool.replace(index, transactions, account_of, &rules);
                    (changes, Some(Arc::new(development)))
                }
                None => {
                    let blocks = gone.iter().flat_map(|block| block.transactions.iter().cloned());
                    (pool.unwind(index, blocks.collect(), account_of, &rules), None)
                }
            };
            if let Some(error) = failed {
                return Err(error.into());
            }
            applied.next_admission = pool.next_id();
            let step = AppliedStep { pool: changes, development, ..AppliedStep::blank(applied) };
            match gone.is_empty() {
                true => self.store.apply(step),
                false => self.store.unwind(target.number, step)?,
            }
        }
        if !is_trie_unwound {
            self.trie.reopen(&mut slot)?;
        }
        Ok(gone)
    }
}
