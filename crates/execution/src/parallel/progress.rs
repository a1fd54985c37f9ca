//! The committer's progress through a block: receipts, gas and transaction selection.

use super::receipts::ReceiptChunk;
use crate::{
    evm::{error::ExecutionError, refusal::Refusal},
    rules::gas::BlockGas,
    rwset::TxResult,
    state::selection::Selection,
};
use alloy_consensus::{Eip658Value, Transaction as _};
use blockraft_primitives::{Receipt, Transaction};
use std::mem::replace;

/// The receipts and gas of the transactions that the committer has processed so far.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// Index of the next transaction to commit.
    pub(crate) index: usize,
    /// Number of transactions included in the block so far.
    pub(crate) tx_count: usize,
    pub(crate) gas: BlockGas,
    pub(crate) blob_gas_used: u64,
    /// The latest receipts, which have not been taken into a chunk for hashing.
    pub(crate) receipts: Vec<Receipt>,
    /// Gas of the transactions whose receipts are in chunks.
    chunked_gas: u64,
    /// Receipts that were hashed while later transactions ran, in arbitrary order.
    pub(crate) hashed: Vec<ReceiptChunk>,
    /// The selection of a block being built. `None` for an existing block, where a rejected
    /// transaction is an error.
    pub(crate) selection: Option<Selection>,
    pub(crate) failure: Option<ExecutionError>,
}

impl Progress {
    pub(crate) fn new(gas: BlockGas, tx_count: usize, selection: Option<Selection>) -> Self {
        let receipts = Vec::with_capacity(tx_count);
        Self { gas, receipts, selection, ..Self::default() }
    }

    /// Adds a transaction to the block.
    #[inline]
    pub(crate) fn include(&mut self, tx: &Transaction, blob_gas: u64, result: TxResult) {
        self.gas.used += result.gas_used;
        self.blob_gas_used += blob_gas;
        self.receipts.push(Receipt {
            status: Eip658Value::Eip658(result.success),
            cumulative_gas_used: self.gas.used.paid,
            logs: result.logs,
        });
        if let Some(selection) = &mut self.selection {
            selection.include(self.index, tx);
        }
        self.index += 1;
        self.tx_count += 1;
    }

    /// Takes the receipts since the last chunk, if their transactions used at least `gas_min`. For
    /// an existing block, `transactions` is its whole list.
    pub(crate) fn next_chunk(
        &mut self,
        transactions: &[Transaction],
        gas_min: u64,
    ) -> Option<ReceiptChunk> {
        let gas_used = self.gas.used.paid;
        if self.receipts.is_empty() || gas_used - self.chunked_gas < gas_min {
            return None;
        }
        self.chunked_gas = gas_used;
        // The next chunk will have about as many.
        let next = Vec::with_capacity(self.receipts.len());
        let receipts = replace(&mut self.receipts, next);
        let included = self.selection.as_ref().map_or(transactions, |s| s.transactions());
        Some(ReceiptChunk::new(&included[..self.tx_count], receipts))
    }

    /// Skips `tx` if the block being built has no room for it. Returns whether it was skipped.
    pub(crate) fn skip_unfit(&mut self, tx: &Transaction) -> bool {
        let Some(selection) = &mut self.selection else { return false };
        if !selection.admits(self.gas.left(), self.blob_gas_used, tx) {
            selection.skip(self.index, tx.signer());
        } else if let Err(available) = self.gas.check_room(tx.gas_limit()) {
            selection.leave_out(self.index, tx, Refusal::Gas { available });
        } else {
            return false;
        }
        self.index += 1;
        true
    }

    /// Handles a rejected transaction: a block being built leaves it out, and an existing block
    /// fails.
    pub(crate) fn refuse(&mut self, tx: &Transaction, rejection: Refusal) {
        match &mut self.selection {
            Some(selection) if !matches!(rejection, Refusal::State(_)) => {
                selection.leave_out(self.index, tx, rejection);
                self.index += 1;
            }
            _ => self.failure = Some(rejection.of_given(self.index, tx)),
        }
    }
}
