//! The task that makes blocks while this node leads. It owns the protocol's [`Leader`], feeds it with events, and
//! carries out its commands.

use crate::{
    chain::{BlockBuilder, BuildOrder, Chain, Proposal, UnappliedBlock},
    clock::BlockClock,
    cluster::fitness::Fitness,
};
use alloy_consensus::{Header, Sealed};
use blockraft_primitives::{
    ClusterVersion, LogEntry, NodeId, Tick, Transaction,
    limits::{BLOCK_RUN_MS_MAX, BLOCK_RUN_MS_MIN, SUBMISSION_QUEUE_LEN_MAX},
    node_number,
};
use blockraft_protocol::{
    AdmissionTimes, AdmitId, BuildId, Command, Event, Head, Leader, Pace, PendingNonces, PoolError,
    PrecheckedBatch, ProposalFailure, Refusal, Response, Ticket,
};
use blockraft_raft::{ApplyResponse, BarrierError, ProposeError, RaftNode, RaftStatus, Spawner};
use futures::{
    future::BoxFuture,
    stream::{FuturesUnordered, StreamExt},
};
use std::{
    collections::{BTreeMap, VecDeque},
    future::Future,
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::JoinHandle,
    time::MissedTickBehavior,
};

/// Pause before a barrier is tried again.
const BARRIER_RETRY: Duration = Duration::from_millis(50);
/// Interval between checks for a fork activation.
const FORK_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The most transactions whose accounts are read on this task's thread, without handing its other tasks to another one.
const INLINE_TX_COUNT_MAX: usize = 32;

/// The verdicts on a batch, or why it was not looked at.
pub(crate) type Verdicts = Result<Vec<Result<(), PoolError>>, Refusal>;

/// Sends messages to the producer; cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct ProducerHandle {
    inputs: mpsc::Sender<Input>,
}

#[derive(Debug)]
enum Input {
    Submit { transactions: Vec<Transaction>, reply: oneshot::Sender<Verdicts> },
    Built { build: BuildId, proposal: Option<Proposal> },
    CaughtUp { term: u64, is_fit: bool },
    Event(Event),
}

impl ProducerHandle {
    /// A handle, and the queue that [`Producer::run`] takes from it.
    pub(crate) fn channel() -> (Self, ProducerQueue) {
        let (inputs, queue) = mpsc::channel(SUBMISSION_QUEUE_LEN_MAX);
        (Self { inputs: inputs.clone() }, ProducerQueue { queue, inputs })
    }

    /// Messages that wait for the producer.
    pub(crate) fn queue_len(&self) -> usize {
        self.inputs.max_capacity() - self.inputs.capacity()
    }

    /// Offers a batch to this node as leader. Batches are taken in the order of these calls; the
    /// verdicts come when the batch is committed and applied. `None` when the node is stopping.
    pub(crate) async fn submit(
        &self,
        transactions: Vec<Transaction>,
    ) -> Option<oneshot::Receiver<Verdicts>> {
        let (reply, verdicts) = oneshot::channel();
        self.inputs.send(Input::Submit { transactions, reply }).await.ok()?;
        Some(verdicts)
    }

    /// Tells the producer that clients can reach this node.
    pub(crate) async fn serve(&self) {
        // Fails only when the producer has stopped.
        let _ = self.inputs.send(Input::Event(Event::Serving)).await;
    }
}

/// The producer's end of its handle.
#[derive(Debug)]
pub(crate) struct ProducerQueue {
    queue: mpsc::Receiver<Input>,
    inputs: mpsc::Sender<Input>,
}

