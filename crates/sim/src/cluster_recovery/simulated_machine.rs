//! A machine of a recovery run: its disk, and the process that runs Raft under the quarantine and
//! applies entries.

pub(super) mod peer_polling;

use super::{
    environment::RecoverySimulationEnvironment,
    messages::RecoverySimulationPacket,
    planted_bugs::{PeersPresumedOnSameChain, mutate_head_history},
};
use crate::{
    raft::{SimulatedRaft, SimulatedRaftMessage, SimulatedRaftOutput},
    simulated_chain::{FatalNodeError, SimulatedChain, SimulatedChainConfig},
    simulated_storage::SimulatedDisk,
};
use blockraft_membership::{
    AppliedHeadHistory, ChainDivergenceDetector, ClientActivityCounters, DivergedMemberQuarantine,
    HeadAtLogIndex, LeaderMessageVerdict, LeaderOfTerm, SplitBrainResolver,
};
use blockraft_primitives::{LogEntry, NodeId, RaftLogPosition, generate_raft_id};
use blockraft_replica::ChainView;
use peer_polling::MembershipProbeRound;
use std::rc::Rc;

/// A machine's state in memory, which a crash loses.
#[derive(Debug, Default)]
pub(super) struct VolatileMachineState {
    pub(super) head_history: AppliedHeadHistory,
    pub(super) divergence_detector: ChainDivergenceDetector,
    pub(super) presumed_supporters: PeersPresumedOnSameChain,
    pub(super) quarantine: DivergedMemberQuarantine,
    pub(super) split_brain_resolver: SplitBrainResolver,
    pub(super) probe_round: MembershipProbeRound,
    pub(super) activity_while_unused: Option<ClientActivityCounters>,
    /// Whether client requests are delayed because of a second cluster, or the search for one.
    pub(super) are_clients_held: bool,
    /// Whether this single-member cluster has found another cluster that takes precedence, and
    /// which it must join.
    pub(super) must_join_other_cluster: bool,
    /// The time until which the state machine is stalled.
    stalled_until: u64,
}

#[derive(Debug)]
pub(super) struct RecoverySimulationMachine {
    pub(super) raft: SimulatedRaft,
    pub(super) chain: SimulatedChain,
    pub(super) process: VolatileMachineState,
    /// The time of the next start, while the machine is down.
    pub(super) starts_at: Option<u64>,
    /// The log index and the head of the backup that the chain was restored from.
    pub(super) restored_backup_head: Option<HeadAtLogIndex>,
}

impl RecoverySimulationMachine {
    pub(super) fn new(
        number: u64,
        config: SimulatedChainConfig,
        disk: SimulatedDisk,
        starts_at: u64,
    ) -> Self {
        Self {
            // An id without a random part addresses the machine.
            raft: SimulatedRaft::new(generate_raft_id(number, 99).expect("machines are few"), None),
            chain: SimulatedChain::open(config, disk)
                .expect("the genesis state has the genesis root"),
            process: VolatileMachineState::default(),
            starts_at: Some(starts_at),
            restored_backup_head: None,
        }
    }

    pub(super) fn id(&self) -> NodeId {
        self.raft.id()
    }

    pub(super) fn is_running(&self) -> bool {
        self.starts_at.is_none()
    }

    /// Returns whether this member leads, has applied an entry of its term, and is in contact with
    /// a quorum.
    pub(super) fn is_established_leader(&self, now: u64) -> bool {
        self.is_running()
            && self.raft.has_quorum(now)
            && self.chain.ledger.applied_index_and_term().1 == self.raft.term()
    }

    pub(super) fn crash(&mut self, down_ms: u64, env: &mut RecoverySimulationEnvironment) {
        if self.is_running() {
            self.persist(env);
            self.raft.crash(&mut env.rng);
        }
        env.add_trace_line(self.id(), format!("is down for {down_ms} ms"));
        self.starts_at = Some(env.now + down_ms);
    }

    /// Restarts the machine with an empty data directory.
    pub(super) fn wipe_disk(&mut self, env: &mut RecoverySimulationEnvironment) {
        self.crash(env.rng.next_in_range(100..=500), env);
        self.raft.wipe_log();
        let disk = SimulatedDisk::new(&self.chain.config.genesis);
        self.chain = SimulatedChain::open(self.chain.config.clone(), disk)
            .expect("the genesis opened before");
        self.process = VolatileMachineState::default();
        self.restored_backup_head = None;
    }

