//! The simulated network, which delays, reorders, duplicates and drops packets.

use crate::rng::SeededRng;
use blockraft_primitives::NodeId;
use std::{collections::BTreeSet, ops::RangeInclusive};

#[derive(Debug)]
pub(crate) struct SimulatedNetwork {
    delay_ms: RangeInclusive<u64>,
    pub(crate) loss_permille: u64,
    duplicate_permille: u64,
    /// The blocked directions, as sender and receiver.
    blocked_links: BTreeSet<(NodeId, NodeId)>,
}

impl SimulatedNetwork {
    pub(crate) fn new(rng: &mut SeededRng) -> Self {
        let delay_ms_max = [5, 20, 60][rng.next_index(3)];
        Self {
            delay_ms: 1..=delay_ms_max,
            loss_permille: 0,
            duplicate_permille: 20,
            blocked_links: BTreeSet::new(),
        }
    }

    /// Returns the delay of each copy of a packet that arrives: none if it is lost, and two if it
    /// is duplicated.
    pub(crate) fn delivery_delays(
        &self,
        from: NodeId,
        to: NodeId,
        rng: &mut SeededRng,
    ) -> Vec<u64> {
        if self.blocked_links.contains(&(from, to)) || rng.chance_permille(self.loss_permille) {
            return Vec::new();
        }
        let copies = 1 + u64::from(rng.chance_permille(self.duplicate_permille));
        (0..copies).map(|_| rng.next_in_range(self.delay_ms.clone())).collect()
    }

    /// Returns whether neither direction between two machines is cut.
    pub(crate) fn are_connected(&self, a: NodeId, b: NodeId) -> bool {
        !self.blocked_links.contains(&(a, b)) && !self.blocked_links.contains(&(b, a))
    }

    pub(crate) fn block_link(&mut self, from: NodeId, to: NodeId) {
        self.blocked_links.insert((from, to));
    }

    pub(crate) fn clear_faults(&mut self) {
        self.blocked_links.clear();
        self.loss_permille = 0;
    }
}
