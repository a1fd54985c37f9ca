//! Selects the candidate transactions of a block.

use super::{
    Pool,
    sender::{Sender, SenderSummary, Slot},
};
use crate::AdmissionRules;
use alloy_consensus::Transaction as _;
use alloy_primitives::{
    Address,
    map::{AddressMap, AddressSet},
};
use blockraft_primitives::{AdmissionId, Transaction};
use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet, BinaryHeap, btree_map},
};

/// No transaction is cheaper: a block with less gas left is full.
const TX_GAS_MIN: u64 = 12_000;
/// Transactions that are skipped for lack of gas before a block counts as full.
const MISFIT_COUNT_MAX: usize = 256;

/// Each sender's first executable transaction, by age and by fee.
#[derive(Clone, Debug, Default)]
pub(super) struct Offers {
    pub(super) by_age: BTreeMap<AdmissionId, SenderHead>,
    pub(super) by_fee: BTreeSet<(u128, AdmissionId)>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct SenderHead {
    pub(super) sender: Address,
    fee_cap: u128,
}

impl Offers {
    pub(super) fn update(&mut self, sender: Address, before: SenderSummary, after: SenderSummary) {
        if before.head == after.head {
            return;
        }
        if let Some((id, fee_cap)) = before.head {
            self.by_age.remove(&id);
            self.by_fee.remove(&(fee_cap, id));
        }
        if let Some((id, fee_cap)) = after.head {
            self.by_age.insert(id, SenderHead { sender, fee_cap });
            self.by_fee.insert((fee_cap, id));
        }
    }
}

/// Which of the executable transactions go first into a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// Those that were admitted first.
    Age,
    /// Those with the highest tip, and of these the oldest. For development chains: the cost grows with the number of senders.
    Tip,
}

/// Each sender's next nonce after the blocks that are proposed and not applied yet. The pool stays as it is until such a
/// block is applied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PendingNonces {
    next_nonces: AddressMap<u64>,
    /// Senders of dropped transactions.
    held: AddressSet,
}

impl PendingNonces {
    /// Creates one with nothing pending.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a block that was cut.
    pub fn add<'a>(&mut self, transactions: impl IntoIterator<Item = &'a Transaction>) {
        for tx in transactions {
            let next = self.next_nonces.entry(tx.signer()).or_default();
            *next = (*next).max(tx.nonce() + 1);
        }
    }

    /// Adds the transactions that a block drops. Their senders are skipped until that block is applied, because their later
    /// transactions will be behind a gap.
    pub fn add_dropped<'a>(&mut self, transactions: impl IntoIterator<Item = &'a Transaction>) {
        self.held.extend(transactions.into_iter().map(|tx| tx.signer()));
    }

    /// The sender's nonce after its transactions in these blocks.
    pub fn next_nonce(&self, sender: Address) -> Option<u64> {
        self.next_nonces.get(&sender).copied()
    }
}

impl Pool {
    /// Whether a block with this base fee would have anything to run.
    pub fn has_executable(&self, base_fee: u128) -> bool {
        self.offers.by_fee.last().is_some_and(|(fee_cap, _)| *fee_cap >= base_fee)
    }

    /// The transactions that the `rules` of a new fork forbid, executable or not. The fork's first block drops them.
    pub fn outdated(
        &self,
        in_flight: &PendingNonces,
        rules: &AdmissionRules,
    ) -> Vec<(AdmissionId, Transaction)> {
        let waits = |tx: &Transaction| in_flight.next_nonce(tx.signer()) <= Some(tx.nonce());
        let live = self.records().filter(|record| record.replaced_at.is_none());
        live.filter(|record| waits(&record.transaction) && !rules.allow(&record.transaction))
            .map(|record| (record.id, record.transaction.clone()))
            .collect()
    }

