//! Cluster recovery: inspects the log of a stopped member, and forces a single-member cluster. This
//! serves the last member of a cluster that has permanently lost its majority, or the first member
//! of a cluster that starts from a snapshot.

use crate::{
    MemberAddresses,
    codec::{corruption_error, decode_entry, decode_postcard, encode_entry, encode_postcard},
    config::APPLY_BYTES_MAX,
    log::{RaftLogDevice, load_log_cache},
    skip_lost_log_entries,
    types::{EntryPayload, LogId, RaftEntry, StoredMembership, Vote, to_log_id, to_log_position},
};
use blockraft_primitives::{AppliedLogPosition, NodeId, RaftLogPosition};
use blockraft_storage::{RaftLogRecord, StorageError};
use std::collections::{BTreeMap, BTreeSet};

/// The last entry and the membership of a stopped member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberRaftLogSummary {
    /// The position of the last entry in the member's log. Among several survivors, the one with
    /// the greatest position has the most complete log.
    pub last_position: RaftLogPosition,
    /// The cluster's members, according to the newest membership that this member has.
    pub cluster_members: BTreeMap<NodeId, MemberAddresses>,
    /// The ids of the voters among the members.
    pub voters: BTreeSet<NodeId>,
}

/// Inspects the log of a stopped member. `applied` is the position of its state machine.
pub fn summarize_member_log(
    log: &dyn RaftLogDevice,
    applied: &AppliedLogPosition,
) -> Result<MemberRaftLogSummary, StorageError> {
    // A snapshot may have been installed before the log was purged.
    let last =
        load_log_cache(log)?.last_log_id().as_ref().map(to_log_position).max(applied.position);
    let mut membership = StoredMembership::default();
    if !applied.membership.is_empty() {
        let read = decode_postcard(&applied.membership);
        membership = read.map_err(|error| corruption_error("the stored membership", &error))?;
    }
    for found in read_logged_memberships(log)? {
        if membership.log_id().is_none_or(|known| *found.log_id() > Some(known)) {
            membership = found;
        }
    }
    let members = membership.membership().nodes().map(|(id, member)| (*id, member.clone()));
    let voters = membership.membership().voter_ids().collect();
    Ok(MemberRaftLogSummary {
        last_position: last.unwrap_or_default(),
        cluster_members: members.collect(),
        voters,
    })
}

/// Returns the index of the last entry that a stopped member knew to be committed. It may lag
/// behind acknowledgements.
pub fn read_committed_index(log: &dyn RaftLogDevice) -> Result<Option<u64>, StorageError> {
    let mark = log.read_committed().map(|bytes| decode_postcard::<LogId>(&bytes)).transpose();
    let mark = mark.map_err(|error| corruption_error("the Raft log's commit marker", &error))?;
    Ok(mark.map(|id| id.index).max(log.read_commit_hint()))
}

/// Returns the membership at the applied position.
pub fn applied_cluster_members(
    applied: &AppliedLogPosition,
) -> Result<BTreeMap<NodeId, MemberAddresses>, StorageError> {
    if applied.membership.is_empty() {
        return Ok(BTreeMap::new());
    }
    let read = decode_postcard::<StoredMembership>(&applied.membership);
    let membership = read.map_err(|error| corruption_error("the stored membership", &error))?;
    Ok(membership.membership().nodes().map(|(id, member)| (*id, member.clone())).collect())
}

/// Returns all members that appear in the log, and whether the log reaches back to the cluster's
/// bootstrap.
pub fn all_members_in_log(
    log: &dyn RaftLogDevice,
) -> Result<(BTreeSet<NodeId>, bool), StorageError> {
    let mut member_ids = BTreeSet::new();
    for found in read_logged_memberships(log)? {
        member_ids.extend(found.membership().nodes().map(|(id, _)| *id));
    }
    Ok((member_ids, log.bounds()?.first == Some(0)))
}

/// Returns the Raft addresses of all memberships in the log.
pub fn all_addresses_in_log(log: &dyn RaftLogDevice) -> Result<BTreeSet<String>, StorageError> {
    let mut addresses = BTreeSet::new();
    for found in read_logged_memberships(log)? {
        addresses.extend(found.membership().nodes().map(|(_, member)| member.raft_addr.clone()));
    }
    Ok(addresses)
}

/// Returns every membership in the log, oldest first.
fn read_logged_memberships(log: &dyn RaftLogDevice) -> Result<Vec<StoredMembership>, StorageError> {
    let bounds = log.bounds()?;
    let (mut next, end) = match (bounds.first, bounds.last) {
        (Some(first), Some(last)) => (first, last + 1),
        _ => (0, 0),
    };
    let mut memberships = Vec::new();
    while next < end {
        let records = log.read(next..end, APPLY_BYTES_MAX)?;
        let Some(newest) = records.last() else { break };
        next = newest.index + 1;
        for record in records {
            let entry = decode_entry(record.index, &record.bytes).map_err(|error| {
                corruption_error(&format!("log entry {}", record.index), &error)
            })?;
            if let EntryPayload::Membership(found) = entry.payload {
                memberships.push(StoredMembership::new(Some(entry.log_id), found));
            }
        }
    }
    Ok(memberships)
}

