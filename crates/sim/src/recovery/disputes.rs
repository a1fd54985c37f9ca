//! Verifies the disputed blocks of a chain that a state transfer has pulled. This simulates the
//! real node's probes of the other members, and its check of an earlier block's state root.

use super::{RecoveryMutant, invariants::Violation, machine::Machine, world::World};
use crate::store::Ledger;
use blockraft_membership::disputed_blocks;
use blockraft_primitives::{NodeId, node_number};

impl World {
    /// Returns whether the machine at `machine_index` accepts a donor's chain.
    pub(super) fn verify_pulled(
        &mut self,
        machine_index: usize,
        donor: NodeId,
        pulled: &Ledger,
    ) -> Result<bool, Violation> {
        let wrong = pulled.blocks.iter().find(|block| Some(block.hash()) == self.env.wrong_block);
        let Some(wrong) = wrong.map(|block| block.number()) else { return Ok(true) };
        let receiver = &self.machines[machine_index];
        let head = pulled.head().number;
        let members = receiver.raft.statuses(self.env.now);
        let view = receiver.raft.view(&members);
        let responding = self.machines.iter().filter(|it| {
            it.is_running()
                && view.voters().any(|id| id == it.id() && id != view.id)
                && self.env.network.connects(node_number(it.id()), machine_index as u64)
        });
        let last_common = |machine: &Machine| {
            let pairs = machine.chain.ledger.blocks.iter().zip(&pulled.blocks);
            pairs.take_while(|(local, other)| local.hash() == other.hash()).count() as u64
        };
        if last_common(receiver) >= wrong {
            return Ok(true);
        }
        let common = responding.map(|it| (it.id(), last_common(it))).collect();
        if disputed_blocks(&view, &common, head).contains(&wrong)
            && self.env.mutant != Some(RecoveryMutant::DisputesIgnored)
        {
            let receiver = &mut self.machines[machine_index];
            receiver.process.comparison.refute(donor, wrong, receiver.chain.index());
            self.env.note(receiver.id(), format!("refuses pulled block {wrong}"));
            self.env.summary.refused_transfers += 1;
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
