//! Pauses mining for the load of a saved state or for a reorganisation, and keeps the lease on that
//! pause for as long as the work makes progress.

use super::chain_commands::execute_dev_command;
use blockraft_primitives::{
    DevelopmentCommand as Command, DevelopmentCommandOutcome as Outcome, DevelopmentControlChange,
    LoadId,
    limits::{
        DEVELOPMENT_LOAD_LEASE_SECONDS, DEVELOPMENT_LOAD_STALL_SECONDS_MAX,
        DEVELOPMENT_LOAD_WAIT_SECONDS_MAX, NO_LEADER_TIMEOUT_MS,
    },
};
use blockraft_rpc::extension::{RpcApi, RpcError, RpcResult};
use std::{sync::Arc, time::Duration};
use tokio::{
    runtime::Handle,
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

/// The time between renewals. Two of them fit into the time that a new leader waits for one.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
/// How long a failed load waits for the end of its pause. The leader ends it otherwise.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
const FREE_LEASE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The progress of work that pauses mining. Without progress, the pause and the work end.
#[derive(Clone)]
pub(super) struct PauseProgress(watch::Sender<&'static str>);

impl PauseProgress {
    pub(super) fn new() -> Self {
        Self(watch::Sender::new("starting"))
    }

    /// Records that a step has ended, and that the next one is this activity.
    pub(super) fn begin_step(&self, activity: &'static str) {
        self.0.send_replace(activity);
    }
}

/// Measures how long a step has taken. It counts renewals instead of reading a clock, so the time
/// in which the process was suspended is not held against the work.
struct StepTimer {
    activity: watch::Receiver<&'static str>,
    elapsed: Duration,
}

impl StepTimer {
    fn new(progress: &PauseProgress) -> Self {
        Self { activity: progress.0.subscribe(), elapsed: Duration::ZERO }
    }

    /// Counts one interval between renewals, and returns the step's activity if it has stalled.
    fn tick(&mut self) -> Option<&'static str> {
        let activity = self.activity.borrow_and_update();
        self.elapsed =
            if activity.has_changed() { Duration::ZERO } else { self.elapsed + RENEWAL_INTERVAL };
        (self.elapsed.as_secs() >= DEVELOPMENT_LOAD_STALL_SECONDS_MAX).then_some(*activity)
    }
}

/// The pause of a running load. Dropping it ends the pause.
pub(super) struct LoadPause {
    api: Arc<RpcApi>,
    /// The id under which the load holds the lease.
    lease: LoadId,
    /// The task that renews the pause, and ends with the activity of a stalled step. Dropping the
    /// set stops it.
    renewals: JoinSet<&'static str>,
    /// Whether the pause may have begun, and the load has not tried to end it yet.
    needs_release: bool,
}

impl LoadPause {
    /// Pauses interval mining, once no other load runs.
    pub(super) async fn begin(api: &Arc<RpcApi>, progress: &PauseProgress) -> RpcResult<Self> {
        let lease = api.development_backend()?.new_load_id();
        let mut pause =
            Self { api: api.clone(), lease, renewals: JoinSet::new(), needs_release: true };

        acquire_lease(api, lease).await?;
        let renewal = Command::RenewLoadLease(lease);
        pause.renewals.spawn(renew_until_stalled(api.clone(), renewal, StepTimer::new(progress)));
        Ok(pause)
    }

    /// Returns the id with which the load must wrap its commands.
    pub(super) fn lease(&self) -> LoadId {
        self.lease
    }

    /// Runs the work for which mining is paused, and abandons it once a step has stalled.
    pub(super) async fn run<T>(
        &mut self,
        work: impl Future<Output = RpcResult<T>>,
    ) -> RpcResult<T> {
        tokio::select! {
            result = work => result,
            Some(stalled) = self.renewals.join_next() => {
                let error = stall_error(stalled.map_err(RpcError::internal)?);
                tracing::warn!(%error, "abandoned a test method that had paused mining");
                Err(error)
            }
        }
    }

    /// Resumes interval mining, and returns the load's result. The loss of the lease replaces any
    /// other error, because it also causes timeouts and conflicts.
    pub(super) async fn end<T>(mut self, result: RpcResult<T>) -> RpcResult<T> {
        let release = execute_dev_command(&self.api, Command::ReleaseLoadLease(self.lease));
        let released = match result {
            Ok(_) => Some(release.await),
            Err(_) => timeout(RELEASE_TIMEOUT, release).await.ok(),
        };
        self.needs_release = false;

        match released {
            Some(Ok(Outcome::LoadLeaseNotHeld)) => Err(lost_lease_error()),
            Some(Err(error)) if result.is_ok() => Err(error),
            _ => result,
        }
    }
}

impl Drop for LoadPause {
    fn drop(&mut self) {
        if !self.needs_release {
            return;
        }
        let Ok(runtime) = Handle::try_current() else { return };
        let api = self.api.clone();
        let command = Command::ReleaseLoadLease(self.lease);
        runtime.spawn(async move {
            if let Err(error) = execute_dev_command(&api, command).await {
                tracing::warn!(%error, "an interrupted load may have left interval mining paused; the leader will resume it");
            }
        });
    }
}

/// Pauses instant blocks during `work`. The pause has a lease, so it also ends if this member
/// dies, or if `progress` stalls.
pub(super) async fn with_instant_blocks_paused<T>(
    api: &Arc<RpcApi>,
    progress: &PauseProgress,
    work: impl Future<Output = RpcResult<T>>,
) -> RpcResult<T> {
    let mut pause = LoadPause::begin(api, progress).await?;
    let load = pause.lease;
    let command = Box::new(Command::Set(DevelopmentControlChange::PauseInstantBlocks));
    execute_dev_command(api, Command::WithLoadLease { load, command }).await?;
    let result = pause.run(work).await;

    // The work does not depend on the lease, and the leader ends one that was not released.
    if let Err(error) = pause.end(Ok(())).await {
        tracing::debug!(%error, "the pause of instant blocks was not released");
    }
    result
}

/// Returns the error of a load that has lost its lease.
pub(super) fn lost_lease_error() -> RpcError {
    RpcError::server(format!(
        "the load has lost its lease and is incomplete: its node did not reach a leader in time \
         ({DEVELOPMENT_LOAD_LEASE_SECONDS} s, or less after an election), or the chain was rolled \
         back or reset; load the state again"
    ))
}

fn stall_error(activity: &str) -> RpcError {
    RpcError::server(format!(
        "no progress for {DEVELOPMENT_LOAD_STALL_SECONDS_MAX} s while {activity}: the work is \
         incomplete, and mining has resumed; remove the cause, and repeat the request"
    ))
}

/// Acquires the lease, once no other load holds it.
async fn acquire_lease(api: &RpcApi, load: LoadId) -> RpcResult<()> {
    let deadline = Instant::now() + Duration::from_secs(DEVELOPMENT_LOAD_WAIT_SECONDS_MAX);
    // The first attempt is unconditional, so that a cluster which cannot write says so at once.
    while execute_dev_command(api, Command::AcquireLoadLease(load)).await? != Outcome::Done {
        while let Some(lease) = api.store.development_state().load_lease {
            if Instant::now() >= deadline {
                return Err(RpcError::server(format!(
                    "node {} is still loading another state after \
                     {DEVELOPMENT_LOAD_WAIT_SECONDS_MAX} s: load this one when that has ended",
                    lease.owner.member
                )));
            }
            sleep(FREE_LEASE_POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Sends renewals until a step stalls, and returns its activity. No renewal waits for the previous
/// one, which may be queued behind a large entry, or wait for a leader that has died.
async fn renew_until_stalled(
    api: Arc<RpcApi>,
    renewal: Command,
    mut timer: StepTimer,
) -> &'static str {
    let mut in_flight = JoinSet::new();
    loop {
        sleep(RENEWAL_INTERVAL).await;
        if let Some(activity) = timer.tick() {
            return activity;
        }
        while in_flight.try_join_next().is_some() {}

        let api = api.clone();
        let renewal = renewal.clone();
        in_flight.spawn(async move {
            let limit = Duration::from_millis(NO_LEADER_TIMEOUT_MS);
            // If the lease is lost, the load's next command reports that.
            let _ = timeout(limit, execute_dev_command(&api, renewal)).await;
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_progress_keeps_a_pause_beyond_the_stall_limit() {
        let progress = PauseProgress::new();
        let mut timer = StepTimer::new(&progress);
        for _ in 0..3 {
            progress.begin_step("fetching");
            for _ in 0..DEVELOPMENT_LOAD_STALL_SECONDS_MAX / RENEWAL_INTERVAL.as_secs() {
                assert_eq!(timer.tick(), None);
            }
        }
        assert_eq!(timer.tick(), Some("fetching"));
    }
}
