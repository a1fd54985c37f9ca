//! A second round of optimistic execution, for transactions that read a slot which another worker's
//! transaction has written.
//!
//! A call that reads a price or an interest rate usually writes the same values whatever it has
//! read. The first round's writes therefore predict the inputs of such calls, and any worker can
//! run them again, independently of each other. A wrong prediction costs time, never correctness,
//! because the new outcome is validated like any other.

use super::worker::with_worker;
use crate::{
    evm::{
        block_inputs::{BlockExecutionInput, ExecutionOptions},
        error::ExecutionError,
        execution_timeout::ExecutionDeadline,
    },
    rwset::{TxWriteSet, packed::PackedReadWriteSet, tx_outcome::SpeculativeTxOutcome},
};
use alloy_primitives::{
    Address, Bytes, U256,
    map::{AddressMap, U256Map},
};
use blockraft_primitives::{AccountChange, AccountDiff, SlotChange, StateReader};

/// Encoded length of a predicted slot: address, key and value. Numbers are big-endian.
const PREDICTED_SLOT_BYTES: usize = 20 + 32 + 32;

/// Returns the transactions whose outcomes are predicted to be stale and whose inputs can be
/// predicted, in block order. Each index comes with the encoded slots for
/// [`execute_on_predicted_slots`].
pub fn predict_stale_outcomes(outcomes: &[(usize, SpeculativeTxOutcome)]) -> Vec<(usize, Bytes)> {
    let mut in_order: Vec<_> = outcomes.iter().collect();
    in_order.sort_unstable_by_key(|(index, _)| *index);

    let mut slots = PredictedSlots::default();
    let mut stale = Vec::new();
    for (index, outcome) in in_order {
        if slots.is_stale_but_predictable(&outcome.rwset) {
            stale.push((*index, slots.encode_inputs(&outcome.rwset)));
        }
        slots.apply_writes(&outcome.rwset);
    }
    stale
}

/// Runs the transactions at `indices` as [`execute_tx_subset`](crate::execute_tx_subset) does, each
/// after its predicted slots have been written to the worker's state. `predicted_slots` has an
/// element for each transaction of `input`.
pub fn execute_on_predicted_slots(
    input: &BlockExecutionInput<'_>,
    state: &dyn StateReader,
    indices: &[usize],
    predicted_slots: &[Bytes],
    options: ExecutionOptions,
) -> Result<Vec<(usize, SpeculativeTxOutcome)>, ExecutionError> {
    let deadline = options.deadline.clone();
    let should_stop = || deadline.as_ref().is_some_and(ExecutionDeadline::has_passed);

    with_worker(input, state, options, indices.len(), &mut |worker, outcomes| {
        for index in indices {
            let Some(slots) = predicted_slots.get(*index) else { continue };
            // Without its inputs the transaction gets no outcome, and the committer reports the
            // error.
            let is_loaded =
                worker.state().borrow_mut().load_and_write(&decode_slots(slots)).is_ok();
            if is_loaded {
                worker.run(input.transactions, &[*index], outcomes, should_stop);
            }
        }
    })
}

/// The slots that the outcomes so far have written, by account. A value is `None` if a transaction
/// has computed it from an outdated value of the same slot, as with a counter.
#[derive(Default)]
struct PredictedSlots(AddressMap<U256Map<Option<U256>>>);

impl PredictedSlots {
    /// Returns whether a transaction has read an outdated value, and no value that is unknown.
    fn is_stale_but_predictable(&self, rwset: &PackedReadWriteSet) -> bool {
        let mut is_stale = false;
        let mut is_predictable = true;
        self.visit_reads(rwset, |_, _, read, predicted| {
            is_stale |= predicted != Some(read);
            is_predictable &= predicted.is_some();
        });
        is_stale && is_predictable
    }

    fn encode_inputs(&self, rwset: &PackedReadWriteSet) -> Bytes {
        let mut bytes = Vec::new();
        self.visit_reads(rwset, |address, slot, _, predicted| {
            if let Some(value) = predicted {
                bytes.extend_from_slice(address.as_slice());
                bytes.extend_from_slice(&slot.to_be_bytes::<32>());
                bytes.extend_from_slice(&value.to_be_bytes::<32>());
            }
        });
        bytes.into()
    }

    /// Calls `visit` for each slot that a transaction has read and an earlier one has written, with
    /// its address, its key, the value that was read and the predicted one.
    fn visit_reads(
        &self,
        rwset: &PackedReadWriteSet,
        mut visit: impl FnMut(&Address, U256, U256, Option<U256>),
    ) {
        let mut records = rwset.records();
        while let Some(account) = records.next_account() {
            let written = self.0.get(account.address());
            while let Some(record) = records.next_slot() {
                if let Some(predicted) = written.and_then(|slots| slots.get(&record.slot())) {
                    visit(account.address(), record.slot(), record.old_value(), *predicted);
                }
            }
        }
    }

    fn apply_writes(&mut self, rwset: &PackedReadWriteSet) {
        let mut records = rwset.records();
        while let Some(account) = records.next_account() {
            while let Some(record) = records.next_slot() {
                let Some(value) = record.new_value() else { continue };
                let read = Some(record.old_value());
                let slots = self.0.entry(*account.address()).or_default();
                let predicted = slots.entry(record.slot()).or_insert(read);
                *predicted = if *predicted == read { Some(value) } else { None };
            }
        }
    }
}

/// Decodes predicted slots into writes. An incomplete slot at the end is ignored.
fn decode_slots(bytes: &[u8]) -> TxWriteSet {
    let (slots, _) = bytes.as_chunks::<PREDICTED_SLOT_BYTES>();
    let to_change = |slot: &[u8; PREDICTED_SLOT_BYTES]| SlotChange {
        slot: U256::from_be_slice(&slot[20..52]),
        value: U256::from_be_slice(&slot[52..]),
    };
    let accounts = slots.chunk_by(|a, b| a[..20] == b[..20]).map(|slots| AccountDiff {
        address: Address::from_slice(&slots[0][..20]),
        change: AccountChange::Unchanged,
        storage_wiped: false,
        storage: slots.iter().map(to_change).collect(),
    });
    TxWriteSet { accounts: accounts.collect(), ..TxWriteSet::default() }
}
