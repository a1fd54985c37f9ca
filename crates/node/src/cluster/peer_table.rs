//! The table of peers: everything that this member has learned about the others by probing them.
//!
//! The table is plain data, which [`super::monitor`] fills. The exclusion of members and the inputs of fitness are functions of it
//! here, the comparison of chains in [`super::comparison`], and readiness in [`super::status`].

use super::{
    capabilities::Capabilities,
    comparison::{ChainHistory, PeerChain},
    probe::Condition,
    status::SyncState,
};
use crate::compat::unsupported;
use blockraft_api::FollowStatus;
use blockraft_primitives::{NodeId, node_number};
use blockraft_raft::RaftStatus;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// How long the row of a node that is not a member is kept after its last probe. A joining node knows no members yet.
const NON_MEMBER_LIFETIME: Duration = Duration::from_secs(10);

/// One row for each peer, and the state that carries over from one poll to the next.
#[derive(Debug, Default)]
pub(crate) struct PeerTable {
    pub(super) rows: BTreeMap<NodeId, Row>,
    /// The features that the log requires, and the index of the settings entry that they follow from.
    pub(super) needed: (u64, Capabilities),
    /// The last result of [`Self::exclusions`]. Every incoming request is checked against it.
    pub(super) excluded: BTreeMap<NodeId, String>,
    pub(super) history: ChainHistory,
    pub(super) sync: SyncState,
    /// The state of following, as this member has it as the leader, or as its leader last reported it.
    pub(super) follow: Option<FollowStatus>,
}

/// The known facts about one peer.
#[derive(Debug, Default)]
pub(super) struct Row {
    /// The program that it last reported. It is kept when the peer stops responding.
    pub(super) program: Option<Program>,
    /// When the probe was sent that last checked its program.
    pub(super) probed_at: Option<Instant>,
    /// Whether it had a URL to follow at that probe.
    pub(super) has_upstream: bool,
    /// Its last response; `None` while it is silent.
    pub(super) sample: Option<Sample>,
    /// The comparison of its chain with this member's; `None` while it is silent.
    pub(super) chain: Option<PeerChain>,
}

/// The program that a peer runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Program {
    /// A release within the upgrade window, with its features.
    Supported(Capabilities),
    /// An older release.
    Unsupported,
}

/// A peer's clock and fitness, with the time span in which it read them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) condition: Condition,
    pub(super) sent_at: Instant,
    pub(super) round_trip: Duration,
}

impl PeerTable {
    /// Returns the row of a peer, which is created if necessary.
    pub(super) fn row(&mut self, peer: NodeId) -> &mut Row {
        self.rows.entry(peer).or_default()
    }

    /// Removes the rows of nodes that are not members, unless they were probed recently.
    pub(super) fn prune(&mut self, raft: &RaftStatus, now: Instant) {
        self.rows.retain(|id, row| {
            if raft.members.iter().any(|member| member.id == *id) {
                return true;
            }
            row.chain = None;
            row.probed_at.is_some_and(|at| now - at < NON_MEMBER_LIFETIME)
        });
    }

    /// Returns the peers that get no vote and no entries because of their program, each with the reason.
    pub(super) fn exclusions(&self) -> BTreeMap<NodeId, String> {
        let reason = |id: NodeId, row: &Row| {
            match row.program.as_ref()? {
            Program::Unsupported => Some(unsupported::refusal(id)),
            Program::Supported(features) => features.lacks(&self.needed.1).map(|missing| {
                format!(
                    "node {} runs a program without {missing}, which this chain needs: it gets no vote and no entries until a \
                     newer release is installed there",
                    node_number(id)
                )
            }),
        }
        };
        self.rows.iter().filter_map(|(id, row)| Some((*id, reason(*id, row)?))).collect()
    }

    /// Returns whether a peer runs a release before the upgrade window.
    pub(super) fn is_unsupported(&self, peer: NodeId) -> bool {
        self.rows.get(&peer).is_some_and(|row| row.program == Some(Program::Unsupported))
    }

    /// Returns the operator's message about the first peer that runs a release before the upgrade window.
    pub(super) fn refusal(&self) -> Option<String> {
        self.rows.keys().find(|id| self.is_unsupported(**id)).copied().map(unsupported::refusal)
    }

    /// Returns the fit voter that has most of the log.
    pub(super) fn successor(&self, raft: &RaftStatus) -> Option<NodeId> {
        let is_fit = |id| {
            self.sample(id).is_some_and(|sample| sample.condition.is_fit)
                && !self.excluded.contains_key(&id)
        };
        let fit = raft.members.iter().filter(|member| member.voter && is_fit(member.id));
        fit.max_by_key(|member| member.matched_index).map(|member| member.id)
    }

