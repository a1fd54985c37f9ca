//! Keeps a cluster that was moved or copied away from its former addresses, by the rules of
//! [`PeerAddressHistory`].

use super::raft_options::RaftOptions;
use blockraft_membership::{PeerAddressHistory, PeerDialPolicy, StartupAddresses};
use blockraft_pipeline::{ChainError, run_blocking_task};
use blockraft_primitives::{AppliedLogPosition, NodeId, node_number_from_raft_id};
use blockraft_raft::{
    MemberAddresses, PeerTransport, RaftLogDevice, RaftStatus, all_addresses_in_log,
    applied_cluster_members, summarize_member_log,
};
use blockraft_storage::{MarkerFile, StorageError, Store};
use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket},
    path::Path,
    path::PathBuf,
    time::Duration,
};
use tokio::{sync::watch, time::sleep};

/// The interval between checks of the membership, while some addresses must not be dialled.
const MEMBERSHIP_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The addresses that a member may dial, and its record of them in the data directory.
#[derive(Clone, Debug, Default)]
pub struct RelocationTracker {
    /// The addresses that this member may connect to.
    pub policy: PeerDialPolicy,
    history: PeerAddressHistory,
    /// The directory that holds the history; `None` for a single member, which needs none.
    datadir: Option<PathBuf>,
}

impl RelocationTracker {
    /// Compares `--members` with the stored membership, and records the result. Blocks on the disk,
    /// and on DNS if the two share no address.
    pub fn load(
        options: &RaftOptions,
        datadir: &Path,
        id: NodeId,
        log: &dyn RaftLogDevice,
        applied: &AppliedLogPosition,
    ) -> Result<Self, StorageError> {
        let listed = options.members.iter();
        let mut addresses = StartupAddresses {
            number: node_number_from_raft_id(id),
            listed: listed.map(|(number, member)| (*number, member.raft_addr.clone())).collect(),
            ..StartupAddresses::default()
        };
        let numbered = |(id, member): (NodeId, MemberAddresses)| {
            (node_number_from_raft_id(id), member.raft_addr)
        };
        addresses.stored = applied_cluster_members(applied)?.into_iter().map(numbered).collect();
        // A standalone node has another port in every run.
        if options.is_standalone && !addresses.has_other_members() {
            return Ok(Self::default());
        }
        // An ordinary start does not read the whole log.
        if addresses.stored.is_empty() || addresses.are_disjoint() {
            let newest = summarize_member_log(log, applied)?.cluster_members;
            addresses.stored = newest.into_iter().map(numbered).collect();
            addresses.logged = all_addresses_in_log(log)?;
            addresses.logged.extend(membership_addresses(applied)?);
        }

        let before: PeerAddressHistory =
            MarkerFile::PeerAddresses.read(datadir).unwrap_or_default();
        let mut history = before.clone();
        let policy =
            history.record_start(&addresses, |address| is_own_socket(address, options.listen_addr));
        let datadir = addresses.has_other_members().then(|| datadir.to_owned());
        let tracker = Self { policy, history, datadir };
        // A full disk prevents only a start that has new addresses to avoid.
        if tracker.history != before
            && let Err(error) = tracker.save()
            && !tracker.history.former.is_subset(&before.former)
        {
            return Err(error);
        }

        if tracker.policy.only.is_some() {
            tracing::warn!(
                former = ?tracker.policy.former,
                "--members shares no address with the stored membership, so this cluster was moved or copied: this \
                 node dials only the addresses in --members, and the leader will record them"
            );
        }
        Ok(tracker)
    }

    /// Relaxes the transport's policy as the membership loses its former addresses. Ends when none
    /// is left.
    pub async fn run(
        mut self,
        store: Store,
        transport: PeerTransport,
        raft: watch::Receiver<RaftStatus>,
    ) {
        while self.policy != PeerDialPolicy::default() {
            sleep(MEMBERSHIP_CHECK_INTERVAL).await;
            let status = raft.borrow().clone();
            match self.with_current_membership(&store, status).await {
                Ok(updated) => self = updated,
                Err(error) => tracing::debug!(%error, "failed to record the cluster's addresses"),
            }
            transport.set_dial_policy(self.policy.clone());
        }
    }

    /// Returns the tracker for the store's membership, after saving any change of its history.
    async fn with_current_membership(
        &self,
        store: &Store,
        status: RaftStatus,
    ) -> Result<Self, ChainError> {
        let mut updated = self.clone();
        updated.policy.observe_memberships(
            &status.members.into_iter().map(|member| member.addresses.raft_addr).collect(),
            &membership_addresses(&store.applied_position())?,
            &membership_addresses(&store.persisted_position())?,
        );
        if updated.policy.former == updated.history.former {
            return Ok(updated);
        }
        updated.history.former.clone_from(&updated.policy.former);
        run_blocking_task(move || Ok(updated.save().map(|()| updated)?)).await
    }

    fn save(&self) -> Result<(), StorageError> {
        let Some(datadir) = &self.datadir else { return Ok(()) };
        MarkerFile::PeerAddresses.write(datadir, &self.history)
    }
}

fn membership_addresses(applied: &AppliedLogPosition) -> Result<BTreeSet<String>, StorageError> {
    Ok(applied_cluster_members(applied)?.into_values().map(|member| member.raft_addr).collect())
}

/// Returns whether `address` denotes the socket that this process listens on. Nothing is sent to
/// it.
fn is_own_socket(address: &str, listen_addr: SocketAddr) -> bool {
    let is_literal = address.parse::<SocketAddr>().is_ok();
    let is_own = |resolved: SocketAddr| {
        if !listen_addr.ip().is_unspecified() || resolved.port() != listen_addr.port() {
            return resolved == listen_addr;
        }
        // A cloned machine may map the host name of its original to loopback.
        if resolved.ip().is_loopback() { is_literal } else { is_local_ip(resolved) }
    };
    address.to_socket_addrs().is_ok_and(|mut resolved| resolved.any(is_own))
}

/// Returns whether the IP address belongs to this machine, whose route to it then begins at the
/// address itself. Binding to it proves nothing where `ip_nonlocal_bind` is set.
fn is_local_ip(address: SocketAddr) -> bool {
    let any: IpAddr =
        if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let source = UdpSocket::bind((any, 0)).and_then(|socket| {
        socket.connect(address)?;
        socket.local_addr()
    });
    source.is_ok_and(|source| source.ip() == address.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_socket_has_the_port_and_an_address_of_the_listener() {
        for (address, listen_addr, expected) in [
            ("127.0.0.1:8645", "127.0.0.1:8645", true),
            ("127.0.0.1:8645", "127.0.0.1:8646", false),
            ("127.0.0.1:8645", "127.0.0.2:8645", false),
            ("127.0.0.1:8645", "0.0.0.0:8645", true),
            ("127.0.0.1:8645", "0.0.0.0:8646", false),
            ("localhost:8645", "0.0.0.0:8645", false),
            ("no port", "0.0.0.0:8645", false),
        ] {
            let is_own = is_own_socket(address, listen_addr.parse().unwrap());
            assert_eq!(is_own, expected, "{address} at {listen_addr}");
        }
        assert!(is_local_ip("127.0.0.1:8645".parse().unwrap()));
    }
}
