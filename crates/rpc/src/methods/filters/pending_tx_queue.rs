//! The transactions that filters of pending transactions have not reported yet. All such filters
//! read one queue, each from its own position.

use alloy_eips::eip2718::Encodable2718;
use blockraft_primitives::{Transaction, limits::RPC_FILTER_PENDING_TX_BYTES_MAX};
use std::{collections::VecDeque, sync::Arc};
use tokio::sync::broadcast::{self, error::TryRecvError};

/// Memory overhead of a decoded transaction in addition to its encoded bytes.
const DECODED_TX_OVERHEAD_BYTES: usize = 512;

/// The queue of transactions that all pending transaction filters share. A position counts the
/// transactions that have entered it.
#[derive(Debug, Default)]
pub(super) struct PendingTxQueue {
    /// Receives new pending transactions; `None` while no filter needs them, so that the node need
    /// not publish any.
    receiver: Option<broadcast::Receiver<Arc<[Transaction]>>>,
    queue: VecDeque<Transaction>,
    /// The position of the oldest transaction in the queue.
    first_position: u64,
    bytes: usize,
}

impl PendingTxQueue {
    /// Returns the position of the next transaction to arrive, for a new filter.
    pub(super) fn subscribe(&mut self, pending: &broadcast::Sender<Arc<[Transaction]>>) -> u64 {
        self.receiver.get_or_insert_with(|| pending.subscribe());
        self.receive();
        self.first_position + self.queue.len() as u64
    }

    /// Returns the transactions from `position` on, and moves it past those that were dropped
    /// unread.
    pub(super) fn read_from(&mut self, position: &mut u64) -> Vec<Transaction> {
        self.receive();
        *position = self.first_position.max(*position);
        self.queue.iter().skip((*position - self.first_position) as usize).cloned().collect()
    }

    /// Drops the transactions before the lowest position of all filters. Without a filter it drops
    /// all, and stops listening.
    pub(super) fn trim(&mut self, lowest: Option<u64>) {
        let Some(lowest) = lowest else {
            *self = Self {
                first_position: self.first_position + self.queue.len() as u64,
                ..Self::default()
            };
            return self.update_size_metric();
        };
        self.receive();
        while self.first_position < lowest {
            self.drop_oldest();
        }
        self.update_size_metric();
    }

    fn update_size_metric(&self) {
        metrics::gauge!("blockraft_cache_bytes", "cache" => "pending_filters")
            .set(self.bytes as f64);
    }

    /// Moves newly published transactions into the queue, evicting the oldest ones above the limit.
    fn receive(&mut self) {
        while let Some(receiver) = &mut self.receiver {
            match receiver.try_recv() {
                Ok(batch) => {
                    self.bytes += batch.iter().map(tx_memory_bytes).sum::<usize>();
                    self.queue.extend(batch.iter().cloned());
                }
                Err(TryRecvError::Lagged(_)) => {}
                Err(TryRecvError::Empty | TryRecvError::Closed) => return,
            }
            while self.bytes > RPC_FILTER_PENDING_TX_BYTES_MAX {
                self.drop_oldest();
            }
        }
    }

    fn drop_oldest(&mut self) {
        self.bytes -= self.queue.pop_front().as_ref().map_or(0, tx_memory_bytes);
        self.first_position += 1;
    }
}

fn tx_memory_bytes(tx: &Transaction) -> usize {
    DECODED_TX_OVERHEAD_BYTES + tx.encode_2718_len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_consensus::{SignableTransaction, TxLegacy, transaction::Recovered};
    use alloy_primitives::{Address, Signature};

    #[test]
    fn pending_filter_queue_is_bounded_and_keeps_only_unread_entries() {
        let tx = TxLegacy { input: vec![1; 1 << 17].into(), ..TxLegacy::default() };
        let signed = tx.into_signed(Signature::test_signature()).into();
        let tx: Transaction = Arc::new(Recovered::new_unchecked(signed, Address::ZERO));
        let fitting = RPC_FILTER_PENDING_TX_BYTES_MAX / tx_memory_bytes(&tx);
        let pending = broadcast::Sender::new(4);
        let mut arrivals = PendingTxQueue::default();
        let mut position = arrivals.subscribe(&pending);
        pending.send(vec![tx.clone(); fitting + 7].into()).unwrap();
        let retained_count = || Arc::strong_count(&tx) - 1;

        arrivals.trim(Some(position));
        assert_eq!(retained_count(), fitting);
        assert_eq!((arrivals.read_from(&mut position).len(), position), (fitting, 7));
        arrivals.trim(Some(position + 2));
        assert_eq!(retained_count(), fitting - 2);
        arrivals.trim(None);
        assert_eq!((retained_count(), pending.receiver_count()), (0, 0));
    }
}
