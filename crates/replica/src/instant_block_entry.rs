//! Applies an `InstantBlock` entry, in one step, so that a crash cannot divide it.
//!
//! If the block is accepted, the batch goes straight into the chain and never enters the pool. If
//! it is rejected, the entry has the effect of an `Admit` entry.

use crate::{
    AppendBlockStep, ChainView, EntryRejection, InvalidBlockReason, LogEntryStep, ReplicaError,
    StateUpdateStep, admission, block_entry, entry_steps::AppendedBlockContent,
};
use alloy_consensus::proofs::calculate_transaction_root;
use blockraft_primitives::{AdmissionBatch, InstantBlockEntry, LogPosition};

/// Returns the step for a log entry that holds a transaction batch and its block. It appends the
/// block or, if that is rejected, admits the batch to the pool.
pub(crate) fn instant_block_entry_step(
    chain: &impl ChainView,
    position: LogPosition,
    entry: Box<InstantBlockEntry>,
) -> Result<LogEntryStep, ReplicaError> {
    let rejection = if chain.settings().is_following_upstream() {
        Some(EntryRejection::WrongBlockSource)
    } else {
        block_entry::validate_block_entry(chain, &entry.block)?
            .or_else(|| validate_block_matches_batch(&entry))
    };
    if let Some(rejection) = rejection {
        return Ok(admit_batch_without_block(chain, position, entry.batch, rejection)?.into());
    }
    let hash = entry.block.header.hash_slow();
    let content = AppendedBlockContent::Instant(entry);
    Ok(LogEntryStep::AppendBlock(Box::new(AppendBlockStep {
        position,
        is_last_step: true,
        hash,
        content,
    })))
}

/// Returns the step that admits a log entry's transaction batch to the pool after the entry's block
/// was rejected.
pub(crate) fn admit_batch_without_block(
    chain: &impl ChainView,
    position: LogPosition,
    batch: AdmissionBatch,
    rejection: EntryRejection,
) -> Result<StateUpdateStep, ReplicaError> {
    let pool_update = admission::prepare_pool_admission(chain, batch)?;
    Ok(StateUpdateStep { pool_update, ..StateUpdateStep::rejected(position, rejection) })
}

/// Rejects a block whose transactions are not exactly the transaction batch in the same log entry.
fn validate_block_matches_batch(
    InstantBlockEntry { batch, block }: &InstantBlockEntry,
) -> Option<EntryRejection> {
    let transactions: Vec<_> = batch.transactions.iter().map(|tx| tx.inner()).collect();
    let is_bound = block.transactions.is_empty()
        && block.dropped.is_empty()
        && block.receipts.len() == transactions.len()
        && block.header.transactions_root == calculate_transaction_root(&transactions);
    (!is_bound)
        .then(|| EntryRejection::invalid_block(&block.header, InvalidBlockReason::BatchMismatch))
}
