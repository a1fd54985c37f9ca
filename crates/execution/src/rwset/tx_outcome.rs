//! The outcome of a transaction that ran on a speculative worker, locally or on another member.

use super::{
    StateRead, TxReceiptData, TxWriteSet,
    packed::{PackedReadWriteSet, PackedStateAccess, ReadWriteSetPacker, TxGasReservation},
};
use alloy_primitives::{Address, B256, U256};
use blockraft_primitives::AccountChange;
use revm::state::Bytecode;

/// The result of an optimistic execution: a transaction's receipt, read set and write set.
///
/// Execution is deterministic, so the outcome is valid on every state where each read returns the
/// same value.
#[derive(Clone, Debug)]
pub struct SpeculativeTxOutcome {
    pub(crate) result: TxReceiptData,
    pub(crate) rwset: PackedReadWriteSet,
    /// Newly deployed code. Boxed, because few outcomes have any and all outcomes are moved often.
    pub(crate) codes: Option<Box<DeployedBytecodes>>,
}

/// Bytecode that a transaction assigned to accounts, with its code hash.
#[derive(Clone, Debug)]
pub(crate) struct DeployedBytecodes(pub(crate) Vec<(B256, Bytecode)>);

impl DeployedBytecodes {
    /// Boxes the bytecodes, or returns `None` if there are none.
    pub(crate) fn new(codes: Vec<(B256, Bytecode)>) -> Option<Box<Self>> {
        (!codes.is_empty()).then(|| Box::new(Self(codes)))
    }
}

/// A transaction's result, reads and writes before packing. Its allocations are reused for the next
/// transaction.
#[derive(Debug, Default)]
pub(crate) struct UnpackedTxOutcome {
    /// The receipt data; `None` if the transaction was rejected.
    pub(crate) result: Option<TxReceiptData>,
    pub(crate) gas_reservation: TxGasReservation,
    pub(crate) reads: Vec<StateRead>,
    /// Indices of the reads that returned a value written earlier in the block, ascending.
    pub(crate) intra_block_reads: Vec<u32>,
    pub(crate) writes: TxWriteSet,
}

impl UnpackedTxOutcome {
    /// Packs the result, reads and writes into an outcome. Returns `None` if the transaction was
    /// rejected.
    pub(crate) fn pack(&mut self, packer: &mut ReadWriteSetPacker) -> Option<SpeculativeTxOutcome> {
        let result = self.result.take()?;
        let rwset = packer.pack(
            self.gas_reservation,
            &self.reads,
            &self.intra_block_reads,
            &mut self.writes,
        );
        let mut codes = std::mem::take(&mut self.writes.codes);
        codes.sort_unstable_by_key(|(hash, _)| *hash);
        Some(SpeculativeTxOutcome { result, rwset, codes: DeployedBytecodes::new(codes) })
    }
}

impl SpeculativeTxOutcome {
    /// Returns the gas that the sender pays for.
    pub fn paid_gas(&self) -> u64 {
        self.result.gas_used.paid_gas
    }

    /// Returns the state locations that the transaction wrote: a slot, or `None` for the account
    /// itself. The sender's account is always among them. Balance deltas never conflict and are
    /// omitted.
    pub fn written_locations(&self) -> impl Iterator<Item = (Address, Option<U256>)> + '_ {
        let mut address = Address::ZERO;
        self.rwset.records().filter_map(move |record| match record {
            PackedStateAccess::Account(account) => {
                address = *account.address();
                (account.change() != AccountChange::Unchanged).then_some((address, None))
            }
            PackedStateAccess::Slot(slot) => slot.new_value().map(|_| (address, Some(slot.slot()))),
        })
    }
}