    /// Returns, for each other voter that has responded to a probe, whether it has a URL to follow and whether it is fit now.
    pub(super) fn upstreams(&self, raft: &RaftStatus) -> Vec<(bool, bool)> {
        let voters = raft.members.iter().filter(|member| member.voter && member.id != raft.id);
        let rows = voters.filter_map(|voter| self.rows.get(&voter.id));
        let is_fit = |row: &Row| row.sample.is_some_and(|sample| sample.condition.is_fit);
        rows.filter(|row| row.program.is_some())
            .map(|row| (row.has_upstream, is_fit(row)))
            .collect()
    }

    /// Returns the milliseconds by which the other voters' clocks are ahead of a clock that shows `unix_ms` at `now`. Only
    /// responses to probes that were sent at `since` or later count.
    pub(super) fn clock_offsets(
        &self,
        raft: &RaftStatus,
        since: Instant,
        (now, unix_ms): (Instant, u64),
    ) -> Vec<i64> {
        let voters = raft.members.iter().filter(|member| member.voter);
        let samples = voters.filter_map(|voter| self.sample(voter.id));
        let offset = |sample: Sample| {
            let age_ms = (now - (sample.sent_at + sample.round_trip / 2)).as_millis() as u64;
            sample.condition.unix_ms.saturating_add(age_ms).cast_signed() - unix_ms.cast_signed()
        };
        samples.filter(|sample| sample.sent_at >= since).map(offset).collect()
    }

    fn sample(&self, peer: NodeId) -> Option<Sample> {
        self.rows.get(&peer)?.sample
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blockraft_raft::MemberStatus;

    /// Node 1 of the voters 1 to 3 and the learner 4. A higher number has more of the log.
    fn raft() -> RaftStatus {
        let member = |id| MemberStatus {
            id,
            member: Default::default(),
            voter: id < 4,
            matched_index: Some(id),
            answers: None,
        };
        RaftStatus { id: 1, members: [1, 2, 3, 4].map(member).into(), ..RaftStatus::default() }
    }

    fn supported(features: &str) -> Option<Program> {
        Some(Program::Supported(serde_json::from_str(features).unwrap()))
    }

    fn sample(sent_at: Instant, unix_ms: u64, is_fit: bool) -> Sample {
        let condition = Condition { unix_ms, is_fit, entry_version: 4 };
        Sample { condition, sent_at, round_trip: Duration::from_millis(200) }
    }

    #[test]
    fn a_peer_is_excluded_by_its_program_and_never_chosen_as_successor() {
        let (current, old) = (supported(r#"["settings","later"]"#), Some(Program::Unsupported));
        for (claim, program, is_fit, reason, successor) in [
            ("fit", current.clone(), Some(true), None, 3),
            ("unfit", current.clone(), Some(false), None, 2),
            ("silent", current.clone(), None, None, 2),
            ("never probed", None, None, None, 2),
            ("lacks a feature", supported(r#"["settings"]"#), Some(true), Some("without later"), 2),
            ("before the window", old.clone(), Some(true), Some("0.2.0"), 2),
            ("before the window, and silent", old.clone(), None, Some("stop all members"), 2),
        ] {
            let needed = (1, serde_json::from_str(r#"["settings","later"]"#).unwrap());
            let mut table = PeerTable { needed, ..PeerTable::default() };
            for (id, program, is_fit) in
                [(2, &current, Some(true)), (3, &program, is_fit), (4, &current, Some(true))]
            {
                table.row(id).program.clone_from(program);
                table.row(id).sample = is_fit.map(|is_fit| sample(Instant::now(), 0, is_fit));
            }
            table.excluded = table.exclusions();
            assert_eq!(table.excluded.len(), usize::from(reason.is_some()), "{claim}");
            assert!(reason.is_none_or(|reason| table.excluded[&3].contains(reason)), "{claim}");
            assert_eq!(table.refusal().is_some(), program == old, "{claim}");
            assert_eq!(table.successor(&raft()), Some(successor), "{claim}");
        }
    }

    #[test]
    fn only_recent_clocks_of_voters_count() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut table = PeerTable::default();
        for (id, sent_ms, unix_ms) in [(2, 0, 50_100), (3, 500, 57_600), (4, 500, 0)] {
            table.row(id).sample = Some(sample(at(sent_ms), unix_ms, true));
        }
        for (since_ms, expected) in [(0, &[0, 7000][..]), (1, &[7000]), (501, &[])] {
            assert_eq!(table.clock_offsets(&raft(), at(since_ms), (at(1000), 51_000)), expected);
        }
    }

    #[test]
    fn the_row_of_a_node_that_is_no_member_expires() {
        let (start, mut table) = (Instant::now(), PeerTable::default());
        for id in [2, 9] {
            table.row(id).probed_at = Some(start);
        }
        for (now, expected) in [(start, &[2, 9][..]), (start + NON_MEMBER_LIFETIME, &[2])] {
            table.prune(&raft(), now);
            assert!(table.rows.keys().eq(expected));
        }
    }
}
