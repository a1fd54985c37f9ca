//! One run of the chain simulator: virtual time, the queue of events, the nodes, the network, the
//! clients and the faults.

use crate::{
    Mutant, Options, Summary,
    chain::{ChainConfig, Failure},
    faults::{self, CLOCK_ERROR_MS_MAX, Fault},
    gateway::Answer,
    invariants::{Fact, FinalState},
    members::Members,
    network::Network,
    node::{Context, Effect, Node, NodeEvent, Packet},
    observer::Observer,
    rng::Rng,
    trace::SIMULATOR_TRACE_ID,
    workload::{RawTransaction, SENDER_COUNT_MAX, Workload, genesis, genesis_of, senders_without},
};
use alloy_primitives::{B256, Bytes};
use blockraft_primitives::{
    ClusterGenesis, NodeId, limits::POOL_TX_COUNT_MAX, node_number, raft_id,
};
use blockraft_replica::{ChainView, SubmitFailure, is_known};
use blockraft_scheduler::Distribution;
use blockraft_txpool::PoolError;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The simulated time at which fault injection stops.
const FAULTS_END_MS: u64 = 5_000;
/// The simulated time by which the cluster must have settled.
const END_MS: u64 = 40_000;
/// The capacity of a pool that the workload overflows.
const SMALL_POOL_CAPACITY: usize = 32;

#[derive(Debug)]
enum Event {
    Node {
        node: NodeId,
        incarnation: u64,
        event: NodeEvent,
    },
    Packet {
        from: NodeId,
        to: NodeId,
        packet: Packet,
    },
    Start {
        node: NodeId,
        incarnation: u64,
    },
    /// A client sends new transactions.
    Burst,
    /// A client sends a transaction, or resends it if there was no response.
    Try {
        hash: B256,
    },
    Raw {
        node: NodeId,
        raws: Vec<Bytes>,
    },
    Answer(Answer),
    Fault,
    StopFaults,
    /// Checks whether the cluster has settled.
    CheckSettled,
}

/// A client's record of its transaction.
#[derive(Debug)]
struct Submission {
    tx: RawTransaction,
    state: SubmissionState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SubmissionState {
    Open,
    Acked,
    /// The cluster has refused the transaction permanently, so its client does not retry.
    Refused,
}

#[derive(Debug)]
pub(crate) struct World {
    now: u64,
    rng: Rng,
    genesis: ClusterGenesis,
    nodes: Vec<Node>,
    network: Network,
    workload: Workload,
    submissions: BTreeMap<B256, Submission>,
    queue: BTreeMap<(u64, u64), Event>,
    next_event: u64,
    pub(crate) observer: Observer,
    blocks_after_faults: Option<u64>,
    quiet: bool,
    /// Whether each client waits for its transactions' inclusion before it sends more, which leaves
    /// the pool idle.
    is_sequential: bool,
    /// How many nonces ahead of the chain a sender can be without overflowing the pool.
    nonce_window: u64,
    founders: u64,
    wipes: u64,
    wrong_clocks: u64,
}

impl World {
    pub(crate) fn new(seed: u64, options: &Options) -> Self {
        let mut rng = Rng::new(seed);
        let workload = Workload::new(rng.within(2..=SENDER_COUNT_MAX));
        let is_sequential = matches!(seed % 7, 0 | 6) && options.mutant.is_none();
        let block_time_ms = if is_sequential { 0 } else { [0, 0, 0, 100, 1000][rng.index(5)] };
        // Reverts can hide a bug's effects, so the other planted bugs are looked for on chains that
        // only grow.
        let reverts =
            seed % 4 == 2 && matches!(options.mutant, None | Some(Mutant::RevertsIgnored));
        let mut genesis = genesis(&workload.addresses(), block_time_ms, rng.chance(300), reverts);
        let has_allowlists =
            seed % 5 == 3 && matches!(options.mutant, None | Some(Mutant::DeniedStayPooled));
        genesis.options.senders = has_allowlists.then(|| senders_without(0));
        let pool_capacity = if seed % 3 == 1 { SMALL_POOL_CAPACITY } else { POOL_TX_COUNT_MAX };
        let machines = [3, 3, 5][rng.index(3)];
        let id = |machine| raft_id(machine, 0).expect("machines are few");
        // Some clusters start with one member and add the others later.
        let initial_member_count = if rng.chance(400) { 1 } else { machines };
        let retained_entry_count = [15, 2000][rng.index(2)];
        let distributes = options.mutant.map_or(seed % 11 < 3, |it| it == Mutant::LateUnitsAwaited);
        let distribution = if distributes { Distribution::Always } else { Distribution::Off };
        let node = |machine| {
            let initial_members =
                (machine == 0).then(|| Members::founders((0..initial_member_count).map(id)));
            let genesis = Arc::new(genesis_of(&genesis, machine));
            let config = ChainConfig { genesis, pool_capacity, mutant: options.mutant };
            Node::new(id(machine), initial_members, retained_entry_count, config, distribution)
        };
        let nodes = (0..machines).map(node).collect::<Result<_, _>>();
        let network = Network::new(&mut rng);
        Self {
            now: 0,
            nodes: nodes.expect("the genesis state has the genesis root"),
            network,
            nonce_window: (pool_capacity / workload.addresses().len()) as u64,
            workload,
            submissions: BTreeMap::new(),
            queue: BTreeMap::new(),
            next_event: 0,
            observer: Observer::new(options.whole_trace),
            blocks_after_faults: None,
            quiet: false,
            is_sequential,
            founders: initial_member_count,
            wipes: 0,
            wrong_clocks: 0,
            genesis,
            rng,
        }
    }

