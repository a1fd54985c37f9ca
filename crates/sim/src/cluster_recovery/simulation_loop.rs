//! The phases of a recovery run, its clock and its network.

use super::{
    ClusterRecoveryMutant, FaultOutsideRaftModel, InvariantViolation, RecoverySimulationStats,
    environment::{NonBlockEntryKind, RecoverySimulationEnvironment, TransactionLossTracker},
    messages::RecoverySimulationPacket,
    simulated_machine::{RecoverySimulationMachine, peer_polling::ClusterRecoveryDecision},
};
use crate::{
    event_trace::{SIMULATOR_TRACE_ID, SimulationTrace},
    network::SimulatedNetwork,
    raft::SimulatedRaft,
    raft_membership::SimulatedRaftMembership,
    rng::SeededRng,
    simulated_chain::SimulatedChainConfig,
    simulated_storage::SimulatedDisk,
    workload::single_account_genesis,
};
use blockraft_membership::RaftLogIdReader;
use blockraft_primitives::{NodeId, limits::POOL_TX_COUNT_MAX, node_number_from_raft_id};
use std::collections::BTreeMap;

/// The simulated time between two ticks of every machine, in milliseconds.
const TICK_INTERVAL_MS: u64 = 20;
/// The simulated time within which a cluster without faults must elect a leader, or converge.
const CONVERGENCE_TIMEOUT_MS: u64 = 20_000;

#[derive(Debug)]
pub(super) struct ClusterRecoverySimulation {
    pub(super) env: RecoverySimulationEnvironment,
    pub(super) machines: Vec<RecoverySimulationMachine>,
    planned_fault: Option<FaultOutsideRaftModel>,
    /// The probability per tick that a leader proposes an entry, in thousandths.
    proposal_permille: u64,
}

impl ClusterRecoverySimulation {
    pub(super) fn new(seed: u64, mutant: Option<ClusterRecoveryMutant>) -> Self {
        let mut rng = SeededRng::new(seed);
        let mistakes = [
            FaultOutsideRaftModel::Wipe,
            FaultOutsideRaftModel::WrongRoot,
            FaultOutsideRaftModel::Rollback,
            FaultOutsideRaftModel::Restore,
        ];
        let planned_fault = mistakes.get((seed % 5) as usize).copied();
        // Runs with only ordinary faults combine reverts and state transfers, which look most like
        // a diverged chain.
        let machine_count = [3, 3, 5][rng.next_index(3)];
        let can_unwind = planned_fault.is_none() || rng.chance_permille(500);
        let genesis = single_account_genesis(can_unwind);
        let disk = SimulatedDisk::new(&genesis);
        let config =
            SimulatedChainConfig { genesis, pool_capacity: POOL_TX_COUNT_MAX, mutant: None };
        let machine = |number| {
            RecoverySimulationMachine::new(
                number,
                config.clone(),
                disk.clone(),
                rng.next_below(400),
            )
        };
        let machines = (0..machine_count).map(machine).collect();
        let prunes = !(seed / 20).is_multiple_of(2);
        let rollback_kind = seed / 5 % 4;
        let returns_late =
            planned_fault == Some(FaultOutsideRaftModel::Rollback) && rollback_kind > 0 && prunes;
        let env = RecoverySimulationEnvironment {
            now: 0,
            network: SimulatedNetwork::new(&mut rng),
            machine_count,
            retained_entry_count: if planned_fault.is_none()
                || returns_late
                || rng.chance_permille(500)
            {
                1
            } else {
                2000
            },
            retained_block_count: if prunes { 2 } else { usize::MAX },
            forced_entry_kind: None,
            lost_entry_kind: match rollback_kind {
                1 => Some(NonBlockEntryKind::Admission),
                2 => Some(NonBlockEntryKind::Settings),
                _ => None,
            },
            loses_later_blocks: rollback_kind == 2 && seed / 40 % 3 == 2,
            loses_log_tail: rollback_kind == 3,
            extra_downtime_ms: if returns_late { 3000 } else { 0 },
            is_persisting: true,
            last_leadership_id: 0,
            leadership_id_by_term: BTreeMap::new(),
            transactions: TransactionLossTracker::default(),
            disabled_safeguard: None,
            can_unwind,
            uses_pool: rng.chance_permille(500),
            revert_target_height: [0, 0, 8][rng.next_index(3)],
            mutant,
            is_injecting_faults: false,
            corrupts_next_block: false,
            corrupted_block: None,
            trace: SimulationTrace::new(true),
            summary: RecoverySimulationStats::default(),
            packets: BTreeMap::new(),
            rng,
        };
        Self { env, machines, planned_fault, proposal_permille: 0 }
    }

