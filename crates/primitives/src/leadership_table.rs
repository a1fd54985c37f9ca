//! The table of leaderships, by which a member proves that a transferred state continues its own.
//!
//! Disks that were rolled back can elect two leaders in one term, so a term does not identify a
//! leader's entries. From cluster version 5 on, every leader therefore logs a random id.
//!
//! Raft can also append the entries of one such leader to those of the other, whose id then stands
//! for both. Each leadership therefore starts with a checksum of the replicated state that block
//! hashes do not cover.
//!
//! A leader does not verify the root of its own block, so it applies a block that the other members
//! reject. Each leadership lists those rejections, because an unwind can hide the different heads.

use crate::{RaftLogPosition, limits::LEADERSHIP_COUNT_MAX};
use alloy_primitives::keccak256;
use serde::{Deserialize, Serialize};

/// Maximum number of blocks rejected for a wrong state root that are recorded for one leader's
/// term. Members compare the lists, so it must never change.
const WRONG_ROOT_COUNT_MAX: usize = 64;

/// The record of one leadership: the range of log entries that one leader wrote in one term, with
/// checksums.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LeadershipRecord {
    /// The Raft term of the leadership.
    pub term: u64,
    /// The random id that the leader has written to the Raft log, which tells apart two leaders of
    /// one term after disks were rolled back.
    pub id: u64,
    /// The Raft log index of the entry in which the leader recorded its random id.
    pub first_index: u64,
    /// The index of the term's last entry. It is known only if the next leader's first entry holds
    /// an id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_index: Option<u64>,
    /// The checksum of the replicated state at log index `first_index`, which includes all earlier
    /// checksums. It is absent for the first leadership of a log, and for one that is not applied
    /// yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksum: Option<u64>,
    /// The checksum of the settings entries that were applied since `first_index`, if there are
    /// any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings_checksum: Option<u64>,
    /// The ascending indexes of the entries since `first_index` whose block was rejected for its
    /// state root.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub wrong_roots: Vec<u64>,
}

impl LeadershipRecord {
    /// Returns whether two records of a Raft term have the same random leader id, and do not have
    /// conflicting state checksums.
    pub fn is_consistent_with(&self, other: &Self) -> bool {
        self.id == other.id
            && self.checksum.zip(other.checksum).is_none_or(|(left, right)| left == right)
    }

    /// Returns the log indexes, up to and including `index`, of the blocks that were rejected for a
    /// wrong state root.
    pub fn state_root_mismatches_up_to(&self, index: u64) -> &[u64] {
        &self.wrong_roots[..self.wrong_roots.partition_point(|it| *it <= index)]
    }
}

/// The records of a Raft log's most recent leaders, by ascending term. The table outlives log cuts
/// and pruning.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeadershipTable(Vec<LeadershipRecord>);

impl LeadershipTable {
    /// Records a new leader's random id from the log entry at `position`, which follows the entry
    /// `previous`. Only the first id of a term is recorded.
    pub fn record_leadership(
        &mut self,
        previous: Option<RaftLogPosition>,
        position: RaftLogPosition,
        id: u64,
    ) {
        if let Some(last) = self.0.last_mut() {
            if last.term >= position.term {
                return;
            }
            last.last_index = previous.filter(|it| it.term == last.term).map(|it| it.index);
        }
        if self.0.len() >= LEADERSHIP_COUNT_MAX {
            self.0.remove(0);
        }
        let RaftLogPosition { term, index, .. } = position;
        self.0.push(LeadershipRecord {
            term,
            id,
            first_index: index,
            last_index: None,
            checksum: None,
            settings_checksum: None,
            wrong_roots: Vec::new(),
        });
    }

    /// Sets the state checksum in the record of the leader whose term started with the log entry at
    /// `index`, if there is one. `state_checksum` is the caller's checksum of its
    /// replicated state.
    pub fn record_state_checksum(&mut self, index: u64, state_checksum: u64) {
        if let [.., previous, last] = self.0.as_mut_slice()
            && last.first_index == index
        {
            let settings = previous.settings_checksum.unwrap_or_default();
            let wrong_roots: Vec<u8> =
                previous.wrong_roots.iter().flat_map(|it| it.to_be_bytes()).collect();
            let earlier = extend_checksum(previous.checksum, settings, &wrong_roots);
            last.checksum = Some(extend_checksum(Some(earlier), state_checksum, &[]));
        }
    }

