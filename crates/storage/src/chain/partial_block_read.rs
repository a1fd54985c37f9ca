//! Reads selected transactions of a block with their receipts, and decodes no others.

use super::{
    block_chunks::{BlockSliceDirectory, SlicedBlock, malformed_block_error},
    block_record::{self, StoredBlockPart},
    blocks::{BlockLocation, BlockStore, none_if_pruned},
    index_keys,
    zero_copy_rlp::{RlpItems, RlpReceiptView, RlpTransactionView},
};
use crate::{StorageError, TransactionLocation};
use alloy_consensus::{Header, Sealed, Transaction as _};
use alloy_primitives::{Address, B256, Bytes};
use blockraft_primitives::{
    Receipt, SealedBlock, Transaction, decode_stored_receipt, decode_stored_transaction,
};
use std::{cell::Cell, ops::Range, sync::atomic::Ordering};

/// The header of a block and some of its transactions.
#[derive(Clone, Debug, PartialEq)]
pub struct PartialBlock {
    /// The block's header.
    pub header: Sealed<Header>,
    /// The total number of transactions in the block.
    pub transaction_count: usize,
    /// The selected transactions, in block order.
    pub transactions: Vec<IncludedTransaction>,
}

/// A transaction of a block, with its receipt and position.
#[derive(Clone, Debug, PartialEq)]
pub struct IncludedTransaction {
    /// The index of the transaction in its block.
    pub index: usize,
    /// The number of logs of earlier transactions in the block.
    pub first_log_index: usize,
    /// The gas that this transaction used.
    pub gas_used: u64,
    /// The signed transaction with its sender.
    pub transaction: Transaction,
    /// The receipt, with all of its logs.
    pub receipt: Receipt,
}