/// Rewrites the log of a stopped member so that it is the only member of its cluster. Its whole log
/// is committed when it starts, including entries that the lost members had not acknowledged;
/// entries that only they had are lost. They must never contact it again.
pub fn force_single_member_cluster(
    log: &dyn RaftLogDevice,
    applied: &AppliedLogPosition,
    id: NodeId,
    member: MemberAddresses,
) -> Result<(), StorageError> {
    force_membership(log, applied, id, BTreeMap::from([(id, member)])).map(drop)
}

/// Appends a membership of `voters` to the log of the stopped member `id`, and returns the position
/// of a state machine that has applied that entry. Every voter must get the same entry, on the same
/// log and state.
pub fn force_membership(
    log: &dyn RaftLogDevice,
    applied: &AppliedLogPosition,
    id: NodeId,
    voters: BTreeMap<NodeId, MemberAddresses>,
) -> Result<AppliedLogPosition, StorageError> {
    skip_lost_log_entries(log, applied)?;
    log.set_quarantined(false)?;
    let cache = load_log_cache(log)?;
    let logged = cache.last_log_id().as_ref().map(to_log_position);
    let last = logged.max(applied.position);
    if let Some(installed) = last.filter(|_| last > logged) {
        // The state came from a snapshot, so the log continues from the snapshot's index.
        log.purge_to(installed.index, &encode_postcard(&to_log_id(&installed)))?;
    }
    let voted = cache.vote.map_or(0, |vote| vote.leader_id.term);
    let term = voted.max(last.map_or(0, |last| last.term)) + 1;
    // The log is written as if this member had been elected and had proposed the membership.
    log.save_vote(&encode_postcard(&Vote::new(term, id)))?;
    let ids = vec![voters.keys().copied().collect::<BTreeSet<_>>()];
    let membership = openraft::Membership::new(ids, voters).expect("every voter is a member");
    let index = last.map_or(0, |last| last.index + 1);
    let position = RaftLogPosition { term, leader: 0, index };
    let log_id = to_log_id(&position);
    let stored = encode_postcard(&StoredMembership::new(Some(log_id), membership.clone()));
    let entry = RaftEntry { log_id, payload: EntryPayload::Membership(membership) };
    log.append(&[RaftLogRecord { index, bytes: encode_entry(&entry) }])?;
    // No other member has entries that this one may have lost.
    log.save_catch_up_index(0)?;
    Ok(AppliedLogPosition {
        position: Some(position),
        membership: stored,
        next_admission: applied.next_admission,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::MemoryLog;

    fn position(term: u64, index: u64) -> RaftLogPosition {
        RaftLogPosition { term, leader: 0, index }
    }

    /// Forces a single-member cluster on a log of `entries` blank entries of term 1. Returns the
    /// log's first index and its summary.
    fn force_on_blank_log(
        entries: u64,
        applied: Option<RaftLogPosition>,
    ) -> (Option<u64>, MemberRaftLogSummary) {
        let log = MemoryLog::default();
        for index in 0..entries {
            let log_id = to_log_id(&position(1, index));
            let bytes = encode_entry(&RaftEntry { log_id, payload: EntryPayload::Blank });
            log.append(&[RaftLogRecord { index, bytes }]).unwrap();
        }
        let applied = AppliedLogPosition { position: applied, ..AppliedLogPosition::default() };
        force_single_member_cluster(&log, &applied, 7, MemberAddresses::default()).unwrap();
        (log.bounds().unwrap().first, summarize_member_log(&log, &applied).unwrap())
    }

    #[test]
    fn forced_membership_entry_follows_the_last_log_index_and_term() {
        let cluster_members = BTreeMap::from([(7, MemberAddresses::default())]);
        let expected = |first, term, index| {
            let cluster_members = cluster_members.clone();
            let voters = BTreeSet::from([7]);
            (
                Some(first),
                MemberRaftLogSummary {
                    last_position: position(term, index),
                    cluster_members,
                    voters,
                },
            )
        };
        assert_eq!(force_on_blank_log(5, Some(position(1, 3))), expected(0, 2, 5));
        // A snapshot was installed, but the log was not purged yet.
        assert_eq!(force_on_blank_log(5, Some(position(3, 100))), expected(101, 4, 101));
        assert_eq!(force_on_blank_log(0, Some(position(3, 100))), expected(101, 4, 101));
        assert_eq!(force_on_blank_log(0, None), expected(0, 1, 0));
    }
}
