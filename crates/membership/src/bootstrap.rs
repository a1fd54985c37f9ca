//! Cluster bootstrap. A node without a log bootstraps a cluster with the other initial members once
//! all respond and none has a log; otherwise it waits until a cluster adds it.

use crate::NodeDiscoveryInfo;
use blockraft_primitives::{NodeId, node_number_from_raft_id};
use std::collections::{BTreeMap, BTreeSet};

/// The next step of a node that has no Raft log yet: bootstrap a cluster, join one, or wait.
#[derive(Debug, PartialEq, Eq)]
pub enum ClusterBootstrapStep {
    /// Bootstrap a new cluster with these members.
    Bootstrap(BTreeSet<NodeId>),
    /// Announce this node to the member at this address.
    Join(String),
    /// Neither bootstrap nor join a cluster yet, and try again later. The text says why.
    Wait(String),
}

/// The responses of the other initial members and of the nodes in `--peers`, by node number.
/// An error is the text for the operator.
pub type PeerDiscoveryResponses = BTreeMap<u64, Result<NodeDiscoveryInfo, String>>;

/// Decides whether a node without a log bootstraps a cluster, joins one, or waits.
#[derive(Clone, Copy, Debug)]
pub struct ClusterBootstrapPolicy {
    /// Whether the node may bootstrap a cluster. One that has abandoned a chain only joins.
    pub may_bootstrap: bool,
}

