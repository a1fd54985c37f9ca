//! The phases of a recovery run, its clock and its network.

use super::{
    Mistake, RecoveryMutant, RecoverySummary,
    environment::{EntryKind, Environment, Transactions},
    invariants::Violation,
    machine::Machine,
    messages::Packet,
    rounds::Decision,
};
use crate::{
    chain::ChainConfig,
    members::Members,
    network::Network,
    raft::Raft,
    rng::Rng,
    store::Disk,
    trace::{SIMULATOR_TRACE_ID, Trace},
    workload::small_genesis,
};
use blockraft_membership::LogView;
use blockraft_primitives::{NodeId, limits::POOL_TX_COUNT_MAX, node_number};
use std::collections::BTreeMap;

/// The interval at which every machine is advanced.
const TICK_MS: u64 = 20;
/// The simulated time within which a cluster without faults must elect a leader, or converge.
const PATIENCE_MS: u64 = 20_000;

#[derive(Debug)]
pub(super) struct World {
    pub(super) env: Environment,
    pub(super) machines: Vec<Machine>,
    mistake: Option<Mistake>,
    /// The probability per tick that a leader proposes an entry, in thousandths.
    load: u64,
}

impl World {
    pub(super) fn new(seed: u64, mutant: Option<RecoveryMutant>) -> Self {
        let mut rng = Rng::new(seed);
        let mistakes = [Mistake::Wipe, Mistake::WrongRoot, Mistake::Rollback, Mistake::Restore];
        let mistake = mistakes.get((seed % 5) as usize).copied();
        // Runs with only ordinary faults combine reverts and state transfers, which look most like
        // a diverged chain.
        let machine_count = [3, 3, 5][rng.index(3)];
        let can_unwind = mistake.is_none() || rng.chance(500);
        let genesis = small_genesis(can_unwind);
        let disk = Disk::new(&genesis);
        let config = ChainConfig { genesis, pool_capacity: POOL_TX_COUNT_MAX, mutant: None };
        let machine = |number| Machine::new(number, config.clone(), disk.clone(), rng.below(400));
        let machines = (0..machine_count).map(machine).collect();
        let prunes = !(seed / 20).is_multiple_of(2);
        let rollback_kind = seed / 5 % 4;
        let returns_late = mistake == Some(Mistake::Rollback) && rollback_kind > 0 && prunes;
        let env = Environment {
            now: 0,
            network: Network::new(&mut rng),
            machine_count,
            log_kept: if mistake.is_none() || returns_late || rng.chance(500) { 1 } else { 2000 },
            blocks_kept: if prunes { 2 } else { usize::MAX },
            only_kind: None,
            lost_kind: match rollback_kind {
                1 => Some(EntryKind::Admission),
                2 => Some(EntryKind::Settings),
                _ => None,
            },
            loses_later_blocks: rollback_kind == 2 && seed / 40 % 3 == 2,
            loses_log_tail: rollback_kind == 3,
            absence_ms: if returns_late { 3000 } else { 0 },
            is_persisting: true,
            leadership_id: 0,
            applied_ids: BTreeMap::new(),
            transactions: Transactions::default(),
            omitted: None,
            can_unwind,
            uses_pool: rng.chance(500),
            reverts_to: [0, 0, 8][rng.index(3)],
            mutant,
            is_faulty: false,
            corrupts_next_block: false,
            wrong_block: None,
            trace: Trace::new(true),
            summary: RecoverySummary::default(),
            packets: BTreeMap::new(),
            rng,
        };
        Self { env, machines, mistake, load: 0 }
    }

    pub(super) fn run(&mut self) -> Result<(), Violation> {
        self.run_until("members_converge", Self::has_converged)?;
        self.env.is_faulty = true;
        self.load = 300;
        self.run_for(if self.mistake.is_some() { 1000 } else { 4000 })?;
        if let Some(mistake) = self.mistake {
            self.make_mistake(mistake)?;
            self.excuse_destroyed_transactions();
        }
        let duration_ms = self.env.rng.within(200..=3000);
        self.run_for(duration_ms + self.env.absence_ms)?;

        self.env.note(SIMULATOR_TRACE_ID, "faults stop".to_owned());
        self.env.is_faulty = false;
        self.env.corrupts_next_block = false;
        // Half of the clusters must recover without new entries.
        self.load = [0, 50][self.env.rng.index(2)];
        // A head with a wrong root cannot be transferred, so a majority that has adopted it needs a
        // further block.
        if self.machines.iter().filter(|it| !self.is_intact(it)).count() > 1 {
            self.load = 50;
        }
        self.env.network.heal();
        self.run_bare_majority()?;
        for machine in &mut self.machines {
            machine.starts_at = machine.starts_at.map(|_| 0);
        }
        let converged = self.run_until("members_converge", Self::has_converged);
        self.env.summary.kept =
            self.machines.iter().filter(|it| it.process.is_yielding).count() as u64;
        self.env.summary.is_undecidable =
            matches!(converged, Err(("members_converge", _))) && !self.has_agreeing_majority();
        if self.env.summary.is_undecidable { Ok(()) } else { converged }
    }

