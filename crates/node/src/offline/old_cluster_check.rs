//! Checks that the cluster which a restore or a recovery replaces has stopped.
//!
//! Forwarders change to the new cluster as soon as it serves. An operator who restores a backup to
//! repair one member of a running cluster would therefore take all clients back to that backup.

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
    /// The new cluster is a copy beside the old one, and replaces nothing.
    Copy,
}

impl RunningClusterPolicy {
    /// Returns whether a cluster that is founded at `founder` replaces the one with these members.
    /// They are contacted only if the founder takes the address of one of them.
    pub fn check_replacement(
        self,
        founder: &MemberAddresses,
        old_members: &BTreeMap<NodeId, MemberAddresses>,
    ) -> Result<bool, OfflineError> {
        let addresses: BTreeSet<_> = old_members.values().map(|it| it.raft_addr.clone()).collect();
        if !addresses.contains(&founder.raft_addr) {
            return Ok(true);
        }

        let running = listening_addresses(&addresses);
        match self {
            _ if 2 * running.len() <= addresses.len() => Ok(true),
            Self::Copy => Ok(false),
            Self::Refuse => Err(OfflineError::OldClusterRuns(running)),
        }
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
