//! The task that pulls the state when the leader's log does not reach back to this member. See `docs/internals/transfer.md`.

use crate::{
    chain::{application::ChainApplication, trie},
    error::NodeError,
    peers::pull::{PeerSource, fetch},
};
use blockraft_api::ClusterStatus;
use blockraft_primitives::{LogPosition, NodeId, node_number};
use blockraft_raft::{PulledState, Spawner, StateTransfer, TransferStatus, Transport};
use blockraft_storage::{
    StorageError, Store,
    transfer::{
        BLOCK_HASH_WINDOW, Download, Part, Plan, Progress, Request, Source, Staged, Summary,
        TransferError,
    },
};
use futures::future::{join, join_all};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

/// Pause between two renewals of the holds, and after a failed attempt.
const PAUSE: Duration = Duration::from_secs(1);
/// Pause between two looks at what this member holds for others.
const EXPIRY_PAUSE: Duration = Duration::from_secs(5);
/// Time between two lines of progress in the log.
const LOG_INTERVAL: Duration = Duration::from_secs(5);
/// Blocks that a member may lack and still count as up to date.
const NEAR_BLOCK_COUNT: u64 = 1024;

/// Pulls the state whenever a leader offers it.
#[derive(Clone)]
pub(crate) struct TransferTask {
    pub(crate) application: Arc<ChainApplication>,
    pub(crate) transfer: StateTransfer,
    pub(crate) transport: Transport,
    pub(crate) spawner: Spawner,
}

/// The state that the attempts of one transfer share.
struct Run {
    /// The position that is being pulled, once there is one.
    position: watch::Sender<Option<LogPosition>>,
    /// Failed attempts by donor.
    failures: Mutex<BTreeMap<NodeId, u32>>,
    meter: Mutex<Meter>,
}

impl TransferTask {
    /// Runs for as long as it is polled.
    pub(crate) async fn run(self, cluster: watch::Receiver<ClusterStatus>) {
        join(self.receive(cluster), self.release()).await;
    }

    async fn receive(&self, mut cluster: watch::Receiver<ClusterStatus>) {
        loop {
            let is_ready = async {
                cluster.wait_for(|status| status.unready_reasons().is_empty()).await.is_ok()
            };
            tokio::select! {
                biased;
                () = self.transfer.needed() => {}
                // The log has done what an interrupted download was for.
                true = is_ready => self.tidy(|task| task.store().discard_download()).await,
            }
            self.transfer.needed().await;
            tracing::info!(
                "the leader's log does not reach back to this member: it pulls the state"
            );
            let (position, failures) = (watch::Sender::new(None), Mutex::default());
            let run = Arc::new(Run { position, failures, meter: Mutex::default() });
            self.report(Some(TransferStatus::Running { percent: 0, seconds_left: None }));
            tokio::select! {
                () = self.pull(&run) => {}
                () = self.renew_holds(run.position.subscribe()) => {}
            }
            self.report(None);
        }
    }