    pub(super) fn start(&mut self, env: &mut RecoverySimulationEnvironment) {
        let Ok(chain) = SimulatedChain::open(self.chain.config.clone(), self.chain.disk.clone())
        else {
            env.add_trace_line(
                self.id(),
                "has a wrong root on disk, and is saved and emptied by its operator".to_owned(),
            );
            self.retire_database(env);
            return self.wipe_disk(env);
        };
        self.replace_chain(chain, env);

        env.add_trace_line(
            self.id(),
            format!("starts at {:?}", self.chain.ledger.applied_index_and_term()),
        );
        self.raft.restart(self.chain.ledger.applied_index_and_term(), env.now, &mut env.rng);
        let is_backup =
            self.restored_backup_head.is_some_and(|at| at.index == self.chain.applied_index());
        self.starts_at = None;
        self.process = VolatileMachineState {
            quarantine: DivergedMemberQuarantine::new(self.process.quarantine.is_active()),
            activity_while_unused: Some(if is_backup {
                self.client_activity()
            } else {
                ClientActivityCounters::default()
            }),
            are_clients_held: self.restored_backup_head.is_some(),
            ..VolatileMachineState::default()
        };
        self.start_probe_round(None, env);
    }

    fn replace_chain(&mut self, chain: SimulatedChain, env: &mut RecoverySimulationEnvironment) {
        self.chain = chain;
        let ledger = &self.chain.ledger;
        env.summary.half_applied_log_entries += u64::from(
            ledger.head_history.last().is_some_and(|last| *last != ledger.head_at_log_index()),
        );
    }

    pub(super) fn client_activity(&self) -> ClientActivityCounters {
        ClientActivityCounters {
            next_admission: self.chain.applied_position().next_admission,
            command_index: self.chain.development_state().last_change_log_index,
            height: self.chain.ledger.head().number,
        }
    }

    /// Advances the machine's Raft, state machine and disk by one simulation tick.
    pub(super) fn tick(
        &mut self,
        env: &mut RecoverySimulationEnvironment,
    ) -> Result<(), FatalNodeError> {
        env.last_leadership_id += 1;
        self.raft.first_leader_payload =
            LogEntry::Leadership { id: env.last_leadership_id }.encode();
        self.raft.tick(env.now, &mut env.rng);
        if env.is_injecting_faults
            && env.rng.chance_permille(if self.raft.is_leader() { 5 } else { 25 })
        {
            self.process.stalled_until = env.now + env.rng.next_in_range(50..=600);
        }
        while self.chain.applied_index() < self.raft.last_applicable_index()
            && env.now >= self.process.stalled_until
            && env.rng.chance_permille(800)
        {
            let index = self.chain.applied_index() + 1;
            let before = self.applied_transactions();
            let entry = self.raft.entry(index).ok_or("a committed entry is not in the log")?;
            let position = RaftLogPosition { term: entry.term, leader: 0, index };
            if entry.payload.is_empty() {
                self.chain.apply_blank_entry(position)?
            } else {
                drop(self.chain.apply_entry(position, &entry.payload)?)
            }
            env.transactions.record_entry(&before, &self.applied_transactions());
            if let Some(last) = self.chain.ledger.settings.leaderships.last() {
                let first_id = *env.leadership_id_by_term.entry(last.term).or_insert(last.id);
                env.summary.has_reused_term |= first_id != last.id;
            }
            let point = self.chain.ledger.head_at_log_index();
            mutate_head_history(env.mutant, &mut self.process.head_history, point);
            self.process.head_history.record(point);
        }
        if env.rng.chance_permille(150) {
            self.persist(env);
            self.raft.compact(
                self.chain
                    .disk
                    .ledger
                    .applied_index_and_term()
                    .0
                    .saturating_sub(env.retained_entry_count),
            );
        }
        Ok(())
    }

    /// Persists some of the applied storage writes, which may stop in the middle of a log entry.
    fn persist(&mut self, env: &mut RecoverySimulationEnvironment) {
        if env.is_persisting {
            self.chain
                .persist(self.chain.pending_write_count().saturating_sub(env.rng.next_index(4)));
        }
    }