    /// The candidates of the next block when no block is pending; see [`Self::candidates_after`].
    pub fn candidates(
        &self,
        base_fee: u128,
        count_max: usize,
        gas_max: u64,
    ) -> Vec<(AdmissionId, Transaction)> {
        self.candidates_after(
            &PendingNonces::default(),
            Priority::Age,
            base_fee,
            count_max,
            gas_max,
        )
    }

    /// Executable transactions in the order of their `priority`, each sender's in nonce order without a gap, up to
    /// `count_max` of them and `gas_max` of their gas limits. A sender whose next one does not pay `base_fee`, or does not
    /// fit into the gas left, is passed over. A transaction that asks for more than `gas_max` by itself is returned without
    /// counting its gas: the engine refuses it, and the block lists it as dropped.
    ///
    /// By age, the cost grows with the transactions returned and the senders skipped, not with the size of the pool.
    pub fn candidates_after(
        &self,
        in_flight: &PendingNonces,
        priority: Priority,
        base_fee: u128,
        count_max: usize,
        gas_max: u64,
    ) -> Vec<(AdmissionId, Transaction)> {
        let mut heads = self.offers.by_age.iter().peekable();
        let mut runs = BinaryHeap::<(u128, Run<'_>)>::new();
        let tip = |run: &Run<'_>| match priority {
            Priority::Age => 0,
            Priority::Tip => {
                run.slot.transaction.effective_tip_per_gas(base_fee as u64).unwrap_or(0)
            }
        };
        let mut chosen = Vec::new();
        let (mut gas_left, mut misfits) = (gas_max, 0);
        while chosen.len() < count_max && gas_left >= TX_GAS_MIN && misfits < MISFIT_COUNT_MAX {
            // By age, a sender joins the heap only once its first transaction is older than the top.
            while let Some(&(id, head)) = heads.peek()
                && (priority == Priority::Tip
                    || runs.peek().is_none_or(|(_, run)| *id < run.slot.id))
            {
                heads.next();
                if in_flight.held.contains(&head.sender) {
                    continue;
                }
                let nonce = in_flight.next_nonce(head.sender);
                if nonce.is_some() || head.fee_cap >= base_fee {
                    let run = self.senders.get(&head.sender).and_then(|s| Run::new(s, nonce));
                    runs.extend(run.map(|run| (tip(&run), run)));
                }
            }
            let Some((_, run)) = runs.pop() else { break };
            let tx = &run.slot.transaction;
            let gas = if tx.gas_limit() > gas_max { 0 } else { tx.gas_limit() };
            if tx.max_fee_per_gas() < base_fee {
                continue;
            }
            if gas > gas_left {
                misfits += 1;
                continue;
            }
            gas_left -= gas;
            chosen.push((run.slot.id, tx.clone()));
            runs.extend(run.advance().map(|run| (tip(&run), run)));
        }
        chosen
    }
}

/// A sender's executable transactions from one nonce on; the greatest is the one that was admitted first.
struct Run<'a> {
    nonce: u64,
    slot: &'a Slot,
    later: btree_map::Range<'a, u64, Slot>,
}

impl<'a> Run<'a> {
    fn new(sender: &'a Sender, in_flight_nonce: Option<u64>) -> Option<Self> {
        let nonce = in_flight_nonce.unwrap_or(0).max(sender.nonce);
        Self::from_range(nonce, sender.by_nonce.range(nonce..))
    }

    fn advance(self) -> Option<Self> {
        Self::from_range(self.nonce + 1, self.later)
    }

    fn from_range(nonce: u64, mut later: btree_map::Range<'a, u64, Slot>) -> Option<Self> {
        let (found, slot) = later.next()?;
        (*found == nonce).then_some(Self { nonce, slot, later })
    }
}

impl Ord for Run<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        other.slot.id.cmp(&self.slot.id)
    }
}

impl PartialOrd for Run<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Run<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.slot.id == other.slot.id
    }
}

impl Eq for Run<'_> {}
