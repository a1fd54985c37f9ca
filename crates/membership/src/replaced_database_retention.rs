//! Decides whether a state transfer may delete the database that it replaces.
//!
//! A leader's entries form one sequence, and its
//! [`LeadershipRecord`](blockraft_primitives::LeadershipRecord) has a random id. Two states that
//! have applied entries of one leadership therefore come from the same log, up to the lower of
//! their positions in it.

use blockraft_primitives::{LeadershipTable, RaftLogPosition};

/// A summary of the Raft log entries that a member's database has applied.
#[derive(Clone, Copy, Debug)]
pub struct AppliedLogSummary<'a> {
    /// The table of recent leader terms and their random ids, up to the last applied entry.
    pub leaderships: &'a LeadershipTable,
    /// The last applied entry.
    pub position: Option<RaftLogPosition>,
}

/// Whether the state received by a state transfer reflects all log entries that the receiving
/// member has applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferredLogContinuity {
    /// The state received by a state transfer reflects all of the receiving member's log entries.
    Proven,
    /// The state received by a state transfer comes from a log that lacks some of the receiving
    /// member's entries, or only one of the two states has rejected the block of such an entry.
    Broken,
    /// The two states' tables of leader terms are inconclusive, usually because the member's
    /// position is from before they were recorded.
    Unknown,
}

/// Whether the chain pulled by a state transfer contains the member's head.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferredChainContinuity {
    /// The chain received by a state transfer has the receiving member's head, or is known to have
    /// had it.
    Continued,
    /// The chain received by a state transfer has another block at the height of the receiving
    /// member's head, or is shorter.
    Replaced,
    /// The chain received by a state transfer has no blocks as old as the receiving member's head.
    Unknown,
}

/// The comparison of a member's state with the state from a state transfer that is to replace it.
#[derive(Clone, Copy, Debug)]
pub struct StateTransferComparison {
    /// Whether the state received by the state transfer reflects all of the receiving member's log
    /// entries.
    pub log_continuity: TransferredLogContinuity,
    /// Whether the chain received by the state transfer contains the receiving member's head.
    pub head_continuity: TransferredChainContinuity,
    /// Whether a log entry may unwind blocks of the chain.
    pub can_unwind: bool,
    /// Whether the member retains all blocks or all states, and the data received by the state
    /// transfer lacks old ones.
    pub lacks_history: bool,
}

/// The reason why a state transfer retires the database that it replaces, that is, sets it aside
/// instead of deleting it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DatabaseRetirementCause {
    /// The cluster has continued without some of the member's entries or blocks.
    Diverged,
    /// Neither the logs nor the heads show that the cluster has the member's state.
    ContinuityUnproven,
    /// The cluster has the member's state, but not its old blocks or states.
    DonorLacksHistory,
}

impl AppliedLogSummary<'_> {
    /// Returns whether this log, which is that of the state received by a state transfer, continues
    /// the member's `local` log.
    pub fn continuity_with(&self, local: AppliedLogSummary<'_>) -> TransferredLogContinuity {
        let (Some(end), Some(position)) = (self.position, local.position) else {
            return TransferredLogContinuity::Unknown;
        };
        let Some(latest) = local.leaderships.last().filter(|_| position.index <= end.index) else {
            return TransferredLogContinuity::Unknown;
        };
        let Some(shared) =
            self.leaderships.get_by_term(latest.term).filter(|it| it.is_consistent_with(latest))
        else {
            let is_evicted = self.leaderships.may_have_evicted_term(latest.term);
            return if is_evicted {
                TransferredLogContinuity::Unknown
            } else {
                TransferredLogContinuity::Broken
            };
        };
        if shared.state_root_mismatches_up_to(position.index) != latest.wrong_roots {
            return TransferredLogContinuity::Broken;
        }
        if position.term != shared.term {
            return TransferredLogContinuity::Unknown;
        }
        let last_index = if end.term == shared.term { Some(end.index) } else { shared.last_index };
        if position.index <= last_index.unwrap_or(shared.first_index) {
            TransferredLogContinuity::Proven
        } else if last_index.is_some() || self.is_index_after_term(shared.term, position.index) {
            TransferredLogContinuity::Broken
        } else {
            TransferredLogContinuity::Unknown
        }
    }

    /// Returns whether the entry at `index` is known to be of a later term than `term`, whose end
    /// is not recorded. The entry before the next recorded leadership then has a later term, like
    /// the one that a cluster recovery or a restore appends.
    fn is_index_after_term(&self, term: u64, index: u64) -> bool {
        let last_term = self.leaderships.last().map_or(term, |it| it.term);
        let next = (term + 1..=last_term).find_map(|later| self.leaderships.get_by_term(later));
        next.is_some_and(|next| index + 1 >= next.first_index)
    }
}

