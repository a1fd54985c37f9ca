//! Predicts which uncommitted outcomes are stale, so that workers can run them again before the
//! committer reaches them.
//!
//! The pending outcomes are applied in block order over the committed state. A stale transaction
//! gets the predicted values of the locations that it read, and joins the [`WorkerTxTask`] of the
//! stale transaction that it depends on. A wrong prediction costs time, never correctness, because
//! the new outcome is validated like any other.

use crate::{
    evm::in_block_state::PendingBlockState,
    rwset::{
        StateRead, TxWriteSet,
        packed::{PackedAccountRecord, PackedReadWriteSet, PackedStateAccess},
        tx_outcome::SpeculativeTxOutcome,
    },
    state::commit_state::CommittedBlockState,
};
use alloy_primitives::{
    Address, U256,
    map::{AddressMap, HashMap},
};
use blockraft_primitives::{Account, AccountChange, AccountDiff, SlotChange};

/// Minimum gas of the conflicting transactions that are handed to a worker for re-execution as one
/// task. Cheaper transactions run on the committer faster than they can be handed to a worker.
const TASK_GAS_MIN: u64 = 80_000;

/// Position of the pseudo-task whose transactions are left to the committer.
const COMMITTER_TASK_POSITION: usize = 0;

/// Transactions that any worker can run, in order, on a fresh state over the parent state.
#[derive(Debug, Default)]
pub(crate) struct WorkerTxTask {
    /// The index of each transaction, and the values to write to the state before it runs.
    pub(super) steps: Vec<(usize, TxWriteSet)>,
    /// Gas that the transactions used in their first run.
    gas_used: u64,
}

impl WorkerTxTask {
    /// Creates the task that runs one transaction on the parent state.
    pub(super) fn on_parent_state(index: usize) -> Self {
        Self { steps: vec![(index, TxWriteSet::default())], gas_used: 0 }
    }
}

/// The predicted value of an account or a storage slot.
#[derive(Clone, Copy, Debug)]
struct PredictedStateValue<T> {
    value: T,
    /// The re-execution task of the transaction that last wrote the value, if that transaction is
    /// stale. The value is then only an estimate.
    writer_task: Option<usize>,
}

/// Predicts which uncommitted speculative outcomes will fail read validation. It overlays the
/// committed state with the writes of the outcomes visited so far.
pub(super) struct StaleReadPredictor<'a, 's> {
    state: &'a CommittedBlockState<'s>,
    /// The fee recipient's account is not predicted, because it depends on the gas of every earlier
    /// transaction.
    fee_recipient: Address,
    accounts: AddressMap<PredictedStateValue<Option<Account>>>,
    slots: HashMap<(Address, U256), PredictedStateValue<U256>>,
    tasks: Vec<WorkerTxTask>,
}

impl<'a, 's> StaleReadPredictor<'a, 's> {
    /// Creates a conflict predictor with room for about `count` uncommitted transaction outcomes.
    pub(super) fn new(
        state: &'a CommittedBlockState<'s>,
        fee_recipient: Address,
        count: usize,
    ) -> Self {
        let accounts = AddressMap::with_capacity_and_hasher(2 * count, Default::default());
        let slots = HashMap::with_capacity_and_hasher(2 * count, Default::default());
        Self { state, fee_recipient, accounts, slots, tasks: vec![WorkerTxTask::default()] }
    }

    /// Visits the next uncommitted outcome, and returns whether it is predicted to fail read
    /// validation. If so, it is added to a re-execution task, provided that `may_retry` is set.
    pub(super) fn visit(
        &mut self,
        index: usize,
        outcome: &SpeculativeTxOutcome,
        may_retry: bool,
    ) -> bool {
        let task = self.task_if_stale(&outcome.rwset);
        let task = task.map(|task| if may_retry { task } else { COMMITTER_TASK_POSITION });
        if let Some(task) = task.filter(|task| *task != COMMITTER_TASK_POSITION) {
            let inputs = self.predicted_inputs(&outcome.rwset, task);
            if task == self.tasks.len() {
                self.tasks.push(WorkerTxTask::default());
            }
            self.tasks[task].steps.push((index, inputs));
            self.tasks[task].gas_used += outcome.result.gas_used.paid_gas;
        }
        self.apply_writes(&outcome.rwset, task);
        task.is_some()
    }

    /// Returns the re-execution tasks that use enough gas to justify a worker, in block order of
    /// their first transactions.
    pub(super) fn into_tasks(mut self) -> Vec<WorkerTxTask> {
        self.tasks.retain(|task| task.gas_used >= TASK_GAS_MIN);
        self.tasks
    }

    fn predicted_account(&self, address: &Address) -> Option<PredictedStateValue<Option<Account>>> {
        if *address == self.fee_recipient {
            return None;
        }
        let committed = || {
            Some(PredictedStateValue {
                value: self.state.written_account(address)?,
                writer_task: None,
            })
        };
        self.accounts.get(address).copied().or_else(committed)
    }

    fn predicted_slot(&self, address: Address, slot: U256) -> Option<PredictedStateValue<U256>> {
        let committed = || {
            Some(PredictedStateValue {
                value: self.state.written_slot(&address, &slot)?,
                writer_task: None,
            })
        };
        self.slots.get(&(address, slot)).copied().or_else(committed)
    }

