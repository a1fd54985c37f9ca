//! The task that runs the `replica` crate's [`Producer`]: it reports Raft's state, submissions and
//! timers to it, and performs its actions.

use crate::{
    chain::{BlockBuilder, Chain},
    clock::BlockClock,
    health::fitness::Fitness,
    observe::timeline::BuildStages,
    peers::deadline::PendingWrite,
};
use alloy_primitives::{B256, Bytes};
use blockraft_api::Deadline;
use blockraft_primitives::{
    LogEntry, NodeId, Tick, Transaction, limits::SUBMISSION_QUEUE_LEN_MAX, node_number,
};
use blockraft_raft::{BarrierError, ProposeError, RaftNode, RaftStatus, Spawner};
use blockraft_replica::{
    Action, BuildId, BuildOrder, Input, PendingVerdicts, Producer, Proposal, ProposalFailure,
    ProposalId, Tip, Verdicts,
};
use blockraft_scheduler::Distribution;
use blockraft_txpool::Refusal;
use futures::{
    future::{BoxFuture, FutureExt},
    stream::{FuturesUnordered, StreamExt},
};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::JoinHandle,
    time::MissedTickBehavior,
};

/// The delay before a failed barrier is retried.
const BARRIER_RETRY: Duration = Duration::from_millis(50);
/// The interval at which the producer receives [`Input::Tick`].
const TICK_INTERVAL: Duration = Duration::from_millis(500);
/// The largest number of transactions that are checked directly on the async worker thread. Larger
/// batches use `block_in_place`.
const INLINE_TX_COUNT_MAX: usize = 32;

/// A gateway that waits for the verdicts on its batch.
#[derive(Debug)]
struct Client {
    reply: oneshot::Sender<Verdicts>,
    /// The registration of the batch's deadline; `None` if it has none.
    write: Option<PendingWrite>,
}

impl Client {
    fn send(self, verdicts: Verdicts) {
        // The gateway may have given up, which is harmless.
        let _ = self.reply.send(verdicts);
    }

    fn is_expired(&self) -> bool {
        self.write.as_ref().is_some_and(|write| write.deadline.is_expired())
    }
}

/// Sends messages to the producer; cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct ProducerHandle {
    messages: mpsc::Sender<Message>,
}

#[derive(Debug)]
enum Message {
    Submit(Vec<Transaction>, Option<Deadline>, oneshot::Sender<Verdicts>),
    Built(BuildId, Option<(Proposal, BuildStages)>),
    Input(Input<Client>),
}

impl ProducerHandle {
    /// Creates a handle, and the queue from which [`ProducerTask::run`] receives its messages.
    pub(crate) fn channel() -> (Self, ProducerQueue) {
        let (messages, queue) = mpsc::channel(SUBMISSION_QUEUE_LEN_MAX);
        (Self { messages: messages.clone() }, ProducerQueue { queue, messages })
    }

    /// Returns the number of messages that wait for the producer.
    pub(crate) fn queue_len(&self) -> usize {
        self.messages.max_capacity() - self.messages.capacity()
    }

    /// Submits a transaction batch to this node as leader. Batches are processed in the order of
    /// these calls, and the verdicts arrive once the batch is committed and applied. Returns `None`
    /// if the node is stopping.
    pub(crate) async fn submit(
        &self,
        transactions: Vec<Transaction>,
    ) -> Option<oneshot::Receiver<Verdicts>> {
        self.submit_before(transactions, None).await
    }

    /// Submits a batch like [`Self::submit`]. If its deadline passes before it is proposed, it is
    /// refused as on a follower.
    pub(crate) async fn submit_before(
        &self,
        transactions: Vec<Transaction>,
        deadline: Option<Deadline>,
    ) -> Option<oneshot::Receiver<Verdicts>> {
        let (response_sender, verdicts) = oneshot::channel();
        self.messages.send(Message::Submit(transactions, deadline, response_sender)).await.ok()?;
        Some(verdicts)
    }