    pub(super) fn receive(
        &mut self,
        from: NodeId,
        packet: RecoverySimulationPacket,
        env: &mut RecoverySimulationEnvironment,
    ) {
        match packet {
            RecoverySimulationPacket::Raft { term, message } => {
                self.receive_raft(LeaderOfTerm { term, node: from }, message, env)
            }
            RecoverySimulationPacket::Request { round, request } => {
                let response = Box::new(self.respond(*request, env));
                env.send(self.id(), from, RecoverySimulationPacket::Response { round, response });
            }
            RecoverySimulationPacket::Response { round, response } => {
                self.on_response(from, round, *response, env)
            }
            RecoverySimulationPacket::PullState | RecoverySimulationPacket::State { .. }
                if self.process.quarantine.is_active() => {}
            RecoverySimulationPacket::PullState => {
                let disk = Rc::new(self.chain.disk.clone());
                let members = self.raft.members_at(disk.ledger.applied_index_and_term().0);
                env.send(self.id(), from, RecoverySimulationPacket::State { disk, members });
            }
            RecoverySimulationPacket::State { disk, members } => {
                let position = disk.ledger.applied_index_and_term();
                if position.0 > self.raft.last_applicable_index()
                    && self.raft.leader() == Some(from)
                    && position.1 <= self.raft.term()
                    && let Ok(chain) =
                        SimulatedChain::open(self.chain.config.clone(), SimulatedDisk::clone(&disk))
                {
                    self.preserve_before_state_transfer(&chain, env);
                    self.replace_chain(chain, env);
                    env.add_trace_line(self.id(), format!("installs a transfer at {position:?}"));
                    env.summary.state_transfers += 1;
                    self.raft.on_snapshot_installed(position, members);
                    self.raft.mark_applied(position.0);
                }
            }
        }
    }

    fn receive_raft(
        &mut self,
        sender: LeaderOfTerm,
        message: SimulatedRaftMessage,
        env: &mut RecoverySimulationEnvironment,
    ) {
        let quarantine = &mut self.process.quarantine;
        let LeaderOfTerm { term, node } = sender;
        let was_active = quarantine.is_active();
        let admission = match (message.leader_entry_ids(), &message) {
            (Some(ids), _) => quarantine.check_leader_message(&self.raft, sender, ids.into_iter()),
            (_, SimulatedRaftMessage::VoteRequest { .. }) if !quarantine.may_vote_for(node) => {
                LeaderMessageVerdict::Ignore
            }
            (_, SimulatedRaftMessage::TransferLeadership) if was_active => {
                LeaderMessageVerdict::Ignore
            }
            _ => LeaderMessageVerdict::Accept,
        };
        if quarantine.is_active() != was_active {
            env.add_trace_line(self.id(), format!("enters quarantine in term {term}"));
        }
        match admission {
            LeaderMessageVerdict::Ignore => {}
            // The response informs a deposed leader of the newer term.
            _ if term < self.raft.term()
                && matches!(message, SimulatedRaftMessage::StateTransferOffer { .. }) =>
            {
                self.raft.observe_leader(node, term, env.now, &mut env.rng)
            }
            LeaderMessageVerdict::ObserveVoteOnly => {
                self.raft.observe_leader(node, term, env.now, &mut env.rng)
            }
            LeaderMessageVerdict::Accept => {
                let offer = if let SimulatedRaftMessage::StateTransferOffer { index, .. } = message
                {
                    Some(index)
                } else {
                    None
                };
                self.raft.receive(node, term, message, env.now, &mut env.rng);
                match offer {
                    Some(index) if index <= self.chain.applied_index() => {
                        self.raft.mark_applied(index)
                    }
                    Some(_) if env.rng.chance_permille(300) => {
                        env.send(self.id(), node, RecoverySimulationPacket::PullState)
                    }
                    _ => {}
                }
            }
        }
    }

    /// Performs the outputs of the simulated Raft. The log is synced immediately.
    pub(super) fn process_raft_outputs(&mut self, env: &mut RecoverySimulationEnvironment) {
        self.save_truncated_entries(env);
        if self.raft.outputs.iter().any(|output| matches!(output, SimulatedRaftOutput::SyncLog)) {
            self.raft.on_log_synced();
        }
        for output in std::mem::take(&mut self.raft.outputs) {
            let term = self.raft.term();
            match output {
                SimulatedRaftOutput::Send { to, message } => {
                    env.send(self.id(), to, RecoverySimulationPacket::Raft { term, message })
                }
                SimulatedRaftOutput::RoleChanged if self.raft.is_leader() => {
                    env.add_trace_line(
                        self.id(),
                        format!("leads in term {term} from {}", self.raft.last_index()),
                    );
                }
                SimulatedRaftOutput::RoleChanged | SimulatedRaftOutput::SyncLog => {}
            }
        }
    }
}