    /// Adds the encoded settings entry at `index` to the settings checksum of the most recent
    /// leadership.
    pub fn record_settings_entry(&mut self, index: u64, entry: &[u8]) {
        if let Some(last) = self.0.last_mut() {
            last.settings_checksum = Some(extend_checksum(last.settings_checksum, index, entry));
        }
    }

    /// Records in the most recent leadership that the block at log index `index` was rejected for
    /// its state root. Returns whether the table has changed.
    pub fn record_state_root_mismatch(&mut self, index: u64) -> bool {
        match self.0.last_mut() {
            Some(last) if last.wrong_roots.len() < WRONG_ROOT_COUNT_MAX => {
                last.wrong_roots.push(index);
                true
            }
            _ => false,
        }
    }

    /// Returns the record of the oldest Raft term in the table.
    pub fn first(&self) -> Option<&LeadershipRecord> {
        self.0.first()
    }

    /// Returns the record of the most recent Raft term in the table.
    pub fn last(&self) -> Option<&LeadershipRecord> {
        self.0.last()
    }

    /// Returns the record of a Raft term's leader, if there is one.
    pub fn get_by_term(&self, term: u64) -> Option<&LeadershipRecord> {
        self.0.binary_search_by_key(&term, |it| it.term).ok().map(|position| &self.0[position])
    }

    /// Returns the id of the last leadership that began at or before `index`; `None` if that entry
    /// is older than the table.
    pub fn id_at_index(&self, index: u64) -> Option<u64> {
        self.0.iter().rfind(|record| record.first_index <= index).map(|record| record.id)
    }

    /// Returns whether the record of `term` may have been evicted: the table is full, and starts
    /// with a later term.
    pub fn may_have_evicted_term(&self, term: u64) -> bool {
        self.0.len() >= LEADERSHIP_COUNT_MAX && self.0[0].term > term
    }

    /// Returns whether no leadership is recorded.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Returns the running checksum extended by further data. Members compare the results, so the
/// function must never change.
fn extend_checksum(checksum: Option<u64>, number: u64, bytes: &[u8]) -> u64 {
    let checksum = checksum.unwrap_or_default().to_be_bytes();
    let hash = keccak256([&checksum[..], &number.to_be_bytes(), bytes].concat());
    u64::from_be_bytes(std::array::from_fn(|position| hash[position]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_form_of_leaderships_is_stable() {
        let at = |term, index| RaftLogPosition { term, leader: 0, index };
        let mut table = LeadershipTable::default();
        table.record_leadership(None, at(1, 3), 70);
        table.record_leadership(Some(at(1, 3)), at(1, 4), 71);
        table.record_leadership(Some(at(1, 8)), at(4, 9), 72);
        table.record_state_root_mismatch(11);
        let json = r#"[{"term":1,"id":70,"firstIndex":3,"lastIndex":8},{"term":4,"id":72,"firstIndex":9,"wrongRoots":[11]}]"#;
        assert_eq!(serde_json::to_string(&table).unwrap(), json);
        assert_eq!(serde_json::from_str::<LeadershipTable>(json).unwrap(), table);
    }

    #[test]
    fn wrong_roots_are_recorded_only_in_a_leadership_and_up_to_the_limit() {
        let mut table = LeadershipTable::default();
        assert!(!table.record_state_root_mismatch(1));
        table.record_leadership(None, RaftLogPosition { term: 1, leader: 0, index: 2 }, 70);
        let recorded = (3..1000).filter(|index| table.record_state_root_mismatch(*index)).count();
        assert_eq!(recorded, WRONG_ROOT_COUNT_MAX);
        assert_eq!(table.last().unwrap().state_root_mismatches_up_to(4), [3, 4]);
    }
}