    pub(super) fn run(&mut self) -> Result<(), InvariantViolation> {
        self.run_until("members_converge", Self::has_converged)?;
        self.env.is_injecting_faults = true;
        self.proposal_permille = 300;
        self.run_for(if self.planned_fault.is_some() { 1000 } else { 4000 })?;
        if let Some(mistake) = self.planned_fault {
            self.inject_fault_outside_raft_model(mistake)?;
            self.untrack_destroyed_transactions();
        }
        let duration_ms = self.env.rng.next_in_range(200..=3000);
        self.run_for(duration_ms + self.env.extra_downtime_ms)?;

        self.env.add_trace_line(SIMULATOR_TRACE_ID, "faults stop".to_owned());
        self.env.is_injecting_faults = false;
        self.env.corrupts_next_block = false;
        // Half of the clusters must recover without new entries.
        self.proposal_permille = [0, 50][self.env.rng.next_index(2)];
        // A head with a wrong root cannot be transferred, so a majority that has adopted it needs a
        // further block.
        if self.machines.iter().filter(|it| !self.has_intact_chain(it)).count() > 1 {
            self.proposal_permille = 50;
        }
        self.env.network.clear_faults();
        self.run_bare_majority()?;
        for machine in &mut self.machines {
            machine.starts_at = machine.starts_at.map(|_| 0);
        }
        let converged = self.run_until("members_converge", Self::has_converged);
        self.env.summary.split_brain_chains_retained =
            self.machines.iter().filter(|it| it.process.must_join_other_cluster).count() as u64;
        self.env.summary.lacks_majority_chain =
            matches!(converged, Err(("members_converge", _))) && !self.has_agreeing_majority();
        if self.env.summary.lacks_majority_chain { Ok(()) } else { converged }
    }

    /// Stops all machines but a bare majority of voters with intact chains, if there is one, and
    /// waits until they have elected a leader.
    fn run_bare_majority(&mut self) -> Result<(), InvariantViolation> {
        let mut chosen: Vec<_> =
            self.machines.iter().filter(|it| self.has_intact_chain(it)).collect();
        self.env.rng.shuffle(&mut chosen);
        chosen.truncate(self.machines.len() / 2 + 1);
        let ids: Vec<_> = chosen.iter().map(|machine| machine.id()).collect();
        let is_quorum =
            |it: &&RecoverySimulationMachine| it.raft.members().is_quorum(|id| ids.contains(&id));
        if self.planned_fault == Some(FaultOutsideRaftModel::Rollback)
            || ids.is_empty()
            || !chosen.iter().all(is_quorum)
        {
            return Ok(());
        }
        for machine in &mut self.machines {
            if !ids.contains(&machine.id()) {
                machine.crash(2 * CONVERGENCE_TIMEOUT_MS, &mut self.env);
            } else if machine.raft.is_leader() {
                machine.crash(100, &mut self.env);
            }
        }
        self.env.packets.clear();
        self.env.summary.ran_with_minimal_quorum = true;
        self.run_until("majority_elects_a_leader", |world| {
            world.machines.iter().any(|it| it.is_established_leader(world.env.now))
        })
    }

    pub(super) fn run_for(&mut self, duration_ms: u64) -> Result<(), InvariantViolation> {
        (0..duration_ms / TICK_INTERVAL_MS).try_for_each(|_| self.tick())
    }

    fn run_until(
        &mut self,
        invariant: &'static str,
        condition: fn(&Self) -> bool,
    ) -> Result<(), InvariantViolation> {
        for _ in 0..CONVERGENCE_TIMEOUT_MS / TICK_INTERVAL_MS {
            self.tick()?;
            if condition(self) {
                return Ok(());
            }
        }
        Err((invariant, format!("not reached in {CONVERGENCE_TIMEOUT_MS} ms")))
    }

    fn tick(&mut self) -> Result<(), InvariantViolation> {
        let end = self.env.now + TICK_INTERVAL_MS;
        while let Some(due) = self.env.packets.first_entry().filter(|due| *due.key() <= end) {
            let (now, packets) = due.remove_entry();
            self.env.now = now;
            for (from, to, packet) in packets {
                self.deliver_packet(from, to, packet)?;
            }
        }
        self.env.now = end;
        if self.env.is_injecting_faults && self.env.rng.chance_permille(35) {
            self.inject_tolerated_fault();
        }
        (0..self.machines.len()).try_for_each(|machine_index| self.tick_machine(machine_index))
    }

