//! The senders' queues, partitioned by address so that several threads can edit them.

use super::sender_queue::SenderQueue;
use alloy_primitives::{Address, map::AddressMap};

/// Number of parts into which the pool's senders are split for parallel updates. It affects no
/// result.
const SENDER_PARTITION_COUNT: usize = 16;

/// The transaction queues of the senders in one partition, by address.
pub(super) type SenderQueuePartition = AddressMap<SenderQueue>;

/// A part of a parallel pool update. It shares no mutable data with other tasks.
pub type PoolUpdateTask<'a> = Box<dyn FnOnce() + Send + 'a>;

/// A thread pool that applies a large Raft log entry to the transaction pool in parallel. The
/// result is the same as without them.
pub trait PoolTaskRunner {
    /// Runs every task, in any order, and returns when all have finished.
    fn run(&self, tasks: Vec<PoolUpdateTask<'_>>);
}

/// The pooled transactions of every sender, in one queue per sender.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct SenderQueues([SenderQueuePartition; SENDER_PARTITION_COUNT]);

impl SenderQueues {
    pub(super) fn get(&self, address: &Address) -> Option<&SenderQueue> {
        self.0[partition_index(address)].get(address)
    }

    pub(super) fn partition_mut(&mut self, address: &Address) -> &mut SenderQueuePartition {
        &mut self.0[partition_index(address)]
    }

    pub(super) fn len(&self) -> usize {
        self.0.iter().map(SenderQueuePartition::len).sum()
    }

    /// Returns each sender's transaction queue, in no particular order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&Address, &SenderQueue)> {
        self.0.iter().flatten()
    }

    /// Calls `edit` in parallel, with the map that holds each sender's transaction queue and the
    /// sender's position, and returns the results in the order of the addresses. Calls for one
    /// partition are made in that order too.
    pub(super) fn edit_in_parallel<T: Send>(
        &mut self,
        workers: &dyn PoolTaskRunner,
        addresses: impl ExactSizeIterator<Item = Address>,
        edit: impl Fn(&mut SenderQueuePartition, usize) -> Option<T> + Sync,
    ) -> Vec<Option<T>> {
        let mut results: Vec<Option<T>> = (0..addresses.len()).map(|_| None).collect();
        let mut shares: [Vec<_>; SENDER_PARTITION_COUNT] = Default::default();
        for (position, (address, result)) in addresses.zip(&mut results).enumerate() {
            shares[partition_index(&address)].push((position, result));
        }
        let edit = &edit;
        let mut tasks = Vec::<PoolUpdateTask<'_>>::new();
        for (partition, share) in self.0.iter_mut().zip(shares).filter(|(_, it)| !it.is_empty()) {
            tasks.push(Box::new(move || {
                share
                    .into_iter()
                    .for_each(|(position, result)| *result = edit(partition, position));
            }));
        }
        workers.run(tasks);
        results
    }
}

fn partition_index(address: &Address) -> usize {
    usize::from(address[19]) % SENDER_PARTITION_COUNT
}
