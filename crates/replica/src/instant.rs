//! Applies an `InstantBlock` entry, in one step, so that a crash cannot divide it.
//!
//! If the block is accepted, the batch goes straight into the chain and never enters the pool. If
//! it is rejected, the entry has the effect of an `Admit` entry.

use crate::{
    Append, BlockFault, ChainView, Rejection, ReplicaError, Step, Update, admission, block,
    step::Body,
};
use alloy_consensus::proofs::calculate_transaction_root;
use blockraft_primitives::{AdmitBatch, InstantBlockEntry, LogPosition};

/// Returns the step that appends the block or admits the batch.
pub(crate) fn step(
    chain: &impl ChainView,
    position: LogPosition,
    entry: Box<InstantBlockEntry>,
) -> Result<Step, ReplicaError> {
    let rejection = if chain.settings().is_following() {
        Some(Rejection::OtherSource)
    } else {
        block::check(chain, &entry.block)?.or_else(|| check_binding(&entry))
    };
    if let Some(rejection) = rejection {
        return Ok(admit_instead(chain, position, entry.batch, rejection)?.into());
    }
    let hash = entry.block.header.hash_slow();
    let body = Body::Instant(entry);
    Ok(Step::Append(Box::new(Append { position, is_last: true, hash, body })))
}

/// Returns the step that admits the batch of a rejected block.
pub(crate) fn admit_instead(
    chain: &impl ChainView,
    position: LogPosition,
    batch: AdmitBatch,
    rejection: Rejection,
) -> Result<Update, ReplicaError> {
    let pool = admission::prepare(chain, batch)?;
    Ok(Update { pool, ..Update::rejection(position, rejection) })
}

/// Rejects a block whose transactions are not exactly the batch.
fn check_binding(InstantBlockEntry { batch, block }: &InstantBlockEntry) -> Option<Rejection> {
    let transactions: Vec<_> = batch.transactions.iter().map(|tx| tx.inner()).collect();
    let is_bound = block.transactions.is_empty()
        && block.dropped.is_empty()
        && block.receipts.len() == transactions.len()
        && block.header.transactions_root == calculate_transaction_root(&transactions);
    (!is_bound).then(|| Rejection::invalid(&block.header, BlockFault::OtherTransactions))
}
