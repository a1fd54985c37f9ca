//! A summary of a member's recent leaderships, which is small enough for every probe.

use blockraft_primitives::{Leadership, Leaderships};
use serde::{Deserialize, Serialize};

/// The number of terms that a digest covers. The table of leaderships never evicts one of them.
const TERM_COUNT: u64 = 1024;

/// The ids of the leaderships that a state has applied, up to its last one.
///
/// Earlier terms are included, because a member may follow a later leader before it is compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeadershipDigest {
    /// The term of the last leadership.
    term: u64,
    /// A combination of the random ids.
    ids: u64,
    /// The checksum of the state on which the last leadership has begun.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    checksum: Option<u64>,
}

impl LeadershipDigest {
    /// Returns the digest of a table, unless that is empty.
    pub fn of(leaderships: &Leaderships) -> Option<Self> {
        let Leadership { term, checksum, .. } = *leaderships.last()?;
        let terms = term.saturating_sub(TERM_COUNT - 1)..=term;
        let recent = terms.filter_map(|term| leaderships.of_term(term));
        Some(Self {
            term,
            checksum,
            ids: recent.fold(0, |ids: u64, it| ids.rotate_left(7) ^ it.id),
        })
    }

    /// Returns whether two states have reached one term through different logs.
    pub(crate) fn contradicts(self, other: Self) -> bool {
        let checksums = self.checksum.zip(other.checksum);
        self.term == other.term
            && (self.ids != other.ids || checksums.is_some_and(|(own, other)| own != other))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{AppliedLog, Continuity};
    use blockraft_primitives::LogPosition;

    fn start(term: u64) -> LogPosition {
        LogPosition { term, leader: 0, index: 10 * term }
    }

    /// Applies `terms` leaderships, of which the first has this settings entry and leaves this
    /// state.
    fn table(terms: u64, setting: &[u8], state: u64) -> Leaderships {
        let mut table = Leaderships::default();
        for term in 1..=terms {
            table.record(None, start(term), term);
            table.record_state(start(term).index, if term == 2 { state } else { 0 });
            if term == 1 {
                table.record_settings(11, setting);
            }
        }
        table
    }

    #[test]
    fn different_entries_under_one_id_show_from_the_next_leadership_on() {
        let digest = |table: &Leaderships| LeadershipDigest::of(table).unwrap();
        let tables = (1..=3).flat_map(|terms| {
            [(b"a", 1, true), (b"b", 1, false), (b"a", 2, false)].map(
                |(setting, state, is_same)| {
                    (terms, table(terms, b"a", 1), table(terms, setting, state), is_same)
                },
            )
        });
        for (terms, own, other, is_same) in &tables.collect::<Vec<_>>() {
            let differs = *terms > 1 && !is_same;
            assert_eq!(digest(own).contradicts(digest(other)), differs, "{other:?}");
            let log = |leaderships| AppliedLog { leaderships, position: Some(start(*terms)) };
            let expected = if differs { Continuity::Broken } else { Continuity::Proven };
            assert_eq!(log(other).continuity_with(log(own)), expected, "{other:?}");
        }
    }

    #[test]
    fn checksum_is_the_same_in_every_release() {
        let digest = LeadershipDigest::of(&table(2, b"a", 1)).unwrap();
        assert_eq!(digest.checksum, Some(0x7f51_9812_c8ac_ad97));
    }

    #[test]
    fn lagging_member_contradicts_nothing() {
        let behind = table(2, b"a", 1);
        let mut ahead = table(2, b"a", 1);
        ahead.record_settings(21, b"later");
        ahead.record_state(22, 7);
        assert_eq!(LeadershipDigest::of(&behind), LeadershipDigest::of(&ahead));
    }
}
