//! The task that runs the [`Follower`] state machine while this member leads.

use super::{
    import::Importer,
    service::FollowService,
    source::{Source, warn_of_unused_flag},
};
use crate::{clock::Stopwatch, engine::Engine, health::fitness::Fitness};
use blockraft_api::FollowStatus;
use blockraft_primitives::{SourceChange, Tick, limits::ENGINE_REORG_BLOCK_COUNT_MAX};
use blockraft_raft::Spawner;
use blockraft_replica::{FollowCommand, FollowOutcome, Follower, LagTimer, SourceFault};
use std::{sync::Arc, time::Duration};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

/// The longest time between two steps of the state machine, which bounds how late its timers fire.
const STEP_INTERVAL: Duration = Duration::from_millis(50);
/// The interval at which a member that does not lead checks for an invalid block.
const IDLE_INTERVAL: Duration = Duration::from_millis(250);
/// The interval at which a member without a URL checks whether following has begun. Waking on every
/// entry would slow all clusters.
const MODE_INTERVAL: Duration = Duration::from_secs(1);
/// The time that a new leader waits for a URL to respond before it replaces the last leader's
/// status.
const FIRST_STATUS_WAIT: Duration = Duration::from_secs(2);
/// The delay before a leader proposes new transitions again.
const TRANSITIONS_RETRY_PAUSE: Duration = Duration::from_secs(5);
/// The number of consecutive failures of a source after which they are reported.
const REPORTED_FAILURE_COUNT: u32 = 5;

/// The task that imports the upstream's blocks while this member leads.
pub(crate) struct FollowTask {
    pub(crate) service: Arc<FollowService>,
    pub(crate) engine: Engine,
    pub(crate) fitness: Arc<Fitness>,
    pub(crate) spawner: Spawner,
}

/// The leader's state of following the upstream during one Raft term.
struct Term {
    follower: Follower,
    clock: Stopwatch,
    lag: LagTimer,
    starting_block: u64,
    /// The last error of an import that keeps failing.
    error: Option<String>,
}

impl Term {
    fn now(&self) -> Tick {
        Tick(self.clock.elapsed().as_millis() as u64)
    }
}

impl FollowTask {
    /// Runs until the chain is taken over.
    pub(crate) async fn run(self) {
        let FollowService { chain, peers, sources, .. } = &*self.service;
        let mut raft = peers.raft.status();
        let is_taken_over = || chain.store.settings().taken_over_at().is_some();
        // A member without a URL has work only once the log says that the cluster follows.
        while !sources.has_url() && chain.store.settings().record().source.is_unrecorded() {
            sleep(MODE_INTERVAL).await;
        }
        while !is_taken_over() {
            let (term, is_leader) = {
                let status = raft.borrow();
                (status.term, status.is_leader())
            };
            if !is_leader {
                self.service.copy_bad_block().await;
                let elected = async { raft.wait_for(|now| now.is_leader()).await.is_ok() };
                if timeout(IDLE_INTERVAL, elected).await == Ok(false) {
                    return;
                }
                continue;
            }
            let deposed =
                async { raft.wait_for(|now| !now.is_leader() || now.term != term).await.is_ok() };
            tokio::select! {
                biased;
                is_running = deposed => if !is_running { return },
                () = self.lead() => {}
            }
        }
        if let Some(number) = chain.store.settings().taken_over_at().filter(|_| sources.has_url()) {
            warn_of_unused_flag(number);
        }
    }

    /// Follows the upstream until the chain is taken over.
    async fn lead(&self) {
        let FollowService { chain, sources, .. } = &*self.service;
        let watch = |source: &Arc<Source>| {
            *source.view.lock() = Default::default();
            let watching = source.clone().watch(sources.changed.clone());
            AbortOnDropHandle::new(self.spawner.tasks.spawn(watching))
        };
        let _watchers: Vec<_> = sources.blocks.iter().map(watch).collect();
        self.begin().await;
        let mut importer = Importer::new(&self.service, &self.engine, &self.spawner);
        let mut term = Term {
            follower: Follower::new(sources.blocks.len()),
            clock: Stopwatch::start(),
            lag: LagTimer::default(),
            starting_block: chain.store.head_number(),
            error: None,
        };
        let mut transitions_due = Some(Duration::ZERO);
        while chain.store.settings().is_following() {
            if transitions_due.is_some_and(|due| due <= term.clock.elapsed()) {
                transitions_due = self.service.add_transitions().await.err().map(|reason| {
                    tracing::warn!("cannot apply the genesis file's new `config.transitions` yet, will retry: {reason}");
                    term.clock.elapsed() + TRANSITIONS_RETRY_PAUSE
                });
            }
            let mut has_reported =
                sources.blocks.is_empty() || term.clock.elapsed() > FIRST_STATUS_WAIT;
            for (index, source) in sources.blocks.iter().enumerate() {
                if let Some(head) = &source.view.lock().head {
                    term.follower.on_head(index, head.as_ref().ok().map(|head| head.id()));
                    has_reported = true;
                }
            }
            let now = term.now();
            let is_fit = self.fitness.is_fit();
            let command = if is_fit { term.follower.next(now, &**chain) } else { None };
            for (index, source) in sources.blocks.iter().enumerate() {
                source.view.lock().has_fault = term.follower.fault(index).is_some();
            }
            if has_reported {
                self.publish(&mut term);
            }
            if let Some(command) = command {
                self.carry_out(&mut term, &mut importer, command).await;
                continue;
            }
            if let Some(best) = term.follower.best_source().filter(|_| is_fit) {
                let finality_tags = sources.blocks[best].view.lock().tags;
                // The next step tries again.
                let _ = importer.update_finality(finality_tags).await;
            }
            let _ = timeout(STEP_INTERVAL, sources.changed.notified()).await;
        }
    }