    pub(crate) fn run(&mut self) {
        for node in 0..self.nodes.len() as u64 {
            // Delay the other members, so that the first member's log is long when they join.
            let delay = if node < self.founders { 0 } else { self.rng.within(600..=2500) };
            self.schedule(delay, Event::Start { node, incarnation: 0 });
        }
        self.schedule(300, Event::Burst);
        self.schedule(600, Event::Fault);
        self.schedule(FAULTS_END_MS, Event::StopFaults);
        while self.observer.violation.is_none()
            && let Some(((time, _), event)) = self.queue.pop_first()
        {
            self.now = time;
            let is_finished =
                matches!(event, Event::CheckSettled) && self.quiet && self.is_log_applied();
            if is_finished || time > END_MS {
                return self.end();
            }
            self.handle(event);
        }
    }

    fn schedule(&mut self, delay: u64, event: Event) {
        self.queue.insert((self.now + delay, self.next_event), event);
        self.next_event += 1;
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Node { node, incarnation, event } => {
                let target = &self.nodes[node as usize];
                if !target.running || target.incarnation != incarnation {
                    return;
                }
                if let Some(delay) = self.pause_left(node) {
                    return self.schedule(delay, Event::Node { node, incarnation, event });
                }
                self.with_node(node, |node, ctx| node.handle(event, ctx));
            }
            Event::Packet { from, to, packet } => {
                let machine = node_number(to);
                if let Some(delay) = self.pause_left(machine) {
                    return self.schedule(delay, Event::Packet { from, to, packet });
                }
                let target = &self.nodes[machine as usize];
                // A packet is addressed to a Raft id, or to a machine whatever its id.
                if target.running && (to == target.id || to == machine) {
                    self.with_node(machine, |node, ctx| node.receive(from, packet, ctx));
                }
            }
            Event::Start { node, incarnation } => {
                let target = &self.nodes[node as usize];
                if !target.running && target.incarnation == incarnation {
                    self.observer.trace.line(self.now, node, || "starts".to_owned());
                    self.with_node(node, Node::start);
                }
            }
            Event::Raw { node, raws: raw_transactions } => {
                if let Some(delay) = self.pause_left(node) {
                    return self.schedule(delay, Event::Raw { node, raws: raw_transactions });
                }
                if self.nodes[node as usize].running {
                    self.with_node(node, |node, ctx| {
                        node.on_raw_transactions(&raw_transactions, ctx);
                        Ok(())
                    });
                }
            }
            Event::Burst => self.burst(),
            Event::Try { hash } => self.try_again(hash),
            Event::Answer(response) => self.on_answer(response),
            Event::Fault if self.blocks_after_faults.is_none() => {
                let fault = Fault::draw(&mut self.rng, &self.nodes);
                self.inject(fault);
                let delay = self.rng.within(50..=600);
                self.schedule(delay, Event::Fault);
            }
            Event::Fault => {}
            Event::StopFaults => self.stop_faults(),
            Event::CheckSettled => {
                self.resend_removed();
                self.quiet |= self.is_settled();
                self.schedule(100, Event::CheckSettled);
            }
        }
    }

    fn pause_left(&self, node: NodeId) -> Option<u64> {
        let remaining = self.nodes[node as usize].paused_until.saturating_sub(self.now);
        (remaining > 0).then_some(remaining)
    }

