//! Cluster recovery: inspects the log of a stopped member, and forces a single-member cluster. This
//! serves the last member of a cluster that has permanently lost its majority, or the first member
//! of a cluster that starts from a snapshot.

use crate::{
    Member,
    codec::{corrupt, decode, decode_entry, encode, encode_entry},
    config::APPLY_BYTES_MAX,
    log::{LogDevice, open_cache},
    skip_lost_entries,
    types::{Entry, EntryPayload, LogId, StoredMembership, Vote, log_id, position},
};
use blockraft_primitives::{AppliedPosition, LogPosition, NodeId};
use blockraft_storage::{LogRecord, StorageError};
use std::collections::{BTreeMap, BTreeSet};

/// The last entry and the membership of a stopped member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Survivor {
    /// The position of the last entry in the member's log. Among several survivors, the one with
    /// the greatest position has the most complete log.
    pub last: LogPosition,
    /// The cluster's members, according to the newest membership that this member has.
    pub members: BTreeMap<NodeId, Member>,
    /// The ids of the voters among the members.
    pub voters: BTreeSet<NodeId>,
}

/// Inspects the log of a stopped member. `applied` is the position of its state machine.
pub fn survey(log: &dyn LogDevice, applied: &AppliedPosition) -> Result<Survivor, StorageError> {
    // A snapshot may have been installed before the log was purged.
    let last = open_cache(log)?.last().as_ref().map(position).max(applied.position);
    let mut membership = StoredMembership::default();
    if !applied.membership.is_empty() {
        let read = decode(&applied.membership);
        membership = read.map_err(|error| corrupt("the stored membership", &error))?;
    }
    for found in memberships(log)? {
        if membership.log_id().is_none_or(|known| *found.log_id() > Some(known)) {
            membership = found;
        }
    }
    let members = membership.membership().nodes().map(|(id, member)| (*id, member.clone()));
    let voters = membership.membership().voter_ids().collect();
    Ok(Survivor { last: last.unwrap_or_default(), members: members.collect(), voters })
}

/// Returns the index of the last entry that a stopped member knew to be committed. It may lag
/// behind acknowledgements.
pub fn committed_index(log: &dyn LogDevice) -> Result<Option<u64>, StorageError> {
    let mark = log.read_committed().map(|bytes| decode::<LogId>(&bytes)).transpose();
    Ok(mark.map_err(|error| corrupt("commit mark", &error))?.map(|id| id.index))
}

/// Returns the membership at the applied position.
pub fn members_at(applied: &AppliedPosition) -> Result<BTreeMap<NodeId, Member>, StorageError> {
    if applied.membership.is_empty() {
        return Ok(BTreeMap::new());
    }
    let read = decode::<StoredMembership>(&applied.membership);
    let membership = read.map_err(|error| corrupt("the stored membership", &error))?;
    Ok(membership.membership().nodes().map(|(id, member)| (*id, member.clone())).collect())
}

/// Returns all members that appear in the log, and whether the log reaches back to the cluster's
/// bootstrap.
pub fn members_ever(log: &dyn LogDevice) -> Result<(BTreeSet<NodeId>, bool), StorageError> {
    let mut member_ids = BTreeSet::new();
    for found in memberships(log)? {
        member_ids.extend(found.membership().nodes().map(|(id, _)| *id));
    }
    Ok((member_ids, log.bounds()?.first == Some(0)))
}

/// Returns every membership in the log, oldest first.
fn memberships(log: &dyn LogDevice) -> Result<Vec<StoredMembership>, StorageError> {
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
            let entry = decode_entry(record.index, &record.bytes)
                .map_err(|error| corrupt(&format!("log entry {}", record.index), &error))?;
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
pub fn go_alone(
    log: &dyn LogDevice,
    applied: &AppliedPosition,
    id: NodeId,
    member: Member,
) -> Result<(), StorageError> {
    skip_lost_entries(log, applied)?;
    log.set_quarantined(false)?;
    let cache = open_cache(log)?;
    let logged = cache.last().as_ref().map(position);
    let last = logged.max(applied.position);
    if let Some(installed) = last.filter(|_| last > logged) {
        // The state came from a snapshot, so the log continues from the snapshot's index.
        log.purge_to(installed.index, &encode(&log_id(&installed)))?;
    }
    let voted = cache.vote.map_or(0, |vote| vote.leader_id.term);
    let term = voted.max(last.map_or(0, |last| last.term)) + 1;
    // The log is written as if this member had been elected and had proposed to remove the others.
    log.save_vote(&encode(&Vote::new(term, id)))?;
    let voters = vec![BTreeSet::from([id])];
    let membership = openraft::Membership::new(voters, BTreeMap::from([(id, member)]))
        .expect("the only voter is a member");
    let index = last.map_or(0, |last| last.index + 1);
    let log_id = log_id(&LogPosition { term, leader: 0, index });
    let entry = Entry { log_id, payload: EntryPayload::Membership(membership) };
    log.append(&[LogRecord { index, bytes: encode_entry(&entry) }])?;
    // No other member has entries that this one may have lost.
    log.save_needed(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::MemoryLog;

    fn position(term: u64, index: u64) -> LogPosition {
        LogPosition { term, leader: 0, index }
    }

    /// Forces a single-member cluster on a log of `entries` blank entries of term 1. Returns the
    /// log's first index and its summary.
    fn alone(entries: u64, applied: Option<LogPosition>) -> (Option<u64>, Survivor) {
        let log = MemoryLog::default();
        for index in 0..entries {
            let log_id = log_id(&position(1, index));
            let bytes = encode_entry(&Entry { log_id, payload: EntryPayload::Blank });
            log.append(&[LogRecord { index, bytes }]).unwrap();
        }
        let applied = AppliedPosition { position: applied, ..AppliedPosition::default() };
        go_alone(&log, &applied, 7, Member::default()).unwrap();
        (log.bounds().unwrap().first, survey(&log, &applied).unwrap())
    }

    #[test]
    fn forced_membership_entry_follows_the_last_log_index_and_term() {
        let members = BTreeMap::from([(7, Member::default())]);
        let expected = |first, term, index| {
            let members = members.clone();
            let voters = BTreeSet::from([7]);
            (Some(first), Survivor { last: position(term, index), members, voters })
        };
        assert_eq!(alone(5, Some(position(1, 3))), expected(0, 2, 5));
        // A snapshot was installed, but the log was not purged yet.
        assert_eq!(alone(5, Some(position(3, 100))), expected(101, 4, 101));
        assert_eq!(alone(0, Some(position(3, 100))), expected(101, 4, 101));
        assert_eq!(alone(0, None), expected(0, 1, 0));
    }
}
