//! The two further steps of a fork's block: its base values are fetched before execution, and are
//! in the log before the block is proposed.

use crate::{
    error::ChainError, execute::leader::sharing::Sharing, pick::block_builder::BlockBuilder,
};
use alloy_primitives::Address;
use blockraft_api::TxLocalExecutionReason;
use blockraft_execution::{
    BlockBuildInput, BuiltBlock, ExecutionError, ExecutionOptions, SystemSlotSkippingReader,
    build_block_parallel,
};
use blockraft_primitives::limits::FORK_BUILD_FETCH_TIMEOUT_MS;
use blockraft_replica::{BlockBuildPlan, BlockBuildRequest, state_after_unapplied_blocks};
use blockraft_storage::StateView;
use blockraft_upstream::{ForkBackend, SpeculativeForkStateReader, UpstreamStateKey};
use std::{collections::BTreeSet, sync::Arc, time::Duration};

impl BlockBuilder {
    /// Executes the plan of a fork's block. It runs only here, because other members may not have
    /// its base values yet. Nothing is prefetched, because a read may be a request to the upstream.
    pub(crate) fn execute_on_fork(
        &self,
        base: &ForkBackend,
        request: &BlockBuildRequest,
        plan: &mut BlockBuildPlan<'_>,
        view: StateView,
    ) -> Result<BuiltBlock, ChainError> {
        self.fetch_base_values(base, &view, plan)?;

        let input = self.input_within_time(request, plan);
        let state = state_after_unapplied_blocks(view, plan.unapplied_blocks);
        let state = SystemSlotSkippingReader::new(state, Some(&input));
        let mut built =
            self.execute_candidates(&input, request.execution_time_max, &state, |_| {
                Sharing::Local(TxLocalExecutionReason::LocalState)
            })?;
        built.diff = plan.complete_diff(&*self.chain, built.diff, &state)?;

        base.block_until_replicated()?;
        Ok(built)
    }

    /// Prefetches the upstream state values that a fork's candidate transactions read. Senders
    /// whose values do not arrive in time are put on hold. Their transactions, and those of senders
    /// already on hold, are excluded from the plan.
    fn fetch_base_values(
        &self,
        base: &ForkBackend,
        view: &StateView,
        plan: &mut BlockBuildPlan<'_>,
    ) -> Result<(), ChainError> {
        let input = plan.execution_input();
        let unapplied = plan.unapplied_blocks;
        let missing_in = |trial: &Arc<SpeculativeForkStateReader>,
                          is_wanted: &dyn Fn(Address) -> bool|
         -> Result<Vec<UpstreamStateKey>, ChainError> {
            let wanted = input.candidate_transactions.iter().filter(|tx| is_wanted(tx.signer()));
            let candidates: Vec<_> = wanted.cloned().collect();
            let state =
                state_after_unapplied_blocks(view.clone().with_fork_base(trial.clone()), unapplied);
            let input = BlockBuildInput { candidate_transactions: &candidates, ..input };
            let options = ExecutionOptions {
                watchdog: Some(self.watchdog.clone()),
                ..self.executor.base_options()
            };
            let state = SystemSlotSkippingReader::new(state, Some(&input));
            let built = build_block_parallel(&input, &state, options);
            let missing = trial.take_missing_keys();
            match built {
                Err(error @ ExecutionError::State(_)) if missing.is_empty() => Err(error.into()),
                _ => Ok(missing),
            }
        };
        let missing_for = |is_wanted: &dyn Fn(Address) -> bool| {
            missing_in(&SpeculativeForkStateReader::new(base), is_wanted)
        };

        let mut held: BTreeSet<Address> = base.deferred_sender_reasons().into_keys().collect();
        let trial = SpeculativeForkStateReader::for_block(base, input.candidate_transactions.len());
        loop {
            let missing = missing_in(&trial, &|sender| !held.contains(&sender))?;
            let Err(error) = base
                .fetch_with_timeout(&missing, Duration::from_millis(FORK_BUILD_FETCH_TIMEOUT_MS))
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
                .candidate_transactions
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
                base.defer_sender_transactions(sender, keys, &error);
                held.insert(sender);
            }
        }

        plan.exclude_candidates(|tx| held.contains(&tx.signer()), None);
        Ok(())
    }
}
