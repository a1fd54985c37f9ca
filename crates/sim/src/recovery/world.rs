//! The phases of a recovery run, its clock and its network.

use super::{
    Mistake, RecoveryMutant, RecoverySummary, Safeguard,
    clients::EntryKind,
    invariants::Violation,
    machine::{Machine, Packet},
    preservation::Transactions,
    rounds::Decision,
};
use crate::{
    chain::ChainConfig, members::Members, network::Network, raft::Raft, rng::Rng, store::Disk,
    trace::Trace, workload::small_genesis,
};
use alloy_primitives::B256;
use blockraft_membership::{ChainPoint, LogView};
use blockraft_primitives::{NodeId, limits::POOL_TX_COUNT_MAX, node_number};
use std::collections::BTreeMap;

/// The interval at which every machine is advanced.
const TICK_MS: u64 = 20;
/// The time that each goal of a quiet phase may take.
const PATIENCE_MS: u64 = 20_000;

/// Everything around the machines.
#[derive(Debug)]
pub(super) struct Environment {
    pub(super) now: u64,
    pub(super) rng: Rng,
    pub(super) network: Network,
    pub(super) machine_count: u64,
    /// The number of entries that a log retains before the persisted position.
    pub(super) log_kept: u64,
    /// The number of blocks that a pulled chain has.
    pub(super) blocks_kept: usize,
    /// The only kind of entry that leaders propose at present, if there is one.
    pub(super) only_kind: Option<EntryKind>,
    /// The only kind of the entries that a rollback loses, if there is one.
    pub(super) lost_kind: Option<EntryKind>,
    /// Whether entries of all kinds follow those of that kind, and are lost with them.
    pub(super) loses_later_blocks: bool,
    /// Whether the entries that a rollback loses are only in logs, and in no database.
    pub(super) loses_log_tail: bool,
    /// The additional time for which the machines that keep those entries are down, so that they
    /// need a transfer.
    pub(super) absence_ms: u64,
    /// Whether machines write their applied steps to their databases at present.
    pub(super) is_persisting: bool,
    /// The last id that was prepared for a leadership. The counter stands for a random number.
    pub(super) leadership_id: u64,
    /// The first id that any machine has applied for each term.
    pub(super) applied_ids: BTreeMap<u64, u64>,
    pub(super) transactions: Transactions,
    pub(super) omitted: Option<Safeguard>,
    pub(super) can_unwind: bool,
    /// Whether some transactions are admitted. Otherwise all are in instant blocks.
    pub(super) uses_pool: bool,
    /// The height to which clients revert.
    pub(super) reverts_to: u64,
    pub(super) mutant: Option<RecoveryMutant>,
    pub(super) is_faulty: bool,
    pub(super) corrupts_next_block: bool,
    /// The hash of the block with a wrong root.
    pub(super) wrong_block: Option<B256>,
    pub(super) trace: Trace,
    pub(super) summary: RecoverySummary,
    /// Packets with sender and receiver, by their time of arrival.
    packets: BTreeMap<u64, Vec<(NodeId, NodeId, Packet)>>,
}

impl Environment {
    /// Sends a packet to a Raft id, or to a machine by its number.
    pub(super) fn send(&mut self, from: NodeId, to: NodeId, packet: Packet) {
        let source = node_number(from);
        let target = node_number(to);
        if source != target && target < self.machine_count {
            for delay in self.network.send(source, target, &mut self.rng) {
                self.packets.entry(self.now + delay).or_default().push((from, to, packet.clone()));
            }
        }
    }

    pub(super) fn note(&mut self, node: NodeId, text: String) {
        self.trace.line(self.now, node, || text);
    }

    /// Returns whether a history includes the block with a wrong root.
    pub(super) fn is_tainted(&self, history: &[ChainPoint]) -> bool {
        self.wrong_block.is_some_and(|hash| history.iter().any(|point| point.hash == hash))
    }
}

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
        // Runs without a mistake combine what most resembles a second chain: reverts and transfers.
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
        (self.env.is_faulty, self.load) = (true, 300);
        self.run_for(if self.mistake.is_some() { 1000 } else { 4000 })?;
        if let Some(mistake) = self.mistake {
            self.make_mistake(mistake)?;
            self.excuse_destroyed_transactions();
        }
        let length_ms = self.env.rng.within(200..=3000);
        self.run_for(length_ms + self.env.absence_ms)?;

        self.env.note(9, "faults stop".to_owned());
        (self.env.is_faulty, self.env.corrupts_next_block) = (false, false);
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

    pub(super) fn run_for(&mut self, length_ms: u64) -> Result<(), Violation> {
        (0..length_ms / TICK_MS).try_for_each(|_| self.tick())
    }

    fn run_until(
        &mut self,
        invariant: &'static str,
        is_reached: fn(&Self) -> bool,
    ) -> Result<(), Violation> {
        for _ in 0..PATIENCE_MS / TICK_MS {
            self.tick()?;
            if is_reached(self) {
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
        (0..self.machines.len()).try_for_each(|at| self.tick_machine(at))
    }

    fn deliver(&mut self, from: NodeId, to: NodeId, packet: Packet) -> Result<(), Violation> {
        let at = node_number(to) as usize;
        if !self.machines[at].is_running()
            || (to != self.machines[at].id() && to != node_number(to))
        {
            return Ok(());
        }
        if let Packet::State { disk, .. } = &packet
            && !self.verify_pulled(at, from, &disk.ledger)?
        {
            return Ok(());
        }
        self.machines[at].receive(from, packet, &mut self.env);
        self.machines[at].flush(&mut self.env);
        Ok(())
    }

    fn tick_machine(&mut self, at: usize) -> Result<(), Violation> {
        let candidate = &self.machines[at];
        let waits = candidate.raft.is_election_due(self.env.now) && !self.wins_pre_vote(candidate);
        let machine = &mut self.machines[at];
        let env = &mut self.env;
        if waits {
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
        self.check_alarms(&self.machines[at])?;
        decision.map_or(Ok(()), |decision| self.carry_out(at, decision))
    }

    fn carry_out(&mut self, at: usize, decision: Decision) -> Result<(), Violation> {
        self.check_decision(&self.machines[at], &decision)?;
        if matches!(decision, Decision::Abandon)
            && let Some(leader) = self.machines.iter().find(|it| it.leads(self.env.now))
        {
            self.machines[at].count_difference(&leader.chain.ledger, &mut self.env);
        }
        let machine = &mut self.machines[at];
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

    /// Stands for openraft's pre-vote, without which a member that gets no votes would depose every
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
