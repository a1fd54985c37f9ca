//! Stages a backup up to a block, and executes its blocks if it lacks the state of that one.

use super::OfflineError;
use blockraft_execution::{BlockExecutionInput, ExecutionError, execute_block_with_inspector};
use blockraft_pipeline::{ChainError, chain::post_merge_spec, state_root};
use blockraft_primitives::{
    BlockDiffLayer, ChainSpec, DevelopmentChainState, LayeredState, ReplicatedSettings,
    SealedBlock, StateDiff, StateReader, undo_empty_account_clearing,
};
use blockraft_storage::{
    Store,
    state_transfer::{
        StagedGeneration, StateTransferProgress,
        backup::{BackupReader, ChainCut, DroppedTransactionsFile, RestoreTarget},
    },
};
use std::{convert::Infallible, ops::ControlFlow, sync::Arc};

/// The progress of a restore.
#[derive(Clone, Copy, Debug)]
pub enum RestoreProgress {
    /// The backup is being read and written.
    Copying(StateTransferProgress),
    /// The blocks up to the target are being executed.
    Executing(StateTransferProgress),
}

/// Executes the stored blocks of a chain in order, as their builders did.
struct StoredBlockExecutor {
    spec: Arc<ChainSpec>,
    /// Whether proof of work ends at a total difficulty, and no block has shown its end yet.
    awaits_merge: bool,
    development: DevelopmentChainState,
}

/// Stages the blocks of a backup up to `target`, and verifies that block's state root. `now_ms`
/// sets the clock of a development chain, and must be the same for all members of a cluster.
pub(super) fn stage_up_to_target(
    store: &Store,
    backup: BackupReader,
    target: RestoreTarget,
    now_ms: u64,
    dropped: Option<&mut DroppedTransactionsFile>,
    progress: &mut dyn FnMut(RestoreProgress),
) -> Result<(StagedGeneration, ChainCut), OfflineError> {
    let partial = store.backups().stage_backup_up_to(backup, target, dropped, &mut |copied| {
        progress(RestoreProgress::Copying(copied));
    })?;
    let cut = partial.cut.clone();
    let earliest_state = partial.earliest_state;
    let not_reproduced =
        |problem: String| OfflineError::BlocksNotReproduced { problem, earliest_state };

    let first = store.genesis().header.number;
    let total = cut.header.number - first;
    let mut executor = StoredBlockExecutor::new(&partial.settings, partial.development.clone());
    let staged = partial.finish(now_ms, &mut |block, parent| {
        let number = block.number();
        progress(RestoreProgress::Executing(StateTransferProgress { done: number - first, total }));
        executor.execute(block, parent).map_err(|error| match error {
            ExecutionError::State(_) => error.into(),
            error => not_reproduced(format!("block {number} fails: {error}")),
        })
    })?;

    match state_root::build_trie_table(staged.store()) {
        Ok(()) => Ok((staged, cut)),
        Err(ChainError::StateRootMismatch { number, .. }) if cut.needs_execution => {
            Err(not_reproduced(format!("block {number} gets another state root")))
        }
        Err(error) => Err(error.into()),
    }
}

impl StoredBlockExecutor {
    fn new(settings: &ReplicatedSettings, development: DevelopmentChainState) -> Self {
        let spec = settings.spec().clone();
        if settings.default_options().engine {
            return Self { spec: post_merge_spec(&spec).into(), awaits_merge: false, development };
        }
        Self { awaits_merge: spec.terminal_total_difficulty().is_some(), spec, development }
    }

    /// Returns a block's diff. The header is not checked, because receipts from before Byzantium
    /// would need a trie. The state root of the last block shows any difference that matters.
    fn execute(
        &mut self,
        block: &SealedBlock,
        parent: &dyn StateReader,
    ) -> Result<StateDiff, ExecutionError> {
        let SealedBlock { header, transactions, ommers, withdrawals, .. } = block;
        if self.awaits_merge && header.difficulty.is_zero() {
            self.awaits_merge = false;
            if let Ok(merged) = self.spec.with_merge_block(Some(header.number)) {
                self.spec = Arc::new(merged);
            }
        }

        // The edits of test methods on top of the parent are the first part of the block's diff.
        let edits = self.development.account_edits_at_block(header.number - 1);
        let edits = edits.map_err(|error| ExecutionError::State(error.into()))?;
        let layer = edits.as_ref().map(|edits| BlockDiffLayer {
            diff: edits.diff_index.clone(),
            block: (header.number - 1, header.parent_hash),
        });
        let state = LayeredState { base: parent, layers: Vec::from_iter(layer) };

        let withdrawals = withdrawals.as_ref().map_or(&[][..], |list| list.as_slice());
        let input =
            BlockExecutionInput { spec: &self.spec, header, transactions, ommers, withdrawals };
        let ControlFlow::Continue(mut diff) =
            execute_block_with_inspector::<Infallible>(&input, &state, None, &mut |_, _| {
                ControlFlow::Continue(())
            })?;
        if self.spec.rules().keeps_empty_accounts {
            undo_empty_account_clearing(&mut diff, &state)
                .map_err(|error| ExecutionError::State(error.into()))?;
        }

        Ok(match edits {
            Some(edits) => edits.merged_diff().merged_with_later(&diff),
            None => diff,
        })
    }
}
