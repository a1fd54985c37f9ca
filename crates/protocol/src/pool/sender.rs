//! One sender's live transactions.

use super::{
    SenderContent,
    nonces::{authorized_nonces, nonce_after},
};
use crate::checks::blob_cost;
use alloy_consensus::Transaction as _;
use alloy_primitives::{Address, U256};
use blockraft_primitives::{AdmissionId, PoolRecord, Transaction};
use std::collections::BTreeMap;

/// A live transaction.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Slot {
    pub(super) id: AdmissionId,
    /// Its position in the selection order: its id, or the position of the transaction that it replaced.
    pub(super) place: AdmissionId,
    pub(super) transaction: Transaction,
    pub(super) cost: U256,
    /// The sender's nonce once the transaction has run.
    pub(super) nonce_after: u64,
    /// Authority and nonce of its authorizations.
    authorized: Box<[(Address, u64)]>,
}

/// A sender's queue. `next` and the costs are derived from `by_nonce`.
#[derive(Clone, Debug)]
pub(super) struct Sender {
    /// The account's nonce in the state.
    pub(super) nonce: u64,
    /// The first nonce from `nonce` on that has no pooled transaction.
    pub(super) next: u64,
    pub(super) by_nonce: BTreeMap<u64, Slot>,
    /// Total cost of the executable slots, wei, modulo 2^256. Those behind a gap may never run.
    pub(super) executable_cost: U256,
    /// Upper bound on the cost of a slot. It only saves a scan, so it is not lowered when a slot is removed.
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
            cost: cost_of(&transaction),
            nonce_after: nonce_after(&transaction, &authorized),
            authorized: authorized.into(),
            transaction,
        }
    }

    /// Returns its keys in the pool's index of authorizations.
    pub(super) fn authorizations(&self) -> impl Iterator<Item = (Address, u64, AdmissionId)> {
        self.authorized.iter().map(|(authority, nonce)| (*authority, *nonce, self.id))
    }
}

impl Sender {
    pub(super) fn new(nonce: u64) -> Self {
        Self {
            nonce,
            next: nonce,
            by_nonce: BTreeMap::new(),
            executable_cost: U256::ZERO,
            cost_bound: U256::ZERO,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_nonce.is_empty()
    }

    pub(super) fn executable(&self) -> usize {
        (self.next - self.nonce) as usize
    }

    pub(super) fn summary(&self) -> SenderSummary {
        let head = self.by_nonce.get(&self.nonce);
        let head = head.map(|Slot { id, place, transaction, .. }| SenderHead {
            id: *id,
            place: *place,
            fee_cap: transaction.max_fee_per_gas(),
        });
        SenderSummary { head, executable: self.executable() }
    }

    pub(super) fn insert(&mut self, nonce: u64, slot: Slot) -> Option<Slot> {
        let cost = slot.cost;
        self.cost_bound = self.cost_bound.max(cost);
        let replaced = self.by_nonce.insert(nonce, slot);
        if let Some(old) = replaced.as_ref().filter(|_| nonce < self.next) {
            self.executable_cost = self.executable_cost - old.cost + cost;
        }
        self.advance();
        replaced
    }

    /// The transactions that became executable by the one with this nonce: none if it is behind a gap, and only itself if
    /// it `replaces` another.
    pub(super) fn promotions_by(
        &self,
        nonce: u64,
        replaces: bool,
    ) -> impl Iterator<Item = &Transaction> {
        let end = if replaces { self.next.min(nonce + 1) } else { self.next };
        self.by_nonce.range(nonce..end.max(nonce)).map(|(_, slot)| &slot.transaction)
    }

    pub(super) fn remove(&mut self, nonce: u64) -> Option<Slot> {
        let slot = self.by_nonce.remove(&nonce)?;
        if nonce < self.next {
            let behind = self.by_nonce.range(nonce..self.next).map(|(_, slot)| slot.cost);
            self.executable_cost -= slot.cost + behind.sum::<U256>();
            self.next = nonce;
        }
        Some(slot)
    }

    /// Sets the state nonce and removes the slots below it.
    pub(super) fn set_nonce(&mut self, nonce: u64) -> Vec<Slot> {
        let kept = self.by_nonce.split_off(&nonce);
        let stale = std::mem::replace(&mut self.by_nonce, kept);
        let stale: Vec<Slot> = stale.into_values().collect();
        // A nonce can fall too: an account that was destroyed and funded again starts at zero.
        if (self.nonce..self.next).contains(&nonce) {
            self.executable_cost -= stale.iter().map(|slot| slot.cost).sum::<U256>();
        } else {
            (self.next, self.executable_cost) = (nonce, U256::ZERO);
        }
        self.nonce = nonce;
        self.advance();
        stale
    }

    /// Removes the slots that each cost more than `balance`.
    pub(super) fn remove_unaffordable(&mut self, balance: U256) -> Vec<Slot> {
        if self.cost_bound <= balance {
            return Vec::new();
        }
        self.cost_bound = balance;
        let dear = |(nonce, slot): (&u64, &Slot)| (slot.cost > balance).then_some(*nonce);
        let nonces: Vec<u64> = self.by_nonce.iter().filter_map(dear).collect();
        nonces.into_iter().filter_map(|nonce| self.remove(nonce)).collect()
    }

    pub(super) fn content(&self) -> SenderContent {
        let transactions = |range: std::ops::Range<u64>| {
            self.by_nonce.range(range).map(|(_, slot)| slot.transaction.clone()).collect()
        };
        SenderContent {
            executable: transactions(self.nonce..self.next),
            queued: transactions(self.next..u64::MAX),
        }
    }

    fn advance(&mut self) {
        if !self.by_nonce.contains_key(&self.next) {
            return;
        }
        for (nonce, slot) in self.by_nonce.range(self.next..) {
            if *nonce != self.next {
                break;
            }
            self.executable_cost += slot.cost;
            self.next += 1;
        }
    }
}

/// Ignores `cost_bound`, which affects no result.
impl PartialEq for Sender {
    fn eq(&self, other: &Self) -> bool {
        self.nonce == other.nonce && self.by_nonce == other.by_nonce
    }
}
