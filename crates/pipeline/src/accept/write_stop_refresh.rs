//! Brings a published write stop up to date before a client is refused because of it.

use crate::peers::PeerClient;
use blockraft_api::{ClusterStatus, WriteStopCause};
use std::time::Duration;
use tokio::{
    sync::watch,
    time::{Instant, timeout_at},
};

/// How long a member tries to catch up before it reports a stop that may have ended.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);

/// Waits until a published stop for failed builds accounts for every test method that has returned
/// on any member. The stop stands if this member cannot catch up.
pub async fn refresh_build_failure_stop(
    peers: &PeerClient,
    cluster: &watch::Receiver<ClusterStatus>,
) {
    let cause = cluster.borrow().write_stop.as_ref().map(|stop| stop.cause);
    if cause != Some(WriteStopCause::BlockBuildFailed) {
        return;
    }

    let deadline = Instant::now() + REFRESH_TIMEOUT;
    if peers.read_barrier(deadline).await.is_ok() {
        let index = *peers.applied_index.borrow();
        let mut cluster = cluster.clone();
        let _ =
            timeout_at(deadline, cluster.wait_for(|status| status.applied_index >= index)).await;
    }
}
