//! A machine of a recovery run: its disk, and the process that runs Raft under the quarantine and
//! applies entries.

use super::{
    environment::Environment,
    messages::Packet,
    mutants::{PresumedSupporters, mutate_journal},
    rounds::Round,
};
use crate::{
    chain::{Chain, ChainConfig, Failure},
    raft::{Message, Output, Raft},
    store::Disk,
};
use blockraft_membership::{
    Admission, ChainPoint, Comparison, Journal, LeaderId, Quarantine, SoleMember, UsageMark,
};
use blockraft_primitives::{LogEntry, LogPosition, NodeId, raft_id};
use blockraft_replica::ChainView;
use std::rc::Rc;

/// A machine's state in memory, which a crash loses.
#[derive(Debug, Default)]
pub(super) struct Process {
    pub(super) journal: Journal,
    pub(super) comparison: Comparison,
    pub(super) presumed_supporters: PresumedSupporters,
    pub(super) quarantine: Quarantine,
    pub(super) sole_member: SoleMember,
    pub(super) round: Round,
    pub(super) unused_at: Option<UsageMark>,
    /// Whether client requests are delayed because of a second cluster, or the search for one.
    pub(super) is_held: bool,
    /// Whether this single-member cluster has found a cluster that takes precedence.
    pub(super) is_yielding: bool,
    /// The time until which the state machine is stalled.
    stalled_until: u64,
}

#[derive(Debug)]
pub(super) struct Machine {
    pub(super) raft: Raft,
    pub(super) chain: Chain,
    pub(super) process: Process,
    /// The time of the next start, while the machine is down.
    pub(super) starts_at: Option<u64>,
    /// The log index and the head of the backup that the chain was restored from.
    pub(super) restored_at: Option<ChainPoint>,
}