/// Selects the transactions of a block that a [`PartialBlock`] contains.
#[derive(Clone, Copy, Debug)]
pub enum TransactionSelector<'a> {
    /// No transactions: only the header and the transaction count are read.
    Nothing,
    /// The transactions at a range of indices.
    Indices(&'a Range<usize>),
    /// A sender's transaction with a nonce, and the sender's first one, which shows whether the
    /// nonce lies in an earlier block.
    Nonce(Address, u64),
    /// The transaction with a hash.
    Hash(&'a B256),
}

impl IncludedTransaction {
    /// Copies the transaction at `index` from a decoded block.
    pub fn from_block(block: &SealedBlock, index: usize, first_log_index: usize) -> Self {
        Self {
            index,
            first_log_index,
            gas_used: block.transaction_gas_used(index),
            transaction: block.transactions[index].clone(),
            receipt: block.receipts[index].clone(),
        }
    }
}

impl PartialBlock {
    /// Builds the excerpt of a block that is already decoded.
    pub(crate) fn from_block(block: &SealedBlock, selector: TransactionSelector<'_>) -> Self {
        let mut transactions = Vec::new();
        let mut log_count = 0;
        for (index, Receipt { logs, .. }) in block.receipts.iter().enumerate() {
            let is_selected = match selector {
                TransactionSelector::Nothing => break,
                TransactionSelector::Indices(indices) => indices.contains(&index),
                TransactionSelector::Nonce(sender, nonce) => {
                    let tx = &block.transactions[index];
                    tx.signer() == sender && (transactions.is_empty() || tx.nonce() == nonce)
                }
                TransactionSelector::Hash(hash) => block.transactions[index].tx_hash() == hash,
            };
            if is_selected {
                transactions.push(IncludedTransaction::from_block(block, index, log_count));
            }
            log_count += logs.len();
        }
        Self {
            header: block.header.clone(),
            transaction_count: block.transactions.len(),
            transactions,
        }
    }
}

impl BlockStore {
    /// Returns the location of the stored transaction with this hash.
    pub(crate) fn transaction_location(
        &self,
        hash: &B256,
    ) -> Result<Option<TransactionLocation>, StorageError> {
        let verify_candidate = |number| {
            let excerpt = none_if_pruned(self.excerpt(number, TransactionSelector::Hash(hash)))?;
            let index = excerpt.and_then(|excerpt| Some(excerpt.transactions.first()?.index));
            Ok::<_, StorageError>(index.map(|index| TransactionLocation { block: number, index }))
        };
        self.index.lookup(index_keys::transaction_hash_key(hash), verify_candidate)
    }

    /// Reads a block's header and the selected transactions. See [`crate::Store::partial_block`].
    pub(crate) fn excerpt(
        &self,
        number: u64,
        selector: TransactionSelector<'_>,
    ) -> Result<Option<PartialBlock>, StorageError> {
        self.read_sliced(number, |header, outline, read_slice| {
            build_excerpt(header, outline, selector, read_slice)
        })
    }

    /// Calls `read` with a block's header, its outline and a reader of its slices. A block that is
    /// stored whole is divided in memory first.
    pub(super) fn read_sliced<T>(
        &self,
        number: u64,
        read: impl Fn(Sealed<Header>, &BlockSliceDirectory, &SliceReader<'_>) -> Result<T, StorageError>,
    ) -> Result<Option<T>, StorageError> {
        let unwind_count = self.unwind_count.load(Ordering::Acquire);
        self.read_block_with(number, |tx, location| {
            let value = |part| self.read_part(tx, &self.segments, location, number, part);
            let header = block_record::decode_header(number, &value(StoredBlockPart::Header)?)?;
            if let BlockLocation::Segment(id, _) = location
                && let Some(stored) = self.segments.read_outline(id, number)?
            {
                read(header, &stored.outline, &|slice_index| {
                    self.segments.read_slice(id, &stored, slice_index)
                })
            } else {
                let block = self.sliced_blocks.get_or_load((unwind_count, number), || {
                    let body = value(StoredBlockPart::Body)?;
                    let receipts = value(StoredBlockPart::Receipts)?;
                    // The outline adds up to a tenth.
                    let bytes = (body.len() + receipts.len()) * 11 / 10 + size_of::<SlicedBlock>();
                    SlicedBlock::new(number, &body, &receipts, None).map(|block| (block, bytes))
                })?;
                read(header, &block.outline, &|slice_index| Ok(block.slices[slice_index].clone()))
            }
        })
    }
}

/// Returns the slice of a stored block that has this index in its outline.
pub(super) type SliceReader<'a> = dyn Fn(usize) -> Result<Bytes, StorageError> + 'a;

/// Decodes the selected transactions of a block, reading only the slices (groups of consecutive
/// transactions) that may hold them.
fn build_excerpt(
    header: Sealed<Header>,
    outline: &BlockSliceDirectory,
    selector: TransactionSelector<'_>,
    read_slice: &SliceReader<'_>,
) -> Result<PartialBlock, StorageError> {
    let mut selected = Vec::new();
    let mut scan = |slice_index: usize, is_selected: &TransactionPredicate<'_>| {
        let found = scan_slice(outline, slice_index, &read_slice(slice_index)?, is_selected);
        selected.extend(found.ok_or_else(|| malformed_block_error(header.number))?);
        Ok::<_, StorageError>(())
    };
    let mut scan_indices = |indices: &Range<usize>| {
        outline
            .slices_containing(indices)
            .try_for_each(|slice_index| scan(slice_index, &|index, _| indices.contains(&index)))
    };
    let mut slice_indices = 0..outline.slices.len();
    match selector {
        TransactionSelector::Nothing => {}
        TransactionSelector::Indices(indices) => scan_indices(indices)?,
        TransactionSelector::Hash(hash) => {
            outline
                .candidate_indices(hash)
                .try_for_each(|index| scan_indices(&(index..index + 1)))?;
            selected.retain(|included| included.transaction.tx_hash() == hash);
        }
        TransactionSelector::Nonce(sender, nonce) => {
            let is_first = Cell::new(true);
            let is_wanted = |tx: RlpTransactionView<'_>| {
                tx.sender == sender && (is_first.take() || tx.nonce() == Some(nonce))
            };
            slice_indices.try_for_each(|slice_index| {
                scan(slice_index, &|_, tx| RlpTransactionView::parse(tx).is_some_and(is_wanted))
            })?;
        }
    }
    Ok(PartialBlock {
        header,
        transaction_count: outline.transaction_count(),
        transactions: selected,
    })
}

/// Selects a transaction by its index and its stored bytes.
type TransactionPredicate<'a> = dyn Fn(usize, &[u8]) -> bool + 'a;

/// Decodes the selected transactions in one slice (a group of consecutive transactions) of a stored
/// block; `None` if it is malformed.
fn scan_slice(
    outline: &BlockSliceDirectory,
    slice_index: usize,
    slice: &[u8],
    is_selected: &TransactionPredicate<'_>,
) -> Option<Vec<IncludedTransaction>> {
    let info = &outline.slices[slice_index];
    let (transactions, receipts) = slice.split_at_checked(info.receipts_offset)?;
    let mut first_log_index = info.first_log_index;
    let mut gas_before = info.gas_before;
    let mut selected = Vec::new();
    for (index, (tx, receipt)) in
        (info.first_index..).zip(RlpItems(transactions).zip(RlpItems(receipts)))
    {
        let RlpReceiptView { cumulative_gas_used, logs } = RlpReceiptView::parse(receipt)?;
        if is_selected(index, tx) {
            selected.push(IncludedTransaction {
                index,
                first_log_index,
                gas_used: cumulative_gas_used.saturating_sub(gas_before),
                transaction: decode_stored_transaction(tx).ok()?,
                receipt: decode_stored_receipt(receipt).ok()?,
            });
        }
        first_log_index += logs.count();
        gas_before = cumulative_gas_used;
    }
    Some(selected)
}