/// The task's state.
pub(crate) struct Producer {
    chain: Arc<Chain>,
    builder: Arc<BlockBuilder>,
    raft: RaftNode,
    node_id: NodeId,
    fitness: Arc<Fitness>,
    clock: BlockClock,
    spawner: Spawner,
    inputs: mpsc::Sender<Input>,
    leader: Leader,
    proposed: ProposedBlocks,
    head: Head,
    /// Log index of the last out-of-band chain change (`Tip::turn`) reported to the leader's state machine.
    turn: u64,
    built: Option<(BuildId, Proposal)>,
    waiting: BTreeMap<Ticket, WaitingBatch>,
    next_ticket: Ticket,
    wake_at: Option<Tick>,
    /// The block timing last reported to the leader's state machine; `None` if this node does not produce blocks.
    pace: Option<Pace>,
    /// The number of blocks requested immediately, as last reported to the leader's state machine.
    owed: u64,
    /// The time of the last fork that began while this task ran. Admission and estimates go by the head's rules, so an idle
    /// chain gets a block of that fork.
    fork_time: Option<u64>,
    handover: Option<JoinHandle<()>>,
    admission_times: AdmissionTimes,
    /// The outcomes of proposed `Admit` entries. This task awaits them itself, which spares each a task and a message.
    admissions: FuturesUnordered<BoxFuture<'static, Event>>,
}

/// Proposed blocks that are not applied, oldest first.
#[derive(Debug, Default)]
struct ProposedBlocks {
    blocks: VecDeque<(BuildId, Arc<UnappliedBlock>)>,
    /// Their transactions.
    in_flight: Arc<PendingNonces>,
    /// Their term.
    term: Option<u64>,
}

impl ProposedBlocks {
    fn push(&mut self, build: BuildId, block: Arc<UnappliedBlock>) {
        self.blocks.push_back((build, block));
        self.changed();
    }

    fn keep(&mut self, wanted: impl Fn(BuildId, &UnappliedBlock) -> bool) {
        self.blocks.retain(|(build, block)| wanted(*build, block));
        self.changed();
    }

    fn get(&self, build: BuildId) -> Option<&Arc<UnappliedBlock>> {
        self.blocks.iter().find(|(id, _)| *id == build).map(|(_, block)| block)
    }

    fn list(&self) -> Vec<Arc<UnappliedBlock>> {
        self.blocks.iter().map(|(_, block)| block.clone()).collect()
    }

    fn changed(&mut self) {
        let mut in_flight = PendingNonces::new();
        for (_, block) in &self.blocks {
            in_flight.add(&block.transactions);
            in_flight.add_dropped(&block.dropped);
        }
        self.in_flight = Arc::new(in_flight);
        metrics::gauge!("blockraft_pipeline_proposed_blocks").set(self.blocks.len() as f64);
    }
}

struct WaitingBatch {
    prechecked: PrecheckedBatch,
    reply: oneshot::Sender<Verdicts>,
}

impl Producer {
    /// Creates the producer. If blocks come from an external source, it only admits transactions.
    pub(crate) fn new(
        builder: Arc<BlockBuilder>,
        raft: RaftNode,
        node_id: NodeId,
        makes_blocks: bool,
        fitness: Arc<Fitness>,
        spawner: Spawner,
        queue: &ProducerQueue,
    ) -> Self {
        let chain = builder.chain.clone();
        let head = head_of(&chain);
        let leader = Leader::new(0, head).with_start_delay();
        let (leader, pace) = match makes_blocks {
            true => (leader, Some(Pace::default())),
            false => (leader.without_blocks(), None),
        };
        Self {
            chain,
            builder,
            raft,
            node_id,
            clock: fitness.clock(),
            fitness,
            spawner,
            inputs: queue.inputs.clone(),
            leader,
            proposed: ProposedBlocks::default(),
            head,
            turn: 0,
            built: None,
            waiting: BTreeMap::new(),
            next_ticket: 0,
            wake_at: None,
            pace,
            owed: 0,
            fork_time: None,
            handover: None,
            admission_times: AdmissionTimes::default(),
            admissions: FuturesUnordered::new(),
        }
    }

