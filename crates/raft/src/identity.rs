//! A Raft id belongs to one log: what it has acknowledged or voted for is in that log, or it must not be asked again.

use crate::log::{LogDevice, open_cache};
use blockraft_primitives::{NodeId, node_number};
use blockraft_storage::StorageError;

/// Whether the member with this log needs a new id before it starts, because the log is new or has lost entries.
pub fn needs_new_id(log: &dyn LogDevice, id: NodeId) -> Result<bool, StorageError> {
    let cache = open_cache(log)?;
    let is_of_first_release = node_number(id) == id;
    let Some(last) = cache.last() else {
        // A log with a vote was used under this id. Its member may be a voter already: a founder, or by a snapshot.
        return Ok(is_of_first_release || cache.vote.is_none() || log.read_needed().is_some());
    };
    // The first release kept the id of a member that had lost its log, and noted what it had to get again. Every member
    // wrote the first entry by itself, so that one alone says nothing.
    if is_of_first_release && last.index == 0 && log.read_needed().is_none() {
        log.truncate_from(0)?;
        return Ok(true);
    }
    Ok(log.read_needed().is_some_and(|needed| needed > last.index))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        codec::{encode, encode_entry},
        tests::MemoryLog,
        types::{CommittedLeaderId, Entry, EntryPayload, LogId, Vote},
    };
    use blockraft_primitives::raft_id;
    use blockraft_storage::LogRecord;

    fn check(entries: u64, needed: Option<u64>, id: NodeId, expected: bool) {
        let log = MemoryLog::default();
        for index in 0..entries {
            let log_id = LogId::new(CommittedLeaderId::new(1), index);
            let bytes = encode_entry(&Entry { log_id, payload: EntryPayload::Blank });
            log.append(&[LogRecord { index, bytes }]).unwrap();
        }
        needed.into_iter().for_each(|needed| log.save_needed(needed).unwrap());
        let got = needs_new_id(&log, id).unwrap();
        assert_eq!(got, expected, "{entries} entries, {needed:?} needed, id {id}");
    }

    #[test]
    fn a_log_with_a_vote_and_no_entries_keeps_its_id() {
        let log = MemoryLog::default();
        log.save_vote(&encode(&Vote::new_committed(1, 2))).unwrap();
        assert!(!needs_new_id(&log, raft_id(3, 9).unwrap()).unwrap());
        assert!(needs_new_id(&log, 3).unwrap());
    }

    #[test]
    fn a_log_that_has_lost_entries_needs_a_new_id() {
        let made = raft_id(3, 9).unwrap();
        for id in [3, made] {
            check(0, None, id, true);
            check(5, None, id, false);
        }
        check(1, None, made, false);
        check(1, None, 3, true);
        check(5, Some(5), 3, true);
        check(5, Some(4), 3, false);
    }
}
