//! Ties a Raft id to one log: if the log loses an acknowledged entry or a vote, the id must never
//! be used again.

use crate::{
    codec::encode_postcard,
    log::{RaftLogDevice, load_log_cache, read_log_id},
    types::to_log_id,
};
use blockraft_primitives::{AppliedLogPosition, NodeId, node_number_from_raft_id};
use blockraft_storage::StorageError;

/// Returns whether the log lacks the last entry that the application has persisted, unless an
/// interrupted snapshot installation explains that.
///
/// The application persists only entries that are durable in the log. Such a log has therefore lost
/// its end, with an unknown number of acknowledged entries and votes.
pub fn log_has_lost_entries(
    log: &dyn RaftLogDevice,
    applied: &AppliedLogPosition,
) -> Result<bool, StorageError> {
    let Some(applied) = applied.position.as_ref().map(to_log_id) else { return Ok(false) };
    if log.installing_snapshot_index() == Some(applied.index) {
        return Ok(false);
    }
    let bounds = log.bounds()?;
    if bounds.first.zip(bounds.last).is_some_and(|(a, b)| (a..=b).contains(&applied.index)) {
        // An older copy of the log may hold an entry that a later leader replaced.
        return Ok(read_log_id(log, applied.index)? != applied);
    }
    Ok(load_log_cache(log)?.last_log_id().is_none_or(|last| last.index < applied.index))
}

/// Empties a log that [has lost entries](log_has_lost_entries), so that it continues after the
/// application's position. This hides the loss, so the member must have its new id first.
pub fn skip_lost_log_entries(
    log: &dyn RaftLogDevice,
    applied: &AppliedLogPosition,
) -> Result<(), StorageError> {
    match applied.position {
        Some(position) if log_has_lost_entries(log, applied)? => {
            log.truncate_from(position.index)?;
            log.purge_to(position.index, &encode_postcard(&to_log_id(&position)))
        }
        _ => Ok(()),
    }
}

/// Whether the member with this log needs a new id before it starts, because the log is new or has
/// lost entries.
pub fn needs_new_raft_id(
    log: &dyn RaftLogDevice,
    applied: &AppliedLogPosition,
    id: NodeId,
) -> Result<bool, StorageError> {
    if log_has_lost_entries(log, applied)? {
        return Ok(true);
    }
    let cache = load_log_cache(log)?;
    let is_legacy_id = node_number_from_raft_id(id) == id;
    let Some(last) = cache.last_log_id() else {
        // A log with a vote was used under this id. Its member may be a voter already, as an
        // initial member or through a snapshot.
        return Ok(is_legacy_id || cache.vote.is_none() || log.read_catch_up_index().is_some());
    };
    // Release 850412d kept the id of a member that had lost its log, and recorded the entries that
    // it had to refetch. Every member wrote the first entry itself, so that entry alone proves
    // nothing.
    if is_legacy_id && last.index == 0 && log.read_catch_up_index().is_none() {
        log.truncate_from(0)?;
        return Ok(true);
    }
    Ok(log.read_catch_up_index().is_some_and(|needed| needed > last.index))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        codec::encode_entry,
        tests::MemoryLog,
        types::{CommittedLeaderId, EntryPayload, LogId, RaftEntry, Vote},
    };
    use blockraft_primitives::{RaftLogPosition, generate_raft_id};
    use blockraft_storage::RaftLogRecord;

    fn log_with_blank_entries(entries: u64) -> MemoryLog {
        let log = MemoryLog::default();
        for index in 0..entries {
            let log_id = LogId::new(CommittedLeaderId::new(1), index);
            let bytes = encode_entry(&RaftEntry { log_id, payload: EntryPayload::Blank });
            log.append(&[RaftLogRecord { index, bytes }]).unwrap();
        }
        log
    }

    fn check(entries: u64, needed: Option<u64>, id: NodeId, expected: bool) {
        let log = log_with_blank_entries(entries);
        needed.into_iter().for_each(|needed| log.save_catch_up_index(needed).unwrap());
        let got = needs_new_raft_id(&log, &AppliedLogPosition::default(), id).unwrap();
        assert_eq!(got, expected, "{entries} entries, {needed:?} needed, id {id}");
    }

    #[test]
    fn log_must_contain_the_applied_entry_unless_a_snapshot_install_was_interrupted() {
        // The log holds the entries 0 to 4 of term 1.
        for (term, index, installing, is_lost) in [
            (1, 3, None, false),
            (1, 4, None, false),
            (1, 5, None, true),
            (2, 4, None, true),
            (2, 9, Some(9), false),
            (2, 10, Some(9), true),
        ] {
            let log = log_with_blank_entries(5);
            installing.into_iter().for_each(|index| log.start_snapshot_install(index).unwrap());
            let position = Some(RaftLogPosition { term, leader: 0, index });
            let applied = AppliedLogPosition { position, ..AppliedLogPosition::default() };
            let got = needs_new_raft_id(&log, &applied, generate_raft_id(3, 9).unwrap()).unwrap();
            assert_eq!(got, is_lost, "{position:?}, installing {installing:?}");
        }
    }

    #[test]
    fn log_with_a_vote_but_no_entries_keeps_its_raft_id() {
        let log = MemoryLog::default();
        log.save_vote(&encode_postcard(&Vote::new_committed(1, 2))).unwrap();
        assert!(
            !needs_new_raft_id(
                &log,
                &AppliedLogPosition::default(),
                generate_raft_id(3, 9).unwrap()
            )
            .unwrap()
        );
        assert!(needs_new_raft_id(&log, &AppliedLogPosition::default(), 3).unwrap());
    }

    #[test]
    fn log_that_lost_entries_requires_a_new_raft_id() {
        let generated_id = generate_raft_id(3, 9).unwrap();
        for id in [3, generated_id] {
            check(0, None, id, true);
            check(5, None, id, false);
        }
        check(1, None, generated_id, false);
        check(1, None, 3, true);
        check(5, Some(5), 3, true);
        check(5, Some(4), 3, false);
    }
}