    /// Releases what no other member needs any more.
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
            tracing::warn!(%error, "could not remove what a transfer left");
        }
    }

    /// Has all members keep their history and, once there is a position, their log.
    async fn renew_holds(&self, mut position: watch::Receiver<Option<LogPosition>>) {
        loop {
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
        join_all(self.transfer.donors().into_iter().map(ask)).await.into_iter().flatten().collect()
    }

    /// Makes attempts until the state is installed or not needed.
    async fn pull(&self, run: &Arc<Run>) {
        while self.transfer.is_needed() {
            let (donors, task, shared) = (self.summaries().await, self.clone(), run.clone());
            let guard = self.spawner.guard("transfer of the state");
            let attempt = self.spawner.tasks.spawn_blocking(move || {
                let _guard = guard;
                task.attempt(&donors, &shared)
            });
            let Ok(attempt) = attempt.await else { return };
            let is_full = matches!(&attempt, Err(NodeError::Storage(error)) if error.is_full());
            metrics::gauge!("blockraft_snapshot_waits_for_space").set(f64::from(u8::from(is_full)));
            match attempt {
                Ok(staged) => {
                    let (applied, application) =
                        (staged.store().applied(), self.application.clone());
                    let install = Box::new(move || application.install(staged));
                    if self.transfer.deliver(PulledState { applied, install }).await {
                        return;
                    }
                    tracing::info!(
                        "the leader's log has moved on: the transfer fetches the blocks since"
                    );
                }
                Err(error) => {
                    tracing::warn!(%error, "the transfer is interrupted, and tries again");
                    sleep(PAUSE).await;
                }
            }
        }
    }

    /// Pulls what is missing from one donor, and checks the state root. It blocks.
    fn attempt(&self, donors: &[(NodeId, Summary)], run: &Run) -> Result<Staged, NodeError> {
        let pulled = self.open(donors, run).and_then(|(donor, mut download)| {
            // Taken back on success.
            *run.failures.lock().entry(donor).or_default() += 1;
            let base = download.plan().base.0;
            tracing::info!(
                donor = node_number(donor),
                base,
                percent = download.progress().percent(),
                "pulling the state"
            );
            let mut source = Holding { source: self.source(donor), transfer: &self.transfer, run };
            let mut show = |progress| self.report(Some(run.meter.lock().measure(progress)));
            show(download.progress());
            let position = download.pull(&mut source, &mut show)?;
            Ok((donor, download.finish(&position)?))
        });
        let error = match pulled {
            Ok((donor, staged)) => {
                tracing::info!(
                    block = staged.store().head().number,
                    "the state has arrived: checking its root"
                );
                self.report(Some(TransferStatus::Running { percent: 99, seconds_left: None }));
                match trie::build_table(staged.store()) {
                    Ok(()) => {
                        run.failures.lock().remove(&donor);
                        return Ok(staged);
                    }
                    Err(error) => error,
                }
            }
            Err(TransferError::Storage(error)) => error.into(),
            Err(error @ TransferError::Unavailable(_)) => return Err(error.into()),
            Err(error @ TransferError::Diverged(_)) => error.into(),
        };
        if !matches!(&error, NodeError::Storage(error) if error.is_full()) {
            self.store().discard_download()?;
        }
        Err(error)
    }

    /// Chooses a donor, and opens the download that it can continue, or a new one.
    fn open(
        &self,
        donors: &[(NodeId, Summary)],
        run: &Run,
    ) -> Result<(NodeId, Download), TransferError> {
        let choose = |from: u64, to: u64| {
            let able = donors.iter().filter(|(_, has)| has.oldest_state <= from && to <= has.head);
            able.min_by_key(|(id, _)| run.failures.lock().get(id).copied()).copied()
        };
        if let Some(download) = self.store().resume_download()? {
            let base = download.plan().base;
            if let Some((donor, _)) = choose(download.oldest_needed()?, base.0)
                && self.source(donor).block_hash(base.0)?.is_none_or(|hash| hash == base.1)
            {
                return Ok((donor, download));
            }
        }
        // The leader's view decides that a download is lost, and what the newest state is.
        let unheard = || TransferError::Unavailable("the leader does not respond".to_owned());
        if donors.last().map(|(id, _)| id) != self.transfer.donors().last() {
            return Err(unheard());
        }
        let summaries: Vec<Summary> = donors.iter().map(|(_, summary)| *summary).collect();
        let base = choose_base(&summaries, self.store().history_blocks()).ok_or_else(unheard)?;
        let (donor, summary) = choose(base, base).ok_or_else(unheard)?;
        let plan = Plan::new(&summary, self.source(donor).block_id(base)?);
        // Older blocks are fetched after the transfer.
        let first_block =
            base.saturating_sub(BLOCK_HASH_WINDOW).max(self.store().genesis().header.number + 1);
        *run.meter.lock() = Meter::default();
        Ok((donor, self.store().begin_download(Plan { first_block, ..plan })?))
    }

    fn source(&self, donor: NodeId) -> PeerSource {
        PeerSource::new(self.transport.clone(), donor, self.spawner.stop.clone())
    }

    fn store(&self) -> &Store {
        &self.application.chain.store
    }

    fn report(&self, status: Option<TransferStatus>) {
        let (percent, seconds_left) = match status {
            Some(TransferStatus::Running { percent, seconds_left }) => (percent, seconds_left),
            _ => (100, None),
        };
        metrics::gauge!("blockraft_transfer_progress_ratio").set(f64::from(percent) / 100.0);
        metrics::gauge!("blockraft_transfer_left_seconds").set(seconds_left.unwrap_or(0) as f64);
        self.transfer.report(status);
    }
}

/// The block whose state is pulled: the start of this member's history, or of the longest one among up-to-date donors.
fn choose_base(donors: &[Summary], history_blocks: u64) -> Option<u64> {
    let head = donors.iter().map(|donor| donor.head).max()?;
    let near = donors.iter().filter(|donor| donor.head + NEAR_BLOCK_COUNT >= head);
    Some(near.map(|donor| donor.oldest_state).min()?.max(head.saturating_sub(history_blocks)))
}

/// A donor whose position is held as soon as it arrives, and refused if the leader's log does not continue it.
struct Holding<'a> {
    source: PeerSource,
    transfer: &'a StateTransfer,
    run: &'a Run,
}

impl Source for Holding<'_> {
    fn fetch(&mut self, request: &Request) -> Result<Part, TransferError> {
        let refuse = |reason: &str| Err(TransferError::Unavailable(reason.to_owned()));
        if !self.transfer.is_needed() {
            return refuse("no leader waits for it");
        }
        let part = self.source.fetch(request)?;
        if let Part::Position(position) = &part {
            let position = position.applied.position.filter(|at| self.transfer.is_of_use(*at));
            if position.is_none() {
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
}

impl Meter {
    fn measure(&mut self, progress: Progress) -> TransferStatus {
        let now = Instant::now();
        let (began_at, before) = *self.first.get_or_insert((now, progress.done));
        let (percent, seconds_left) =
            (progress.percent(), progress.seconds_left(before, now - began_at));
        if now - *self.logged_at.get_or_insert(now) >= LOG_INTERVAL {
            self.logged_at = Some(now);
            tracing::info!(percent, seconds_left, "pulling the state");
        }
        TransferStatus::Running { percent, seconds_left }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_base_is_as_old_as_the_history_that_is_wanted_and_there() {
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
