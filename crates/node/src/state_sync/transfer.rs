//! The task that pulls the state when the log cannot bring this member up to date: the leader's log
//! does not reach back to it, or an entry unwinds the chain below its history. See
//! `docs/internals/transfer.md`.

use crate::{
    chain::{
        application::{ChainApplication, Replacement},
        trie,
    },
    error::NodeError,
    health::{
        faults::{Fault, Faults},
        monitor::PeerMonitor,
        retirement::obstacle_text,
    },
    peers::pull::{PeerSource, fetch},
};
use blockraft_api::ClusterStatus;
use blockraft_primitives::{LogPosition, NodeId, node_number};
use blockraft_raft::{PulledState, RaftStatus, Spawner, StateTransfer, TransferStatus, Transport};
use blockraft_storage::{
    StorageError, Store,
    transfer::{
        Download, DownloadPlan, Part, Progress, Request, Reuse, Source, Staged, Summary,
        TransferError,
    },
};
use futures::future::{join, join_all};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{
    runtime::Handle,
    sync::watch,
    time::{Instant, sleep},
};

/// Pause between two renewals of the holds, and after a failed attempt.
const PAUSE: Duration = Duration::from_secs(1);
/// Pause between two checks that this member's log has reached the pulled position.
const LOG_PAUSE: Duration = Duration::from_millis(20);
/// Interval between checks for expired holds of other members.
const EXPIRY_PAUSE: Duration = Duration::from_secs(5);
/// Time between two lines of progress in the log.
const LOG_INTERVAL: Duration = Duration::from_secs(5);
/// Blocks that a member may lack and still count as up to date.
const NEAR_BLOCK_COUNT: u64 = 1024;
/// Refusals after which a donor is passed over. A donor of release 0.2.0 responds even while it
/// waits for state itself.
const REFUSAL_COUNT_MAX: u32 = 3;

/// Pulls the state whenever this member needs it.
#[derive(Clone)]
pub(crate) struct TransferTask {
    pub(crate) application: Arc<ChainApplication>,
    pub(crate) transfer: StateTransfer,
    pub(crate) raft: watch::Receiver<RaftStatus>,
    pub(crate) faults: Faults,
    pub(crate) transport: Transport,
    pub(crate) spawner: Spawner,
    pub(crate) monitor: Arc<PeerMonitor>,
}

/// The state that the attempts of one transfer share.
#[derive(Default)]
struct Run {
    /// The position that is being pulled, once there is one.
    position: watch::Sender<Option<LogPosition>>,
    /// Whether the pulled state waits until an operator removes a retired generation.
    awaits_operator: AtomicBool,
    attempts: Mutex<Attempts>,
    meter: Mutex<Meter>,
}

/// The outcomes of earlier attempts.
#[derive(Debug, Default)]
struct Attempts {
    /// Failed attempts by donor.
    failures: BTreeMap<NodeId, u32>,
    /// By donor, the attempts in which it was too far behind or could not be compared with this
    /// member's chain.
    refusals: BTreeMap<NodeId, u32>,
    /// Downloads that were corrupt or had a wrong root. The cause may be this member's own
    /// database.
    corrupt_count: u32,
    /// Whether the last attempt stopped at a full disk.
    is_disk_full: bool,
}

impl Attempts {
    /// Returns how much of this member's database the next download may reuse.
    fn reuse_limit(&self) -> Reuse {
        match self.corrupt_count {
            0..2 => Reuse::State,
            2..4 => Reuse::Blocks,
            _ => Reuse::Nothing,
        }
    }

    /// Returns the donors in the order in which they are tried. Those that keep refusing are left
    /// out while others remain.
    fn rank(&mut self, donors: &[(NodeId, Summary)]) -> Vec<(NodeId, Summary)> {
        let mut ranked = donors.to_vec();
        ranked.retain(|(id, _)| self.refusals.get(id).is_none_or(|n| *n < REFUSAL_COUNT_MAX));
        if ranked.is_empty() {
            self.refusals.clear();
            ranked = donors.to_vec();
        }
        ranked.sort_by_key(|(id, _)| self.failures.get(id).copied());
        ranked
    }

    /// Records a wrong root in a pulled history. The cause is the donor, or damage in the data that
    /// this member reused.
    fn note_wrong_root(&mut self, donor: NodeId) {
        self.refusals.insert(donor, REFUSAL_COUNT_MAX);
        self.corrupt_count += 1;
    }