    /// Stops all machines but a bare majority of intact voters, if there is one, and waits until
    /// that has elected a leader.
    fn run_bare_majority(&mut self) -> Result<(), Violation> {
        let mut chosen: Vec<_> = self.machines.iter().filter(|it| self.is_intact(it)).collect();
        self.env.rng.shuffle(&mut chosen);
        chosen.truncate(self.machines.len() / 2 + 1);
        let ids: Vec<_> = chosen.iter().map(|machine| machine.id()).collect();
        let is_quorum = |it: &&Machine| it.raft.members().is_quorum(|id| ids.contains(&id));
        if self.mistake == Some(Mistake::Rollback)
            || ids.is_empty()
            || !chosen.iter().all(is_quorum)
        {
            return Ok(());
        }
        for machine in &mut self.machines {
            if !ids.contains(&machine.id()) {
                machine.crash(2 * PATIENCE_MS, &mut self.env);
            } else if machine.raft.is_leader() {
                machine.crash(100, &mut self.env);
            }
        }
        self.env.packets.clear();
        self.env.summary.ran_bare_majority = true;
        self.run_until("majority_elects_a_leader", |world| {
            world.machines.iter().any(|it| it.leads(world.env.now))
        })
    }

    pub(super) fn run_for(&mut self, duration_ms: u64) -> Result<(), Violation> {
        (0..duration_ms / TICK_MS).try_for_each(|_| self.tick())
    }

    fn run_until(
        &mut self,
        invariant: &'static str,
        condition: fn(&Self) -> bool,
    ) -> Result<(), Violation> {
        for _ in 0..PATIENCE_MS / TICK_MS {
            self.tick()?;
            if condition(self) {
                return Ok(());
            }
        }
        Err((invariant, format!("not reached in {PATIENCE_MS} ms")))
    }

    fn tick(&mut self) -> Result<(), Violation> {
        let end = self.env.now + TICK_MS;
        while let Some(due) = self.env.packets.first_entry().filter(|due| *due.key() <= end) {
            let (now, packets) = due.remove_entry();
            self.env.now = now;
            for (from, to, packet) in packets {
                self.deliver(from, to, packet)?;
            }
        }
        self.env.now = end;
        if self.env.is_faulty && self.env.rng.chance(35) {
            self.inject_fault();
        }
        (0..self.machines.len()).try_for_each(|machine_index| self.tick_machine(machine_index))
    }

    fn deliver(&mut self, from: NodeId, to: NodeId, packet: Packet) -> Result<(), Violation> {
        let machine_index = node_number(to) as usize;
        if !self.machines[machine_index].is_running()
            || (to != self.machines[machine_index].id() && to != node_number(to))
        {
            return Ok(());
        }
        if let Packet::State { disk, .. } = &packet
            && !self.verify_pulled(machine_index, from, &disk.ledger)?
        {
            return Ok(());
        }
        self.machines[machine_index].receive(from, packet, &mut self.env);
        self.machines[machine_index].flush(&mut self.env);
        Ok(())
    }

    fn tick_machine(&mut self, machine_index: usize) -> Result<(), Violation> {
        let candidate = &self.machines[machine_index];
        let defers_election =
            candidate.raft.is_election_due(self.env.now) && !self.wins_pre_vote(candidate);
        let machine = &mut self.machines[machine_index];
        let env = &mut self.env;
        if defers_election {
            machine.raft.reset_election(env.now, &mut env.rng);
        }
        if let Some(starts_at) = machine.starts_at {
            if starts_at <= env.now {
                machine.start(env);
            }
            return Ok(());
        }
        machine.tick(env).map_err(|error| ("applies", error.to_string()))?;
        if env.rng.chance(self.load) {
            machine.serve(env).map_err(|error| ("builds", error.to_string()))?;
        }
        machine.flush(env);
        if env.now < machine.process.round.ends_at {
            return Ok(());
        }
        let decision = machine.end_round(env);
        self.check_alarms(&self.machines[machine_index])?;
        decision.map_or(Ok(()), |decision| self.carry_out(machine_index, decision))
    }

    fn carry_out(&mut self, machine_index: usize, decision: Decision) -> Result<(), Violation> {
        self.check_decision(&self.machines[machine_index], &decision)?;
        if matches!(decision, Decision::Abandon)
            && let Some(leader) = self.machines.iter().find(|it| it.leads(self.env.now))
        {
            self.machines[machine_index].count_difference(&leader.chain.ledger, &mut self.env);
        }
        let machine = &mut self.machines[machine_index];
        let env = &mut self.env;
        env.note(machine.id(), format!("decides {decision:?}"));
        match decision {
            Decision::Found(ids) => {
                machine.raft = Raft::new(machine.id(), Some(Members::founders(ids)))
            }
            Decision::Yield => {
                env.summary.yielded += 1;
                machine.retire(env);
                machine.wipe(env);
            }
            Decision::Abandon => {
                env.summary.condemned += 1;
                machine.retire(env);
                machine.wipe(env);
            }
        }
        Ok(())
    }

    /// Simulates openraft's pre-vote, without which a member that gets no votes would depose every
    /// leader.
    fn wins_pre_vote(&self, candidate: &Machine) -> bool {
        let grants = |id| {
            let voter = &self.machines[node_number(id) as usize];
            voter.id() == id
                && voter.is_running()
                && self.env.network.connects(node_number(id), node_number(candidate.id()))
                && voter.process.quarantine.may_vote_for(candidate.id())
                && voter.raft.last() <= candidate.raft.last()
        };
        grants(candidate.id()) && candidate.raft.members().is_quorum(grants)
    }

    /// Adds every machine's final state to the trace.
    pub(super) fn trace_machines(&mut self) {
        for Machine { raft, chain, process, starts_at, .. } in &self.machines {
            let point = chain.ledger.point();
            let base = raft.base_index();
            let quarantine = &process.quarantine;
            self.env.note(
                raft.id(),
                format!(
                    "ends as {raft}, purged {base}, {point:?}, {quarantine:?}, start {starts_at:?}"
                ),
            );
        }
    }
}