impl StateTransferComparison {
    /// Returns the reason to set the member's old database aside after a state transfer, or `None`
    /// if it may be deleted.
    pub fn retirement_cause(&self) -> Option<DatabaseRetirementCause> {
        match (self.log_continuity, self.head_continuity) {
            (TransferredLogContinuity::Broken, _) => Some(DatabaseRetirementCause::Diverged),
            // Only an unwind replaces a head, even if the tables show no difference.
            (_, TransferredChainContinuity::Replaced) if !self.can_unwind => {
                Some(DatabaseRetirementCause::Diverged)
            }
            (TransferredLogContinuity::Proven, _) | (_, TransferredChainContinuity::Continued) => {
                self.lacks_history.then_some(DatabaseRetirementCause::DonorLacksHistory)
            }
            (TransferredLogContinuity::Unknown, _) => {
                Some(DatabaseRetirementCause::ContinuityUnproven)
            }
        }
    }
}

impl DatabaseRetirementCause {
    /// Returns the message that explains to the operator why the old database was set aside.
    pub fn reason(self) -> &'static str {
        match self {
            Self::Diverged => "the cluster continued with another chain",
            Self::ContinuityUnproven => {
                "it could not be confirmed that the cluster's chain continues this one"
            }
            Self::DonorLacksHistory => {
                "the member that supplied the new state had pruned the old blocks or states that \
                 this database has; this is no divergence"
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blockraft_primitives::limits::LEADERSHIP_COUNT_MAX;

    /// Applies a log in which a digit is the first entry of the next term, with that id. A `-` is
    /// such an entry without an id, a letter records an id within a term, and a `.` is any other
    /// entry. A `!` is a block that is rejected for its root.
    fn apply(log: &str) -> (LeadershipTable, Option<RaftLogPosition>) {
        let mut leaderships = LeadershipTable::default();
        let mut applied = None::<RaftLogPosition>;
        for (index, entry) in (0..).zip(log.bytes()) {
            let is_election = entry == b'-' || entry.is_ascii_digit();
            let term = applied.map_or(0, |it| it.term) + u64::from(is_election);
            let position = RaftLogPosition { term, leader: 0, index };
            if entry.is_ascii_alphanumeric() {
                leaderships.record_leadership(applied, position, entry.into());
            } else if entry == b'!' {
                leaderships.record_state_root_mismatch(index);
            }
            applied = Some(position);
        }
        (leaderships, applied)
    }

    fn continuity(local: &str, pulled: &str) -> TransferredLogContinuity {
        let local = apply(local);
        let pulled = apply(pulled);
        AppliedLogSummary { leaderships: &pulled.0, position: pulled.1 }
            .continuity_with(AppliedLogSummary { leaderships: &local.0, position: local.1 })
    }

    #[test]
    fn continuity_is_proven_only_for_a_prefix_of_the_pulled_log() {
        use TransferredLogContinuity::{Broken, Proven, Unknown};
        for (claim, local, pulled, expected) in [
            ("the same leadership", "1..", "1....", Proven),
            ("the end of an earlier leadership", "1..", "1..2.3.", Proven),
            ("a leader's first entry", "1.2", "1.23.", Proven),
            ("an id that was recorded after an upgrade", "-.a.", "-.a..2.", Proven),
            ("lost entries", "1...", "1..2...", Broken),
            ("a reused term that begins at the same index", "1.2.", "1.3...", Broken),
            ("an entry that a recovery has lost", "1..", "1.-2.", Broken),
            ("the last entry before a recovery", "1.", "1.-2.", Unknown),
            ("a lost leadership", "1.2-", "1.....", Broken),
            ("a lost upgrade", "-.a.", "-.-....", Broken),
            ("an empty member", "", "1..", Unknown),
            ("a position before the upgrade", "-.", "-.a..", Unknown),
            ("a leader without an id", "1.-.", "1.-..2", Unknown),
            ("a leadership whose end is not recorded", "1..", "1..-..2", Unknown),
            ("a pulled state that is behind", "1.2.", "1.", Unknown),
            ("a wrong root that both have rejected", "1.!", "1.!.2.", Proven),
            ("a wrong root after the member's position", "1.", "1.!.", Proven),
            ("a second wrong root after the member's position", "1!.", "1!.!", Proven),
            ("a wrong root in a later leadership", "1..", "1..2!", Proven),
            ("a wrong root that the member has just applied", "1..", "1.!.", Broken),
            ("a wrong root that the member has applied earlier", "1...", "1!..2.", Broken),
            ("a second wrong root that the member has applied", "1!..", "1!!..", Broken),
            ("a wrong root that the donor has applied", "1.!", "1....", Broken),
            ("a wrong root of a leader without an id", "1.-.", "1.-!.", Broken),
            ("a wrong root before the upgrade", "-.", "-!a..", Unknown),
        ] {
            assert_eq!(continuity(local, pulled), expected, "{claim}");
        }
        assert_eq!(continuity("1", &"1".repeat(LEADERSHIP_COUNT_MAX)), Proven);
        assert_eq!(continuity("1", &"1".repeat(LEADERSHIP_COUNT_MAX + 1)), Unknown);
    }

    #[test]
    fn database_is_deleted_only_if_the_cluster_has_all_of_it() {
        use DatabaseRetirementCause::{ContinuityUnproven, Diverged, DonorLacksHistory};
        // The causes on a chain that only grows, and on one that can unwind.
        for (log_continuity, head_continuity, causes) in [
            (TransferredLogContinuity::Proven, TransferredChainContinuity::Continued, [None, None]),
            (TransferredLogContinuity::Proven, TransferredChainContinuity::Unknown, [None, None]),
            (
                TransferredLogContinuity::Proven,
                TransferredChainContinuity::Replaced,
                [Some(Diverged), None],
            ),
            (
                TransferredLogContinuity::Unknown,
                TransferredChainContinuity::Continued,
                [None, None],
            ),
            (
                TransferredLogContinuity::Unknown,
                TransferredChainContinuity::Unknown,
                [Some(ContinuityUnproven); 2],
            ),
            (
                TransferredLogContinuity::Unknown,
                TransferredChainContinuity::Replaced,
                [Some(Diverged), Some(ContinuityUnproven)],
            ),
            (
                TransferredLogContinuity::Broken,
                TransferredChainContinuity::Continued,
                [Some(Diverged); 2],
            ),
            (
                TransferredLogContinuity::Broken,
                TransferredChainContinuity::Unknown,
                [Some(Diverged); 2],
            ),
            (
                TransferredLogContinuity::Broken,
                TransferredChainContinuity::Replaced,
                [Some(Diverged); 2],
            ),
        ] {
            for (can_unwind, cause) in [false, true].into_iter().zip(causes) {
                let pruning = StateTransferComparison {
                    log_continuity,
                    head_continuity,
                    can_unwind,
                    lacks_history: false,
                };
                assert_eq!(pruning.retirement_cause(), cause, "{pruning:?}");
                let archive = StateTransferComparison { lacks_history: true, ..pruning };
                assert_eq!(
                    archive.retirement_cause(),
                    cause.or(Some(DonorLacksHistory)),
                    "{archive:?}"
                );
            }
        }
    }
}
