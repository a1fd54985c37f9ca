//! Selects the candidate transactions that go into a block being built.

use crate::{
    evm::{env::BlockAttributes, refusal::Refusal, watchdog::Deadline},
    rules::gas::tx_gas_min,
};
use alloy_consensus::{Header, Transaction as _};
use alloy_eips::{eip2718::Encodable2718, eip4844::DATA_GAS_PER_BLOB};
use alloy_hardforks::EthereumHardforks;
use alloy_primitives::{Address, map::AddressSet};
use blockraft_primitives::{ChainSpec, DropReason, Transaction, limits::BLOCK_TX_COUNT_MAX};
use revm::context_interface::result::InvalidTransaction;

/// Maximum size of a block's transactions from Osaka on. EIP-7934 allows 8 MiB of RLP for the whole
/// block; the rest is for the header and the withdrawals.
const BLOCK_TX_BYTES_MAX: usize = 8 * 1024 * 1024 - 64 * 1024;

/// Gas between two checks of the deadline. The slowest code uses this much in tens of milliseconds.
const DEADLINE_CHECK_GAS: u64 = 500_000;

/// Number of candidates that may exceed the remaining gas before the block is considered full.
/// Workers would otherwise run the whole pool in search of one that fits.
const MISFIT_COUNT_MAX: usize = 256;

/// Tracks which candidate transactions a block being built has included, skipped or dropped.
#[derive(Debug)]
pub(crate) struct Selection {
    pub(crate) transactions: Vec<Transaction>,
    pub(crate) included: Vec<usize>,
    pub(crate) skipped: Vec<usize>,
    pub(crate) dropped: Vec<(usize, DropReason)>,
    /// Senders with a skipped transaction: their later ones have to wait.
    waiting: AddressSet,
    bytes: usize,
    bytes_max: usize,
    blob_gas_max: u64,
    tx_gas_min: u64,
    /// The largest gas limit that a later block may have.
    gas_limit_max: u64,
    misfits: usize,
    deadline: Option<Deadline>,
    /// Gas that was left when the deadline was last checked.
    checked_at_gas: u64,
    /// Whether the block accepts no further candidates.
    is_closed: bool,
}

impl Selection {
    /// Creates an empty selection. `expected_tx_count` is an estimate of how many candidates will
    /// be included.
    pub(crate) fn new(
        spec: &ChainSpec,
        header: &Header,
        attributes: &BlockAttributes,
        expected_tx_count: usize,
        deadline: Option<Deadline>,
    ) -> Self {
        let timestamp = header.timestamp;
        let blob_count_max = spec.blob_params(timestamp).map_or(0, |params| params.max_blob_count);
        let is_osaka = spec.is_osaka_active_at_timestamp(timestamp);
        Self {
            transactions: Vec::with_capacity(expected_tx_count),
            included: Vec::with_capacity(expected_tx_count),
            skipped: Vec::new(),
            dropped: Vec::new(),
            waiting: AddressSet::default(),
            bytes: 0,
            bytes_max: if is_osaka { BLOCK_TX_BYTES_MAX } else { usize::MAX },
            blob_gas_max: blob_count_max * DATA_GAS_PER_BLOB,
            tx_gas_min: tx_gas_min(spec, timestamp),
            gas_limit_max: header.gas_limit.max(attributes.gas_limit),
            misfits: 0,
            deadline,
            checked_at_gas: header.gas_limit,
            is_closed: false,
        }
    }

    /// The transactions in the block so far.
    pub(crate) fn transactions(&self) -> &[Transaction] {
        &self.transactions
    }

    /// Returns whether the block may have room for the transaction.
    pub(crate) fn admits(&mut self, gas_left: u64, blob_gas_used: u64, tx: &Transaction) -> bool {
        if self.checked_at_gas - gas_left >= DEADLINE_CHECK_GAS {
            self.checked_at_gas = gas_left;
            self.is_closed |= self.deadline.as_ref().is_some_and(Deadline::has_passed);
        }
        self.is_closed |= gas_left < self.tx_gas_min;
        let blob_gas = tx.blob_gas_used().unwrap_or_default();
        !self.is_closed
            && self.transactions.len() < BLOCK_TX_COUNT_MAX
            && (self.waiting.is_empty() || !self.waiting.contains(&tx.signer()))
            && (blob_gas == 0 || blob_gas_used + blob_gas <= self.blob_gas_max)
            && (self.bytes_max == usize::MAX || self.bytes + tx.encode_2718_len() <= self.bytes_max)
    }

    /// Adds a transaction to the block.
    pub(crate) fn include(&mut self, index: usize, tx: &Transaction) {
        self.included.push(index);
        self.transactions.push(tx.clone());
        if self.bytes_max != usize::MAX {
            self.bytes += tx.encode_2718_len();
        }
    }

    /// Skips a rejected transaction, or drops it if it can never run.
    pub(crate) fn leave_out(&mut self, index: usize, tx: &Transaction, rejection: Refusal) {
        if matches!(rejection, Refusal::Gas { .. }) && !self.transactions.is_empty() {
            self.misfits += 1;
            self.is_closed |= self.misfits >= MISFIT_COUNT_MAX;
        }
        match self.verdict(rejection, tx) {
            Some(reason) => self.dropped.push((index, reason)),
            None => self.skip(index, tx.signer()),
        }
    }

    /// Skips a transaction, and with it all later ones of its sender.
    pub(crate) fn skip(&mut self, index: usize, sender: Address) {
        self.skipped.push(index);
        if !self.is_closed {
            self.waiting.insert(sender);
        }
    }

    /// Returns the reason to drop a rejected transaction, or `None` if it may run in a later block.
    fn verdict(&self, rejection: Refusal, tx: &Transaction) -> Option<DropReason> {
        use InvalidTransaction as I;
        match rejection {
            Refusal::Panicked | Refusal::Overdue | Refusal::Failed(_) => Some(DropReason::Poison),
            Refusal::Gas { .. } if tx.gas_limit() <= self.gas_limit_max => None,
            Refusal::Invalid(
                I::GasPriceLessThanBasefee
                | I::BlobGasPriceGreaterThanMax { .. }
                | I::LackOfFundForMaxFee { .. }
                | I::NonceTooHigh { .. },
            ) => None,
            Refusal::Gas { .. } | Refusal::Invalid(_) => Some(DropReason::Invalid),
            Refusal::State(_) => unreachable!("a failing state ends the block"),
        }
    }
}