    /// Notifies the producer that clients can reach this node.
    pub(crate) async fn serve(&self) {
        // Fails only when the producer has stopped.
        let _ = self.messages.send(Message::Input(Input::Serving)).await;
    }
}

/// The receiving end of a [`ProducerHandle`], with a sender for the producer's own background
/// tasks.
#[derive(Debug)]
pub(crate) struct ProducerQueue {
    queue: mpsc::Receiver<Message>,
    messages: mpsc::Sender<Message>,
}

/// The producer's configuration on this member.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProducerOptions {
    /// Whether the producer may build blocks. Otherwise it only admits transactions.
    pub(crate) builds_blocks: bool,
    /// Whether this member is configured with an upstream.
    pub(crate) has_upstream: bool,
    /// When execution is shared with other members.
    pub(crate) distribution: Distribution,
}

/// The async task that drives the [`Producer`] and performs its actions.
pub(crate) struct ProducerTask {
    producer: Producer<Client>,
    chain: Arc<Chain>,
    builder: Arc<BlockBuilder>,
    raft: RaftNode,
    fitness: Arc<Fitness>,
    clock: BlockClock,
    spawner: Spawner,
    messages: mpsc::Sender<Message>,
    /// The term in which this node leads, according to Raft.
    term: Option<u64>,
    /// The hash and the stage times of the block that was built last.
    built: Option<(B256, BuildStages)>,
    wake_at: Option<Tick>,
    handover: Option<JoinHandle<()>>,
    /// The outcomes of proposed entries. This task awaits them itself, which spares each a task and
    /// a message.
    outcomes: FuturesUnordered<BoxFuture<'static, Input<Client>>>,
}