    /// Returns the re-execution task for a stale transaction (one with outdated reads): that of the
    /// stale transactions that it depends on, a new one if there are none, and the committer's if
    /// they are in several.
    ///
    /// A slot that a stale transaction wrote will probably get another value, so its readers count
    /// as stale. Accounts usually keep their values, and are only compared. A sender's assumed
    /// nonce and funds are not: if they are wrong, the transaction is invalid, and running it again
    /// cannot help.
    fn task_if_stale(&self, rwset: &PackedReadWriteSet) -> Option<usize> {
        let mut is_stale = false;
        let mut slot_task = None;
        let mut account_task = None;
        let mut address = Address::ZERO;
        for record in rwset.records() {
            match record {
                PackedStateAccess::Account(account) => {
                    address = *account.address();
                    let Some(StateRead::Account(_, read)) = account.read() else { continue };
                    if let Some(predicted) = self.predicted_account(&address) {
                        is_stale |= predicted.value != read;
                        account_task = account_task.or(predicted.writer_task);
                    } else {
                        is_stale |= account.is_intra_block_read() && address != self.fee_recipient;
                    }
                }
                PackedStateAccess::Slot(slot) => match self.predicted_slot(address, slot.slot()) {
                    Some(PredictedStateValue { writer_task: Some(task), .. }) => {
                        let is_single_task = slot_task.is_none_or(|other| other == task);
                        slot_task =
                            Some(if is_single_task { task } else { COMMITTER_TASK_POSITION });
                    }
                    Some(predicted) => is_stale |= predicted.value != slot.old_value(),
                    // A creation records zeros that it has not read from the parent state.
                    None => is_stale |= slot.is_intra_block_read() && !slot.old_value().is_zero(),
                },
            }
        }
        slot_task.or_else(|| is_stale.then(|| account_task.unwrap_or(self.tasks.len())))
    }

    /// Returns the predicted values of the locations that a transaction read, except those that its
    /// own task writes.
    fn predicted_inputs(&self, rwset: &PackedReadWriteSet, task: usize) -> TxWriteSet {
        let mut inputs = TxWriteSet::default();
        let mut records = rwset.records();
        while let Some(account) = records.next_account() {
            let address = *account.address();
            let predicted = self
                .predicted_account(&address)
                .filter(|predicted| predicted.writer_task != Some(task));
            let change = match predicted.map(|predicted| predicted.value) {
                Some(None) => AccountChange::Deleted,
                Some(Some(predicted)) if self.add_code(address, predicted, &mut inputs) => {
                    AccountChange::Set(predicted)
                }
                _ => AccountChange::Unchanged,
            };
            let mut storage = Vec::new();
            while let Some(slot) = records.next_slot() {
                let slot = slot.slot();
                let predicted = self
                    .predicted_slot(address, slot)
                    .filter(|predicted| predicted.writer_task != Some(task));
                storage.extend(
                    predicted.map(|PredictedStateValue { value, .. }| SlotChange { slot, value }),
                );
            }
            if change != AccountChange::Unchanged || !storage.is_empty() {
                inputs.accounts.push(AccountDiff {
                    address,
                    change,
                    storage_wiped: false,
                    storage,
                });
            }
        }
        inputs
    }

    /// Adds the code of a predicted account to `inputs`. Returns `false` if the committed account
    /// has other code.
    ///
    /// A worker must never see a code hash without its code: validation compares only the hash, and
    /// a state may return empty code for a hash that it does not know.
    fn add_code(&self, address: Address, account: Account, inputs: &mut TxWriteSet) -> bool {
        if !account.has_code() {
            return true;
        }
        let committed = self.state.account(address).ok().and_then(|(account, _)| account);
        let same = committed.filter(|committed| committed.code_hash == account.code_hash);
        let Some(code) = same.and_then(|_| self.state.code(account.code_hash).ok()) else {
            return false;
        };
        inputs.codes.push((account.code_hash, code));
        true
    }

    /// Applies a transaction's writes to the predicted state. `task` is its re-execution task if
    /// its reads are outdated.
    fn apply_writes(&mut self, rwset: &PackedReadWriteSet, writer_task: Option<usize>) {
        let mut records = rwset.records();
        while let Some(account) = records.next_account() {
            let address = *account.address();
            if account.is_account_changed() {
                self.apply_account_write(&account, writer_task);
            }
            while let Some(slot) = records.next_slot() {
                if let Some(value) = slot.new_value() {
                    self.slots
                        .insert((address, slot.slot()), PredictedStateValue { value, writer_task });
                }
            }
        }
    }

    fn apply_account_write(
        &mut self,
        touched: &PackedAccountRecord<'_>,
        writer_task: Option<usize>,
    ) {
        let address = *touched.address();
        let mut predicted = match touched.change() {
            AccountChange::Set(mut account) => {
                if let Some(assumed) = touched.assumed_sender()
                    && let Some(actual) =
                        self.predicted_account(&address).and_then(|predicted| predicted.value)
                {
                    let wei = account.balance.wrapping_sub(assumed.balance);
                    account.balance = predict_balance(actual.balance, wei);
                }
                PredictedStateValue { value: Some(account), writer_task }
            }
            AccountChange::Deleted => PredictedStateValue { value: None, writer_task },
            AccountChange::Unchanged => self.predicted_account(&address).unwrap_or_else(|| {
                // The committer reports a failed read.
                let read = || self.state.parent_state().account(address).ok().flatten();
                PredictedStateValue { value: touched.parent_account().or_else(read), writer_task }
            }),
        };
        if let Some(wei) = touched.balance_delta() {
            let account = predicted.value.get_or_insert_default();
            account.balance = predict_balance(account.balance, wei);
        }
        self.accounts.insert(address, predicted);
    }
}

/// Applies a balance delta, but not below zero. Pending outcomes may together spend more than an
/// account has. A balance that wrapped would make a worker's payment to the account overflow, and
/// no read records that dependency.
fn predict_balance(balance: U256, wei: U256) -> U256 {
    let is_debit = wei.bit(U256::BITS - 1);
    if is_debit { balance.saturating_sub(wei.wrapping_neg()) } else { balance.saturating_add(wei) }
}
