//! One sender's live transactions.

use super::{
    SenderPoolContent,
    authorization_nonces::{authorized_nonces, sender_nonce_after},
};
use crate::stateless_validation::max_blob_cost;
use alloy_consensus::Transaction as _;
use alloy_primitives::{Address, B256, U256};
use blockraft_primitives::{PoolAdmissionId, PoolTransactionRecord, Transaction};
use std::collections::{VecDeque, vec_deque};

/// A pooled transaction in its sender's nonce-ordered queue. It repeats the fields that the indexes
/// need, because reading the transaction is usually a cache miss.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct SenderQueueEntry {
    pub(super) id: PoolAdmissionId,
    /// The transaction's position in the order of selection for blocks: its pool sequence number,
    /// or the position of the transaction that it replaced.
    pub(super) selection_position: PoolAdmissionId,
    pub(super) transaction: Transaction,
    pub(super) hash: B256,
    pub(super) nonce: u64,
    pub(super) fee_cap: u128,
    pub(super) cost: U256,
    /// The sender's nonce once the transaction has run.
    pub(super) nonce_after: u64,
    /// Authority and nonce of each of the transaction's authorizations (EIP-7702).
    authorized_nonces: Box<[(Address, u64)]>,
}

/// One sender's pooled transactions, in nonce order. The next nonce and the costs are derived from
/// them.
#[derive(Clone, Debug)]
pub(super) struct SenderQueue {
    /// The account's nonce in the state.
    pub(super) state_nonce: u64,
    /// The first nonce from the state nonce on that has no pooled transaction.
    pub(super) next_nonce: u64,
    /// The transactions in nonce order.
    pub(super) entries: VecDeque<SenderQueueEntry>,
    /// Total cost of the executable transactions in wei, modulo 2^256. Those behind a gap may never
    /// run.
    pub(super) executable_cost: U256,
    /// Upper bound on the cost of any one transaction. It only saves a scan, so it is not lowered
    /// when a transaction is removed.
    cost_bound: U256,
}

/// The values of a sender's transaction queue that the pool's indexes depend on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SenderQueueSummary {
    pub(super) head: Option<SenderQueueHead>,
    pub(super) executable_count: usize,
}

/// A sender's next transaction: the one whose nonce equals the state nonce.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SenderQueueHead {
    pub(super) id: PoolAdmissionId,
    pub(super) selection_position: PoolAdmissionId,
    pub(super) fee_cap: u128,
}

/// Returns the maximum cost of a transaction in wei: gas limit times fee cap, plus the maximum blob
/// fee and the value. Saturates on overflow.
pub(super) fn max_transaction_cost(tx: &Transaction) -> U256 {
    let gas = U256::from(tx.gas_limit()) * U256::from(tx.max_fee_per_gas());
    let blobs = tx.blob_versioned_hashes().map_or(0, <[_]>::len);
    let blobs = max_blob_cost(blobs, tx.max_fee_per_blob_gas().unwrap_or_default());
    gas.saturating_add(blobs).saturating_add(tx.value())
}

impl SenderQueueEntry {
    pub(super) fn new(record: &PoolTransactionRecord) -> Self {
        let transaction = record.transaction.clone();
        let authorized = authorized_nonces(&transaction);
        Self {
            id: record.admission_id,
            selection_position: record.inherited_queue_position.unwrap_or(record.admission_id),
            hash: *transaction.tx_hash(),
            nonce: transaction.nonce(),
            fee_cap: transaction.max_fee_per_gas(),
            cost: max_transaction_cost(&transaction),
            nonce_after: sender_nonce_after(&transaction, &authorized),
            authorized_nonces: authorized.into(),
            transaction,
        }
    }

    /// Returns the transaction's keys in the pool's index of authorizations.
    pub(super) fn authorizations(&self) -> impl Iterator<Item = (Address, u64, PoolAdmissionId)> {
        self.authorized_nonces.iter().map(|(authority, nonce)| (*authority, *nonce, self.id))
    }
}

