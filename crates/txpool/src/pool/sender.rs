//! One sender's live transactions.

use super::{
    SenderContent,
    nonces::{authorized_nonces, nonce_after},
};
use crate::checks::blob_cost;
use alloy_consensus::Transaction as _;
use alloy_primitives::{Address, B256, U256};
use blockraft_primitives::{AdmissionId, PoolRecord, Transaction};
use std::collections::{VecDeque, vec_deque};

/// A live transaction in its sender's queue. It repeats the fields that the indexes need, because
/// reading the transaction is usually a cache miss.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Slot {
    pub(super) id: AdmissionId,
    /// The transaction's position in the selection order: its id, or the position of the
    /// transaction that it replaced.
    pub(super) place: AdmissionId,
    pub(super) transaction: Transaction,
    pub(super) hash: B256,
    pub(super) nonce: u64,
    pub(super) fee_cap: u128,
    pub(super) cost: U256,
    /// The sender's nonce once the transaction has run.
    pub(super) nonce_after: u64,
    /// Authority and nonce of each of the transaction's authorizations (EIP-7702).
    authorized: Box<[(Address, u64)]>,
}

/// One sender's live transactions, in nonce order. The next nonce and the costs are derived from
/// them.
#[derive(Clone, Debug)]
pub(super) struct Sender {
    /// The account's nonce in the state.
    pub(super) nonce: u64,
    /// The first nonce from the state nonce on that has no pooled transaction.
    pub(super) next: u64,
    /// The transactions in nonce order.
    pub(super) slots: VecDeque<Slot>,
    /// Total cost of the executable transactions in wei, modulo 2^256. Those behind a gap may never
    /// run.
    pub(super) executable_cost: U256,
    /// Upper bound on the cost of any one transaction. It only saves a scan, so it is not lowered
    /// when a transaction is removed.
    cost_bound: U256,
}

/// The values of a sender that the pool's indexes depend on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SenderSummary {
    pub(super) head: Option<SenderHead>,
    pub(super) executable: usize,
}

/// A sender's next transaction: the one whose nonce equals the state nonce.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SenderHead {
    pub(super) id: AdmissionId,
    pub(super) place: AdmissionId,
    pub(super) fee_cap: u128,
}

/// Returns the maximum cost of a transaction in wei: gas limit times fee cap, plus the maximum blob
/// fee and the value. Saturates on overflow.
pub(super) fn cost_of(tx: &Transaction) -> U256 {
    let gas = U256::from(tx.gas_limit()) * U256::from(tx.max_fee_per_gas());
    let blobs = tx.blob_versioned_hashes().map_or(0, <[_]>::len);
    let blobs = blob_cost(blobs, tx.max_fee_per_blob_gas().unwrap_or_default());
    gas.saturating_add(blobs).saturating_add(tx.value())
}

impl Slot {
    pub(super) fn new(record: &PoolRecord) -> Self {
        let transaction = record.transaction.clone();
        let authorized = authorized_nonces(&transaction);
        Self {
            id: record.id,
            place: record.place.unwrap_or(record.id),
            hash: *transaction.tx_hash(),
            nonce: transaction.nonce(),
            fee_cap: transaction.max_fee_per_gas(),
            cost: cost_of(&transaction),
            nonce_after: nonce_after(&transaction, &authorized),
            authorized: authorized.into(),
            transaction,
        }
    }

    /// Returns the transaction's keys in the pool's index of authorizations.
    pub(super) fn authorizations(&self) -> impl Iterator<Item = (Address, u64, AdmissionId)> {
        self.authorized.iter().map(|(authority, nonce)| (*authority, *nonce, self.id))
    }
}

