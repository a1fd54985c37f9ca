//! Verifies the disputed blocks of a chain that a state transfer has pulled. This simulates the
//! real node's probes of the other members, and its check of an earlier block's state root.

use super::{
    ClusterRecoveryMutant, InvariantViolation, simulated_machine::RecoverySimulationMachine,
    simulation_loop::ClusterRecoverySimulation,
};
use crate::simulated_storage::InMemoryLedger;
use blockraft_membership::find_disputed_blocks;
use blockraft_primitives::{NodeId, node_number_from_raft_id};

impl ClusterRecoverySimulation {
    /// Returns whether the machine at `machine_index` accepts the chain that another member sends
    /// in a state transfer.
    pub(super) fn verify_pulled_chain(
        &mut self,
        machine_index: usize,
        donor: NodeId,
        pulled: &InMemoryLedger,
    ) -> Result<bool, InvariantViolation> {
        let wrong =
            pulled.blocks.iter().find(|block| Some(block.hash()) == self.env.corrupted_block);
        let Some(wrong) = wrong.map(|block| block.number()) else { return Ok(true) };
        let receiver = &self.machines[machine_index];
        let head = pulled.head().number;
        let members = receiver.raft.member_statuses(self.env.now);
        let view = receiver.raft.membership_view(&members);
        let responding = self.machines.iter().filter(|it| {
            it.is_running()
                && view.voters().any(|id| id == it.id() && id != view.local_id)
                && self
                    .env
                    .network
                    .are_connected(node_number_from_raft_id(it.id()), machine_index as u64)
        });
        let last_common = |machine: &RecoverySimulationMachine| {
            let pairs = machine.chain.ledger.blocks.iter().zip(&pulled.blocks);
            pairs.take_while(|(local, other)| local.hash() == other.hash()).count() as u64
        };
        if last_common(receiver) >= wrong {
            return Ok(true);
        }
        let common = responding.map(|it| (it.id(), last_common(it))).collect();
        if find_disputed_blocks(&view, &common, head).contains(&wrong)
            && self.env.mutant != Some(ClusterRecoveryMutant::DisputesIgnored)
        {
            let receiver = &mut self.machines[machine_index];
            receiver.process.divergence_detector.record_invalid_chain(
                donor,
                wrong,
                receiver.chain.applied_index(),
            );
            self.env.add_trace_line(receiver.id(), format!("refuses pulled block {wrong}"));
            self.env.summary.refused_state_transfers += 1;
            return Ok(false);
        }
        let is_rejected = wrong < head && common.values().any(|last| last + 1 == wrong);
        if is_rejected && !self.is_majority(|it| last_common(it) >= wrong) {
            Err(("refused_block_is_not_pulled", format!("{} accepts block {wrong}", receiver.raft)))
        } else {
            Ok(true)
        }
    }
}
