//! Compares a pulled chain with those of the voters and with this member's, before it is installed.

use crate::health::{peer_monitor::PeerMonitor, probe::HealthProbe};
use alloy_primitives::B256;
use blockraft_membership::find_disputed_blocks;
use blockraft_primitives::{NodeId, node_number_from_raft_id};
use blockraft_storage::Store;
use futures::future::join_all;
use std::collections::BTreeSet;

impl PeerMonitor {
    /// Returns the blocks in the history of `pulled` that a voter may have rejected.
    pub(crate) async fn disputed_blocks(&self, pulled: &Store) -> BTreeSet<u64> {
        let raft = self.raft.borrow().clone();
        let view = raft.membership_view();
        let others = view
            .voters()
            .filter(|id| node_number_from_raft_id(*id) != node_number_from_raft_id(raft.id));
        let find_common_block =
            |id| async move { Some((id, self.last_common_block(id, pulled).await?)) };
        let common = join_all(others.map(find_common_block)).await.into_iter().flatten().collect();
        let mut disputed = find_disputed_blocks(&view, &common, pulled.head_number());
        // This member already counts towards the majority of a block that it has.
        disputed.retain(|number| {
            let hash = pulled.header(*number).ok().flatten().map(|header| header.hash());
            *number >= pulled.oldest_state_block() && self.local_block_hash(*number) != hash
        });
        disputed
    }

    /// Stops following and voting for a state transfer donor whose block `number` has a wrong root.
    pub(crate) fn distrust_donor(&self, donor: NodeId, number: u64) {
        let index = self.local_chain_point().index;
        self.update_table(|table| table.comparison.record_invalid_chain(donor, number, index));
    }

    /// Returns the hash of this member's head block if `donor` has it, or had it at the same log
    /// index.
    pub(crate) async fn confirmed_head(&self, donor: NodeId) -> Option<B256> {
        let point = self.local_chain_point();
        let (_, details) = self.probe(donor, HealthProbe::for_chain_point(&point)).await.ok()?;
        let is_confirmed = details.block_hash == Some(point.hash)
            || details.chain_report().had_head_at_index(&point);
        is_confirmed.then_some(point.hash)
    }
}