    fn with_node(
        &mut self,
        id: NodeId,
        action: impl FnOnce(&mut Node, &mut Context<'_>) -> Result<(), Failure>,
    ) {
        let mut ctx = Context {
            now: self.now,
            rng: &mut self.rng,
            observer: &mut self.observer,
            faulty: self.blocks_after_faults.is_none(),
            quiet: self.quiet,
            out: Vec::new(),
        };
        let node = &mut self.nodes[id as usize];
        let result = action(node, &mut ctx);
        let effects = ctx.out;
        let incarnation = node.incarnation;
        let from = node.id;
        if let Err(problem) = result {
            self.observer.fail("applies", format!("node {id}: {problem}"));
        }
        for effect in effects {
            match effect {
                Effect::Later { delay, event } => {
                    self.schedule(delay, Event::Node { node: id, incarnation, event });
                }
                Effect::Send { to, packet } => {
                    let machine = node_number(to);
                    if machine == id || machine >= self.nodes.len() as u64 {
                        continue;
                    }
                    for delay in self.network.send(id, machine, &mut self.rng) {
                        let packet = packet.clone();
                        self.schedule(delay, Event::Packet { from, to, packet });
                    }
                }
                Effect::Answer(response) => {
                    // A client's connection breaks now and then.
                    if self.blocks_after_faults.is_some() || !self.rng.chance(50) {
                        let delay = self.rng.within(1..=10);
                        self.schedule(delay, Event::Answer(response));
                    }
                }
            }
        }
    }

    fn burst(&mut self) {
        if self.blocks_after_faults.is_some() {
            return;
        }
        let (now, later) = if self.is_sequential {
            (self.next_in_order(), Vec::new())
        } else {
            self.workload.burst(&mut self.rng)
        };
        let node = self.rng.below(self.nodes.len() as u64);
        let raw_transactions = now.iter().map(|tx| tx.raw.clone()).collect();
        for tx in now {
            let retry_delay = self.rng.within(300..=900);
            self.submit(tx, retry_delay);
        }
        for tx in later {
            let send_delay = self.rng.within(100..=1500);
            self.submit(tx, send_delay);
        }
        self.schedule(1, Event::Raw { node, raws: raw_transactions });
        let interval = self.rng.within(10..=90);
        self.schedule(interval, Event::Burst);
    }

    /// Returns a random sender's new transactions. If its last ones are not in the chain, it sends
    /// the first of those again instead.
    fn next_in_order(&mut self) -> Vec<RawTransaction> {
        let senders = self.workload.addresses();
        let index = self.rng.index(senders.len());
        let accounts =
            self.nodes.iter().filter_map(|it| it.chain.ledger.state.accounts.get(&senders[index]));
        let nonce = accounts.map(|account| account.nonce).max().unwrap_or(0);
        let mut sent = self.submissions.values().map(|submission| &submission.tx);
        if let Some(tx) = sent.find(|tx| (tx.sender, tx.nonce) == (senders[index], nonce)) {
            let raw_transactions = vec![tx.raw.clone()];
            let node = self.rng.below(self.nodes.len() as u64);
            self.schedule(1, Event::Raw { node, raws: raw_transactions });
        }
        self.workload.in_order(&mut self.rng, index, nonce)
    }

    fn submit(&mut self, tx: RawTransaction, retry_delay: u64) {
        self.schedule(retry_delay, Event::Try { hash: tx.hash });
        self.submissions.insert(tx.hash, Submission { tx, state: SubmissionState::Open });
    }

    /// Resends a transaction to a random node if it has no response yet, and occasionally even if
    /// it has.
    fn try_again(&mut self, hash: B256) {
        let submission = &self.submissions[&hash];
        let is_pending = submission.state == SubmissionState::Open;
        let should_send =
            is_pending || submission.state == SubmissionState::Acked && self.rng.chance(200);
        if should_send
            && (self.blocks_after_faults.is_none() || self.is_within_window(&submission.tx))
        {
            let raw = submission.tx.raw.clone();
            let node = self.rng.below(self.nodes.len() as u64);
            let delay = self.rng.within(1..=10);
            self.schedule(delay, Event::Raw { node, raws: vec![raw] });
        }
        if is_pending {
            let retry_delay = self.rng.within(300..=1500);
            self.schedule(retry_delay, Event::Try { hash });
        }
    }

    /// Returns whether a transaction's nonce is close enough to the chain's for the pool to hold
    /// it. After the faults, clients send only such transactions: a pool that is flooded forever
    /// cannot settle.
    fn is_within_window(&self, tx: &RawTransaction) -> bool {
        self.nodes.iter().any(|node| tx.nonce < next_nonce(node, tx) + self.nonce_window)
    }

    /// Marks evicted and reverted transactions whose nonces are unused as pending again, and sends
    /// all pending ones in nonce order, as a wallet does.
    fn resend_removed(&mut self) {
        if self.observer.removed.is_empty() {
            return;
        }
        for hash in self.observer.removed.clone() {
            let Submission { tx, state } = self.submissions.get_mut(&hash).expect("it was sent");
            let lacks =
                |node: &Node| next_nonce(node, tx) <= tx.nonce && !is_known(&node.chain, &hash);
            if *state != SubmissionState::Open && self.nodes.iter().any(lacks) {
                *state = SubmissionState::Open;
            }
        }
        let pending = self.submissions.values().filter(|it| it.state == SubmissionState::Open);
        let mut due: Vec<_> =
            pending.map(|it| &it.tx).filter(|tx| self.is_within_window(tx)).collect();
        due.sort_by_key(|tx| tx.nonce);
        let raw_transactions = due.into_iter().map(|tx| tx.raw.clone()).collect();
        let node = self.rng.below(self.nodes.len() as u64);
        self.schedule(1, Event::Raw { node, raws: raw_transactions });
    }

    fn on_answer(&mut self, response: Answer) {
        let Answer { hash, asked_at: requested_at, result } = response;
        let Some(submission) = self.submissions.get_mut(&hash) else { return };
        match result {
            Ok(()) => {
                submission.state = SubmissionState::Acked;
                self.observer.observe(&Fact::Acked { hash, at: self.now });
            }
            Err(SubmitFailure::Refused(error)) => {
                use PoolError as E;
                let is_permanent =
                    matches!(error, E::NonceTooLow { .. } | E::ReplacementUnderpriced);
                let is_temporary =
                    matches!(error, E::NonceTooHigh { .. } | E::QueuedFunds { .. } | E::PoolFull)
                        || matches!(error, E::SenderNotAuthorized | E::DeploymentNotAllowed);
                if !is_permanent && !is_temporary {
                    self.observer.fail("workload", format!("{hash}: {error}"));
                }
                if is_permanent && submission.state == SubmissionState::Open {
                    submission.state = SubmissionState::Refused;
                }
                if is_permanent {
                    let error = error.to_string();
                    self.observer.observe(&Fact::Refused { hash, asked_at: requested_at, error });
                }
            }
            Err(_) => {}
        }
    }

    fn inject(&mut self, fault: Fault) {
        self.observer.trace.line(self.now, SIMULATOR_TRACE_ID, || format!("{fault:?}"));
        faults::cut(&mut self.network, &fault, self.nodes.len() as u64);
        match fault {
            Fault::Crash { nodes, down_ms } => {
                for node in nodes {
                    let target = &mut self.nodes[node as usize];
                    if target.running {
                        target.crash(&mut self.rng);
                        let incarnation = target.incarnation;
                        self.schedule(down_ms, Event::Start { node, incarnation });
                    }
                }
            }
            Fault::Wipe { node, down_ms } if self.may_wipe(node) => {
                self.wipes += 1;
                let target = &mut self.nodes[node as usize];
                target.crash(&mut self.rng);
                target.wipe();
                let incarnation = target.incarnation;
                self.schedule(down_ms, Event::Start { node, incarnation });
            }
            Fault::Pause { node, ms } => self.nodes[node as usize].paused_until = self.now + ms,
            Fault::ClockJump { node, ms } if self.may_jump(node, ms) => {
                self.wrong_clocks += u64::from(ms.abs() > CLOCK_ERROR_MS_MAX);
                self.nodes[node as usize].clock.wall_ms = ms;
            }
            _ => {}
        }
    }

    /// Returns whether a majority of voters' clocks stay right, in every node's view of the
    /// membership, if this machine's is set to `ms`.
    fn may_jump(&self, machine: NodeId, ms: i64) -> bool {
        let has_three_voters = |node: &Node| {
            let voters = &node.raft.members().voters;
            !voters.is_empty() && voters.iter().all(|voters| voters.len() > 2)
        };
        let has_correct_clock = |node: &Node| node.clock.wall_ms.abs() <= CLOCK_ERROR_MS_MAX;
        let others = || self.nodes.iter().filter(|node| node_number(node.id) != machine);
        ms.abs() <= CLOCK_ERROR_MS_MAX
            || self.nodes.iter().all(has_three_voters) && others().all(has_correct_clock)
    }

    /// Returns whether a majority survives the loss of this machine's disk, in every node's view of
    /// the membership. A learner may be promoted before the loss of its disk is noticed.
    fn may_wipe(&self, machine: NodeId) -> bool {
        let survives = |id| {
            let number = node_number(id);
            number != machine && self.nodes[number as usize].id == id
        };
        let others = self.nodes.iter().filter(|node| node_number(node.id) != machine);
        let mut memberships =
            others.map(|node| node.raft.members()).filter(|m| !m.all().is_empty());
        let retains_majority = |members: &Members| {
            let voters = || members.voters.last().into_iter().flatten();
            let lost_learners = members.learners.iter().filter(|id| !survives(**id));
            // A promoted learner replaces the earlier id of its machine.
            let machines: BTreeSet<_> =
                voters().chain(lost_learners).map(|id| node_number(*id)).collect();
            members.is_quorum(survives)
                && 2 * voters().filter(|id| survives(**id)).count() > machines.len()
        };
        memberships.clone().next().is_some() && memberships.all(retains_majority)
    }

    /// Ends the fault phase: repairs the network, starts all nodes, and submits one more
    /// transaction per sender.
    fn stop_faults(&mut self) {
        self.observer.trace.line(self.now, SIMULATOR_TRACE_ID, || "faults stop".to_owned());
        self.network.heal();
        let counts = self.nodes.iter().map(|node| node.chain.ledger.appended_count);
        self.blocks_after_faults = counts.max();
        for node in 0..self.nodes.len() as u64 {
            let target = &mut self.nodes[node as usize];
            target.paused_until = 0;
            let incarnation = target.incarnation;
            self.schedule(0, Event::Start { node, incarnation });
        }
        for tx in self.workload.last_round(&mut self.rng) {
            self.submit(tx, 10);
        }
        self.schedule(100, Event::CheckSettled);
    }

    fn open_count(&self) -> usize {
        self.submissions
            .values()
            .filter(|submission| submission.state == SubmissionState::Open)
            .count()
    }

    /// Whether every client has a final response, all pools are empty, and the chain has grown.
    fn is_settled(&self) -> bool {
        let appended_count_min = self.blocks_after_faults.unwrap_or_default() + 1;
        let is_node_settled = |node: &Node| {
            let chain = &node.chain;
            node.running
                && chain.pool().status() == (0, 0)
                && chain.ledger.appended_count >= appended_count_min
        };
        self.open_count() == 0 && self.nodes.iter().all(is_node_settled)
    }

    /// Whether all nodes have the same log and have applied all of it.
    fn is_log_applied(&self) -> bool {
        let position = self.nodes[0].chain.ledger.position();
        self.nodes.iter().all(|node| {
            node.chain.ledger.position() == position && node.raft.last_index() == position.0
        })
    }

    fn end(&mut self) {
        for node in &self.nodes {
            let raft = &node.raft;
            let applied = node.chain.index();
            let pool = node.chain.pool().status();
            let line = || format!("ends as {raft}, applied {applied}, pool {pool:?}");
            self.observer.trace.line(self.now, node.id, line);
        }
        let final_state = FinalState {
            genesis: &self.genesis,
            nodes: self.nodes.iter().map(|node| &node.chain).collect(),
            blocks_after_faults: self.blocks_after_faults.unwrap_or_default(),
            unanswered: self.open_count(),
            planned_nonces: self.workload.planned_nonces(),
        };
        let height = final_state.nodes[0].head().number;
        let now = self.now;
        self.observer.trace.line(now, SIMULATOR_TRACE_ID, || format!("end at height {height}"));
        self.observer.observe(&Fact::End(&final_state));
    }

    pub(crate) fn summary(&self) -> Summary {
        let chain = &self.nodes[0].chain;
        let applied = &self.observer.applied_at;
        let distinct: BTreeSet<_> = applied.iter().map(|(hash, _)| hash).collect();
        Summary {
            blocks: chain.head().number,
            transactions: chain.ledger.blocks.iter().map(|block| block.transactions.len()).sum(),
            pipelined: self.observer.pipelined,
            unwound: chain.ledger.appended_count - chain.head().number,
            repeated: applied.len() - distinct.len(),
            evicted: self.observer.evicted.len(),
            denied: self.observer.denied.len(),
            refused: self.observer.refused_at.len(),
            instant: self.observer.instant,
            terms: self.nodes.iter().map(|node| node.raft.term()).max().unwrap_or_default(),
            remote_outcomes: self.observer.remote_outcomes,
            wipes: self.wipes,
            wrong_clocks: self.wrong_clocks,
            virtual_ms: self.now,
        }
    }
}

/// Returns the next nonce of the transaction's sender in a node's state.
fn next_nonce(node: &Node, tx: &RawTransaction) -> u64 {
    node.chain.ledger.state.accounts.get(&tx.sender).map_or(0, |account| account.nonce)
}