    /// Waits until this member has applied all committed entries, and the log names a source of
    /// blocks.
    async fn begin(&self) {
        let FollowService { chain, peers, settings, .. } = &*self.service;
        let mut reported = None;
        loop {
            if peers.raft.barrier().await.is_ok() && self.fitness.check_now().await.is_some() {
                let record = chain.store.settings().record().clone();
                if !record.source.is_unrecorded() {
                    return;
                }
                let checked = settings.check_source_change(&SourceChange::Follow).await;
                if let Err(reason) = &checked
                    && reported.replace(reason.to_string()) != reported
                {
                    tracing::warn!(
                        "cannot start following the upstream chain yet, will retry: {reason}"
                    );
                }
                // The check has probed every member. The genesis options come first, because
                // adopted ones replace them.
                if checked.is_ok()
                    && record.genesis.is_some()
                    && self.fitness.check_now().await == Some(true)
                    && settings.change_source(SourceChange::Follow).await.is_ok()
                {
                    return self.persist_mode();
                }
            }
            sleep(STEP_INTERVAL).await;
        }
    }

    /// Persists that a single-member cluster now follows an upstream. Its next start reads the mode
    /// before the log, to learn that it needs no address for peers.
    fn persist_mode(&self) {
        let FollowService { chain, peers, .. } = &*self.service;
        let is_alone = peers.raft.status().borrow().members.len() == 1;
        if is_alone && let Err(error) = tokio::task::block_in_place(|| chain.store.persist()) {
            tracing::warn!(
                %error,
                "failed to record in the database whether this node follows another chain; the setting remains in the \
                 Raft log. Check the disk"
            );
        }
    }

    async fn carry_out(
        &self,
        term: &mut Term,
        importer: &mut Importer<'_>,
        command: FollowCommand,
    ) {
        let FollowService { chain, sources, .. } = &*self.service;
        let (index, result) = match command {
            FollowCommand::Hash { source, number } => {
                let header = sources.blocks[source].header(number.into()).await;
                (source, header.map(|header| FollowOutcome::Hash(header.hash)).map_err(Into::into))
            }
            FollowCommand::Import(order) => (order.source, importer.import(order).await),
        };
        let outcome = result.unwrap_or_else(|failure| {
            if term.follower.failures(index) >= REPORTED_FAILURE_COUNT
                && term.error.replace(failure.to_string()).is_none()
            {
                tracing::warn!("cannot import blocks from the upstream, will retry: {failure}");
            }
            failure.outcome()
        });
        if outcome == FollowOutcome::Imported {
            term.error = None;
        }
        let now = term.now();
        let before = term.follower.fault(index).cloned();
        term.follower.on_outcome(now, &**chain, command, outcome);
        if let Some(fault) = term.follower.fault(index).filter(|it| Some(*it) != before.as_ref()) {
            tracing::error!(
                "stopped importing blocks from an upstream URL: {}",
                describe(&sources.blocks[index].host(), fault)
            );
        }
    }

    /// Publishes the status, which the other members get with their polls of the leader.
    fn publish(&self, term: &mut Term) {
        let FollowService { chain, sources, settings, .. } = &*self.service;
        let head = chain.store.head();
        let now = term.now();
        let halt = term.follower.halt();
        let index = term.follower.best_source().or_else(|| halt.map(|(index, _)| index));
        let source = sources.blocks.get(index.unwrap_or(0));
        let (upstream_head, error) = match source.and_then(|source| source.view.lock().head.clone())
        {
            Some(Ok(upstream_head)) => {
                (Some((upstream_head.id().number, upstream_head.timestamp.to::<u64>())), None)
            }
            Some(Err(error)) => (None, Some(error)),
            None => (None, None),
        };
        let highest_block = upstream_head.map_or(0, |(number, _)| number).max(head.number);
        if highest_block == head.number {
            term.starting_block = head.number;
            term.error = None;
        }
        let host = source.map(|source| source.host());
        settings.monitor.set_follow_status(FollowStatus {
            upstream_up: index.is_some(),
            starting_block: term.starting_block,
            highest_block,
            lag_blocks: highest_block - head.number,
            lag_ms: term.lag.lag_ms(now, (head.number, head.timestamp), upstream_head),
            fault: halt.zip(host.as_ref()).map(|((_, fault), host)| describe(host, fault)),
            invalid_block: match halt {
                Some((_, SourceFault::Invalid { block, .. })) => Some(block.hash),
                _ => None,
            },
            error: error.or_else(|| term.error.clone()),
            host,
        });
    }
}

/// Returns the operator's message about a source's fault.
fn describe(host: &str, fault: &SourceFault) -> String {
    let (block, rule) = match fault {
        SourceFault::Invalid { block, rule } => (block, rule.clone()),
        SourceFault::Unverifiable { block } => {
            return format!(
                "{host} is at block {}, which this node has pruned, so the two chains cannot be compared. Wait \
                 if it is syncing; if the network was reset, follow it in a new data directory",
                block.number
            );
        }
        SourceFault::Diverged { block, is_final: true } => {
            (block, "it is on a branch that forks off below the finalized block, which is never replaced. Check --follow; if the network was reset, follow it in a new data directory".to_owned())
        }
        SourceFault::Diverged { block, is_final: false } => (
            block,
            format!(
                "its branch forks off too deep: a reorganisation may replace {ENGINE_REORG_BLOCK_COUNT_MAX} blocks, within --history"
            ),
        ),
    };
    format!("block {} ({}) of {host} is invalid here: {rule}", block.number, block.hash)
}
