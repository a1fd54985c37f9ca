//! The simulated network, which delays, reorders, duplicates and drops packets.

use crate::rng::Rng;
use blockraft_primitives::NodeId;
use std::{collections::BTreeSet, ops::RangeInclusive};

#[derive(Debug)]
pub(crate) struct Network {
    delay_ms: RangeInclusive<u64>,
    pub(crate) loss_permille: u64,
    duplicate_permille: u64,
    /// The blocked directions, as sender and receiver.
    cut: BTreeSet<(NodeId, NodeId)>,
}

impl Network {
    pub(crate) fn new(rng: &mut Rng) -> Self {
        let delay_ms_max = [5, 20, 60][rng.index(3)];
        Self {
            delay_ms: 1..=delay_ms_max,
            loss_permille: 0,
            duplicate_permille: 20,
            cut: BTreeSet::new(),
        }
    }

    /// Returns the delay of each copy of a packet that arrives: none if it is lost, and two if it
    /// is duplicated.
    pub(crate) fn send(&self, from: NodeId, to: NodeId, rng: &mut Rng) -> Vec<u64> {
        if self.cut.contains(&(from, to)) || rng.chance(self.loss_permille) {
            return Vec::new();
        }
        let copies = 1 + u64::from(rng.chance(self.duplicate_permille));
        (0..copies).map(|_| rng.within(self.delay_ms.clone())).collect()
    }

    /// Returns whether neither direction between two machines is cut.
    pub(crate) fn connects(&self, a: NodeId, b: NodeId) -> bool {
        !self.cut.contains(&(a, b)) && !self.cut.contains(&(b, a))
    }

    pub(crate) fn cut(&mut self, from: NodeId, to: NodeId) {
        self.cut.insert((from, to));
    }

    pub(crate) fn heal(&mut self) {
        self.cut.clear();
        self.loss_permille = 0;
    }
}
