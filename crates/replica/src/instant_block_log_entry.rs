//! Applies an `InstantBlock` entry, in one step, so that a crash cannot divide it.
//!
//! If the block is accepted, the batch goes straight into the chain and never enters the pool. If
//! it is rejected, the entry has the effect of an `Admit` entry.

use crate::{
    AppendBlockStep, ChainView, InvalidBlockReason, LogEntryApplyStep, LogEntryRejection,
    NonBlockUpdateStep, ReplicaError, block_entry_validation,
    entry_apply_steps::AppendedBlockContent, tx_admission,
};
use alloy_consensus::proofs::calculate_transaction_root;
use blockraft_primitives::{InstantBlockLogEntry, RaftLogPosition, TxAdmissionBatch};

/// Returns the step for a log entry that holds a transaction batch and its block. It appends the
/// block or, if that is rejected, admits the batch to the pool.
pub(crate) fn instant_block_entry_step(
    chain: &impl ChainView,
    position: RaftLogPosition,
    entry: Box<InstantBlockLogEntry>,
) -> Result<LogEntryApplyStep, ReplicaError> {
    let rejection = if chain.settings().logged_kind().is_following() {
        Some(LogEntryRejection::WrongBlockSource)
    } else {
        block_entry_validation::validate_block_entry(chain, &entry.block)?
            .or_else(|| validate_block_matches_batch(&entry))
    };
    if let Some(rejection) = rejection {
        return Ok(admit_batch_without_block(chain, position, entry.tx_batch, rejection)?.into());
    }
    let hash = entry.block.header.hash_slow();
    let content = AppendedBlockContent::Instant(entry);
    Ok(LogEntryApplyStep::AppendBlock(Box::new(AppendBlockStep {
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
    position: RaftLogPosition,
    batch: TxAdmissionBatch,
    rejection: LogEntryRejection,
) -> Result<NonBlockUpdateStep, ReplicaError> {
    let pool_update = tx_admission::prepare_pool_admission(chain, batch)?;
    Ok(NonBlockUpdateStep { pool_update, ..NonBlockUpdateStep::rejected(position, rejection) })
}

/// Rejects a block whose transactions are not exactly the transaction batch in the same log entry.
fn validate_block_matches_batch(
    InstantBlockLogEntry { tx_batch: batch, block }: &InstantBlockLogEntry,
) -> Option<LogEntryRejection> {
    let transactions: Vec<_> = batch.transactions.iter().map(|tx| tx.inner()).collect();
    let is_bound = block.transactions.is_empty()
        && block.dropped_transactions.is_empty()
        && block.receipts.len() == transactions.len()
        && block.header.transactions_root == calculate_transaction_root(&transactions);
    (!is_bound)
        .then(|| LogEntryRejection::invalid_block(&block.header, InvalidBlockReason::BatchMismatch))
}
