//! Checks that the cluster which a restore or a recovery replaces has stopped.
//!
//! A cluster that keeps running is not replaced: the restored node rejoins it, and forwarders stay
//! with it. This check tells the operator so before any change.

use super::OfflineError;
use blockraft_dialler::connect_to_host;
use blockraft_primitives::NodeId;
use blockraft_raft::MemberAddresses;
use futures::future::join_all;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::{runtime, time::timeout};

/// The time within which an old member must accept a connection to count as running.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The treatment of an old cluster that still runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunningClusterPolicy {
    /// The command fails.
    Refuse,
    /// The new cluster has another name, and may run beside the old one.
    Allow,
}

impl RunningClusterPolicy {
    /// Checks the cluster with these members, if the new one's founder takes the address of one.
    pub(super) fn check(
        self,
        founder: &MemberAddresses,
        old_members: &BTreeMap<NodeId, MemberAddresses>,
    ) -> Result<(), OfflineError> {
        let addresses: BTreeSet<_> = old_members.values().map(|it| it.raft_addr.clone()).collect();
        if self == Self::Allow || !addresses.contains(&founder.raft_addr) {
            return Ok(());
        }

        let running = listening_addresses(&addresses);
        if 2 * running.len() > addresses.len() {
            return Err(OfflineError::OldClusterRuns(running));
        }
        Ok(())
    }
}

/// Returns the addresses that accept a connection in time, in order.
fn listening_addresses(addresses: &BTreeSet<String>) -> Vec<String> {
    let runtime = runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.expect("a runtime on this thread needs only a poller");
    let attempts = addresses.iter().map(async |address| {
        timeout(CONNECT_TIMEOUT, connect_to_host(address)).await.ok()?.ok()?;
        Some(address.clone())
    });
    let running = runtime.block_on(join_all(attempts));

    // The lookup of a name cannot be cancelled, and must not delay the command.
    runtime.shutdown_background();
    running.into_iter().flatten().collect()
}
