//! Injects the faults of a recovery run: many that Raft tolerates, and one that it does not.

use super::{
    FaultOutsideRaftModel, InvariantViolation, simulation_loop::ClusterRecoverySimulation,
};
use crate::{
    event_trace::SIMULATOR_TRACE_ID,
    faults::{SimulatedFault, apply_network_fault},
};

impl ClusterRecoverySimulation {
    /// Injects a fault that Raft tolerates.
    pub(super) fn inject_tolerated_fault(&mut self) {
        let env = &mut self.env;
        let mut nodes: Vec<u64> = (0..env.machine_count).collect();
        env.rng.shuffle(&mut nodes);
        let fault = match env.rng.next_below(10) {
            kind @ 0..=2 => {
                for node in if kind == 0 { &nodes[..] } else { &nodes[..1] } {
                    let machine = &mut self.machines[*node as usize];
                    if machine.is_running() {
                        machine.crash(env.rng.next_in_range(100..=900), env);
                    }
                }
                return;
            }
            3..=5 => SimulatedFault::Partition { nodes: nodes[..nodes.len() / 2].to_vec() },
            6 => SimulatedFault::OneWay { node: nodes[0], outbound: env.rng.chance_permille(500) },
            7 => SimulatedFault::Loss { permille: env.rng.next_in_range(20..=300) },
            _ => SimulatedFault::Heal,
        };
        env.add_trace_line(SIMULATOR_TRACE_ID, format!("{fault:?}"));
        env.network.clear_faults();
        apply_network_fault(&mut env.network, &fault, env.machine_count);
    }

    pub(super) fn inject_fault_outside_raft_model(
        &mut self,
        mistake: FaultOutsideRaftModel,
    ) -> Result<(), InvariantViolation> {
        let mut order: Vec<usize> = (0..self.machines.len()).collect();
        self.env.rng.shuffle(&mut order);
        match mistake {
            FaultOutsideRaftModel::WrongRoot => {
                self.env.corrupts_next_block = true;
                return Ok(());
            }
            FaultOutsideRaftModel::Wipe => self.machines[order[0]].wipe_disk(&mut self.env),
            FaultOutsideRaftModel::Restore => self.restore_backup(&order),
            FaultOutsideRaftModel::Rollback => self.roll_back_disk(&order)?,
        }
        self.env.add_trace_line(order[0] as u64, format!("{mistake:?}"));
        self.env.summary.injected_fault = Some(mistake);
        Ok(())
    }

    /// Restores a backup of the second machine in `order` on the first. In most runs the others are
    /// down for a while.
    fn restore_backup(&mut self, order: &[usize]) {
        let env = &mut self.env;
        let source = &self.machines[order[1]].chain;
        let mut backup = source.disk.clone();
        source.pending_writes.iter().for_each(|write| backup.write(write));
        if env.rng.chance_permille(700) {
            self.machines
                .iter_mut()
                .for_each(|it| it.crash(env.rng.next_in_range(500..=2000), env));
        }
        let machine = &mut self.machines[order[0]];
        machine.wipe_disk(env);
        machine.raft.restore_from_backup(backup.ledger.applied_index_and_term());
        machine.restored_backup_head = Some(backup.ledger.head_at_log_index());
        machine.chain.disk = backup;
    }

    /// Simulates a disk rollback, after letting a bare majority commit entries. Its first machine
    /// then loses them, and starts together with those that were down.
    fn roll_back_disk(&mut self, order: &[usize]) -> Result<(), InvariantViolation> {
        let (holders, absent) = order.split_at(order.len() / 2 + 1);
        let rolled_back = &self.machines[order[0]];
        let old_raft = rolled_back.raft.clone();
        let old_disk = rolled_back.chain.disk.clone();
        let duration_ms = self.env.rng.next_in_range(300..=1500);
        absent.iter().for_each(|machine_index| {
            self.machines[*machine_index].crash(duration_ms + 200, &mut self.env)
        });
        self.env.forced_entry_kind = self.env.lost_entry_kind;
        self.env.is_persisting = !self.env.loses_log_tail;
        let later_ms = if self.env.loses_later_blocks { duration_ms / 2 } else { 0 };
        self.run_for(duration_ms - later_ms)?;
        self.env.forced_entry_kind = None;
        self.run_for(later_ms)?;
        let rolled_back = &self.machines[order[0]];
        self.env.summary.leader_disk_rollbacks +=
            u64::from(rolled_back.is_established_leader(self.env.now));
        for machine_index in holders {
            let down_ms = self.env.rng.next_in_range(200..=2500) + self.env.extra_downtime_ms;
            self.machines[*machine_index].crash(down_ms, &mut self.env);
        }
        self.env.is_persisting = true;
        let rolled_back = &mut self.machines[order[0]];
        rolled_back.crash(200, &mut self.env);
        rolled_back.raft = old_raft;
        rolled_back.chain.disk = old_disk;
        Ok(())
    }
}