    fn note_refusal(&mut self, donor: NodeId) {
        *self.refusals.entry(donor).or_default() += 1;
    }
}

impl TransferTask {
    /// Runs for as long as it is polled, or until pulled state cannot be installed.
    pub(crate) async fn run(self, cluster: watch::Receiver<ClusterStatus>) {
        tokio::select! {
            error = self.receive(cluster) => tracing::error!(
                %error,
                "cannot install the state downloaded from another member; check the disk and restart this node"
            ),
            () = self.release() => {}
        }
    }

    async fn receive(&self, mut cluster: watch::Receiver<ClusterStatus>) -> NodeError {
        loop {
            let is_ready = async {
                cluster.wait_for(|status| status.unready_reasons().is_empty()).await.is_ok()
            };
            tokio::select! {
                biased;
                () = self.needed() => {}
                // The member has caught up from the log, so an interrupted download is obsolete.
                true = is_ready => self.tidy(|task| task.store().discard_download()).await,
            }
            self.needed().await;
            let reason = self.gap_fault().unwrap_or_else(|| {
                "the leader's Raft log no longer has the entries that this member lacks".to_owned()
            });
            tracing::info!("this member needs a state transfer from another member: {reason}");
            let run = Arc::new(Run::default());
            self.report(Some(TransferStatus::Running { percent: 0, seconds_left: None }));
            tokio::select! {
                pulled = self.pull(&run) => if let Err(error) = pulled { return error },
                () = self.renew_holds(&run) => {}
            }
            self.application.donor.set_suspended(false);
            self.report(None);
        }
    }

    /// Completes when [`Self::is_needed`] holds.
    async fn needed(&self) {
        tokio::select! {
            () = self.transfer.needed() => {}
            () = self.application.gap.opened() => {}
        }
    }

    fn is_needed(&self) -> bool {
        self.transfer.is_needed() || self.application.gap.skipped().is_some()
    }

    /// Whether this member can continue from the state at a position.
    fn is_of_use(&self, position: LogPosition) -> bool {
        match self.application.gap.skipped() {
            Some(skipped) if position.index < skipped.first => false,
            Some(_) if !self.transfer.is_needed() => true,
            _ => self.transfer.is_of_use(position),
        }
    }

    /// The other members, the leader last.
    fn donors(&self) -> Vec<NodeId> {
        if self.transfer.is_needed() {
            return self.transfer.donors();
        }
        let raft = self.raft.borrow();
        let mut donors: Vec<NodeId> = raft.members.iter().map(|member| member.id).collect();
        donors.retain(|id| node_number(*id) != node_number(raft.id));
        donors.sort_by_key(|id| Some(*id) == raft.leader);
        donors
    }

    /// Periodically releases the holds that other members no longer need.
    async fn release(&self) {
        loop {
            sleep(EXPIRY_PAUSE).await;
            self.tidy(|task| {
                task.application.donor.expire()?;
                task.store().remove_outdated_snapshots()
            })
            .await;
        }
    }

    async fn tidy(&self, work: fn(&Self) -> Result<(), StorageError>) {
        let task = self.clone();
        if let Ok(Err(error)) = self.spawner.tasks.spawn_blocking(move || work(&task)).await {
            tracing::warn!(%error, "cannot remove the leftover files of a state transfer; check the disk and the permissions of the data directory");
        }
    }

    /// Has all members keep their history and, once there is a position, their log. Meanwhile this
    /// member is no donor.
    async fn renew_holds(&self, run: &Run) {
        let mut position = run.position.subscribe();
        loop {
            // An offer outlives its need if another leader's log has brought this member up to
            // date.
            let own = self.store().applied().position;
            self.application.donor.set_suspended(!own.is_some_and(|own| self.is_of_use(own)));
            // That wait has no bound, so the holds lapse and the other members can prune.
            if run.awaits_operator.load(Ordering::Relaxed) {
                sleep(PAUSE).await;
                continue;
            }
            let held = *position.borrow_and_update();
            let log = async {
                if let Some(held) = held {
                    self.transfer.hold(held).await;
                }
            };
            let round = join(join(log, self.summaries()), sleep(PAUSE));
            tokio::select! {
                _ = round => {}
                _ = position.changed() => {}
            }
        }
    }

