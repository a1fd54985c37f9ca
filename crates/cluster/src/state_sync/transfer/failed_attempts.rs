//! The record of a state transfer's failed attempts, which ranks the donors and limits the reuse of
//! local data.

use blockraft_primitives::NodeId;
use blockraft_storage::state_transfer::{DonorChainSummary, StateTransferReuseLevel};
use std::collections::BTreeMap;

/// Number of refusals after which a state transfer donor is skipped.
const DONOR_REFUSAL_COUNT_MAX: u32 = 3;

/// The outcomes of the earlier attempts of one state transfer.
#[derive(Debug, Default)]
pub(super) struct StateTransferAttemptHistory {
    /// The number of failed state transfer attempts for each serving member.
    pub(super) failures: BTreeMap<NodeId, u32>,
    /// For each donor, the number of attempts in which it was too far behind or could not be
    /// compared with this member's chain.
    refusals: BTreeMap<NodeId, u32>,
    /// The number of downloads that were corrupt or had a wrong root. The cause may be this
    /// member's own database.
    pub(super) corrupt_count: u32,
    /// Whether the last attempt stopped at a full disk.
    pub(super) is_disk_full: bool,
}

impl StateTransferAttemptHistory {
    /// Returns how much of this member's database the next download may reuse.
    pub(super) fn reuse_limit(&self) -> StateTransferReuseLevel {
        match self.corrupt_count {
            0..2 => StateTransferReuseLevel::State,
            2..4 => StateTransferReuseLevel::Blocks,
            _ => StateTransferReuseLevel::Nothing,
        }
    }

    /// Returns the members that could serve the state, in the order in which they are tried. Those
    /// that keep refusing are left out while others remain.
    pub(super) fn rank_donors(
        &mut self,
        donors: &[(NodeId, DonorChainSummary)],
    ) -> Vec<(NodeId, DonorChainSummary)> {
        let mut ranked = donors.to_vec();
        ranked.retain(|(id, _)| self.refusals.get(id).is_none_or(|n| *n < DONOR_REFUSAL_COUNT_MAX));
        if ranked.is_empty() {
            self.refusals.clear();
            ranked = donors.to_vec();
        }
        ranked.sort_by_key(|(id, _)| self.failures.get(id).copied());
        ranked
    }

    /// Records a wrong root in a pulled history. The cause is the donor, or damage in the data that
    /// this member reused.
    pub(super) fn record_wrong_root(&mut self, donor: NodeId) {
        self.refusals.insert(donor, DONOR_REFUSAL_COUNT_MAX);
        self.corrupt_count += 1;
    }

    pub(super) fn record_refusal(&mut self, donor: NodeId) {
        *self.refusals.entry(donor).or_default() += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_sync_stops_reusing_local_state_after_repeated_state_root_mismatches() {
        let mut attempts = StateTransferAttemptHistory::default();
        attempts.record_wrong_root(1);
        assert_eq!(attempts.reuse_limit(), StateTransferReuseLevel::State);
        attempts.record_wrong_root(2);
        assert_eq!(attempts.reuse_limit(), StateTransferReuseLevel::Blocks);
    }

    #[test]
    fn state_sync_skips_a_peer_that_repeatedly_refuses_if_another_is_available() {
        let summary = DonorChainSummary {
            genesis: Default::default(),
            head: 9,
            oldest_state: 0,
            first_block: 1,
            keys: 0,
        };
        let rank = |attempts: &mut StateTransferAttemptHistory| -> Vec<NodeId> {
            attempts
                .rank_donors(&[2, 3, 1].map(|id| (id, summary)))
                .iter()
                .map(|(id, _)| *id)
                .collect()
        };
        let mut attempts = StateTransferAttemptHistory {
            failures: [(2, 1)].into(),
            ..StateTransferAttemptHistory::default()
        };
        assert_eq!(rank(&mut attempts), [3, 1, 2]);
        for (donor, expected) in [(3, &[1, 2][..]), (1, &[2]), (2, &[3, 1, 2])] {
            (0..DONOR_REFUSAL_COUNT_MAX).for_each(|_| attempts.record_refusal(donor));
            assert_eq!(rank(&mut attempts), expected);
        }
    }
}