impl Machine {
    pub(super) fn new(number: u64, config: ChainConfig, disk: Disk, starts_at: u64) -> Self {
        Self {
            // An id without a random part addresses the machine.
            raft: Raft::new(raft_id(number, 99).expect("machines are few"), None),
            chain: Chain::open(config, disk).expect("the genesis state has the genesis root"),
            process: Process::default(),
            starts_at: Some(starts_at),
            restored_at: None,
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
    pub(super) fn leads(&self, now: u64) -> bool {
        self.is_running()
            && self.raft.has_quorum(now)
            && self.chain.ledger.position().1 == self.raft.term()
    }

    pub(super) fn crash(&mut self, down_ms: u64, env: &mut Environment) {
        if self.is_running() {
            self.persist(env);
            self.raft.crash(&mut env.rng);
        }
        env.note(self.id(), format!("is down for {down_ms} ms"));
        self.starts_at = Some(env.now + down_ms);
    }

    /// Restarts the machine with an empty directory.
    pub(super) fn wipe(&mut self, env: &mut Environment) {
        self.crash(env.rng.within(100..=500), env);
        self.raft.wipe();
        let disk = Disk::new(&self.chain.config.genesis);
        self.chain =
            Chain::open(self.chain.config.clone(), disk).expect("the genesis opened before");
        self.process = Process::default();
        self.restored_at = None;
    }

    pub(super) fn start(&mut self, env: &mut Environment) {
        if self.open(self.chain.disk.clone(), env).is_err() {
            env.note(
                self.id(),
                "has a wrong root on disk, and is saved and emptied by its operator".to_owned(),
            );
            self.retire(env);
            return self.wipe(env);
        }
        env.note(self.id(), format!("starts at {:?}", self.chain.ledger.position()));
        self.raft.restart(self.chain.ledger.position(), env.now, &mut env.rng);
        let is_backup = self.restored_at.is_some_and(|at| at.index == self.chain.index());
        self.starts_at = None;
        self.process = Process {
            quarantine: Quarantine::new(self.process.quarantine.is_active()),
            unused_at: Some(if is_backup { self.usage_mark() } else { UsageMark::default() }),
            is_held: self.restored_at.is_some(),
            ..Process::default()
        };
        self.begin_round(None, env);
    }

    /// Opens a disk. Fails if its state does not have its head's root.
    fn open(&mut self, disk: Disk, env: &mut Environment) -> Result<(), Failure> {
        let chain = Chain::open(self.chain.config.clone(), disk)?;
        self.adopt(chain, env);
        Ok(())
    }

    fn adopt(&mut self, chain: Chain, env: &mut Environment) {
        self.chain = chain;
        let ledger = &self.chain.ledger;
        env.summary.half_applied +=
            u64::from(ledger.points.last().is_some_and(|last| *last != ledger.point()));
    }

    pub(super) fn usage_mark(&self) -> UsageMark {
        UsageMark {
            next_admission: self.chain.applied().next_admission,
            command_index: self.chain.development().index,
            height: self.chain.ledger.head().number,
        }
    }

    /// Advances Raft, the state machine and the disk.
    pub(super) fn tick(&mut self, env: &mut Environment) -> Result<(), Failure> {
        env.leadership_id += 1;
        self.raft.first_entry = LogEntry::Leadership { id: env.leadership_id }.encode();
        self.raft.tick(env.now, &mut env.rng);
        if env.is_faulty && env.rng.chance(if self.raft.is_leader() { 5 } else { 25 }) {
            self.process.stalled_until = env.now + env.rng.within(50..=600);
        }
        while self.chain.index() < self.raft.apply_limit()
            && env.now >= self.process.stalled_until
            && env.rng.chance(800)
        {
            let index = self.chain.index() + 1;
            let before = self.applied_transactions();
            let entry = self.raft.entry(index).ok_or("a committed entry is not in the log")?;
            let position = LogPosition { term: entry.term, leader: 0, index };
            if entry.payload.is_empty() {
                self.chain.apply_blank(position)?
            } else {
                drop(self.chain.apply(position, &entry.payload)?)
            }
            env.transactions.note_entry(&before, &self.applied_transactions());
            if let Some(last) = self.chain.ledger.settings.leaderships.last() {
                let first_id = *env.applied_ids.entry(last.term).or_insert(last.id);
                env.summary.has_reused_term |= first_id != last.id;
            }
            let point = self.chain.ledger.point();
            mutate_journal(env.mutant, &mut self.process.journal, point);
            self.process.journal.record(point);
        }
        if env.rng.chance(150) {
            self.persist(env);
            self.raft.compact(self.chain.disk.ledger.position().0.saturating_sub(env.log_kept));
        }
        Ok(())
    }

    /// Persists some of the applied steps, which may end within an entry.
    fn persist(&mut self, env: &mut Environment) {
        if env.is_persisting {
            self.chain.persist(self.chain.backlog_len().saturating_sub(env.rng.index(4)));
        }
    }

    pub(super) fn receive(&mut self, from: NodeId, packet: Packet, env: &mut Environment) {
        match packet {
            Packet::Raft { term, message } => {
                self.receive_raft(LeaderId { term, node: from }, message, env)
            }
            Packet::Request { round, request } => {
                let response = Box::new(self.respond(*request, env));
                env.send(self.id(), from, Packet::Response { round, response });
            }
            Packet::Response { round, response } => self.on_response(from, round, *response, env),
            Packet::Pull | Packet::State { .. } if self.process.quarantine.is_active() => {}
            Packet::Pull => {
                let disk = Rc::new(self.chain.disk.clone());
                let members = self.raft.members_at(disk.ledger.position().0);
                env.send(self.id(), from, Packet::State { disk, members });
            }
            Packet::State { disk, members } => {
                let position = disk.ledger.position();
                if position.0 > self.raft.apply_limit()
                    && self.raft.leader() == Some(from)
                    && position.1 <= self.raft.term()
                    && let Ok(chain) = Chain::open(self.chain.config.clone(), Disk::clone(&disk))
                {
                    self.prepare_transfer(&chain, env);
                    self.adopt(chain, env);
                    env.note(self.id(), format!("installs a transfer at {position:?}"));
                    env.summary.transfers += 1;
                    self.raft.on_snapshot(position, members);
                    self.raft.mark_applied(position.0);
                }
            }
        }
    }

    fn receive_raft(&mut self, sender: LeaderId, message: Message, env: &mut Environment) {
        let quarantine = &mut self.process.quarantine;
        let LeaderId { term, node } = sender;
        let was_active = quarantine.is_active();
        let admission = match (message.leader_ids(), &message) {
            (Some(ids), _) => quarantine.admit(&self.raft, sender, ids.into_iter()),
            (_, Message::Campaign { .. }) if !quarantine.may_vote_for(node) => Admission::Ignore,
            (_, Message::TakeOver) if was_active => Admission::Ignore,
            _ => Admission::Follow,
        };
        if quarantine.is_active() != was_active {
            env.note(self.id(), format!("enters quarantine in term {term}"));
        }
        match admission {
            Admission::Ignore => {}
            // The response informs a deposed leader of the newer term.
            _ if term < self.raft.term() && matches!(message, Message::Offer { .. }) => {
                self.raft.observe_leader(node, term, env.now, &mut env.rng)
            }
            Admission::Observe => self.raft.observe_leader(node, term, env.now, &mut env.rng),
            Admission::Follow => {
                let offer =
                    if let Message::Offer { index, .. } = message { Some(index) } else { None };
                self.raft.receive(node, term, message, env.now, &mut env.rng);
                match offer {
                    Some(index) if index <= self.chain.index() => self.raft.mark_applied(index),
                    Some(_) if env.rng.chance(300) => env.send(self.id(), node, Packet::Pull),
                    _ => {}
                }
            }
        }
    }

    /// Performs the outputs of the simulated Raft. The log is synced immediately.
    pub(super) fn flush(&mut self, env: &mut Environment) {
        self.save_truncated(env);
        if self.raft.out.iter().any(|output| matches!(output, Output::Sync)) {
            self.raft.on_sync();
        }
        for output in std::mem::take(&mut self.raft.out) {
            let term = self.raft.term();
            match output {
                Output::Send { to, message } => {
                    env.send(self.id(), to, Packet::Raft { term, message })
                }
                Output::Role if self.raft.is_leader() => {
                    env.note(
                        self.id(),
                        format!("leads in term {term} from {}", self.raft.last_index()),
                    );
                }
                Output::Role | Output::Sync => {}
            }
        }
    }
}