    /// The members that serve parts, the leader last. The request holds their history.
    async fn summaries(&self) -> Vec<(NodeId, Summary)> {
        let ask = |donor| async move {
            match fetch(&self.transport, donor, Request::Summary).await {
                Ok(Part::Summary(summary)) => Some((donor, summary)),
                _ => None,
            }
        };
        join_all(self.donors().into_iter().map(ask)).await.into_iter().flatten().collect()
    }

    /// Makes attempts until the state is installed or not needed. An error is fatal.
    async fn pull(&self, run: &Arc<Run>) -> Result<(), NodeError> {
        while self.is_needed() {
            let donors = self.summaries().await;
            let shared = run.clone();
            let attempt = self.on_worker(move |task| task.attempt(&donors, &shared)).await?;
            let is_full = attempt.as_ref().is_err_and(NodeError::is_disk_full);
            run.attempts.lock().is_disk_full = is_full;
            match attempt {
                Ok(state) => {
                    if self.install(state).await? {
                        break;
                    }
                    tracing::info!(
                        "the leader's log has advanced past the downloaded state; fetching the newer blocks"
                    );
                }
                Err(error) => {
                    if is_full {
                        let percent = run.meter.lock().percent;
                        self.report_full_disk(percent, &error);
                    }
                    tracing::warn!(%error, "the state transfer was interrupted; retrying");
                    sleep(PAUSE).await;
                }
            }
        }
        Ok(())
    }

    /// Installs state with the leader's next offer, or in the place of skipped entries. Returns
    /// `false` if it was dropped.
    async fn install(&self, state: Replacement) -> Result<bool, NodeError> {
        let applied = state.staged.store().applied();
        while !self.transfer.is_needed() {
            let Some(skipped) = self.application.gap.skipped() else { return Ok(false) };
            let Some(position) = applied.position.filter(|at| at.index >= skipped.first) else {
                return Ok(false);
            };
            // The state must not get ahead of this member's log.
            if position.index <= skipped.last {
                let close = |task: &Self| task.application.close_gap(state, &task.spawner.stop);
                return self.on_worker(close).await?.map(|()| true);
            }
            sleep(LOG_PAUSE).await;
        }
        let application = self.application.clone();
        let install = Box::new(move || application.install(state));
        Ok(self.transfer.deliver(PulledState { applied, install }).await)
    }

    async fn on_worker<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Result<T, NodeError> {
        const NAME: &str = "transfer of the state";
        let task = self.clone();
        let guard = self.spawner.guard(NAME);
        let done = self.spawner.tasks.spawn_blocking(move || {
            let _guard = guard;
            work(&task)
        });
        done.await.map_err(|_| NodeError::TaskEnded(NAME))
    }

    /// Pulls and verifies the state, and waits until it may replace this member's. Blocking.
    fn attempt(&self, donors: &[(NodeId, Summary)], run: &Run) -> Result<Replacement, NodeError> {
        let (donor, staged) = match self.download(donors, run) {
            Ok(pulled) => pulled,
            Err(error @ NodeError::Transfer(TransferError::Unavailable(_))) => return Err(error),
            Err(error) if error.is_disk_full() => return Err(error),
            Err(error) => {
                let is_corrupt = !matches!(error, NodeError::Transfer(TransferError::Diverged(_)));
                run.attempts.lock().corrupt_count += u32::from(is_corrupt);
                self.store().discard_download()?;
                return Err(error);
            }
        };
        let confirmed_head = match self.application.gap.skipped() {
            // This member's own log orders the unwind.
            Some(_) => Some(self.store().head().hash()),
            None => self.wait_for(self.monitor.confirmed_head(donor))?,
        };
        let state = Replacement { staged, confirmed_head, can_unwind: self.monitor.can_unwind() };
        let waited = self.wait_for_retirement(&state, run);
        run.awaits_operator.store(false, Ordering::Relaxed);
        waited.map(|()| state)
    }

    /// Waits while `state` would retire this member's database, and there are too many retired
    /// generations. Blocking.
    fn wait_for_retirement(&self, state: &Replacement, run: &Run) -> Result<(), NodeError> {
        while self.is_needed()
            && self.store().applied_index() < state.staged.store().applied_index()
            && let Some(cause) = state.retirement_cause(self.store())?
            && let Err(error) = self.store().check_retired_count()
        {
            let cause = format!("the database must be retired, because {}", cause.reason());
            let text = obstacle_text(&cause, &error.to_string());
            if !run.awaits_operator.swap(true, Ordering::Relaxed) {
                tracing::error!("{text}");
            }
            self.faults.set(Fault::Transfer, Some(text));
            self.wait_for(async { sleep(PAUSE).await })?;
        }
        self.faults.set(Fault::Transfer, self.gap_fault());
        Ok(())
    }

