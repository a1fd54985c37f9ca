//! Eviction from a nearly full pool, so that no sender can lock others out.
//!
//! The leader proposes an `EvictTransactions` entry, and every node evicts the same transactions.
//! Those behind nonce gaps are evicted first, oldest first, because they had the most time to have
//! their gap closed. Next are the highest nonces of the sender whose next transaction pays least,
//! because they would wait longest.

use super::{PoolRemovalReason, TransactionPool};
use crate::PoolError;
use alloy_consensus::Transaction as _;
use blockraft_primitives::{PoolAdmissionId, StoredPoolChange, Transaction, limits};

/// Bounds on a pool's transactions: their number, their bytes, and the number behind nonce gaps.
#[derive(Clone, Copy, Debug)]
pub(super) struct PoolCapacity {
    pub(super) count: usize,
    pub(super) bytes: usize,
    pub(super) gapped: usize,
}

impl Default for PoolCapacity {
    fn default() -> Self {
        Self {
            count: limits::POOL_TX_COUNT_MAX,
            bytes: limits::POOL_BYTES_MAX,
            gapped: limits::POOL_GAPPED_TX_COUNT_MAX,
        }
    }
}

impl PoolCapacity {
    /// Returns the pool size above which eviction starts, before every new transaction has to be
    /// refused.
    fn high_watermark(&self) -> Self {
        Self { count: self.count / 32 * 31, bytes: self.bytes / 32 * 31, ..*self }
    }

    /// Returns the pool size at which eviction stops.
    fn low_watermark(&self) -> Self {
        let Self { count, bytes, gapped } = self;
        Self { count: count / 16 * 15, bytes: bytes / 16 * 15, gapped: gapped / 16 * 15 }
    }
}

impl TransactionPool {
    /// Limits the pool to `count` transactions, a quarter of them behind nonce gaps. Simulators use
    /// it to reach eviction quickly.
    pub fn with_capacity(self, count: usize) -> Self {
        Self { capacity: PoolCapacity { count, gapped: count / 4, ..self.capacity }, ..self }
    }

    /// Returns the used share of the pool's limit in transactions or in bytes, whichever is higher.
    pub fn usage_ratio(&self) -> f64 {
        let by_count = self.records.len() as f64 / self.capacity.count as f64;
        by_count.max(self.size_bytes as f64 / self.capacity.bytes as f64)
    }

    /// Returns whether the pool is so full that the leader should propose an `EvictTransactions`
    /// entry.
    pub fn needs_eviction(&self) -> bool {
        let PoolCapacity { count, bytes, gapped } = self.capacity.high_watermark();
        let is_full = self.records.len() > count || self.size_bytes > bytes;
        let can_evict =
            !self.retired.is_empty() || self.exceeds_capacity(&self.capacity.low_watermark());
        self.gapped_count() > gapped || (is_full && can_evict)
    }

    /// Evicts transactions down to the pool's low watermark, for the `EvictTransactions` entry at
    /// log index `index`. Every block that is applied later was built from a pool that had applied
    /// at least `pool_index`.
    pub fn evict_to_low_watermark(&mut self, index: u64, pool_index: u64) -> Vec<StoredPoolChange> {
        self.evict_down_to(&self.capacity.low_watermark(), index, pool_index)
    }

    pub(super) fn evict_down_to(
        &mut self,
        capacity: &PoolCapacity,
        index: u64,
        pool_index: u64,
    ) -> Vec<StoredPoolChange> {
        let mut changes = Vec::new();
        self.prune_retired(pool_index, &mut changes);
        for id in self.gapped_ids().collect::<Vec<_>>() {
            if self.gapped_count() <= capacity.gapped && !self.exceeds_capacity(capacity) {
                break;
            }
            self.evict(id, index, PoolRemovalReason::Evicted, &mut changes);
        }
        while self.exceeds_capacity(capacity)
            && let Some(id) = self.cheapest_sender_last_id()
        {
            self.evict(id, index, PoolRemovalReason::Evicted, &mut changes);
        }
        changes
    }

    /// Refuses a transaction that would be the next one evicted.
    pub(super) fn check_not_next_to_evict(&self, tx: &Transaction) -> Result<(), PoolError> {
        if !self.exceeds_capacity(&self.capacity.low_watermark()) {
            return Ok(());
        }
        let Some(((lowest_fee_cap, _), _)) = self.selection_index().by_fee.first_key_value() else {
            return Ok(());
        };
        let sender =
            self.senders.get(&tx.signer()).filter(|sender| tx.nonce() > sender.state_nonce);
        let head = sender.and_then(|sender| sender.summary().head);
        let fee_cap = head.map_or_else(|| tx.max_fee_per_gas(), |head| head.fee_cap);
        if fee_cap > *lowest_fee_cap { Ok(()) } else { Err(PoolError::PoolFull) }
    }

    /// Returns the pooled transactions behind nonce gaps, oldest first.
    pub(super) fn gapped_ids(&self) -> impl Iterator<Item = PoolAdmissionId> {
        let is_gapped =
            |tx: &Transaction| self.next_nonce(tx.signer()).is_some_and(|next| tx.nonce() > next);
        let live = self.records().filter(|record| record.replaced_at_index.is_none());
        let gapped = live.filter(move |record| is_gapped(&record.transaction));
        gapped.map(|record| record.admission_id).take(self.gapped_count())
    }

    fn gapped_count(&self) -> usize {
        self.ids_by_hash.len() - self.executable_count
    }

    /// Returns whether the transactions that the pool still offers to blocks exceed the capacity in
    /// number or bytes.
    fn exceeds_capacity(&self, capacity: &PoolCapacity) -> bool {
        self.ids_by_hash.len() > capacity.count
            || self.size_bytes - self.retired_bytes > capacity.bytes
    }

    fn cheapest_sender_last_id(&self) -> Option<PoolAdmissionId> {
        let sender = self.senders.get(self.selection_index().by_fee.values().next()?)?;
        sender.entries.back().map(|entry| entry.id)
    }

    /// Evicts a transaction, so that it is no longer offered to blocks. Its record stays, because a
    /// proposed block may contain it.
    pub(super) fn evict(
        &mut self,
        id: PoolAdmissionId,
        index: u64,
        reason: PoolRemovalReason,
        changes: &mut Vec<StoredPoolChange>,
    ) {
        let tx = self.get_by_admission_id(id).expect("it was found in the pool").clone();
        self.remove_live(&tx);
        changes.push(self.retire_record(id, index, reason));
    }
}