    fn deliver_packet(
        &mut self,
        from: NodeId,
        to: NodeId,
        packet: RecoverySimulationPacket,
    ) -> Result<(), InvariantViolation> {
        let machine_index = node_number_from_raft_id(to) as usize;
        if !self.machines[machine_index].is_running()
            || (to != self.machines[machine_index].id() && to != node_number_from_raft_id(to))
        {
            return Ok(());
        }
        if let RecoverySimulationPacket::State { disk, .. } = &packet
            && !self.verify_pulled_chain(machine_index, from, &disk.ledger)?
        {
            return Ok(());
        }
        self.machines[machine_index].receive(from, packet, &mut self.env);
        self.machines[machine_index].process_raft_outputs(&mut self.env);
        Ok(())
    }

    fn tick_machine(&mut self, machine_index: usize) -> Result<(), InvariantViolation> {
        let candidate = &self.machines[machine_index];
        let defers_election =
            candidate.raft.is_election_due(self.env.now) && !self.wins_pre_vote(candidate);
        let machine = &mut self.machines[machine_index];
        let env = &mut self.env;
        if defers_election {
            machine.raft.reset_election_timer(env.now, &mut env.rng);
        }
        if let Some(starts_at) = machine.starts_at {
            if starts_at <= env.now {
                machine.start(env);
            }
            return Ok(());
        }
        machine.tick(env).map_err(|error| ("applies", error.to_string()))?;
        if env.rng.chance_permille(self.proposal_permille) {
            machine.propose_client_entry(env).map_err(|error| ("builds", error.to_string()))?;
        }
        machine.process_raft_outputs(env);
        if env.now < machine.process.probe_round.ends_at {
            return Ok(());
        }
        let decision = machine.finish_probe_round(env);
        self.check_no_false_alarm(&self.machines[machine_index])?;
        decision.map_or(Ok(()), |decision| self.apply_decision(machine_index, decision))
    }

    fn apply_decision(
        &mut self,
        machine_index: usize,
        decision: ClusterRecoveryDecision,
    ) -> Result<(), InvariantViolation> {
        self.check_decision(&self.machines[machine_index], &decision)?;
        if matches!(decision, ClusterRecoveryDecision::Abandon)
            && let Some(leader) =
                self.machines.iter().find(|it| it.is_established_leader(self.env.now))
        {
            self.machines[machine_index]
                .count_non_block_difference(&leader.chain.ledger, &mut self.env);
        }
        let machine = &mut self.machines[machine_index];
        let env = &mut self.env;
        env.add_trace_line(machine.id(), format!("decides {decision:?}"));
        match decision {
            ClusterRecoveryDecision::Found(ids) => {
                machine.raft = SimulatedRaft::new(
                    machine.id(),
                    Some(SimulatedRaftMembership::with_initial_voters(ids)),
                )
            }
            ClusterRecoveryDecision::Yield => {
                env.summary.split_brain_chains_abandoned += 1;
                machine.retire_database(env);
                machine.wipe_disk(env);
            }
            ClusterRecoveryDecision::Abandon => {
                env.summary.abandoned_diverged_chains += 1;
                machine.retire_database(env);
                machine.wipe_disk(env);
            }
        }
        Ok(())
    }

    /// Simulates openraft's pre-vote, without which a member that gets no votes would depose every
    /// leader.
    fn wins_pre_vote(&self, candidate: &RecoverySimulationMachine) -> bool {
        let grants = |id| {
            let voter = &self.machines[node_number_from_raft_id(id) as usize];
            voter.id() == id
                && voter.is_running()
                && self.env.network.are_connected(
                    node_number_from_raft_id(id),
                    node_number_from_raft_id(candidate.id()),
                )
                && voter.process.quarantine.may_vote_for(candidate.id())
                && voter.raft.last_entry() <= candidate.raft.last_entry()
        };
        grants(candidate.id()) && candidate.raft.members().is_quorum(grants)
    }

    /// Adds every machine's final state to the trace.
    pub(super) fn trace_final_states(&mut self) {
        for RecoverySimulationMachine { raft, chain, process, starts_at, .. } in &self.machines {
            let point = chain.ledger.head_at_log_index();
            let base = raft.last_purged_index();
            let quarantine = &process.quarantine;
            self.env.add_trace_line(
                raft.id(),
                format!(
                    "ends as {raft}, purged {base}, {point:?}, {quarantine:?}, start {starts_at:?}"
                ),
            );
        }
    }
}
