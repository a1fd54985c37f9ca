//! The table of peers: everything that this member has learned about the others by probing them.
//!
//! The table is plain data, which [`super::peer_monitor`] fills. This file derives the excluded
//! members and the inputs of fitness from it; [`super::chain_comparison`] compares chains, and
//! [`super::cluster_status`] derives readiness.

use super::{
    supported_features::ReleaseCapabilities, sync_state::SyncWithLeaderTracker,
    write_impediments::WriteImpediments,
};
use blockraft_api::ChainFollowStatus;
use blockraft_membership::{ChainDivergenceDetector, PeerClockSamples};
use blockraft_primitives::{ClusterVersion, NodeId, node_number_from_raft_id};
use blockraft_raft::RaftStatus;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// How long the row of a node that is not a member is kept after its last probe. A joining node
/// knows no members yet.
const NON_MEMBER_ROW_TTL: Duration = Duration::from_secs(10);

/// The longest time between two checks with a leader that counts as uninterrupted. It allows
/// one check to fall into an election.
const LEADER_GAP_MAX: Duration = Duration::from_millis(2_500);

/// One row for each peer, and the state that carries over from one poll to the next.
#[derive(Debug, Default)]
pub(crate) struct PeerTable {
    pub(crate) rows: BTreeMap<NodeId, PeerTableRow>,
    /// The peers' clock readings, and whether each is fit to lead.
    pub(crate) clocks: PeerClockSamples<Instant>,
    /// The cluster version that the log records.
    pub(crate) cluster_version: ClusterVersion,
    /// The last result of [`Self::compute_exclusions`]. Every incoming request is checked against
    /// it.
    pub(crate) excluded: BTreeMap<NodeId, String>,
    /// The times of the first and the last check at which this member has had a leader,
    /// with no longer gap between them than an election.
    pub(crate) led_during: Option<(Instant, Instant)>,
    pub(crate) comparison: ChainDivergenceDetector,
    pub(super) sync: SyncWithLeaderTracker,
    /// The status of following an upstream chain: this member's own if it leads, or else the
    /// leader's last report.
    pub(crate) follow_status: Option<ChainFollowStatus>,
    /// This member's impediments, as of its last check of fitness.
    pub(crate) local_impediments: WriteImpediments,
}

/// The results of probing one peer.
#[derive(Debug, Default)]
pub(crate) struct PeerTableRow {
    /// The release that the peer last reported. It is retained when the peer stops responding.
    pub(crate) release: Option<ReleaseCapabilities>,
    /// The send time of the last probe that checked the peer's release.
    pub(crate) probed_at: Option<Instant>,
    /// The send time of the last probe to which the peer has responded.
    pub(crate) reached_at: Option<Instant>,
    /// Whether the peer had a `--follow` URL at its last probe.
    pub(crate) has_upstream: bool,
    /// The impediments that the peer reported at its last probe.
    pub(crate) impediments: WriteImpediments,
    /// The fingerprint of the peer's data directory at its last probe.
    pub(crate) directory: Option<u64>,
}

impl PeerTable {
    /// Returns the row of a peer, which is created if necessary.
    pub(crate) fn row_mut(&mut self, peer: NodeId) -> &mut PeerTableRow {
        self.rows.entry(peer).or_default()
    }

    /// Removes the rows of nodes that are not members, unless they were probed recently.
    pub(crate) fn prune(&mut self, raft: &RaftStatus, now: Instant) {
        self.rows.retain(|id, row| {
            if raft.members.iter().any(|member| member.id == *id) {
                return true;
            }
            self.clocks.remove_peer(*id);
            row.probed_at.is_some_and(|at| now - at < NON_MEMBER_ROW_TTL)
        });
    }

    /// Records that this member has a leader.
    pub(crate) fn record_leader(&mut self, now: Instant) {
        self.led_during = Some((now - self.led_for(now), now));
    }

    /// Returns how long this member has had a leader, apart from elections.
    pub(crate) fn led_for(&self, now: Instant) -> Duration {
        match self.led_during {
            Some((first, last)) if now - last <= LEADER_GAP_MAX => now - first,
            _ => Duration::ZERO,
        }
    }

    /// Returns the cluster version that every member must support.
    pub(crate) fn required_version(&self) -> ClusterVersion {
        self.cluster_version.max(ClusterVersion::OLDEST_SUPPORTED)
    }

    /// Sets the cluster version that the log records.
    ///
    /// The leader checks all members' releases before it raises the version. A row that lacks only
    /// the new version therefore predates an upgrade, and is reset so that the peer is probed
    /// again.
    pub(crate) fn set_cluster_version(&mut self, version: ClusterVersion) {
        let before = self.required_version();
        self.cluster_version = version;
        let required = self.required_version();
        for row in self.rows.values_mut() {
            if row.release.as_ref().is_some_and(|it| it.supports(before) && !it.supports(required))
            {
                *row = PeerTableRow::default();
            }
        }
    }

    /// Returns the peers that get no vote and no entries because of their release, each with the
    /// reason.
    pub(crate) fn compute_exclusions(&self) -> BTreeMap<NodeId, String> {
        let required = self.required_version();
        let mut excluded = BTreeMap::new();
        for (id, row) in &self.rows {
            if row.release.as_ref().is_some_and(|release| !release.supports(required)) {
                let reason = format!(
                    "node {} runs a release without cluster version {required:?}, which this chain \
                     needs: it cannot vote or receive blocks until a newer release is installed there",
                    node_number_from_raft_id(*id)
                );
                excluded.insert(*id, reason);
            }
        }
        excluded
    }