    /// Pulls the missing parts from one donor, and checks the state roots. Returns the donor with
    /// its state.
    fn download(
        &self,
        donors: &[(NodeId, Summary)],
        run: &Run,
    ) -> Result<(NodeId, Staged), NodeError> {
        let (donor, mut download) = self.open(donors, run)?;
        // Removed on success.
        *run.attempts.lock().failures.entry(donor).or_default() += 1;
        tracing::info!(
            donor = node_number(donor),
            base = download.plan().base.0,
            percent = download.progress().percent(),
            "pulling the state from another member"
        );
        let mut source = Holding { source: self.source(donor), donor, task: self, run };
        let mut show = |progress| self.report(Some(run.meter.lock().measure(progress)));
        // A member that is waiting for disk space keeps reporting that until it has written a part.
        if !run.attempts.lock().is_disk_full {
            show(download.progress());
        }
        let position = download.pull(&mut source, &mut show)?;
        let staged = download.finish(&position)?;
        let block = staged.store().head().number;
        tracing::info!(block, "state downloaded from another member; verifying its state root");
        if !run.attempts.lock().is_disk_full {
            self.report(Some(TransferStatus::Running { percent: 99, seconds_left: None }));
        }
        trie::build_table(staged.store())?;
        self.check_disputed_blocks(donor, staged.store(), run)?;
        run.attempts.lock().failures.remove(&donor);
        Ok((donor, staged))
    }

    /// Verifies the blocks that a voter may have refused, so that this member does not give an
    /// invalid chain a majority.
    fn check_disputed_blocks(
        &self,
        donor: NodeId,
        pulled: &Store,
        run: &Run,
    ) -> Result<(), NodeError> {
        for number in self.wait_for(self.monitor.disputed_blocks(pulled))? {
            let checked = trie::check_past_root(pulled, number);
            if let Err(NodeError::WrongRoot { .. }) = checked {
                self.monitor.refute(donor, number);
                run.attempts.lock().note_wrong_root(donor);
                self.store().discard_download()?;
                let problem =
                    format!("block {number} of node {} has a wrong state root", node_number(donor));
                return Err(TransferError::Unavailable(problem).into());
            }
            checked?;
        }
        Ok(())
    }

    /// Blocks a worker thread on a future. Fails once the node is stopping.
    fn wait_for<T>(&self, future: impl Future<Output = T>) -> Result<T, TransferError> {
        Handle::current()
            .block_on(self.spawner.stop.run_until_cancelled(future))
            .ok_or_else(stopping)
    }

    /// Chooses a donor, and opens the download that it can continue, or a new one.
    fn open(
        &self,
        donors: &[(NodeId, Summary)],
        run: &Run,
    ) -> Result<(NodeId, Download), TransferError> {
        // The last donor is the leader. A member that has not applied the reset of a fork has
        // another genesis.
        let genesis = donors.last().map(|(_, summary)| summary.genesis);
        let mut current = donors.to_vec();
        current.retain(|(_, summary)| Some(summary.genesis) == genesis);
        let ranked = run.attempts.lock().rank(&current);
        let refused = |donor: NodeId| run.attempts.lock().note_refusal(donor);
        if let Some(download) = self.store().resume_download()? {
            for (donor, summary) in &ranked {
                if self.can_continue(*donor, summary, &download).inspect_err(|_| refused(*donor))? {
                    return Ok((*donor, download));
                }
            }
        }
        // After an offer, the leader's view decides that a download is lost, and what the newest
        // state is.
        let unavailable = |reason: &str| TransferError::Unavailable(reason.to_owned());
        let last = donors.last().map(|(id, _)| id);
        if self.transfer.is_needed() && last != self.transfer.donors().last() {
            return Err(unavailable("the leader does not respond"));
        }
        let summaries: Vec<Summary> = ranked.iter().map(|(_, summary)| *summary).collect();
        let no_donor = || unavailable("no member serves the state");
        let base = choose_base(&summaries, self.store().history_blocks()).ok_or_else(no_donor)?;
        let own = self.store().genesis();
        if own.options.fork.is_some() && (genesis != Some(own.hash()) || self.doubts_genesis()) {
            let (donor, _) = *ranked.iter().find(|(_, it)| it.head >= base).ok_or_else(no_donor)?;
            tracing::info!(
                "the fork was reset to another block of the upstream chain: downloading the cluster's genesis from \
                 another member"
            );
            *run.meter.lock() = Meter::default();
            let download = self.store().begin_download_after_reset(&mut self.source(donor), base);
            return Ok((donor, download.inspect_err(|_| refused(donor))?));
        }
        let limit = run.attempts.lock().reuse_limit();
        // The best donor lets this member keep the most, and then has the longest history.
        let mut best: Option<((Reuse, bool, bool), NodeId, DownloadPlan)> = None;
        for (donor, summary) in ranked.iter().filter(|(_, summary)| summary.head >= base) {
            let plan = self.store().plan_download(&mut self.source(*donor), base, limit);
            let plan = plan.inspect_err(|_| refused(*donor))?;
            let has_history = plan.reuse == Reuse::State || summary.oldest_state <= base;
            let merit = (plan.reuse, !plan.shortens_chain, has_history);
            if best.is_none_or(|(most, ..)| merit > most) {
                best = Some((merit, *donor, plan));
            }
        }
        let (_, donor, plan) = best.ok_or_else(no_donor)?;
        tracing::info!(keeps = ?plan.reuse, "preparing a new database to receive the state from another member");
        *run.meter.lock() = Meter::default();
        Ok((donor, self.store().begin_planned_download(plan, &|| self.proceed())?))
    }