impl SenderQueue {
    pub(super) fn new(state_nonce: u64) -> Self {
        Self {
            state_nonce,
            next_nonce: state_nonce,
            // Most senders never have a second transaction in the pool.
            entries: VecDeque::with_capacity(1),
            executable_cost: U256::ZERO,
            cost_bound: U256::ZERO,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn executable_count(&self) -> usize {
        (self.next_nonce - self.state_nonce) as usize
    }

    /// Returns the number of the sender's pooled transactions with a nonce below `nonce`.
    pub(super) fn position(&self, nonce: u64) -> usize {
        match (self.entries.front(), self.entries.back()) {
            (Some(first), _) if nonce <= first.nonce => 0,
            (_, Some(last)) if nonce > last.nonce => self.entries.len(),
            _ => self.entries.partition_point(|entry| entry.nonce < nonce),
        }
    }

    /// Returns the sender's pooled transactions from `nonce` on.
    pub(super) fn entries_from(&self, nonce: u64) -> vec_deque::Iter<'_, SenderQueueEntry> {
        self.entries.range(self.position(nonce)..)
    }

    pub(super) fn get(&self, nonce: u64) -> Option<&SenderQueueEntry> {
        self.entries.get(self.position(nonce)).filter(|entry| entry.nonce == nonce)
    }

    pub(super) fn summary(&self) -> SenderQueueSummary {
        let head = self.get(self.state_nonce);
        let head = head.map(|&SenderQueueEntry { id, selection_position, fee_cap, .. }| {
            SenderQueueHead { id, selection_position, fee_cap }
        });
        SenderQueueSummary { head, executable_count: self.executable_count() }
    }

    /// Inserts a transaction, and returns the one that it replaces.
    pub(super) fn insert(&mut self, entry: SenderQueueEntry) -> Option<SenderQueueEntry> {
        let position = self.position(entry.nonce);
        let cost = entry.cost;
        self.cost_bound = self.cost_bound.max(cost);
        let Some(old) = self.entries.get_mut(position).filter(|old| old.nonce == entry.nonce)
        else {
            self.entries.insert(position, entry);
            self.advance_next_nonce();
            return None;
        };
        if old.nonce < self.next_nonce {
            self.executable_cost = self.executable_cost - old.cost + cost;
        }
        Some(std::mem::replace(old, entry))
    }

    /// Returns the transactions that became executable through the one with this nonce: none if it
    /// is behind a gap, and only itself if it `replaces` another.
    pub(super) fn promoted_by(
        &self,
        nonce: u64,
        replaces: bool,
    ) -> impl Iterator<Item = &Transaction> {
        let end = if replaces { self.next_nonce.min(nonce + 1) } else { self.next_nonce };
        self.entries_between(nonce, end).map(|entry| &entry.transaction)
    }

    pub(super) fn remove(&mut self, nonce: u64) -> Option<SenderQueueEntry> {
        self.get(nonce)?;
        if nonce < self.next_nonce {
            let costs =
                self.entries_between(nonce, self.next_nonce).map(|entry| entry.cost).sum::<U256>();
            self.executable_cost -= costs;
            self.next_nonce = nonce;
        }
        let entry = self.entries.remove(self.position(nonce));
        self.shrink();
        entry
    }

    /// Sets the state nonce and removes the transactions below it.
    pub(super) fn set_state_nonce(&mut self, nonce: u64) -> Vec<SenderQueueEntry> {
        let stale: Vec<SenderQueueEntry> = match self.position(nonce) {
            count if count == self.entries.len() => std::mem::take(&mut self.entries).into(),
            count => self.entries.drain(..count).collect(),
        };
        self.shrink();
        // A nonce can fall too: an account that was destroyed and funded again starts at zero.
        if (self.state_nonce..self.next_nonce).contains(&nonce) {
            self.executable_cost -= stale.iter().map(|entry| entry.cost).sum::<U256>();
        } else {
            self.next_nonce = nonce;
            self.executable_cost = U256::ZERO;
        }
        self.state_nonce = nonce;
        self.advance_next_nonce();
        stale
    }

    /// Removes the transactions that each cost more than `balance`.
    pub(super) fn remove_unaffordable(&mut self, balance: U256) -> Vec<SenderQueueEntry> {
        if self.cost_bound <= balance {
            return Vec::new();
        }
        self.cost_bound = balance;
        let (removed, kept): (Vec<_>, Vec<_>) =
            self.entries.drain(..).partition(|entry| entry.cost > balance);
        self.entries = kept.into();
        self.next_nonce = self.state_nonce;
        self.executable_cost = U256::ZERO;
        self.advance_next_nonce();
        removed
    }

    pub(super) fn content(&self) -> SenderPoolContent {
        let transactions = |start, end| {
            self.entries_between(start, end).map(|entry| entry.transaction.clone()).collect()
        };
        SenderPoolContent {
            executable: transactions(self.state_nonce, self.next_nonce),
            queued: transactions(self.next_nonce, u64::MAX),
        }
    }

    fn entries_between(&self, start: u64, end: u64) -> impl Iterator<Item = &SenderQueueEntry> {
        self.entries_from(start).take_while(move |entry| entry.nonce < end)
    }

    fn advance_next_nonce(&mut self) {
        for entry in self.entries.range(self.position(self.next_nonce)..) {
            if entry.nonce != self.next_nonce {
                break;
            }
            self.executable_cost += entry.cost;
            self.next_nonce += 1;
        }
    }

    /// Shrinks the queue's allocation, so that it stays proportional to the number of transactions.
    fn shrink(&mut self) {
        if self.entries.len() < self.entries.capacity() / 4 {
            self.entries.shrink_to(2 * self.entries.len());
        }
    }
}

/// Compares two senders' transaction queues, ignoring the cached `cost_bound`, which affects no
/// result.
impl PartialEq for SenderQueue {
    fn eq(&self, other: &Self) -> bool {
        self.state_nonce == other.state_nonce && self.entries == other.entries
    }
}
