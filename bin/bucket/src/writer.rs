//! The record of a prefix's writer, and the rule by which a cluster is recognised in it.
//!
//! A copy of a cluster has all of its ids. It differs only in where its members run, so the record
//! holds each member's address and data directory.

use crate::history::{AppliedLog, LogEntryId};
use alloy_primitives::B256;
use blockraft_node::placement::MemberPlacement;
use blockraft_primitives::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

pub(crate) const WRITER_RECORD_VERSION: u32 = 1;

/// The cluster of a running member.
#[derive(Clone, Debug)]
pub(crate) struct RunningCluster {
    pub(crate) identity: ClusterIdentity,
    pub(crate) log: AppliedLog,
}

/// A cluster, and where its members run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ClusterIdentity {
    pub(crate) cluster_id: B256,
    /// The chain id of its genesis, which the hash of block 0 does not cover.
    pub(crate) chain_id: Option<u64>,
    /// The members, by their Raft ids.
    pub(crate) members: BTreeMap<NodeId, MemberPlacement>,
}

/// Names the only cluster that may save to a prefix. The record with the highest number holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct WriterRecord {
    pub(crate) version: u32,
    /// The series to which the writer saves.
    pub(crate) series: String,
    pub(crate) cluster: ClusterIdentity,
    /// The backup from which the writer has continued, if it has taken the prefix over.
    pub(crate) continues: Option<BackupId>,
    /// The last entry of the writer's log when it got the prefix.
    pub(crate) last_entry: Option<LogEntryId>,
}

/// A backup below a prefix.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BackupId {
    pub(crate) series: String,
    pub(crate) number: u64,
}

impl ClusterIdentity {
    /// Returns whether this is the recorded cluster: one of its members has stayed in its place.
    /// Addresses alone decide only if no directory can be compared.
    pub(crate) fn is_same_as(&self, recorded: &Self) -> bool {
        let mut has_same_address = false;
        let mut has_other_directory = false;
        for (id, member) in &self.members {
            let Some(earlier) = recorded.members.get(id) else { continue };
            if is_known_to_differ(&member.raft_addr, &earlier.raft_addr) {
                continue;
            }
            if is_known_to_differ(&member.directory, &earlier.directory) {
                has_other_directory = true;
            } else if member.directory.is_some() && earlier.directory.is_some() {
                return self.cluster_id == recorded.cluster_id;
            } else {
                has_same_address = true;
            }
        }
        self.cluster_id == recorded.cluster_id && has_same_address && !has_other_directory
    }

    /// Returns this cluster with the recorded facts that it lacks, such as the directory of a
    /// member that is down.
    pub(crate) fn completed_from(&self, recorded: &Self) -> Self {
        let mut completed = self.clone();
        completed.chain_id = self.chain_id.or(recorded.chain_id);
        for (id, member) in &mut completed.members {
            let Some(earlier) = recorded.members.get(id) else { continue };
            member.raft_addr = member.raft_addr.take().or_else(|| earlier.raft_addr.clone());
            member.directory = member.directory.or(earlier.directory);
        }
        completed
    }

    /// Returns the members' Raft addresses.
    pub(crate) fn addresses(&self) -> Vec<String> {
        self.members.values().filter_map(|member| member.raft_addr.clone()).collect()
    }
}

fn is_known_to_differ<T: PartialEq>(first: &Option<T>, second: &Option<T>) -> bool {
    first.is_some() && second.is_some() && first != second
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a cluster from each member's id, address and directory. Empty values are unknown.
    fn cluster(members: &[(NodeId, &str, u64)]) -> ClusterIdentity {
        let members = members.iter().map(|&(id, address, directory)| {
            let raft_addr = (!address.is_empty()).then(|| address.to_owned());
            (id, MemberPlacement { raft_addr, directory: (directory != 0).then_some(directory) })
        });
        ClusterIdentity { cluster_id: B256::ZERO, chain_id: Some(7), members: members.collect() }
    }

    #[test]
    fn cluster_is_recognised_while_one_member_has_stayed() {
        let recorded = cluster(&[(1, "a", 10), (2, "b", 20), (3, "c", 0)]);
        for (case, members, expected) in [
            ("unchanged", &[(1, "a", 10), (2, "b", 20), (3, "c", 30)][..], true),
            ("all but one replaced", &[(2, "b", 20), (4, "d", 40), (5, "e", 50)], true),
            ("one on another disk", &[(1, "a", 11), (2, "b", 20)], true),
            ("one at another address", &[(1, "x", 10), (2, "b", 20)], true),
            ("no directory to compare", &[(1, "a", 0), (3, "c", 30)], true),
            ("a devnet, whose ports change", &[(1, "", 10)], true),
            ("a copy of the files", &[(1, "a", 11), (2, "b", 0), (3, "c", 31)], false),
            ("a copy of a devnet", &[(1, "", 11)], false),
            ("a copy of the disks", &[(1, "x", 10), (2, "y", 20), (3, "z", 30)], false),
            ("restored in place", &[(4, "a", 10), (5, "b", 20)], false),
        ] {
            assert_eq!(cluster(members).is_same_as(&recorded), expected, "{case}");
        }

        let renamed = ClusterIdentity { cluster_id: B256::repeat_byte(1), ..recorded.clone() };
        assert!(!renamed.is_same_as(&recorded));
    }

    #[test]
    fn member_that_is_down_keeps_its_recorded_directory() {
        let recorded = cluster(&[(1, "a", 10), (2, "b", 20), (3, "c", 30)]);
        let present = cluster(&[(1, "a", 11), (2, "b", 0), (4, "d", 0)]);
        let expected = cluster(&[(1, "a", 11), (2, "b", 20), (4, "d", 0)]);
        assert_eq!(present.completed_from(&recorded), expected);
    }

    #[test]
    fn record_format_is_stable() {
        let record = WriterRecord {
            version: WRITER_RECORD_VERSION,
            series: "s".to_owned(),
            cluster: cluster(&[(1, "a", 10)]),
            continues: Some(BackupId { series: "t".to_owned(), number: 3 }),
            last_entry: Some(LogEntryId { index: 9, leadership: 70 }),
        };
        let json = format!(
            r#"{{"version":1,"series":"s","cluster":{{"clusterId":"{}","chainId":7,"members":{{"1":{{"raftAddr":"a","directory":10}}}}}},"continues":{{"series":"t","number":3}},"lastEntry":{{"index":9,"leadership":70}}}}"#,
            B256::ZERO
        );
        assert_eq!(serde_json::to_string(&record).unwrap(), json);
        assert_eq!(serde_json::from_str::<WriterRecord>(&json).unwrap(), record);
    }
}