    /// Whether a donor has the states and the blocks that a download lacks.
    fn can_continue(
        &self,
        donor: NodeId,
        summary: &Summary,
        download: &Download,
    ) -> Result<bool, TransferError> {
        let base = download.plan().base;
        let next = download.next_block()?;
        if summary.genesis != download.plan().genesis
            || summary.oldest_state > download.oldest_needed()?
            || summary.head < base.0
        {
            return Ok(false);
        }
        let mut source = self.source(donor);
        Ok(source.block_hash(base.0)?.is_none_or(|hash| hash == base.1)
            && (next > base.0 || source.block_hash(next)?.is_some()))
    }

    /// Fails once the node is stopping.
    fn proceed(&self) -> Result<(), TransferError> {
        if self.spawner.stop.is_cancelled() { Err(stopping()) } else { Ok(()) }
    }

    fn source(&self, donor: NodeId) -> PeerSource {
        PeerSource::new(self.transport.clone(), donor, self.spawner.stop.clone())
    }

    fn store(&self) -> &Store {
        &self.application.chain.store
    }

    /// Returns the fault that prevents readiness and leadership while entries are being skipped.
    fn gap_fault(&self) -> Option<String> {
        let reason = if self.doubts_genesis() {
            "the cluster's log may have begun on another genesis: this member pulls the state"
        } else {
            "the chain was unwound below this member's history: it pulls the state"
        };
        self.application.gap.skipped().map(|_| reason.to_owned())
    }

    /// Returns whether this member has nothing but the genesis of a fork's reset, which the cluster
    /// may never have made.
    fn doubts_genesis(&self) -> bool {
        self.store().was_fork_reset() && self.store().applied_index().is_none()
    }

    fn report(&self, status: Option<TransferStatus>) {
        self.faults.set(Fault::Transfer, self.gap_fault());
        self.publish(status);
    }

    fn report_full_disk(&self, percent: u8, error: &NodeError) {
        let fault = format!("this member's disk has no room for the state that it pulls: {error}");
        self.faults.set(Fault::Transfer, Some(fault));
        self.publish(Some(TransferStatus::WaitsForSpace { percent }));
    }

    fn publish(&self, status: Option<TransferStatus>) {
        let (percent, seconds_left, is_full) = match status {
            Some(TransferStatus::Running { percent, seconds_left }) => {
                (percent, seconds_left, false)
            }
            Some(TransferStatus::WaitsForSpace { percent }) => (percent, None, true),
            _ => (100, None, false),
        };
        metrics::gauge!("blockraft_snapshot_waits_for_space").set(f64::from(u8::from(is_full)));
        metrics::gauge!("blockraft_transfer_progress_ratio").set(f64::from(percent) / 100.0);
        metrics::gauge!("blockraft_transfer_left_seconds").set(seconds_left.unwrap_or(0) as f64);
        self.transfer.report(status);
    }
}

fn stopping() -> TransferError {
    TransferError::Unavailable("the node is stopping".to_owned())
}