impl ClusterBootstrapPolicy {
    /// Decides the next bootstrap step. `may_have_cluster` means that an existing cluster may still
    /// count this node as a member.
    pub fn next_step(
        self,
        local: &NodeDiscoveryInfo,
        responses: &PeerDiscoveryResponses,
        may_have_cluster: bool,
    ) -> ClusterBootstrapStep {
        let number = node_number_from_raft_id(local.id);
        if let Some(member) = responses.values().flatten().find(|peer| !peer.members.is_empty()) {
            let leader = member.leader.unwrap_or(member.id);
            return match member.members.get(&leader) {
                Some(address) => ClusterBootstrapStep::Join(address.clone()),
                None => ClusterBootstrapStep::Wait(format!(
                    "node {} belongs to a cluster that has no leader: start its other members",
                    node_number_from_raft_id(member.id)
                )),
            };
        }
        if !self.may_bootstrap || !local.founders.contains(&number) {
            return ClusterBootstrapStep::Wait(
                "waiting to be added to a cluster with `blockraft member add`".to_owned(),
            );
        }
        for (expected, response) in responses {
            match response {
                Err(reason) if !local.founders.contains(expected) => {
                    return ClusterBootstrapStep::Wait(format!(
                        "node {expected} of --peers may belong to an existing cluster, and is not available: {reason}"
                    ));
                }
                Err(reason) => {
                    return ClusterBootstrapStep::Wait(format!(
                        "creating a cluster requires all nodes of --members, and node {expected} \
                         is not available: {reason}"
                    ));
                }
                Ok(peer) if node_number_from_raft_id(peer.id) != *expected => {
                    let got = node_number_from_raft_id(peer.id);
                    let flag =
                        if local.founders.contains(expected) { "--members" } else { "--peers" };
                    return ClusterBootstrapStep::Wait(format!(
                        "{flag} names node {expected}, but node {got} responds at its address: correct {flag} or --node-id"
                    ));
                }
                Ok(_) if !local.founders.contains(expected) => {}
                Ok(peer) if peer.founders != local.founders => {
                    return ClusterBootstrapStep::Wait(format!(
                        "--members lists the nodes {:?} here but {:?} on node {expected}: give all \
                         initial members the same list",
                        local.founders, peer.founders
                    ));
                }
                Ok(_) => {}
            }
        }
        if may_have_cluster {
            return ClusterBootstrapStep::Wait(
                "waiting to be contacted by this node's former cluster, if it had one".to_owned(),
            );
        }
        match local.founders.first() {
            Some(first) if *first != number => ClusterBootstrapStep::Wait(format!(
                "waiting for node {first} to create the cluster"
            )),
            _ => {
                let peers = local.founders.iter().filter_map(|it| responses.get(it)?.as_ref().ok());
                ClusterBootstrapStep::Bootstrap(
                    peers.map(|peer| peer.id).chain([local.id]).collect(),
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blockraft_primitives::generate_raft_id;

    fn id(number: u64) -> NodeId {
        generate_raft_id(number, 5).unwrap()
    }

    /// A node without a log that was started with `--members` of these numbers.
    fn node_without_log(number: u64, founders: &[u64]) -> NodeDiscoveryInfo {
        let founders = founders.iter().copied().collect();
        NodeDiscoveryInfo { id: id(number), founders, ..NodeDiscoveryInfo::default() }
    }

    fn plan(
        local: &NodeDiscoveryInfo,
        peers: &PeerDiscoveryResponses,
        may_bootstrap: bool,
        may_have_cluster: bool,
    ) -> ClusterBootstrapStep {
        ClusterBootstrapPolicy { may_bootstrap }.next_step(local, peers, may_have_cluster)
    }

    fn wait(reason: &str) -> ClusterBootstrapStep {
        ClusterBootstrapStep::Wait(reason.to_owned())
    }

    #[test]
    fn initial_member_with_the_lowest_id_bootstraps_the_cluster() {
        let all = [1, 2, 3].map(|number| node_without_log(number, &[1, 2, 3]));
        let plan_of = |number: usize| {
            let peers = all.iter().filter(|peer| peer.id != all[number - 1].id);
            let responses =
                peers.map(|peer| (node_number_from_raft_id(peer.id), Ok(peer.clone()))).collect();
            plan(&all[number - 1], &responses, true, false)
        };
        assert_eq!(plan_of(1), ClusterBootstrapStep::Bootstrap([1, 2, 3].map(id).into()));
        assert_eq!(plan_of(2), wait("waiting for node 1 to create the cluster"));
        assert_eq!(plan_of(3), wait("waiting for node 1 to create the cluster"));
    }

    #[test]
    fn cluster_is_not_bootstrapped_while_any_peer_may_have_a_log() {
        let local = node_without_log(1, &[1, 2, 3]);
        let second = Ok(node_without_log(2, &[1, 2, 3]));
        let check = |third, expected| {
            let responses = BTreeMap::from([(2, second.clone()), (3, third)]);
            assert_eq!(plan(&local, &responses, true, false), expected);
        };
        check(
            Err("connection refused".to_owned()),
            wait(
                "creating a cluster requires all nodes of --members, and node 3 is not available: \
                 connection refused",
            ),
        );
        let members = BTreeMap::from([(2, "old:2".to_owned()), (3, "c:1".to_owned())]);
        let with_log = NodeDiscoveryInfo { id: 3, members, ..node_without_log(3, &[3]) };
        check(Ok(with_log.clone()), ClusterBootstrapStep::Join("c:1".to_owned()));
        check(
            Ok(NodeDiscoveryInfo { leader: Some(2), ..with_log }),
            ClusterBootstrapStep::Join("old:2".to_owned()),
        );
        check(
            Ok(node_without_log(3, &[3])),
            wait(
                "--members lists the nodes {1, 2, 3} here but {3} on node 3: give all initial \
                 members the same list",
            ),
        );
        check(
            Ok(node_without_log(1, &[1, 2, 3])),
            wait(
                "--members names node 3, but node 1 responds at its address: correct --members or --node-id",
            ),
        );
    }

    #[test]
    fn sole_founder_bootstraps_only_after_every_peer_has_reported_no_log() {
        let local = node_without_log(1, &[1]);
        let members = BTreeMap::from([(id(3), "c:1".to_owned())]);
        let states = |number| {
            let with_log =
                NodeDiscoveryInfo { members: members.clone(), ..node_without_log(3, &[1]) };
            [Ok(node_without_log(number, &[])), Err("timed out".to_owned()), Ok(with_log)]
        };
        for second in states(2) {
            for third in states(3) {
                let responses = BTreeMap::from([(2, second.clone()), (3, third)]);
                let has_cluster = responses.values().flatten().any(|it| !it.members.is_empty());
                let silent = responses.iter().find(|(_, response)| response.is_err());
                let expected = match silent {
                    _ if has_cluster => ClusterBootstrapStep::Join("c:1".to_owned()),
                    Some((number, _)) => wait(&format!(
                        "node {number} of --peers may belong to an existing cluster, and is not available: timed out"
                    )),
                    None => ClusterBootstrapStep::Bootstrap([id(1)].into()),
                };
                assert_eq!(plan(&local, &responses, true, false), expected, "{responses:?}");
            }
        }
    }

    #[test]
    fn sole_founder_waits_while_another_node_responds_at_the_address_of_a_peer() {
        let local = node_without_log(1, &[1]);
        for got in [1, 3] {
            let responses = BTreeMap::from([(2, Ok(node_without_log(got, &[1])))]);
            let expected = wait(&format!(
                "--peers names node 2, but node {got} responds at its address: correct --peers or --node-id"
            ));
            assert_eq!(plan(&local, &responses, true, false), expected);
        }
    }

    #[test]
    fn single_node_cluster_bootstraps_when_no_peer_makes_contact() {
        let local = node_without_log(1, &[1]);
        let plan_standalone = |may_bootstrap, may_have_cluster| {
            plan(&local, &BTreeMap::new(), may_bootstrap, may_have_cluster)
        };
        assert_eq!(plan_standalone(true, false), ClusterBootstrapStep::Bootstrap([id(1)].into()));
        assert_eq!(
            plan_standalone(true, true),
            wait("waiting to be contacted by this node's former cluster, if it had one")
        );
        assert_eq!(
            plan_standalone(false, false),
            wait("waiting to be added to a cluster with `blockraft member add`")
        );
    }
}
