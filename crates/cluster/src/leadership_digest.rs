//! A summary of a member's recent leaderships, which is small enough for every probe.

use blockraft_primitives::Leaderships;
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
}

impl LeadershipDigest {
    /// Returns the digest of a table, unless that is empty.
    pub fn of(leaderships: &Leaderships) -> Option<Self> {
        let term = leaderships.last()?.term;
        let terms = term.saturating_sub(TERM_COUNT - 1)..=term;
        let recent = terms.filter_map(|term| leaderships.of_term(term));
        Some(Self { term, ids: recent.fold(0, |ids: u64, it| ids.rotate_left(7) ^ it.id) })
    }

    /// Returns whether two states have reached one term through different logs.
    pub(crate) fn contradicts(self, other: Self) -> bool {
        self.term == other.term && self.ids != other.ids
    }
}