/// The block whose state is pulled: the start of this member's history, or of the longest one among
/// up-to-date donors.
fn choose_base(donors: &[Summary], history_blocks: u64) -> Option<u64> {
    let head = donors.iter().map(|donor| donor.head).max()?;
    let near = donors.iter().filter(|donor| donor.head + NEAR_BLOCK_COUNT >= head);
    Some(near.map(|donor| donor.oldest_state).min()?.max(head.saturating_sub(history_blocks)))
}

/// A donor whose position is held as soon as it arrives, and refused if the log does not continue
/// it.
struct Holding<'a> {
    source: PeerSource,
    donor: NodeId,
    task: &'a TransferTask,
    run: &'a Run,
}

impl Source for Holding<'_> {
    fn fetch(&mut self, request: &Request) -> Result<Part, TransferError> {
        let refuse = |reason: &str| Err(TransferError::Unavailable(reason.to_owned()));
        if !self.task.is_needed() {
            return refuse("the transfer is no longer needed");
        }
        let part = self.source.fetch(request)?;
        if let Part::Position(position) = &part {
            let position = position.applied.position.filter(|at| self.task.is_of_use(*at));
            if position.is_none() {
                self.run.attempts.lock().note_refusal(self.donor);
                return refuse("the donor is behind the leader's log");
            }
            self.run.position.send_replace(position);
        }
        Ok(part)
    }
}

/// Estimates the time left from the rate so far, and logs it now and then.
#[derive(Debug, Default)]
struct Meter {
    /// The time and the progress of the first measurement.
    first: Option<(Instant, u64)>,
    logged_at: Option<Instant>,
    /// The last measurement.
    percent: u8,
}

impl Meter {
    fn measure(&mut self, progress: Progress) -> TransferStatus {
        let now = Instant::now();
        let (began_at, before) = *self.first.get_or_insert((now, progress.done));
        let percent = progress.percent();
        let seconds_left = progress.seconds_left(before, now - began_at);
        self.percent = percent;
        if now - *self.logged_at.get_or_insert(now) >= LOG_INTERVAL {
            self.logged_at = Some(now);
            tracing::info!(percent, seconds_left, "pulling the state from another member");
        }
        TransferStatus::Running { percent, seconds_left }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_sync_stops_reusing_local_state_after_repeated_state_root_mismatches() {
        let mut attempts = Attempts::default();
        attempts.note_wrong_root(1);
        assert_eq!(attempts.reuse_limit(), Reuse::State);
        attempts.note_wrong_root(2);
        assert_eq!(attempts.reuse_limit(), Reuse::Blocks);
    }

    #[test]
    fn state_sync_skips_a_peer_that_repeatedly_refuses_if_another_is_available() {
        let summary = Summary {
            genesis: Default::default(),
            head: 9,
            oldest_state: 0,
            first_block: 1,
            keys: 0,
        };
        let rank = |attempts: &mut Attempts| -> Vec<NodeId> {
            attempts.rank(&[2, 3, 1].map(|id| (id, summary))).iter().map(|(id, _)| *id).collect()
        };
        let mut attempts = Attempts { failures: [(2, 1)].into(), ..Attempts::default() };
        assert_eq!(rank(&mut attempts), [3, 1, 2]);
        for (donor, expected) in [(3, &[1, 2][..]), (1, &[2]), (2, &[3, 1, 2])] {
            (0..REFUSAL_COUNT_MAX).for_each(|_| attempts.note_refusal(donor));
            assert_eq!(rank(&mut attempts), expected);
        }
    }

    #[test]
    fn state_sync_starts_at_the_oldest_block_that_the_node_wants_and_the_peer_has() {
        let base = |donors: &[(u64, u64)], history| {
            let summary = |&(oldest_state, head): &(u64, u64)| Summary {
                genesis: Default::default(),
                head,
                oldest_state,
                first_block: 1,
                keys: 0,
            };
            choose_base(&donors.iter().map(summary).collect::<Vec<_>>(), history)
        };
        assert_eq!(base(&[], 100), None);
        assert_eq!(base(&[(0, 50)], 100), Some(0));
        assert_eq!(base(&[(8900, 9000), (8910, 9010)], 100), Some(8910), "both can serve it");
        assert_eq!(base(&[(8990, 9000), (5000, 9000)], u64::MAX), Some(5000));
        assert_eq!(base(&[(0, 0), (5000, 9000)], u64::MAX), Some(5000), "one is new itself");
    }
}
