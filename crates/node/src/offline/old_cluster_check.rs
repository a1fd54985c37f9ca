//! Checks that the cluster which a restore or a recovery replaces has stopped.
//!
//! A cluster that keeps running is not replaced: the restored node rejoins it, and forwarders stay
//! with it. This check tells the operator so before any change.

use super::OfflineError;
use blockraft_primitives::NodeId;
use blockraft_raft::MemberAddresses;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{TcpStream, ToSocketAddrs},
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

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
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    let (sender, receiver) = mpsc::sync_channel(addresses.len());
    for address in addresses.iter().cloned() {
        let sender = sender.clone();
        // The thread is not joined, because the lookup of a name has no timeout.
        thread::spawn(move || {
            let mut resolved = address.to_socket_addrs().into_iter().flatten();
            if resolved.any(|socket| TcpStream::connect_timeout(&socket, CONNECT_TIMEOUT).is_ok()) {
                let _ = sender.send(address);
            }
        });
    }
    drop(sender);

    let mut running = Vec::new();
    while let Ok(address) =
        receiver.recv_timeout(deadline.saturating_duration_since(Instant::now()))
    {
        running.push(address);
    }
    running.sort();
    running
}