    /// Returns whether a peer was fit to lead at its last probe.
    pub(crate) fn is_fit_to_lead(&self, id: NodeId) -> bool {
        // A member whose Raft worker is stalled reports only an impediment.
        let has_impediment =
            self.rows.get(&id).is_some_and(|row| row.impediments.leading.is_some());
        self.clocks.is_peer_fit_to_lead(id) && !has_impediment && !self.excluded.contains_key(&id)
    }

    /// Returns the voter with the longest replicated log among those fit to lead. Of equal ones it
    /// returns the next id after this member's, so that repeated transfers reach every voter.
    pub(crate) fn best_successor(&self, raft: &RaftStatus) -> Option<NodeId> {
        let voters = raft.members.iter().filter(|member| member.is_voter);
        let fit = voters.filter(|member| self.is_fit_to_lead(member.id));
        fit.max_by_key(|member| (member.matched_index, raft.id.wrapping_sub(member.id)))
            .map(|member| member.id)
    }

    /// Returns, for each other voter that has responded to a probe, whether it has a URL to follow
    /// and whether it is fit now.
    pub(crate) fn voter_upstream_flags(&self, raft: &RaftStatus) -> Vec<(bool, bool)> {
        let voters = raft.members.iter().filter(|member| member.is_voter && member.id != raft.id);
        let rows = voters.filter_map(|voter| self.rows.get_key_value(&voter.id));
        rows.filter(|(_, row)| row.release.is_some())
            .map(|(id, row)| (row.has_upstream, self.clocks.is_peer_fit_to_lead(*id)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blockraft_membership::PeerClockSample;
    use blockraft_raft::RaftMemberStatus;

    /// Node 1 of the voters 1 to 3 and the learner 4. A higher number has more of the log.
    fn raft_status() -> RaftStatus {
        let member = |id| RaftMemberStatus {
            id,
            addresses: Default::default(),
            is_voter: id < 4,
            matched_index: Some(id),
            is_responsive: None,
        };
        RaftStatus { id: 1, members: [1, 2, 3, 4].map(member).into(), ..RaftStatus::default() }
    }

    fn release_of(version: ClusterVersion) -> Option<ReleaseCapabilities> {
        let names = (1..=version.number()).map(|number| format!("cluster version V{number}"));
        serde_json::from_value(names.collect()).unwrap()
    }

    #[test]
    fn incompatible_peer_is_excluded_and_never_chosen_as_next_leader() {
        let current = release_of(ClusterVersion::LATEST);
        for (claim, program, is_fit_to_lead, reason, successor) in [
            ("fit", current.clone(), Some(true), None, 3),
            ("unfit", current.clone(), Some(false), None, 2),
            ("stalled", current.clone(), Some(true), None, 2),
            ("silent", current.clone(), None, None, 2),
            ("never probed", None, None, None, 2),
            ("too old", release_of(ClusterVersion::V9), Some(true), Some("version V10"), 2),
        ] {
            let mut table = PeerTable::default();
            for (id, program, is_fit_to_lead) in [
                (2, &current, Some(true)),
                (3, &program, is_fit_to_lead),
                (4, &current, Some(true)),
            ] {
                table.row_mut(id).release.clone_from(program);
                if let Some(is_fit_to_lead) = is_fit_to_lead {
                    let sent_at = Instant::now();
                    let received_at = Instant::now();
                    table.clocks.record(
                        id,
                        PeerClockSample { unix_ms: 0, is_fit_to_lead, sent_at, received_at },
                    );
                }
            }
            table.row_mut(3).impediments.leading =
                (claim == "stalled").then_some(blockraft_api::WriteStopCause::DiskStalled);
            table.excluded = table.compute_exclusions();
            assert_eq!(table.excluded.len(), usize::from(reason.is_some()), "{claim}");
            assert!(reason.is_none_or(|reason| table.excluded[&3].contains(reason)), "{claim}");
            assert_eq!(table.best_successor(&raft_status()), Some(successor), "{claim}");
        }
    }

    #[test]
    fn voters_with_equal_logs_succeed_each_other_in_turn() {
        let now = Instant::now();
        let mut table = PeerTable::default();
        let mut raft = raft_status();
        for member in &mut raft.members {
            member.matched_index = Some(9);
            let sample = PeerClockSample {
                unix_ms: 0,
                is_fit_to_lead: true,
                sent_at: now,
                received_at: now,
            };
            table.clocks.record(member.id, sample);
        }
        for (leader, successor) in [(1, 2), (2, 3), (3, 1)] {
            raft.id = leader;
            assert_eq!(table.best_successor(&raft), Some(successor));
        }
    }

    #[test]
    fn time_with_a_leader_outlasts_an_election_but_no_outage() {
        let start = Instant::now();
        let mut table = PeerTable::default();
        for (second, led_for) in [(0, 0), (1, 1), (3, 3), (6, 0), (7, 1)] {
            let now = start + Duration::from_secs(second);
            table.record_leader(now);
            assert_eq!(table.led_for(now).as_secs(), led_for, "second {second}");
        }
    }

    #[test]
    fn peer_table_entry_of_a_non_member_expires() {
        let start = Instant::now();
        let mut table = PeerTable::default();
        for id in [2, 9] {
            table.row_mut(id).probed_at = Some(start);
        }
        for (now, expected) in [(start, &[2, 9][..]), (start + NON_MEMBER_ROW_TTL, &[2])] {
            table.prune(&raft_status(), now);
            assert!(table.rows.keys().eq(expected));
        }
    }
}
