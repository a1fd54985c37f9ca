//! Hashes receipts while later transactions run. If they were hashed at the end of the block, the
//! workers would have to synchronise once more, and wait for the one that hashes the largest
//! receipt.

use alloy_consensus::Typed2718;
use blockraft_primitives::{Receipt, Transaction};
use blockraft_validation::ReceiptsRootPrefix;

/// Consecutive receipts of a block, which are hashed together.
#[derive(Debug)]
pub(crate) struct ReceiptChunk {
    first_index: usize,
    tx_types: Vec<u8>,
    receipts: Vec<Receipt>,
    hashed_receipts: ReceiptsRootPrefix,
}

impl ReceiptChunk {
    /// Creates a chunk of `receipts`, which belong to the last of `transactions`.
    pub(crate) fn new(transactions: &[Transaction], receipts: Vec<Receipt>) -> Self {
        let first_index = transactions.len() - receipts.len();
        let tx_types = transactions[first_index..].iter().map(|tx| tx.ty()).collect();
        Self { first_index, tx_types, receipts, hashed_receipts: ReceiptsRootPrefix::default() }
    }

    pub(crate) fn compute_hashes(&mut self) {
        self.hashed_receipts = ReceiptsRootPrefix::new_single_threaded(
            &self.tx_types,
            self.first_index,
            &self.receipts,
        );
    }

    /// Joins a block's chunks of hashed receipts, which come in any order, with the unhashed
    /// receipts that follow them.
    pub(crate) fn join(
        mut chunks: Vec<Self>,
        unhashed_receipts: Vec<Receipt>,
    ) -> (Vec<Receipt>, ReceiptsRootPrefix) {
        if chunks.is_empty() {
            return (unhashed_receipts, ReceiptsRootPrefix::default());
        }
        chunks.sort_unstable_by_key(|chunk| chunk.first_index);
        let count = chunks.iter().map(|chunk| chunk.receipts.len()).sum::<usize>();
        let mut receipts = Vec::with_capacity(count + unhashed_receipts.len());
        let mut hashed = ReceiptsRootPrefix::default();
        for chunk in chunks {
            receipts.extend(chunk.receipts);
            hashed = hashed.concat(chunk.hashed_receipts);
        }
        receipts.extend(unhashed_receipts);
        (receipts, hashed)
    }
}