impl Sender {
    pub(super) fn new(nonce: u64) -> Self {
        Self {
            nonce,
            next: nonce,
            // Most senders never have a second transaction in the pool.
            slots: VecDeque::with_capacity(1),
            executable_cost: U256::ZERO,
            cost_bound: U256::ZERO,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    pub(super) fn executable(&self) -> usize {
        (self.next - self.nonce) as usize
    }

    /// Returns the number of transactions below `nonce`.
    pub(super) fn position(&self, nonce: u64) -> usize {
        match (self.slots.front(), self.slots.back()) {
            (Some(first), _) if nonce <= first.nonce => 0,
            (_, Some(last)) if nonce > last.nonce => self.slots.len(),
            _ => self.slots.partition_point(|entry| entry.nonce < nonce),
        }
    }

    /// Returns the transactions from `nonce` on.
    pub(super) fn slots_from(&self, nonce: u64) -> vec_deque::Iter<'_, Slot> {
        self.slots.range(self.position(nonce)..)
    }

    pub(super) fn slot(&self, nonce: u64) -> Option<&Slot> {
        self.slots.get(self.position(nonce)).filter(|entry| entry.nonce == nonce)
    }

    /// Returns whether a transaction with this nonce would neither replace another nor make another
    /// executable.
    pub(super) fn is_isolated(&self, nonce: u64) -> bool {
        let closes_gap = nonce == self.next && self.slot(nonce.saturating_add(1)).is_some();
        nonce >= self.next && self.slot(nonce).is_none() && !closes_gap
    }

    pub(super) fn summary(&self) -> SenderSummary {
        let head = self.slot(self.nonce);
        let head = head.map(|&Slot { id, place: selection_position, fee_cap, .. }| SenderHead {
            id,
            place: selection_position,
            fee_cap,
        });
        SenderSummary { head, executable: self.executable() }
    }

    /// Inserts a transaction, and returns the one that it replaces.
    pub(super) fn insert(&mut self, entry: Slot) -> Option<Slot> {
        let position = self.position(entry.nonce);
        let cost = entry.cost;
        self.cost_bound = self.cost_bound.max(cost);
        let Some(old) = self.slots.get_mut(position).filter(|old| old.nonce == entry.nonce) else {
            self.slots.insert(position, entry);
            self.advance();
            return None;
        };
        if old.nonce < self.next {
            self.executable_cost = self.executable_cost - old.cost + cost;
        }
        Some(std::mem::replace(old, entry))
    }

    /// Returns the transactions that became executable through the one with this nonce: none if it
    /// is behind a gap, and only itself if it `replaces` another.
    pub(super) fn promotions_by(
        &self,
        nonce: u64,
        replaces: bool,
    ) -> impl Iterator<Item = &Transaction> {
        let end = if replaces { self.next.min(nonce + 1) } else { self.next };
        self.between(nonce, end).map(|entry| &entry.transaction)
    }

    pub(super) fn remove(&mut self, nonce: u64) -> Option<Slot> {
        self.slot(nonce)?;
        if nonce < self.next {
            let costs = self.between(nonce, self.next).map(|entry| entry.cost).sum::<U256>();
            self.executable_cost -= costs;
            self.next = nonce;
        }
        let entry = self.slots.remove(self.position(nonce));
        self.shrink();
        entry
    }

    /// Sets the state nonce and removes the transactions below it.
    pub(super) fn set_nonce(&mut self, nonce: u64) -> Vec<Slot> {
        let stale: Vec<Slot> = match self.position(nonce) {
            count if count == self.slots.len() => std::mem::take(&mut self.slots).into(),
            count => self.slots.drain(..count).collect(),
        };
        self.shrink();
        // A nonce can fall too: an account that was destroyed and funded again starts at zero.
        if (self.nonce..self.next).contains(&nonce) {
            self.executable_cost -= stale.iter().map(|entry| entry.cost).sum::<U256>();
        } else {
            self.next = nonce;
            self.executable_cost = U256::ZERO;
        }
        self.nonce = nonce;
        self.advance();
        stale
    }

    /// Removes the transactions that each cost more than `balance`.
    pub(super) fn remove_unaffordable(&mut self, balance: U256) -> Vec<Slot> {
        if self.cost_bound <= balance {
            return Vec::new();
        }
        self.cost_bound = balance;
        let (removed, kept): (Vec<_>, Vec<_>) =
            self.slots.drain(..).partition(|entry| entry.cost > balance);
        self.slots = kept.into();
        self.next = self.nonce;
        self.executable_cost = U256::ZERO;
        self.advance();
        removed
    }

    pub(super) fn content(&self) -> SenderContent {
        let transactions =
            |start, end| self.between(start, end).map(|entry| entry.transaction.clone()).collect();
        SenderContent {
            executable: transactions(self.nonce, self.next),
            queued: transactions(self.next, u64::MAX),
        }
    }

    fn between(&self, start: u64, end: u64) -> impl Iterator<Item = &Slot> {
        self.slots_from(start).take_while(move |entry| entry.nonce < end)
    }

    fn advance(&mut self) {
        for entry in self.slots.range(self.position(self.next)..) {
            if entry.nonce != self.next {
                break;
            }
            self.executable_cost += entry.cost;
            self.next += 1;
        }
    }

    /// Keeps the allocation proportional to the number of transactions.
    fn shrink(&mut self) {
        if self.slots.len() < self.slots.capacity() / 4 {
            self.slots.shrink_to(2 * self.slots.len());
        }
    }
}

/// Ignores `cost_bound`, which affects no result.
impl PartialEq for Sender {
    fn eq(&self, other: &Self) -> bool {
        self.nonce == other.nonce && self.slots == other.slots
    }
}
