//! Pauses mining for the load of a saved state or for a reorganisation, and keeps the lease on that
//! pause.

use super::chain_commands::{execute_dev_command, with_mining_paused};
use blockraft_primitives::{
    ClusterVersion, DevelopmentCommand as Command, DevelopmentCommandOutcome as Outcome,
    DevelopmentControlChange, LoadId,
    limits::{
        DEVELOPMENT_LOAD_LEASE_SECONDS, DEVELOPMENT_LOAD_WAIT_SECONDS_MAX, NO_LEADER_TIMEOUT_MS,
    },
};
use blockraft_rpc::extension::{RpcApi, RpcError, RpcResult};
use std::{sync::Arc, time::Duration};
use tokio::{
    runtime::Handle,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

/// The time between renewals. Two of them fit into the time that a new leader waits for one.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
/// How long a failed load waits for the end of its pause. The leader ends it otherwise.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
const FREE_LEASE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The pause of a running load, from cluster version 8 on. Dropping it ends the pause.
pub(super) struct LoadPause {
    api: Arc<RpcApi>,
    /// The load's id; `None` below cluster version 9, where a pause has no owner.
    lease: Option<LoadId>,
    /// The task that renews the pause. Dropping the set stops it.
    renewals: JoinSet<()>,
    /// Whether the pause may have begun, and the load has not tried to end it yet.
    needs_release: bool,
}

impl LoadPause {
    /// Pauses interval mining. From cluster version 9 on, it first waits for a running load.
    pub(super) async fn begin(api: &Arc<RpcApi>) -> RpcResult<Self> {
        let has_leases = api.store.settings().cluster_version() >= ClusterVersion::V9;
        let lease = has_leases.then_some(api.development_backend()?.new_load_id());
        let mut pause =
            Self { api: api.clone(), lease, renewals: JoinSet::new(), needs_release: true };

        let renewal = match lease {
            Some(load) => {
                acquire_lease(api, load).await?;
                Command::RenewLoadLease(load)
            }
            None => {
                execute_dev_command(api, Command::BeginLoad).await?;
                // Any entry of a load renews this pause, and one without blocks changes nothing.
                Command::LoadBlocks(Vec::new())
            }
        };
        pause.renewals.spawn(renew_periodically(api.clone(), renewal));
        Ok(pause)
    }

    /// Returns the id with which the load must wrap its commands, if it has a lease.
    pub(super) fn lease(&self) -> Option<LoadId> {
        self.lease
    }

    /// Resumes interval mining, and returns the load's result. The loss of the lease replaces any
    /// other error, because it also causes timeouts and conflicts.
    pub(super) async fn end<T>(mut self, result: RpcResult<T>) -> RpcResult<T> {
        let release = execute_dev_command(&self.api, self.release_command());
        let released = match result {
            Ok(_) => Some(release.await),
            Err(_) => timeout(RELEASE_TIMEOUT, release).await.ok(),
        };
        self.needs_release = false;

        match released {
            Some(Ok(Outcome::LoadLeaseNotHeld)) if self.lease.is_some() => Err(lost_lease_error()),
            Some(Err(error)) if result.is_ok() => Err(error),
            _ => result,
        }
    }

    fn release_command(&self) -> Command {
        self.lease.map_or(Command::EndLoad, Command::ReleaseLoadLease)
    }
}

impl Drop for LoadPause {
    fn drop(&mut self) {
        if !self.needs_release {
            return;
        }
        let Ok(runtime) = Handle::try_current() else { return };
        let api = self.api.clone();
        let command = self.release_command();
        runtime.spawn(async move {
            if let Err(error) = execute_dev_command(&api, command).await {
                tracing::warn!(%error, "an interrupted load may have left interval mining paused; the leader will resume it");
            }
        });
    }
}

/// Pauses instant blocks during `work`. From cluster version 9 on, the pause has a lease, so it
/// also ends if this member dies.
pub(super) async fn with_instant_blocks_paused<T>(
    api: &Arc<RpcApi>,
    work: impl Future<Output = RpcResult<T>>,
) -> RpcResult<T> {
    if api.store.settings().cluster_version() < ClusterVersion::V9 {
        let pause = DevelopmentControlChange::Automine(false);
        let resume = DevelopmentControlChange::Automine(true);
        return with_mining_paused(api, pause, resume, work).await;
    }

    let pause = LoadPause::begin(api).await?;
    let load = pause.lease.expect("the cluster version never falls");
    let command = Box::new(Command::Set(DevelopmentControlChange::PauseInstantBlocks));
    execute_dev_command(api, Command::WithLoadLease { load, command }).await?;
    let result = work.await;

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

/// Sends renewals until the task is aborted. None waits for the previous one, which may be queued
/// behind a large entry, or wait for a leader that has died.
async fn renew_periodically(api: Arc<RpcApi>, renewal: Command) {
    let mut in_flight = JoinSet::new();
    loop {
        sleep(RENEWAL_INTERVAL).await;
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