impl ProducerTask {
    /// Creates the producer task, which does nothing until [`Self::run`] is called.
    pub(crate) fn new(
        builder: Arc<BlockBuilder>,
        raft: RaftNode,
        node_id: NodeId,
        ProducerOptions { builds_blocks, has_upstream, distribution }: ProducerOptions,
        fitness: Arc<Fitness>,
        spawner: Spawner,
        queue: &ProducerQueue,
    ) -> Self {
        let chain = builder.chain.clone();
        let clock = fitness.clock();
        let proposer = node_number(node_id);
        Self {
            producer: Producer::new(&*chain, clock.now(), proposer, chain.local, builds_blocks)
                .with_upstream(has_upstream)
                .with_distribution(distribution),
            chain,
            builder,
            raft,
            fitness,
            clock,
            spawner,
            messages: queue.messages.clone(),
            term: None,
            built: None,
            wake_at: None,
            handover: None,
            outcomes: FuturesUnordered::new(),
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
        let mut ticks = tokio::time::interval(TICK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.step(Input::Applied).await;
        status.mark_changed();
        loop {
            let wake = self.wake_at.map(|at| self.clock.instant(at));
            let input = tokio::select! {
                biased;
                () = stop.cancelled() => return,
                changed = status.changed() => match changed {
                    Ok(()) => self.on_status(&status.borrow_and_update()),
                    Err(_) => return,
                },
                is_fit = fitness.next() => Input::Fitness { is_fit },
                changed = progress.changed() => match changed {
                    Ok(()) => Input::Applied,
                    Err(_) => return,
                },
                Some(outcome) = self.outcomes.next() => outcome,
                _ = ticks.tick() => Input::Tick,
                Some(message) = queue.queue.recv() => {
                    metrics::gauge!("blockraft_queue_length", "queue" => "producer")
                        .set(queue.queue.len() as f64);
                    let Some(input) = self.on_message(message) else { continue };
                    input
                }
                () = sleep_until(wake) => {
                    self.wake_at = None;
                    Input::Timer
                }
            };
            self.step(input).await;
        }
    }

    fn on_status(&mut self, status: &RaftStatus) -> Input<Client> {
        let term = status.is_leader().then_some(status.term);
        if std::mem::replace(&mut self.term, term) != term {
            self.chain.own_entries.clear();
            self.record_pipeline(0);
        }
        Input::Role { term, leader: status.leader }
    }

    fn on_message(&mut self, message: Message) -> Option<Input<Client>> {
        match message {
            Message::Submit(transactions, deadline, response_sender) => {
                let write = deadline.map(|it| self.chain.pending_writes.register(it));
                let client = Client { reply: response_sender, write };
                let is_long = transactions.len() > INLINE_TX_COUNT_MAX;
                match blocking_if(is_long, || self.chain.precheck(transactions)) {
                    Ok(_) if client.is_expired() => {
                        client.send(Err(Refusal::NotLeader { leader: None }));
                        None
                    }
                    Ok(batch) => {
                        let last_index = self.raft.last_log_index().unwrap_or(0);
                        Some(Input::Submitted { client, batch, last_index })
                    }
                    Err(error) => {
                        tracing::error!(
                            %error,
                            "rejected a batch of transactions because the state could not be read; if this recurs, \
                             stop the node and run `blockraft db scrub`"
                        );
                        client.send(Err(Refusal::StateRead));
                        None
                    }
                }
            }
            Message::Built(build, built) => {
                self.built = built.as_ref().map(|(it, stages)| (it.block.header.hash(), *stages));
                Some(Input::Built(build, built.map(|(proposal, _)| proposal)))
            }
            Message::Input(input) => Some(input),
        }
    }

    async fn step(&mut self, input: Input<Client>) {
        if self.chain.pending_writes.has_overdue() {
            for client in self.producer.withdraw(Client::is_expired) {
                client.send(Err(Refusal::NotLeader { leader: None }));
            }
        }
        let proposed_count = self.producer.proposed_count();
        for action in self.producer.step(&*self.chain, self.clock.now(), input) {
            match action {
                Action::Barrier { term } => self.barrier(term),
                Action::Propose { id, bytes, entry } => self.propose(id, bytes, entry).await,
                Action::Build(build, request) => self.build(build, request),
                Action::Abandon(hash) => self.abandon(hash),
                Action::Respond(client, verdicts) => self.respond(client, verdicts),
                Action::Refuse(client, refusal) => client.send(Err(refusal)),
                Action::Wake(at) => self.wake_at = Some(at),
                Action::StepDown { term } => self.hand_over(term),
            }
        }
        if self.producer.proposed_count() != proposed_count {
            self.record_pipeline(self.producer.proposed_count());
        }
    }

    fn record_pipeline(&self, count: usize) {
        metrics::gauge!("blockraft_pipeline_proposed_blocks").set(count as f64);
    }

    async fn propose(&mut self, id: Option<ProposalId>, bytes: Bytes, entry: LogEntry) {
        let is_block = matches!(entry, LogEntry::Block(_) | LogEntry::InstantBlock(_));
        if let Some((hash, stages)) = self.built.take_if(|_| is_block) {
            self.chain.timelines.record_proposal(hash, stages);
        }
        self.chain.own_entries.keep(bytes.clone(), entry);
        let proposal = self.raft.propose_ff(bytes.into()).await;
        let Some(id) = id else { return };
        let outcome = async move { proposal?.await }.map(move |outcome| {
            let result = match outcome {
                // An entry that this member skipped has no result.
                Ok(output) => output.downcast().ok_or(ProposalFailure::Unknown),
                Err(ProposeError::NotLeader { leader }) => {
                    Err(ProposalFailure::NotProposed { leader })
                }
                Err(ProposeError::Unknown | ProposeError::Fatal) => Err(ProposalFailure::Unknown),
            };
            Input::Outcome(id, result)
        });
        self.outcomes.push(outcome.boxed());
    }

    /// Sends verdicts, after a majority has confirmed this leader if they need that.
    fn respond(&self, client: Client, verdicts: PendingVerdicts) {
        let refused = verdicts.refused_count();
        let needs_confirmation = verdicts.needs_confirmation();
        let verdicts = blocking_if(refused > INLINE_TX_COUNT_MAX, || verdicts.merge(&*self.chain));
        if !needs_confirmation {
            client.send(Ok(verdicts));
            return;
        }
        let raft = self.raft.clone();
        self.spawner.tasks.spawn(async move {
            client.send(match raft.barrier().await {
                Ok(_) => Ok(verdicts),
                Err(_) => Err(Refusal::NotLeader { leader: None }),
            });
        });
    }

    /// Transfers leadership to a member that is fit to lead, if there is one.
    fn hand_over(&mut self, term: u64) {
        let is_in_progress = self.handover.as_ref().is_some_and(|task| !task.is_finished());
        let Some(successor) = self.fitness.successor().filter(|_| !is_in_progress) else { return };
        let to = node_number(successor);
        tracing::warn!(
            term,
            to,
            "transferring leadership because this node cannot make progress as leader; check it with `blockraft status`"
        );
        let raft = self.raft.clone();
        self.handover = Some(self.spawner.tasks.spawn(async move {
            if let Err(error) = raft.transfer_leadership(Some(successor)).await {
                tracing::warn!(
                    %error,
                    "failed to transfer leadership; check the other members with `blockraft status`"
                );
            }
        }));
    }

    fn barrier(&self, term: u64) {
        let raft = self.raft.clone();
        let fitness = self.fitness.clone();
        let messages = self.messages.clone();
        let guard = self.spawner.guard("term barrier task");
        self.spawner.tasks.spawn(async move {
            let _guard = guard;
            // Fails only when the producer has stopped.
            let _ = messages.send(Message::Input(pass_barrier(&raft, &fitness, term).await)).await;
        });
    }

    fn build(&self, build: BuildId, request: BuildOrder) {
        let builder = self.builder.clone();
        let messages = self.messages.clone();
        let guard = self.spawner.guard("block building task");
        self.spawner.tasks.spawn_blocking(move || {
            let _guard = guard;
            let built = builder.build(&request).inspect_err(|error| {
                // After an instant build has failed, the batch is admitted. An ordinary build then
                // reports any persistent error.
                if request.batch.is_none() && !request.is_superseded(&Tip::of(&*builder.chain)) {
                    tracing::error!(
                        %error, parent = %request.parent,
                        "failed to build a block; if this recurs, check this node with `blockraft status`"
                    );
                }
            });
            // Fails only when the producer has stopped.
            let _ = messages.blocking_send(Message::Built(build, built.ok()));
            builder.learn_deferred();
        });
    }

    fn abandon(&self, hash: B256) {
        let chain = self.chain.clone();
        let guard = self.spawner.guard("block discarding task");
        self.spawner.tasks.spawn_blocking(move || {
            let _guard = guard;
            if let Err(error) = chain.trie.abandon(hash) {
                tracing::error!(
                    %error,
                    "failed to revert the state trie to the head after discarding a block; restart this node"
                );
            }
        });
    }
}

/// Waits until this node has applied all committed entries and checked its fitness, or until its
/// term has ended.
async fn pass_barrier(raft: &RaftNode, fitness: &Fitness, term: u64) -> Input<Client> {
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
                    return Input::BarrierFailed { term, leader };
                }
            }
            Err(BarrierError::Fatal) => return Input::BarrierFailed { term, leader: None },
        }
    }
}

/// Runs `work` on this thread. If it may take milliseconds, the thread's other tasks first move to
/// another thread.
fn blocking_if<T>(is_long: bool, work: impl FnOnce() -> T) -> T {
    if is_long { tokio::task::block_in_place(work) } else { work() }
}

async fn sleep_until(at: Option<tokio::time::Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}
