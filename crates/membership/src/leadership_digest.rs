//! A summary of a member's recent leaderships, which is small enough for every probe.

use blockraft_primitives::{LeadershipRecord, LeadershipTable};
use serde::{Deserialize, Serialize};

/// The number of recent Raft terms that the digest for detecting diverged logs covers. The table of
/// leaderships never evicts one of them.
const DIGEST_TERM_COUNT: u64 = 1024;

/// A digest of the recent leaderships (Raft terms, each with a random id) that a member has
/// applied, by which diverged logs are detected.
///
/// Earlier terms are included, because a member may follow a later leader before it is compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeadershipHistoryDigest {
    /// The last Raft term that the digest covers.
    term: u64,
    /// A hash of the random ids that identify each leader's term.
    ids: u64,
    /// The checksum of the state at the start of the last recorded Raft term.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    checksum: Option<u64>,
    /// The log index of the last block in the last recorded term that was rejected for its state
    /// root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    wrong_root_at: Option<u64>,
}

impl LeadershipHistoryDigest {
    /// Returns the digest of a table of recent leader terms, or `None` if the table is empty.
    pub fn from_table(leaderships: &LeadershipTable) -> Option<Self> {
        let LeadershipRecord { term, checksum, ref wrong_roots, .. } = *leaderships.last()?;
        let terms = term.saturating_sub(DIGEST_TERM_COUNT - 1)..=term;
        let recent = terms.filter_map(|term| leaderships.get_by_term(term));
        Some(Self {
            term,
            checksum,
            wrong_root_at: wrong_roots.last().copied(),
            ids: recent.fold(0, |ids: u64, it| ids.rotate_left(7) ^ it.id),
        })
    }

    /// Returns whether two members have reached the same Raft term through different log histories.
    pub(crate) fn contradicts(self, other: Self) -> bool {
        let checksums = self.checksum.zip(other.checksum);
        self.term == other.term
            && (self.ids != other.ids || checksums.is_some_and(|(local, other)| local != other))
    }

    /// Returns whether this state has applied a block that `other` has rejected for its root.
    /// `index` is an entry that it had applied before its digest was taken.
    pub(crate) fn has_applied_wrong_root(self, index: u64, other: Self) -> bool {
        // A store publishes an entry's index before its settings, so the digest may still lack the
        // entry at `index`.
        self.term == other.term
            && self.wrong_root_at < other.wrong_root_at
            && other.wrong_root_at < Some(index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{AppliedLogSummary, TransferredLogContinuity};
    use blockraft_primitives::RaftLogPosition;

    fn start(term: u64) -> RaftLogPosition {
        RaftLogPosition { term, leader: 0, index: 10 * term }
    }

    /// Applies `terms` leaderships, of which the first has this settings entry and leaves this
    /// state.
    fn table(terms: u64, setting: &[u8], state: u64) -> LeadershipTable {
        let mut table = LeadershipTable::default();
        for term in 1..=terms {
            table.record_leadership(None, start(term), term);
            table.record_state_checksum(start(term).index, if term == 2 { state } else { 0 });
            if term == 1 {
                table.record_settings_entry(11, setting);
            }
        }
        table
    }

    #[test]
    fn different_entries_under_one_id_show_from_the_next_leadership_on() {
        let digest = |table: &LeadershipTable| LeadershipHistoryDigest::from_table(table).unwrap();
        let tables = (1..=3).flat_map(|terms| {
            [(b"a", 1, true), (b"b", 1, false), (b"a", 2, false)].map(
                |(setting, state, is_same)| {
                    (terms, table(terms, b"a", 1), table(terms, setting, state), is_same)
                },
            )
        });
        for (terms, local, other, is_same) in &tables.collect::<Vec<_>>() {
            let differs = *terms > 1 && !is_same;
            assert_eq!(digest(local).contradicts(digest(other)), differs, "{other:?}");
            let log =
                |leaderships| AppliedLogSummary { leaderships, position: Some(start(*terms)) };
            let expected = if differs {
                TransferredLogContinuity::Broken
            } else {
                TransferredLogContinuity::Proven
            };
            assert_eq!(log(other).continuity_with(log(local)), expected, "{other:?}");
        }
    }

    #[test]
    fn applied_wrong_root_shows_to_its_member_and_from_the_next_leadership_on_to_all() {
        // The rejections are in the first leadership. The second one begins at index 20.
        let digest = |wrong_roots: &[u64], index| {
            let mut table = table(1, b"a", 1);
            for at in wrong_roots {
                table.record_state_root_mismatch(*at);
            }
            if index >= start(2).index {
                table.record_leadership(None, start(2), 2);
                table.record_state_checksum(start(2).index, 0);
            }
            LeadershipHistoryDigest::from_table(&table).unwrap()
        };
        for (claim, local, other, index, expected) in [
            ("both have rejected it", &[13][..], &[13][..], 15, false),
            ("it has not reached the block", &[], &[13], 12, false),
            ("it is storing the rejection", &[], &[13], 13, false),
            ("it has not reached the second block", &[13], &[13, 16], 15, false),
            ("only it has rejected the block", &[13], &[], 15, false),
            ("it has applied the block", &[], &[13], 14, true),
            ("it has applied the second block", &[13], &[13, 16], 17, true),
        ] {
            let local = digest(local, index);
            let other = digest(other, index);
            assert_eq!(local.has_applied_wrong_root(index, other), expected, "{claim}");
            assert!(!local.contradicts(other), "{claim}");
        }
        assert!(digest(&[], 20).contradicts(digest(&[13], 20)));
        assert!(!digest(&[13], 20).contradicts(digest(&[13], 20)));
        assert!(!digest(&[], 20).has_applied_wrong_root(20, digest(&[13], 15)));
    }

    #[test]
    fn checksum_is_the_same_in_every_release() {
        let digest = LeadershipHistoryDigest::from_table(&table(2, b"a", 1)).unwrap();
        assert_eq!(digest.checksum, Some(0x7f51_9812_c8ac_ad97));
    }

    #[test]
    fn lagging_member_contradicts_nothing() {
        let behind = table(2, b"a", 1);
        let mut ahead = table(2, b"a", 1);
        ahead.record_settings_entry(21, b"later");
        ahead.record_state_checksum(22, 7);
        assert_eq!(
            LeadershipHistoryDigest::from_table(&behind),
            LeadershipHistoryDigest::from_table(&ahead)
        );
    }
}