    /// Runs until the node stops. `progress` changes with every applied entry.
    pub(crate) async fn run(
        mut self,
        mut queue: ProducerQueue,
        mut progress: watch::Receiver<u64>,
    ) {
        let mut status = self.raft.status();
        let mut fitness = self.fitness.changes();
        let stop = self.spawner.stop.clone();
        let started_ms = self.clock.now().unix_ms;
        let mut fork_checks = tokio::time::interval(FORK_CHECK_INTERVAL);
        fork_checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.follow_chain().await;
        let first = status.borrow_and_update().clone();
        self.role_changed(&first).await;
        loop {
            let wake = self.wake_at.map(|at| self.clock.instant(at));
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                changed = status.changed() => match changed {
                    Ok(()) => {
                        let now = status.borrow_and_update().clone();
                        self.role_changed(&now).await;
                    }
                    Err(_) => return,
                },
                is_fit = fitness.next() => self.step(Event::Fitness { is_fit }).await,
                changed = progress.changed() => match changed {
                    Ok(()) => self.applied().await,
                    Err(_) => return,
                },
                Some(event) = self.admissions.next() => self.step(event).await,
                _ = fork_checks.tick() => {
                    self.fork_time = self.chain.fork_begun(started_ms, self.clock.now().unix_ms);
                    match self.chain.fork() {
                        // Transactions that waited for base values may have them now.
                        Some(_) => self.applied().await,
                        None => self.follow_chain().await,
                    }
                    self.expire().await;
                }
                Some(input) = queue.queue.recv() => {
                    metrics::gauge!("blockraft_queue_length", "queue" => "producer")
                        .set(queue.queue.len() as f64);
                    self.take(input).await;
                }
                () = sleep_until(wake), if wake.is_some() => {
                    self.wake_at = None;
                    self.step(Event::Timer).await;
                }
            }
        }
    }

    async fn take(&mut self, input: Input) {
        // Discard build and proposal results that an out-of-band chain change has made stale; they are not failures.
        let is_of_a_block =
            matches!(input, Input::Built { .. } | Input::Event(Event::ProposalFailed { .. }));
        if is_of_a_block && self.chain.tip().turn != self.turn {
            self.follow_chain().await;
        }
        match input {
            Input::Submit { transactions, reply } => self.submitted(transactions, reply).await,
            Input::Built { build, proposal: Some(proposal) } => {
                let (head, empty) = (head_at(&proposal.block.header), proposal.is_empty);
                self.built = Some((build, proposal));
                self.step(Event::BlockBuilt { build, head, empty }).await;
            }
            Input::Built { build, proposal: None } => self.step(Event::BuildFailed { build }).await,
            Input::CaughtUp { term, is_fit } => {
                self.step(Event::Fitness { is_fit }).await;
                self.step(Event::CaughtUp { term }).await;
            }
            Input::Event(event) => self.step(event).await,
        }
    }

    async fn role_changed(&mut self, status: &RaftStatus) {
        let term = status.is_leader().then_some(status.term);
        if self.proposed.term != term {
            self.proposed.term = term;
            self.proposed.keep(|_, _| false);
            self.chain.own_entries.clear();
        }
        if let Some(term) = term {
            self.step(Event::Elected { term }).await;
        } else {
            self.step(Event::Deposed { leader: status.leader }).await;
        }
    }

    /// Notifies the leader's state machine of changes to the block timing, the number of requested blocks and the head.
    async fn follow_chain(&mut self) {
        let (tip, pace) = (self.chain.tip(), self.chain.pace());
        let owed = tip.owed.max(u64::from(self.fork_time > Some(tip.header.timestamp)));
        let head = head_at(&tip.header);
        if self.pace.is_some_and(|known| known != pace) {
            self.pace = Some(pace);
            self.step(Event::Pace(pace)).await;
        }
        if self.turn != tip.turn {
            (self.turn, self.head, self.owed) = (tip.turn, head, owed);
            self.proposed.keep(|_, _| false);
            return self.step(Event::ChainTurned { head, owed }).await;
        }
        if self.owed != owed {
            self.owed = owed;
            self.step(Event::Owed { blocks: owed }).await;
        }
        if head != self.head {
            self.head = head;
            self.proposed.keep(|_, block| block.header.number > head.number);
            self.step(Event::BlockApplied { head }).await;
        }
    }

    async fn applied(&mut self) {
        self.follow_chain().await;
        if self.leader.leading_term().is_some()
            && self.builder.has_executable(&self.proposed.list())
        {
            self.step(Event::PoolReady).await;
        }
        self.look_for_room().await;
    }

    /// Proposes that transactions leave the pool which have waited behind a nonce gap for their lifetime.
    async fn expire(&mut self) {
        let next_id = self.chain.pool.read().next_id();
        if let Some(below) = self.admission_times.advance(self.clock.now().tick, next_id)
            && self.leader.leading_term().is_some()
            && self.chain.store.settings().version() >= ClusterVersion::V2
            && self.chain.pool.read().has_expired(below)
        {
            // If the entry is lost, the next sample brings another.
            drop(self.raft.propose_ff(LogEntry::Expire { below }.encode().into()).await);
        }
    }

    async fn look_for_room(&mut self) {
        if self.leader.leading_term().is_some() && self.chain.pool.read().needs_eviction() {
            self.step(Event::PoolCrowded).await;
        }
    }

    /// Checks a batch against the state and passes the remaining transactions to the leader's state machine.
    async fn submitted(
        &mut self,
        transactions: Vec<Transaction>,
        reply: oneshot::Sender<Verdicts>,
    ) {
        let chain = &self.chain;
        let prechecked =
            blocking_if(transactions.len() > INLINE_TX_COUNT_MAX, || chain.precheck(transactions));
        let prechecked = match prechecked {
            Ok(prechecked) => prechecked,
            Err(error) => {
                tracing::error!(%error, "transactions could not be checked against the state");
                // The gateway may have gone.
                let _ = reply.send(Err(Refusal::StateRead));
                return;
            }
        };
        self.look_for_room().await;
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        let transactions = prechecked.passed.clone();
        self.waiting.insert(ticket, WaitingBatch { prechecked, reply });
        self.step(Event::Submitted { ticket, transactions }).await;
    }

    async fn step(&mut self, event: Event) {
        for command in self.leader.step(self.clock.now(), event) {
            self.carry_out(command).await;
        }
    }

    async fn carry_out(&mut self, command: Command) {
        match command {
            Command::Barrier { term } => self.barrier(term),
            Command::ProposeAdmit { admit, batch } => {
                let entry = batch.encode_entry();
                self.chain.own_entries.keep(entry.clone(), LogEntry::Admit(batch));
                let proposal = self.raft.propose_ff(entry.into()).await;
                self.admissions.push(Box::pin(async move {
                    let applied = match proposal {
                        Ok(proposal) => proposal.await,
                        Err(error) => Err(error),
                    };
                    admit_event(admit, applied)
                }));
            }
            Command::BuildBlock { build, parent, timestamp } => {
                self.build(build, parent, timestamp);
            }
            Command::ProposeBlock { build } => self.propose_block(build).await,
            Command::DiscardBlock { build } => self.discard(build),
            Command::Reply { ticket, verdicts } => {
                if let Some(WaitingBatch { prechecked, reply }) = self.waiting.remove(&ticket) {
                    let is_known = |hash: &_| self.chain.is_known(hash);
                    // Only a refused transaction is looked for in the chain.
                    let refused =
                        prechecked.refused_count() + verdicts.iter().filter(|v| v.is_err()).count();
                    let verdicts = blocking_if(refused > INLINE_TX_COUNT_MAX, || {
                        prechecked.verdicts(verdicts, is_known)
                    });
                    self.answer(reply, verdicts);
                }
            }
            Command::Refuse { tickets, refusal } => {
                for waiting in tickets.iter().filter_map(|t| self.waiting.remove(t)) {
                    // The gateway may have gone.
                    let _ = waiting.reply.send(Err(refusal));
                }
            }
            Command::Wake { at } => self.wake_at = Some(at),
            Command::MakeRoom { is_idle } => {
                let entry = self.chain.room_entry(is_idle).encode();
                // If the proposal fails, the pool simply stays full.
                drop(self.raft.propose_ff(entry.into()).await);
            }
            Command::StepDown { term } => self.hand_over(term),
        }
    }

    /// Sends verdicts. A rejection writes no log entry, so it is sent only after a majority confirms this leader: a paused or
    /// partitioned leader may have a stale log.
    fn answer(&self, reply: oneshot::Sender<Verdicts>, verdicts: Vec<Result<(), PoolError>>) {
        if verdicts.iter().all(Result::is_ok) {
            // The gateway may have gone.
            let _ = reply.send(Ok(verdicts));
            return;
        }
        let raft = self.raft.clone();
        self.spawner.tasks.spawn(async move {
            let leads = raft.barrier().await;
            // As above.
            let _ = reply.send(match leads {
                Ok(_) => Ok(verdicts),
                Err(_) => Err(Refusal::NotLeader { leader: None }),
            });
        });
    }

    /// Hands leadership over to a member that is fit to lead, if there is one.
    fn hand_over(&mut self, term: u64) {
        let is_under_way = self.handover.as_ref().is_some_and(|task| !task.is_finished());
        let Some(successor) = self.fitness.successor().filter(|_| !is_under_way) else { return };
        let to = node_number(successor);
        tracing::warn!(term, to, "this node cannot make progress as leader and hands over");
        let raft = self.raft.clone();
        self.handover = Some(self.spawner.tasks.spawn(async move {
            if let Err(error) = raft.transfer_leadership(Some(successor)).await {
                tracing::warn!(%error, "leadership was not handed over");
            }
        }));
    }

    fn barrier(&self, term: u64) {
        let (raft, fitness) = (self.raft.clone(), self.fitness.clone());
        self.report(async move {
            loop {
                match raft.barrier().await {
                    Ok(_) => match fitness.check_now().await {
                        Some(is_fit) => return Input::CaughtUp { term, is_fit },
                        None => tokio::time::sleep(BARRIER_RETRY).await,
                    },
                    Err(BarrierError::NoQuorum) => tokio::time::sleep(BARRIER_RETRY).await,
                    Err(BarrierError::NotLeader { leader }) => {
                        // Right after an election the lease may not be there yet.
                        tokio::time::sleep(BARRIER_RETRY).await;
                        let status = raft.status().borrow().clone();
                        if !status.is_leader() || status.term != term {
                            return Input::Event(Event::BarrierFailed { term, leader });
                        }
                    }
                    Err(BarrierError::Fatal) => {
                        return Input::Event(Event::BarrierFailed { term, leader: None });
                    }
                }
            }
        });
    }

    fn build(&self, build: BuildId, parent: Head, timestamp: u64) {
        let (builder, turn) = (self.builder.clone(), self.turn);
        let (tracker, inputs) = (self.spawner.tasks.clone(), self.inputs.clone());
        let order = BuildOrder {
            parent: parent.hash,
            timestamp,
            now_ms: self.clock.now().unix_ms,
            term: build.term,
            proposer: node_number(self.node_id),
            unapplied: self.proposed.list(),
            in_flight: self.proposed.in_flight.clone(),
            // A block that a client requested has no time limit: it must include every transaction that fits.
            time_max: self.pace.filter(|pace| !pace.on_demand && self.owed == 0).map(|pace| {
                Duration::from_millis(pace.block_time_ms.clamp(BLOCK_RUN_MS_MIN, BLOCK_RUN_MS_MAX))
            }),
        };
        let guard = self.spawner.guard("building of a block");
        tracker.spawn_blocking(move || {
            let _guard = guard;
            // Restoring a saved state moves the head before its command updates `tip.turn`.
            let is_overtaken = || {
                let tip = builder.chain.tip();
                tip.turn != turn || (order.unapplied.is_empty() && tip.header.hash() != parent.hash)
            };
            let proposal = match builder.build(&order) {
                Ok(proposal) => Some(proposal),
                Err(_) if is_overtaken() => None,
                Err(error) => {
                    tracing::error!(%error, number = parent.number + 1, "block could not be built");
                    None
                }
            };
            // Fails only when the producer has stopped.
            let _ = inputs.blocking_send(Input::Built { build, proposal });
        });
    }

    async fn propose_block(&mut self, build: BuildId) {
        let Some((_, proposal)) = self.built.take_if(|(built, _)| *built == build) else {
            let failure = ProposalFailure::NotProposed { leader: None };
            let event = Event::ProposalFailed { build, failure };
            return self.report(std::future::ready(Input::Event(event)));
        };
        self.chain.timelines.record_proposal(proposal.block.header.hash(), proposal.stages);
        self.proposed.push(build, proposal.block);
        let content = LogEntry::Block(proposal.content);
        self.chain.own_entries.keep(proposal.entry.clone(), content);
        let taken = self.raft.propose_ff(proposal.entry.into()).await;
        let inputs = self.inputs.clone();
        let guard = self.spawner.guard("wait for a block");
        self.spawner.tasks.spawn(async move {
            let _guard = guard;
            let applied = match taken {
                Ok(proposal) => proposal.await,
                Err(error) => Err(error),
            };
            let failure = match applied {
                // The head's change has told the producer already.
                Ok(ApplyResponse::Block { accepted: true }) => return,
                Ok(_) => ProposalFailure::NotProposed { leader: None },
                Err(error) => failure_of(error),
            };
            // Fails only when the producer has stopped.
            let _ = inputs.send(Input::Event(Event::ProposalFailed { build, failure })).await;
        });
    }

    fn discard(&mut self, build: BuildId) {
        let built = self.built.take_if(|(built, _)| *built == build);
        let built = built.map(|(_, proposal)| proposal.block);
        let Some(block) = built.or_else(|| self.proposed.get(build).cloned()) else { return };
        self.proposed.keep(|id, _| id != build);
        let chain = self.chain.clone();
        let guard = self.spawner.guard("discarding of a block");
        self.spawner.tasks.spawn_blocking(move || {
            let _guard = guard;
            if let Err(error) = chain.trie.abandon(block.header.hash()) {
                tracing::error!(%error, "the trie could not be taken back to the head");
            }
        });
    }

    fn report(&self, input: impl Future<Output = Input> + Send + 'static) {
        let inputs = self.inputs.clone();
        let guard = self.spawner.guard("report to the producer");
        self.spawner.tasks.spawn(async move {
            let _guard = guard;
            // Fails only when the producer has stopped.
            let _ = inputs.send(input.await).await;
        });
    }
}

