//! Selects the candidate transactions that go into a block being built.

use crate::{
    evm::{env::BlockAttributes, execution_timeout::ExecutionDeadline, tx_rejection::TxRejection},
    rules::gas::tx_gas_min,
};
use alloy_consensus::{Header, Transaction as _};
use alloy_eips::{eip2718::Encodable2718, eip4844::DATA_GAS_PER_BLOB};
use alloy_hardforks::EthereumHardforks;
use alloy_primitives::{Address, map::AddressSet};
use blockraft_primitives::{
    ChainSpec, Transaction, TransactionDropReason, limits::BLOCK_TX_COUNT_MAX,
};
use revm::context_interface::result::InvalidTransaction;

/// Maximum size of a block's transactions from Osaka on. EIP-7934 allows 8 MiB of RLP for the whole
/// block; the rest is for the header and the withdrawals.
const BLOCK_TX_BYTES_MAX: usize = 8 * 1024 * 1024 - 64 * 1024;

/// Gas executed between two checks of the block build's deadline. The slowest code uses this much
/// in tens of milliseconds.
const DEADLINE_CHECK_INTERVAL_GAS: u64 = 500_000;

/// Number of candidate transactions that may exceed the remaining gas before the block is
/// considered full. Workers would otherwise run the whole pool in search of one that fits.
const OVERSIZED_CANDIDATES_MAX: usize = 256;

/// Tracks which candidate transactions a block being built has included, skipped or dropped.
#[derive(Debug)]
pub(crate) struct BlockTxSelection {
    pub(crate) transactions: Vec<Transaction>,
    pub(crate) included_indices: Vec<usize>,
    pub(crate) skipped_indices: Vec<usize>,
    pub(crate) dropped: Vec<(usize, TransactionDropReason)>,
    /// Senders with a skipped transaction: their later ones have to wait.
    skipped_senders: AddressSet,
    tx_bytes: usize,
    tx_bytes_max: usize,
    blob_gas_max: u64,
    tx_gas_min: u64,
    /// The largest gas limit that a later block may have.
    gas_limit_max: u64,
    oversized_count: usize,
    deadline: Option<ExecutionDeadline>,
    /// Gas that was left in the block when the build's deadline was last checked.
    gas_left_at_deadline_check: u64,
    /// Whether the block accepts no further candidate transactions.
    is_closed: bool,
}

impl BlockTxSelection {
    /// Creates an empty transaction selection for a block being built. `expected_tx_count` is an
    /// estimate of how many candidates will be included.
    pub(crate) fn new(
        spec: &ChainSpec,
        header: &Header,
        attributes: &BlockAttributes,
        expected_tx_count: usize,
        deadline: Option<ExecutionDeadline>,
    ) -> Self {
        let timestamp = header.timestamp;
        let blob_count_max = spec.blob_params(timestamp).map_or(0, |params| params.max_blob_count);
        let is_osaka = spec.is_osaka_active_at_timestamp(timestamp);
        Self {
            transactions: Vec::with_capacity(expected_tx_count),
            included_indices: Vec::with_capacity(expected_tx_count),
            skipped_indices: Vec::new(),
            dropped: Vec::new(),
            skipped_senders: AddressSet::default(),
            tx_bytes: 0,
            tx_bytes_max: if is_osaka { BLOCK_TX_BYTES_MAX } else { usize::MAX },
            blob_gas_max: blob_count_max * DATA_GAS_PER_BLOB,
            tx_gas_min: tx_gas_min(spec, timestamp),
            gas_limit_max: header.gas_limit.max(attributes.gas_limit),
            oversized_count: 0,
            deadline,
            gas_left_at_deadline_check: header.gas_limit,
            is_closed: false,
        }
    }

    /// The transactions in the block so far.
    pub(crate) fn transactions(&self) -> &[Transaction] {
        &self.transactions
    }

    /// Returns whether the block may have room for the transaction.
    pub(crate) fn may_include(
        &mut self,
        gas_left: u64,
        blob_gas_used: u64,
        tx: &Transaction,
    ) -> bool {
        if self.gas_left_at_deadline_check - gas_left >= DEADLINE_CHECK_INTERVAL_GAS {
            self.gas_left_at_deadline_check = gas_left;
            self.close_if_overdue();
        }
        self.is_closed |= gas_left < self.tx_gas_min;
        let blob_gas = tx.blob_gas_used().unwrap_or_default();
        !self.is_closed
            && self.transactions.len() < BLOCK_TX_COUNT_MAX
            && (self.skipped_senders.is_empty() || !self.skipped_senders.contains(&tx.signer()))
            && (blob_gas == 0 || blob_gas_used + blob_gas <= self.blob_gas_max)
            && (self.tx_bytes_max == usize::MAX
                || self.tx_bytes + tx.encode_2718_len() <= self.tx_bytes_max)
    }

    /// Adds a transaction to the block.
    pub(crate) fn include(&mut self, index: usize, tx: &Transaction) {
        self.included_indices.push(index);
        self.transactions.push(tx.clone());
        if self.tx_bytes_max != usize::MAX {
            self.tx_bytes += tx.encode_2718_len();
        }
    }

    /// Skips a rejected transaction, or drops it if it can never run.
    pub(crate) fn skip_or_drop(&mut self, index: usize, tx: &Transaction, rejection: TxRejection) {
        // The pool removes a transaction whose nonce is used, and reports that reason. The sender's
        // later ones can run.
        if matches!(rejection, TxRejection::Invalid(InvalidTransaction::NonceTooLow { .. })) {
            return self.skipped_indices.push(index);
        }
        if matches!(rejection, TxRejection::BlockGasExceeded { .. })
            && !self.transactions.is_empty()
        {
            self.oversized_count += 1;
            self.is_closed |= self.oversized_count >= OVERSIZED_CANDIDATES_MAX;
        }
        match self.drop_reason(rejection, tx) {
            Some(reason) => {
                self.dropped.push((index, reason));
                // An aborted transaction has taken time, but no gas. A skipped one does not close
                // the block, because it would close every later block too.
                self.close_if_overdue();
            }
            None => self.skip(index, tx.signer()),
        }
    }

    /// Skips a transaction, and with it all later ones of its sender.
    pub(crate) fn skip(&mut self, index: usize, sender: Address) {
        self.skipped_indices.push(index);
        if !self.is_closed {
            self.skipped_senders.insert(sender);
        }
    }

    fn close_if_overdue(&mut self) {
        self.is_closed |= self.deadline.as_ref().is_some_and(ExecutionDeadline::has_passed);
    }

    /// Returns the reason to drop a rejected transaction, or `None` if it may run in a later block.
    fn drop_reason(
        &self,
        rejection: TxRejection,
        tx: &Transaction,
    ) -> Option<TransactionDropReason> {
        use InvalidTransaction as I;
        match rejection {
            TxRejection::Panicked | TxRejection::TimedOut | TxRejection::EvmFailure(_) => {
                Some(TransactionDropReason::Poison)
            }
            TxRejection::BlockGasExceeded { .. } if tx.gas_limit() <= self.gas_limit_max => None,
            TxRejection::Invalid(
                I::GasPriceLessThanBasefee
                | I::BlobGasPriceGreaterThanMax { .. }
                | I::LackOfFundForMaxFee { .. }
                | I::NonceTooHigh { .. },
            ) => None,
            TxRejection::BlockGasExceeded { .. } | TxRejection::Invalid(_) => {
                Some(TransactionDropReason::Invalid)
            }
            TxRejection::State(_) => unreachable!("a failing state ends the block"),
        }
    }
}
