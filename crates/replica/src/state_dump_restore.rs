//! Appends the blocks of a saved state to a development chain, without executing them.

use crate::{
    ChainView, LogEntryApplyStep, NonBlockUpdateStep, ReplicaError, RestoreSavedBlockStep,
    chain_view::{head_state, to_stored_diff},
};
use alloy_consensus::Header;
use alloy_rlp::Decodable;
use blockraft_primitives::{
    DevelopmentCommandOutcome, ExecutedPayloadLogEntry, LoadedBlock, RaftLogPosition, StateDiff,
    StateDumpBlock, account_edits_to_diff, decode_stored_receipts, decode_stored_transactions,
};
use std::collections::VecDeque;

/// The saved blocks of one log entry that remain to be appended.
#[derive(Debug, Default)]
pub(crate) struct SavedBlockQueue {
    blocks: VecDeque<LoadedBlock>,
    /// Whether the step of each block also records it in the development state.
    records_blocks: bool,
}

impl SavedBlockQueue {
    /// Queues the blocks of a `Restore` command.
    pub(crate) fn for_restore(blocks: Vec<StateDumpBlock>) -> Self {
        let blocks =
            blocks.into_iter().map(|block| LoadedBlock { block, mark: None, staged: Vec::new() });
        Self { blocks: blocks.collect(), records_blocks: false }
    }

    /// Queues the blocks of the `LoadBlocks` command at log index `index`, or returns `None` if
    /// they no longer fit the chain. Blocks whose heights are taken are skipped, unless the state
    /// of another block depends on them.
    pub(crate) fn for_load(
        chain: &impl ChainView,
        index: u64,
        blocks: Vec<LoadedBlock>,
    ) -> Option<Self> {
        let development = chain.development_state();
        let is_resumed = development.last_change_log_index == index;
        if !is_resumed {
            let next = chain.head().number + 1;
            let skipped = blocks.iter().position(|loaded| loaded.block.header.number == next)?;
            if skipped > 0 && blocks.iter().any(|loaded| loaded.mark.is_none()) {
                return None;
            }
        }
        Some(Self { blocks: blocks.into(), records_blocks: true })
    }
}

/// Returns the step that restores the next block of a state dump: the first of `queue` that is
/// above the head. After the last block, or at an invalid one, returns the entry's last step.
pub(crate) fn next_restore_step(
    chain: &impl ChainView,
    position: RaftLogPosition,
    queue: &mut SavedBlockQueue,
) -> Result<LogEntryApplyStep, ReplicaError> {
    let head = chain.head();
    let development = chain.development_state();
    let finish = |outcome| {
        let after = development.with_controls(position.index, development.controls.clone());
        Ok(NonBlockUpdateStep {
            development: Some(after),
            ..NonBlockUpdateStep::for_development_command(position, outcome)
        }
        .into())
    };
    let mut remaining = std::iter::from_fn(|| queue.blocks.pop_front());
    let Some(LoadedBlock { block: saved, mark, staged }) =
        remaining.find(|loaded| loaded.block.header.number > head.number)
    else {
        return finish(DevelopmentCommandOutcome::Done);
    };
    let mut block = match decode_saved_block(&saved, &head) {
        Ok(block) => block,
        Err(problem) => {
            let reason =
                format!("cannot load the state dump: block {} {problem}", saved.header.number);
            return finish(DevelopmentCommandOutcome::Refused(reason));
        }
    };

    let mut edits = saved.edits;
    for id in &staged {
        let Some(staged) = development.staged_accounts(id) else {
            return finish(DevelopmentCommandOutcome::LoadConflict);
        };
        edits.extend_from_slice(staged);
    }
    let state = head_state(chain)?;
    let changes = account_edits_to_diff(&state, &edits)?;
    let diff = match development.account_edits_at_block(head.number)? {
        Some(edits) => edits.merged_diff().merged_with_later(&changes),
        None => changes,
    };
    block.header.parent_hash = head.hash();
    block.diff = to_stored_diff(chain, diff, &state)?;

    let development = queue.records_blocks.then(|| {
        Box::new(development.after_loaded_block(position.index, block.header.number, mark))
    });
    let step = RestoreSavedBlockStep { position, block, development };
    Ok(LogEntryApplyStep::RestoreBlock(Box::new(step)))
}

/// Decodes a block of a state dump, without its state changes, and validates the fields that
/// storage and RPC responses rely on.
fn decode_saved_block(
    block: &StateDumpBlock,
    parent: &Header,
) -> Result<ExecutedPayloadLogEntry, &'static str> {
    let header = block.header.clone();
    if header.number != parent.number + 1 {
        return Err("is not a child of the previous block; create the dump again");
    }
    if Header::decode(&mut alloy_rlp::encode(&header).as_slice()).as_ref() != Ok(&header) {
        return Err(
            "has a header that has the fields of one hard fork but lacks those of an earlier one",
        );
    }
    let transactions = decode_stored_transactions(&mut block.transactions.as_ref());
    let transactions = transactions.map_err(|_| "has malformed transactions")?;
    let receipts = decode_stored_receipts(&block.receipts).map_err(|_| "has malformed receipts")?;
    let is_sorted = receipts.is_sorted_by_key(|receipt| receipt.cumulative_gas_used);
    if receipts.len() != transactions.len() || !is_sorted {
        return Err("has receipts that do not match its transactions");
    }
    let withdrawals = header.withdrawals_root.map(|_| Vec::new());
    let diff = StateDiff::default();
    Ok(ExecutedPayloadLogEntry {
        header,
        transactions,
        withdrawals,
        receipts,
        diff,
        access_list: None,
        ommers: Vec::new(),
    })
}