/// Runs `work`; if it may take milliseconds, after the thread's other tasks have moved to another thread.
fn blocking_if<T>(is_long: bool, work: impl FnOnce() -> T) -> T {
    if is_long { tokio::task::block_in_place(work) } else { work() }
}

fn admit_event(admit: AdmitId, applied: Result<ApplyResponse, ProposeError>) -> Event {
    match applied {
        Ok(ApplyResponse::Admit(bytes)) => {
            let Ok(Response::Verdicts(verdicts)) = Response::decode(&bytes) else {
                unreachable!("this process encoded the verdicts")
            };
            Event::AdmitApplied { admit, verdicts }
        }
        Ok(ApplyResponse::None | ApplyResponse::Block { .. } | ApplyResponse::Answer(_)) => {
            Event::AdmitFailed { admit, failure: ProposalFailure::Unknown }
        }
        Err(error) => Event::AdmitFailed { admit, failure: failure_of(error) },
    }
}

fn failure_of(error: ProposeError) -> ProposalFailure {
    match error {
        ProposeError::NotLeader { leader } => ProposalFailure::NotProposed { leader },
        ProposeError::Unknown | ProposeError::Fatal => ProposalFailure::Unknown,
    }
}

fn head_of(chain: &Chain) -> Head {
    head_at(&chain.store.head())
}

fn head_at(header: &Sealed<Header>) -> Head {
    Head { number: header.number, hash: header.hash(), timestamp: header.timestamp }
}

async fn sleep_until(at: Option<tokio::time::Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}
