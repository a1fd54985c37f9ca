//! Injects the faults of a recovery run: many that Raft tolerates, and one that it does not.

use super::{Mistake, invariants::Violation, world::World};
use crate::{
    faults::{Fault, cut},
    trace::SIMULATOR_TRACE_ID,
};

impl World {
    /// Injects a fault that Raft tolerates.
    pub(super) fn inject_fault(&mut self) {
        let env = &mut self.env;
        let mut nodes: Vec<u64> = (0..env.machine_count).collect();
        env.rng.shuffle(&mut nodes);
        let fault = match env.rng.below(10) {
            kind @ 0..=2 => {
                for node in if kind == 0 { &nodes[..] } else { &nodes[..1] } {
                    let machine = &mut self.machines[*node as usize];
                    if machine.is_running() {
                        machine.crash(env.rng.within(100..=900), env);
                    }
                }
                return;
            }
            3..=5 => Fault::Partition { nodes: nodes[..nodes.len() / 2].to_vec() },
            6 => Fault::OneWay { node: nodes[0], outbound: env.rng.chance(500) },
            7 => Fault::Loss { permille: env.rng.within(20..=300) },
            _ => Fault::Heal,
        };
        env.note(SIMULATOR_TRACE_ID, format!("{fault:?}"));
        env.network.heal();
        cut(&mut env.network, &fault, env.machine_count);
    }

    pub(super) fn make_mistake(&mut self, mistake: Mistake) -> Result<(), Violation> {
        let mut order: Vec<usize> = (0..self.machines.len()).collect();
        self.env.rng.shuffle(&mut order);
        match mistake {
            Mistake::WrongRoot => {
                self.env.corrupts_next_block = true;
                return Ok(());
            }
            Mistake::Wipe => self.machines[order[0]].wipe(&mut self.env),
            Mistake::Restore => self.restore(&order),
            Mistake::Rollback => self.roll_back(&order)?,
        }
        self.env.note(order[0] as u64, format!("{mistake:?}"));
        self.env.summary.mistake = Some(mistake);
        Ok(())
    }

    /// Restores the second machine's backup on the first. In most runs the others are down for a
    /// while.
    fn restore(&mut self, order: &[usize]) {
        let env = &mut self.env;
        let source = &self.machines[order[1]].chain;
        let mut backup = source.disk.clone();
        source.backlog.iter().for_each(|write| backup.write(write));
        if env.rng.chance(700) {
            self.machines.iter_mut().for_each(|it| it.crash(env.rng.within(500..=2000), env));
        }
        let machine = &mut self.machines[order[0]];
        machine.wipe(env);
        machine.raft.restore(backup.ledger.position());
        machine.restored_at = Some(backup.ledger.point());
        machine.chain.disk = backup;
    }

    /// Lets a bare majority commit entries. Its first machine then loses them, and starts together
    /// with those that were down.
    fn roll_back(&mut self, order: &[usize]) -> Result<(), Violation> {
        let (holders, absent) = order.split_at(order.len() / 2 + 1);
        let rolled_back = &self.machines[order[0]];
        let old_raft = rolled_back.raft.clone();
        let old_disk = rolled_back.chain.disk.clone();
        let duration_ms = self.env.rng.within(300..=1500);
        absent.iter().for_each(|machine_index| {
            self.machines[*machine_index].crash(duration_ms + 200, &mut self.env)
        });
        self.env.only_kind = self.env.lost_kind;
        self.env.is_persisting = !self.env.loses_log_tail;
        let later_ms = if self.env.loses_later_blocks { duration_ms / 2 } else { 0 };
        self.run_for(duration_ms - later_ms)?;
        self.env.only_kind = None;
        self.run_for(later_ms)?;
        let rolled_back = &self.machines[order[0]];
        self.env.summary.rolled_back_leaders += u64::from(rolled_back.leads(self.env.now));
        for machine_index in holders {
            let down_ms = self.env.rng.within(200..=2500) + self.env.absence_ms;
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
