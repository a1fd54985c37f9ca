//! The membership by which a forwarder recognises the members of its cluster.

use alloy_primitives::{B256, keccak256};
use blockraft_primitives::{ClusterAge, NodeId};
use http::{HeaderName, HeaderValue};
use serde::{Deserialize, Serialize};

/// The header of `/readyz` with the cluster id, and each member's Raft id and hashed Raft address.
pub const MEMBERSHIP_HEADER: HeaderName = HeaderName::from_static("x-blockraft-membership");
/// The header of `/readyz` with the [`ClusterOrigin`].
pub const ORIGIN_HEADER: HeaderName = HeaderName::from_static("x-blockraft-origin");

/// The cluster id and the members that a node reports to the forwarder's health probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MembershipReport {
    cluster_id: B256,
    members: Vec<ReportedMember>,
    /// The cluster's origin, which [`ORIGIN_HEADER`] carries.
    pub origin: ClusterOrigin,
}

/// The facts by which a forwarder orders the clusters of one chain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ClusterOrigin {
    /// The hash of the chain's first block.
    pub genesis_hash: B256,
    /// The time at which the cluster began to serve after a restore or a recovery, in Unix
    /// milliseconds.
    pub restored_at_ms: Option<u64>,
    /// The cluster's ages when the member responded.
    pub age: ClusterAge,
}

/// A cluster member in a probed node's report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ReportedMember {
    raft_id: NodeId,
    /// The hash of the member's Raft address. It distinguishes the clusters of release 850412d,
    /// whose Raft ids are plain numbers.
    address_hash: u64,
}

/// Encodes the value of [`MEMBERSHIP_HEADER`] from a cluster id, Raft ids and addresses.
pub fn membership_header(cluster_id: B256, members: &[(NodeId, String)]) -> HeaderValue {
    let items =
        members.iter().map(|(id, address)| format!("{id:x}-{:x}", hash_raft_address(address)));
    let items = items.collect::<Vec<_>>().join(",");
    HeaderValue::try_from(format!("{cluster_id};{items}")).expect("hex digits are printable")
}

impl MembershipReport {
    /// Decodes the value of [`MEMBERSHIP_HEADER`].
    pub fn from_header(value: &HeaderValue) -> Option<Self> {
        let parse = |item: &str| {
            let (id, address) = item.split_once('-')?;
            Some(ReportedMember {
                raft_id: u64::from_str_radix(id, 16).ok()?,
                address_hash: u64::from_str_radix(address, 16).ok()?,
            })
        };
        let (cluster_id, items) = value.to_str().ok()?.split_once(';')?;
        let members = items.split(',').map(parse).collect::<Option<_>>()?;
        Some(Self {
            cluster_id: cluster_id.parse().ok()?,
            members,
            origin: ClusterOrigin::default(),
        })
    }

    /// Returns the Raft ids of the members.
    pub fn raft_ids(&self) -> impl Iterator<Item = NodeId> {
        self.members.iter().map(|member| member.raft_id)
    }

    /// Returns the number of members.
    pub fn member_count(&self) -> usize {
        self.members.len()
    }

    /// Returns whether the reporting process belongs to the cluster with the membership `other`.
    pub fn belongs_to(&self, other: &Self) -> bool {
        self.cluster_id == other.cluster_id
            && self.members.iter().any(|member| other.members.contains(member))
    }

    /// Returns whether the reporting process belongs to a later cluster of the chain of `other`.
    pub fn is_restored_after(&self, other: &Self) -> bool {
        self.origin.genesis_hash == other.origin.genesis_hash
            && self.origin.restored_at_ms > other.origin.restored_at_ms
            && !self.belongs_to(other)
    }
}

fn hash_raft_address(address: &str) -> u64 {
    u64::from_be_bytes(*keccak256(address).first_chunk().expect("a hash has 32 bytes"))
}
