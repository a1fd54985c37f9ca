//! Finds out whether the cluster that writes to a prefix still runs. Only a response proves
//! anything, because a firewall is as silent as a machine that is gone.

use crate::bundle::{RAFT_PORT, RPC_PORT};
use blockraft_options::CLUSTER_PORT_DEFAULT;
use serde::{Deserialize, Serialize};
use std::{
    net::{IpAddr, SocketAddr, TcpStream, ToSocketAddrs},
    thread,
    time::Duration,
};

const CONNECT_WAIT: Duration = Duration::from_secs(2);
/// The number of members that are tried, and of addresses for each.
const PROBED_COUNT_MAX: usize = 16;

/// The members of a prefix's writer, and the machines that do not count as another cluster's.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct WriterProbe {
    /// Raft addresses, as `host:port`.
    pub(crate) members: Vec<String>,
    pub(crate) own_addresses: Vec<IpAddr>,
}

impl WriterProbe {
    /// Returns the members that accept a connection from this computer.
    pub(crate) fn responding_members(&self) -> Vec<String> {
        thread::scope(|scope| {
            let members = self.members.iter().take(PROBED_COUNT_MAX);
            let probes: Vec<_> = members
                .map(|member| scope.spawn(move || self.responds(member).then(|| member.clone())))
                .collect();
            probes.into_iter().filter_map(|probe| probe.join().expect("it only connects")).collect()
        })
    }

    fn responds(&self, member: &str) -> bool {
        let addresses = member.to_socket_addrs().into_iter().flatten().take(PROBED_COUNT_MAX);
        let foreign = addresses.filter(|it| !self.own_addresses.contains(&it.ip().to_canonical()));
        foreign
            .flat_map(service_addresses)
            .any(|address| TcpStream::connect_timeout(&address, CONNECT_WAIT).is_ok())
    }
}

/// Returns the addresses of a member's services. The firewall of a cluster's folder closes the Raft
/// port to all but the members, and opens the other two to clients and operators.
fn service_addresses(raft: SocketAddr) -> Vec<SocketAddr> {
    if raft.port() != RAFT_PORT || raft.ip().is_loopback() {
        return vec![raft];
    }
    [RPC_PORT, CLUSTER_PORT_DEFAULT, RAFT_PORT].map(|port| SocketAddr::new(raft.ip(), port)).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_ports_are_tried_only_for_a_machine_with_the_usual_layout() {
        for (raft, expected) in [
            ("192.0.2.1:8645", vec![8545, 8544, 8645]),
            ("192.0.2.1:9645", vec![9645]),
            ("127.0.0.1:8645", vec![8645]),
        ] {
            let addresses = service_addresses(raft.parse().unwrap());
            assert_eq!(addresses.iter().map(SocketAddr::port).collect::<Vec<_>>(), expected);
        }
    }
}
