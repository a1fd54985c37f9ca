//! The pool is a function of the log: nodes at the same index have the same pool, whether they got
//! there by applying entries, by restoring records after a crash, or from a snapshot.

use super::{SimulationInvariant, SimulationObservation};
use blockraft_replica::ChainView;
use blockraft_txpool::TransactionPool;
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(super) struct TxPoolsEqualInvariant {
    pools: BTreeMap<u64, TxPoolFingerprint>,
}

/// A hash of everything that decides a transaction pool's behaviour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TxPoolFingerprint {
    records: usize,
    hash: u64,
}

impl TxPoolFingerprint {
    pub(crate) fn from_pool(pool: &TransactionPool) -> Self {
        let mut hash = 0xcbf2_9ce4_8422_2325_u64;
        let mut mix =
            |word: u64| hash = (hash.rotate_left(5) ^ word).wrapping_mul(0x0100_0000_01b3);
        mix(pool.next_admission_id().0);
        mix(pool.size_bytes() as u64);
        for record in pool.records() {
            mix(record.admission_id.0);
            mix(record.admitted_at_index);
            mix(record.replaced_at_index.unwrap_or_default());
            record.transaction.tx_hash().as_slice().chunks(8).for_each(|chunk| {
                mix(chunk.iter().fold(0, |word, byte| word << 8 | u64::from(*byte)));
            });
        }
        for content in pool.content().values() {
            mix(content.executable.len() as u64);
            mix(content.queued.len() as u64);
        }
        let (executable, queued) = pool.executable_and_queued_counts();
        mix(executable as u64);
        mix(queued as u64);
        Self { records: pool.len(), hash }
    }
}

impl SimulationInvariant for TxPoolsEqualInvariant {
    fn name(&self) -> &'static str {
        "pools_equal"
    }

    fn check(&mut self, observation: &SimulationObservation<'_>) -> Result<(), String> {
        match observation {
            SimulationObservation::LogIndexReached { node, index, pool, .. } => {
                let first = *self.pools.entry(*index).or_insert(*pool);
                if first != *pool {
                    return Err(format!(
                        "node {node} at index {index}: {pool:?}, before {first:?}"
                    ));
                }
            }
            SimulationObservation::RunEnded(final_state) => {
                for pair in final_state.chains.windows(2) {
                    if pair[0].applied_index() == pair[1].applied_index()
                        && *pair[0].pool() != *pair[1].pool()
                    {
                        return Err(format!("pools differ at index {}", pair[0].applied_index()));
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }
}
